/* Preloaded into a member: fails reads or writes of chosen files, RocksDB's included.
 *
 * $KVORUM_IO_ERRORS names a symbolic link. Its target is the rule: "r" or "w", an errno and the end of a file name. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

static bool fails(char operation, int fd) {
    char rule[256] = "", suffix[256], link[64], path[4096] = "", wanted;
    const char *control = getenv("KVORUM_IO_ERRORS");
    int number, saved = errno;
    if (control && readlink(control, rule, sizeof rule - 1) > 0
        && sscanf(rule, "%c %d %255s", &wanted, &number, suffix) == 3 && wanted == operation) {
        snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
        ssize_t start = readlink(link, path, sizeof path - 1) - (ssize_t)strlen(suffix);
        if (start >= 0 && strcmp(path + start, suffix) == 0) {
            errno = number;
            return true;
        }
    }
    errno = saved;
    return false;
}

#define REAL(name) ((typeof(&name))dlsym(RTLD_NEXT, #name))

ssize_t read(int fd, void *to, size_t size) { return fails('r', fd) ? -1 : REAL(read)(fd, to, size); }

ssize_t pread(int fd, void *to, size_t size, off_t at) { return fails('r', fd) ? -1 : REAL(pread)(fd, to, size, at); }

ssize_t pread64(int fd, void *to, size_t size, off64_t at) { return pread(fd, to, size, at); }

/* RocksDB reads CURRENT and the MANIFEST through stdio, which does not call the read above. */
#undef fread_unlocked
size_t fread_unlocked(void *to, size_t size, size_t count, FILE *file) {
    return fails('r', fileno(file)) ? 0 : REAL(fread_unlocked)(to, size, count, file);
}

ssize_t write(int fd, const void *from, size_t size) { return fails('w', fd) ? -1 : REAL(write)(fd, from, size); }
