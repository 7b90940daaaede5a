"""Delays every fsync and fdatasync of any program, including a static binary that LD_PRELOAD does not reach.

A seccomp filter suspends the calling thread and notifies this process, which lets the call continue after the delay
(seccomp_unotify(2)). Unlike ptrace, it stops no other system call or signal. It needs Linux 5.19 and no privileges.
"""

import contextlib
import ctypes
import fcntl
import os
import platform
import select
import struct
import threading
import time
from collections import deque
from collections.abc import Iterator
from concurrent.futures import Executor, ThreadPoolExecutor

# The numbers of seccomp, fsync and fdatasync.
_SYSCALLS = {"x86_64": (317, 74, 75), "aarch64": (277, 82, 83)}

_PR_SET_NO_NEW_PRIVS = 38
_SET_MODE_FILTER = 1
_SPEC_ALLOW, _NEW_LISTENER, _WAIT_KILLABLE_RECV = 4, 8, 32
_BPF_LOAD, _BPF_JUMP_IF_EQUAL, _BPF_RETURN = 0x20, 0x15, 0x06
_RET_ALLOW, _RET_USER_NOTIF = 0x7FFF0000, 0x7FC00000
_NOTIF_RECV, _NOTIF_SEND = 0xC0502100, 0xC0182101
_NOTIF_BYTES = 80
_CONTINUE = struct.pack("qiI", 0, 0, 1)  # struct seccomp_notif_resp after its ID
_IDLE_POLL_S = 0.1


class Unsupported(Exception):
    """This system cannot delay syncs."""


@contextlib.contextmanager
def slow_syncs(delay_s: float) -> Iterator[Executor]:
    """Yields a thread whose syncs are delayed, as are those of all processes that it starts. Raises Unsupported.

    The processes must exit within the block: afterwards their syncs fail.
    """
    with ThreadPoolExecutor(1) as filtered:
        listener = filtered.submit(_install_filter).result()
        stop = threading.Event()
        server = threading.Thread(target=_serve, args=(listener, delay_s, stop))
        server.start()
        try:
            yield filtered
        finally:
            stop.set()
            server.join()


def _install_filter() -> int:
    """Filters the calling thread only. Returns the descriptor that receives the notifications."""
    if platform.machine() not in _SYSCALLS:
        raise Unsupported(f"cannot delay syncs on {platform.machine()}")
    seccomp, fsync, fdatasync = _SYSCALLS[platform.machine()]
    instructions = [
        (_BPF_LOAD, 0, 0, 0),
        (_BPF_JUMP_IF_EQUAL, 2, 0, fsync),
        (_BPF_JUMP_IF_EQUAL, 1, 0, fdatasync),
        (_BPF_RETURN, 0, 0, _RET_ALLOW),
        (_BPF_RETURN, 0, 0, _RET_USER_NOTIF),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *fields) for fields in instructions))
    program = struct.pack("HP", len(instructions), ctypes.addressof(code))
    # Without WAIT_KILLABLE_RECV, each of the Go runtime's signals would restart the delay.
    flags = _SPEC_ALLOW | _NEW_LISTENER | _WAIT_KILLABLE_RECV
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.prctl(*map(ctypes.c_long, (_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0))) == 0:
        listener: int = libc.syscall(*map(ctypes.c_long, (seccomp, _SET_MODE_FILTER, flags)), program)
        if listener >= 0:
            return listener
    raise Unsupported(f"cannot delay syncs, which needs seccomp and Linux 5.19: {os.strerror(ctypes.get_errno())}")


def _serve(listener: int, delay_s: float, stop: threading.Event) -> None:
    waiting: deque[tuple[float, bytes]] = deque()
    try:
        while not stop.is_set():
            timeout_s = waiting[0][0] - time.monotonic() if waiting else _IDLE_POLL_S
            with contextlib.suppress(FileNotFoundError):  # the caller was interrupted or killed
                if timeout_s <= 0:
                    fcntl.ioctl(listener, _NOTIF_SEND, waiting.popleft()[1] + _CONTINUE)
                elif select.select([listener], [], [], timeout_s)[0]:  # poll would round up to milliseconds
                    call_id = fcntl.ioctl(listener, _NOTIF_RECV, bytes(_NOTIF_BYTES))[:8]
                    waiting.append((time.monotonic() + delay_s, call_id))
    finally:
        os.close(listener)
