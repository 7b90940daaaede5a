"""Checks at startup for the interfaces that a server cannot do without. All others have fallbacks at their uses."""

import errno
import fcntl
import os
import select
import socket
import sys
from collections.abc import Callable, Mapping
from importlib import import_module
from pathlib import Path
from typing import Final

from kvorum.base.runtime.platforms import is_unsupported

Requirements = Mapping[str, Callable[[], object]]
"""The name of each interface, and a harmless call of it."""

_NO_FD: Final = 2**31 - 1
"""A call that exists fails with EBADF on this descriptor, and so costs no disk access. A file system that rejects a
sync or a lock stops the member when it opens its data."""

_STAT_FIELDS: Final = 24
_PR_SET_PDEATHSIG: Final = 1
_PR_GET_PDEATHSIG: Final = 2


def _socket_option(option: int, value: bytes | None = None) -> None:
    with socket.socket() as sock:
        if value is None:
            sock.getsockopt(socket.SOL_SOCKET, option)
        else:
            sock.setsockopt(socket.SOL_SOCKET, option, value)


def _parent_death_signal() -> None:
    import ctypes

    prctl, current = ctypes.CDLL(None, use_errno=True).prctl, ctypes.c_int()
    if prctl(_PR_GET_PDEATHSIG, ctypes.byref(current), 0, 0, 0) or prctl(_PR_SET_PDEATHSIG, current.value, 0, 0, 0):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def _process_stat() -> None:
    """The Prometheus library tolerates a missing file, but its import fails on a truncated one."""
    try:
        fields = Path("/proc/self/stat").read_bytes().split()
    except OSError:
        return
    if len(fields) < _STAT_FIELDS:
        raise OSError(errno.EINVAL, "truncated")


GATEWAY: Final[Requirements] = {
    "/proc/self/stat": _process_stat,
    "select.epoll": lambda: select.epoll().close(),
    "select.poll": lambda: select.poll().poll(0),
    "os.pipe2": lambda: list(map(os.close, os.pipe2(os.O_CLOEXEC))),
    "os.O_PATH": lambda: os.O_PATH,
    "socket.SO_REUSEADDR": lambda: _socket_option(socket.SO_REUSEADDR, bytes(4)),
    "socket.SO_ERROR": lambda: _socket_option(socket.SO_ERROR),
    # Only a reset shows a client that its output is incomplete, and keeps a stale write from arriving later.
    "socket.SO_LINGER": lambda: _socket_option(socket.SO_LINGER, bytes(8)),
}
PROXY: Final[Requirements] = {
    **GATEWAY,
    "fcntl.flock": lambda: fcntl.flock(_NO_FD, fcntl.LOCK_UN),
    "fcntl.lockf": lambda: fcntl.lockf(_NO_FD, fcntl.LOCK_UN),
    "libc.prctl": _parent_death_signal,
    "os.waitid": lambda: os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT),
    "socket.SOCK_SEQPACKET": lambda: socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET).close(),
    "ssl.OP_NO_RENEGOTIATION": lambda: import_module("ssl").OP_NO_RENEGOTIATION,
    "ssl.OP_NO_TICKET": lambda: import_module("ssl").OP_NO_TICKET,
    "ssl.VERIFY_X509_PARTIAL_CHAIN": lambda: import_module("ssl").VERIFY_X509_PARTIAL_CHAIN,
}
MEMBER: Final[Requirements] = {
    **PROXY,
    "os.fsync": lambda: os.fsync(_NO_FD),
    "os.fdatasync": lambda: os.fdatasync(_NO_FD),
    # After a failed sync, the WAL becomes durable only if its cached pages are dropped.
    "os.posix_fadvise": lambda: os.posix_fadvise(_NO_FD, 0, 0, os.POSIX_FADV_DONTNEED),
    "os.statvfs": lambda: os.statvfs(""),
    "os.fstatvfs": lambda: os.fstatvfs(_NO_FD),
}


def exit_unless_supported(requirements: Requirements) -> None:
    """Names all that is missing in one line. The exit status is 1, after which the service units do not restart."""
    missing = []
    for name, call in requirements.items():
        try:
            call()
        except AttributeError, ImportError, NotImplementedError:
            missing.append(f"{name} (not in this Python)")
        except OSError as error:  # Any other error shows that the call exists.
            if is_unsupported(error) or error.errno in (errno.ESOCKTNOSUPPORT, errno.EPROTONOSUPPORT):
                missing.append(f"{name} ({error.strerror})")
    if missing:
        sys.exit(
            f"this host lacks interfaces that kvorum requires: {', '.join(missing)}. "
            "Use another build of Python, or a kernel or sandbox that allows them."
        )
