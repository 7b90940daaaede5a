#!/bin/sh
# Runs @NAME@ from this archive's real directory, because links to it may change while the program runs.
# Variables are assigned only in the subshell: the caller may have exported the same names for its own programs.
set -- "$(
    file=$0
    [ ! -L "$file" ] || file=$(command -p readlink -f -- "$file" 2> /dev/null || readlink -f -- "$file") || exit
    case $file in /*) ;; *) file=./$file ;; esac
    if [ ! -f "${file%/*}/../python/libexec/@NAME@" ]; then
        printf '%s\n' "$0: this launcher was copied out of its archive, or the archive is incomplete." \
            "Replace it with a link: ln -sf ARCHIVE_DIRECTORY/bin/@NAME@ $0" >&2
        exit
    fi
    cd -P "${file%/*}/../python" && pwd -P
)" "$@"
[ -n "$1" ] || exit 127
