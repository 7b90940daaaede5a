"""Every interface of the host that the source uses. docs/internals/processes.md describes the fallbacks."""

from kvorum.base.runtime.requirements import MEMBER

REQUIRED = list(MEMBER)

OPTIONAL = {
    "cached reads": "os.RWF_NOWAIT",
    "vectored I/O": "os.preadv os.pwritev",
    "allocation": "os.posix_fallocate",
    "holes": "os.SEEK_DATA os.SEEK_HOLE",
    "I/O hints": "libc.sync_file_range os.POSIX_FADV_SEQUENTIAL",
    "hard links": "os.link",
    "memory files": "os.memfd_create",
    "socket queues": "termios.TIOCOUTQ termios.FIONREAD",
    "TCP statistics": "socket.TCP_INFO",
    "TCP tuning": "socket.TCP_NODELAY socket.TCP_NOTSENT_LOWAT",
    "keepalive": "socket.SO_KEEPALIVE socket.TCP_KEEPIDLE socket.TCP_KEEPINTVL socket.TCP_KEEPCNT",
    "dead peer timeout": "socket.TCP_USER_TIMEOUT",
    "shared ports": "socket.SO_REUSEPORT",
    "default route": "socket.AF_NETLINK socket.NETLINK_ROUTE",
    "zero copy": "os.splice fcntl.F_SETPIPE_SZ",
    "scheduling": "os.nice os.setpriority os.PRIO_PROCESS os.sched_getaffinity os.sched_yield",
    "CPU clocks": "time.pthread_getcpuclockid libc.timer_create libc.timer_settime libc.timer_delete",
    "allocator": "libc.mallopt libc.malloc_trim",
    "descriptors": "resource.setrlimit /proc/self/fd /proc/self/fd/*",
    "cgroups": "/proc/self/cgroup /sys/fs/cgroup",
    "own load": "/proc/self/statm /proc/self/schedstat",
    "processes": "/proc/*/stat /proc/*/status /proc/*/limits /proc/*/cmdline /proc/self/cmdline /proc/net",
    "threads": "/proc/*/task /proc/*/task/* /proc/*/task/*/children",
    "installer": "/proc/*/fd /proc/self/mountinfo /proc/sys/net/ipv4/ip_unprivileged_port_start",
    "replacing etcd": "os.getpriority /proc/*/exe /proc/*/oom_score_adj",
    "OOM score": "/proc/self/oom_score_adj",
    "extended attributes": "os.listxattr os.getxattr os.setxattr os.removexattr",
    "procfs": "/proc /proc/*",
}
ALL_OPTIONAL = " ".join(OPTIONAL.values()).split()

OTHER_SYSTEMS = ["os.O_BINARY", "socket.TCP_KEEPALIVE"]

IN_UNITS = ["/proc/1/root$$0"]
"""Paths in the text of a unit, which only systemd uses."""

BASELINE = {
    "os": "O_APPEND O_CLOEXEC O_CREAT O_DIRECTORY O_EXCL O_NOCTTY O_NONBLOCK O_RDONLY O_RDWR O_TRUNC O_WRONLY "
    "POSIX_FADV_DONTNEED P_ALL PathLike WEXITED WNOHANG WNOWAIT W_OK _exit access chown close closerange "
    "cpu_count devnull dup dup2 environ execv execve fchown fdopen fork fsdecode fsencode fspath fstat "
    "ftruncate getegid geteuid getgroups getpgid getpid getppid kill killpg listdir lseek name open path "
    "pathsep pipe pread pwrite read register_at_fork rename scandir sep set_blocking set_inheritable stat "
    "stat_result strerror sync sysconf uname unlink urandom waitpid walk write "
    "ST_RDONLY X_OK defpath getgrouplist umask O_NOFOLLOW fchmod getpgrp tcgetpgrp utime",
    "socket": "AF_INET AF_INET6 AF_UNIX IPPROTO_IPV6 IPPROTO_TCP IPV6_V6ONLY MSG_DONTWAIT MSG_PEEK SHUT_RD "
    "SHUT_RDWR SHUT_WR SOCK_CLOEXEC SOCK_DGRAM SOCK_RAW SOCK_STREAM SOL_SOCKET SocketType "
    "create_connection gaierror getaddrinfo gethostbyaddr gethostbyname gethostname inet_ntoa inet_ntop inet_pton "
    "recv_fds send_fds socket socketpair",
    "fcntl": "F_DUPFD_CLOEXEC LOCK_EX LOCK_NB LOCK_SH LOCK_UN fcntl ioctl",
    "ssl": "CERT_NONE CERT_REQUIRED MemoryBIO PEM_cert_to_DER_cert PROTOCOL_TLS_CLIENT PROTOCOL_TLS_SERVER "
    "Purpose SSLCertVerificationError SSLContext SSLEOFError SSLError SSLObject SSLSession SSLSocket "
    "SSLWantReadError SSLWantWriteError SSLZeroReturnError TLSVersion cert_time_to_seconds "
    "DER_cert_to_PEM_cert OPENSSL_VERSION_INFO get_default_verify_paths",
    "select": "EPOLLERR EPOLLIN EPOLLOUT EPOLLRDHUP PIPE_BUF POLLIN POLLOUT select",
    "time": "altzone clock_gettime clock_gettime_ns gmtime localtime mktime monotonic monotonic_ns perf_counter "
    "perf_counter_ns process_time sleep strftime strptime time time_ns timezone tzname",
    "termios": "ECHO TCSADRAIN TCSAFLUSH tcgetattr tcsetattr",
    "resource": "RLIMIT_NOFILE RLIM_INFINITY getrlimit",
    "mmap": "ACCESS_READ PAGESIZE mmap",
}
"""What every Python on Linux has, and the constants of the required calls. Put a name here only if that is certain."""
