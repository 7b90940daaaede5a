"""The differences between Linux, macOS and Windows that affect the client and `kvorumctl`. Servers require Linux,
whose kernels, sandboxes and Python builds differ too: see `if_supported`, and `requirements.py`.

Features are detected by attribute where possible. Sockets and signals are imported on use, to keep start-up short.
"""

from __future__ import annotations

import errno
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    import asyncio
    import socket

LINUX_ONLY: Final = (
    "kvorum's servers require Linux; on macOS and Windows, run them in a container or WSL. "
    "The Python client and kvorumctl run on all three systems."
)

_IS_WINDOWS: Final = sys.platform == "win32"

SOCKETS_ARE_FILES: Final = not _IS_WINDOWS
"""Whether `os.write` accepts a socket's descriptor."""

WAIT_SLICE_S: Final = 0.2 if _IS_WINDOWS else None
"""On Windows Ctrl-C does not interrupt the wait for a lock, a socket or a process, so a thread waits in slices."""


def is_linux() -> bool:
    return sys.platform == "linux"


def exit_unless_linux() -> None:
    """For a server's entry point, before it imports modules that other systems lack."""
    if not is_linux():
        sys.exit(LINUX_ONLY)


# Optional interfaces

_UNSUPPORTED: Final = (errno.ENOSYS, errno.ENOPROTOOPT, errno.EOPNOTSUPP, errno.EINVAL, errno.EPERM, errno.EACCES)


def is_unsupported(error: Exception) -> bool:
    """Whether Python lacks a name, or the kernel, a file system or a sandbox rejects a call as such."""
    if isinstance(error, AttributeError):
        return isinstance(error.obj, type(os))
    return isinstance(error, NotImplementedError) or (isinstance(error, OSError) and error.errno in _UNSUPPORTED)


@contextmanager
def if_supported() -> Iterator[None]:
    """Leaves the block at a call that this host does not support. Other errors, such as EIO, propagate."""
    try:
        yield
    except Exception as error:
        if not is_unsupported(error):
            raise


# Files


def sync_directory(path: os.PathLike[str]) -> None:
    """Makes a directory's entries durable. Windows cannot open a directory to sync it."""
    if not _IS_WINDOWS:
        descriptor = os.open(path, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)


# Sockets


def unix_family() -> int:
    """AF_UNIX. Raises ValueError on Windows."""
    import socket

    family: int | None = getattr(socket, "AF_UNIX", None)
    if family is None:
        raise ValueError("Unix socket endpoints are not supported on this system")
    return family


def keepalive_options(probe_s: int, timeout_s: int) -> list[tuple[int, int]]:
    """The TCP options of this system, with their values, that close a connection to a vanished peer."""
    import socket

    idle = "TCP_KEEPIDLE" if hasattr(socket, "TCP_KEEPIDLE") else "TCP_KEEPALIVE"
    values = {idle: probe_s, "TCP_KEEPINTVL": probe_s, "TCP_USER_TIMEOUT": timeout_s * 1000}
    if not hasattr(socket, "TCP_USER_TIMEOUT"):
        values["TCP_KEEPCNT"] = timeout_s // probe_s - 1
    return [(getattr(socket, name), value) for name, value in values.items() if hasattr(socket, name)]


def unsent_limit_option() -> int | None:
    """TCP_NOTSENT_LOWAT. A Python built with older Linux headers, such as conda's, has no name for it."""
    import socket

    return getattr(socket, "TCP_NOTSENT_LOWAT", 25 if is_linux() else None)


def readable_check(sock: socket.socket) -> Callable[[], object]:
    """A function whose result is true if the socket is readable now."""
    import select
    from functools import partial

    if sys.platform != "win32" and hasattr(select, "poll"):  # POSIX's select() rejects descriptors above 1023
        poller = select.poll()
        poller.register(sock, select.POLLIN)
        return partial(poller.poll, 0)
    return lambda: sock.fileno() < 0 or select.select([sock], [], [], 0)[0]


def wait_readable(sock: socket.socket, slice_s: float) -> None:
    """Waits in slices, so that Ctrl-C is handled on Windows. Raises TimeoutError after the socket's timeout."""
    import select
    import socket

    remaining_s = sock.gettimeout() or float("inf")
    while sock.fileno() >= 0 and not select.select([sock], [], [], min(slice_s, remaining_s))[0]:
        if (remaining_s := remaining_s - slice_s) <= 0:
            raise TimeoutError("timed out")
        socket.socket.send(sock, b"")  # raises after another thread's shutdown, which does not wake select()


def new_background_loop() -> asyncio.AbstractEventLoop:
    """An event loop for another thread. Windows' default loop would take over the main thread's signal wake-ups."""
    import asyncio

    return asyncio.SelectorEventLoop() if _IS_WINDOWS else asyncio.new_event_loop()


# Processes and signals


def after_fork(callback: Callable[[], None]) -> None:
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(after_in_child=callback)


def lower_priority() -> None:
    """Makes this process yield the CPU, and on Linux also the disk and memory. Call it before starting threads."""
    if sys.platform != "win32":
        with if_supported():
            os.nice(19)
    with suppress(OSError), open("/proc/self/oom_score_adj", "w") as file:  # noqa: PTH123  # pathlib is slow to import
        file.write("1000")


def known_signals(*names: str) -> list[int]:
    import signal

    return [getattr(signal, name) for name in names if hasattr(signal, name)]


@contextmanager
def signal_handler(loop: asyncio.AbstractEventLoop, number: int, handle: Callable[[], object]) -> Iterator[None]:
    """Within the block, the signal calls `handle` in the loop."""
    import signal

    previous: Any = signal.getsignal(number)
    try:
        loop.add_signal_handler(number, handle)
    except NotImplementedError:
        signal.signal(number, lambda *_: loop.call_soon_threadsafe(handle))
    try:
        yield
    finally:
        with suppress(NotImplementedError):
            loop.remove_signal_handler(number)
        signal.signal(number, previous)


@contextmanager
def signals_blocked(numbers: Sequence[int]) -> Iterator[None]:
    """Children started within the block inherit these signals as blocked. Windows has no signal masks."""
    import signal

    if sys.platform != "win32" and hasattr(signal, "pthread_sigmask"):
        previous = signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
        try:
            yield
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, previous)
    else:
        yield


def signal_process_group(pid: int, number: int | None = None) -> None:
    """Signals the group that `pid` leads; the default is SIGKILL. On Windows, any signal kills the process tree."""
    import signal
    import subprocess

    if sys.platform == "win32":
        if subprocess.run(["taskkill", "/F", "/T", "/PID", str(pid)], capture_output=True, check=False).returncode:
            with suppress(OSError):  # it has already exited
                os.kill(pid, signal.SIGTERM)
    else:
        # macOS reports EPERM for a group of zombies.
        with suppress(ProcessLookupError, *([] if is_linux() else [PermissionError])):
            os.killpg(pid, number or signal.SIGKILL)


# Terminals


def terminal_has_escapes() -> bool:
    """Whether the terminal interprets ANSI escape sequences. Windows Terminal does, but sets no TERM."""
    return os.environ.get("TERM", os.environ.get("WT_SESSION", "")) not in ("", "dumb")


def read_without_echo(prompt: str, read_line: Callable[[], str]) -> str:
    """Prompts for a line on the terminal, without echo."""
    if sys.platform != "win32":
        with suppress(ImportError):
            import termios

            previous = termios.tcgetattr(sys.stdin)
            no_echo = [*previous]
            no_echo[3] &= ~termios.ECHO
            try:
                termios.tcsetattr(sys.stdin, termios.TCSAFLUSH, no_echo)  # discards typed input, so before the prompt
                print(prompt, end="", flush=True)
                return read_line()
            finally:
                termios.tcsetattr(sys.stdin, termios.TCSADRAIN, previous)
                print(flush=True)
    from getpass import getpass

    return getpass(prompt)
