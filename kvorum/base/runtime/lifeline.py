"""A child process's link to its supervisor: heartbeats, status reports, the stop request, and exit with the parent.

It uses one SOCK_SEQPACKET socket. A message is one packet: a type byte, then text.
"""

from __future__ import annotations

import ctypes
import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from enum import IntEnum
from typing import Final

TEXT_MAX_BYTES: Final = 4000
_PENDING_MAX: Final = 16

_PR_SET_PDEATHSIG: Final = 1
_PR_SET_NAME: Final = 15


class ControlMessage(IntEnum):
    """The message types. The supervisor sends `STOP`, a child the others."""

    HEARTBEAT = ord(".")
    READY = ord("r")
    LONG_BEGIN = ord("b")
    LONG_END = ord("e")
    FAILED = ord("f")
    FATAL = ord("!")
    DAMAGED = ord("d")
    STORE_DAMAGED = ord("t")
    OTHER_ADDRESS = ord("a")
    FINISHED = ord("x")
    RESTART = ord("n")
    STOP = ord("s")


def encode(message: ControlMessage, text: str = "") -> bytes:
    return bytes((message,)) + text.encode("utf-8", "backslashreplace")[:TEXT_MAX_BYTES]


def decode(packet: bytes) -> tuple[ControlMessage, str]:
    return ControlMessage(packet[0]), packet[1:].decode("utf-8", "replace")


class Lifeline:
    """The child's end. Its main loop calls `heartbeat` in each iteration, so that the supervisor detects a hang.

    The descriptor becomes readable on a stop request: poll it, then call `stop_requested`. No call blocks: while the
    supervisor does not read, heartbeats are dropped, and up to 16 other messages wait for the next call.
    """

    def __init__(self, fd: int, heartbeat_interval_s: float = 1.0) -> None:
        self._fd = fd
        self._heartbeat_interval_s = heartbeat_interval_s
        self._next_heartbeat_s = 0.0
        self._pending: list[bytes] = []
        self._stop_requested = False
        os.set_blocking(fd, False)

    def __reduce__(self) -> tuple[type[Lifeline], tuple[int, float]]:
        return Lifeline, (inherit_fd(self._fd), self._heartbeat_interval_s)

    def fileno(self) -> int:
        return self._fd

    def heartbeat(self, now_s: float) -> None:
        """Sends a heartbeat, at most once per interval; `now_s` is time.monotonic()."""
        if now_s >= self._next_heartbeat_s:
            self._next_heartbeat_s = now_s + self._heartbeat_interval_s
            if not self._flush():
                return
            self._write(b".")

    def report_ready(self) -> None:
        self._send(ControlMessage.READY)

    @contextmanager
    def long_operation(self, name: str) -> Iterator[None]:
        """Allows missed heartbeats within the block; `name` is for the log."""
        self._send(ControlMessage.LONG_BEGIN, name)
        try:
            yield
        finally:
            self._send(ControlMessage.LONG_END)

    def report_failure(self, text: str) -> None:
        """Reports why this process is about to exit; the member starts a new generation."""
        self._send(ControlMessage.FAILED, text)

    def report_fatal(self, text: str) -> None:
        """Report an error that a new generation would meet again: the member exits."""
        self._send(ControlMessage.FATAL, text)

    def report_damage(self, text: str, *, in_store: bool = False) -> None:
        """As `report_fatal`, for a failed checksum or a missing file. With --join the member repairs itself instead."""
        self._send(ControlMessage.STORE_DAMAGED if in_store else ControlMessage.DAMAGED, text)

    def report_other_address(self, registered_urls: str) -> None:
        """Reports that a member with --join must not vote until one of its registered peer URLs reaches it."""
        self._send(ControlMessage.OTHER_ADDRESS, registered_urls)

    def report_finished(self, text: str) -> None:
        """Reports that the work is complete. For a member removed from the cluster, all processes stop gracefully with
        exit code 0. A one-shot process passes its result as `text`."""
        self._send(ControlMessage.FINISHED, text)

    def request_restart(self, text: str) -> None:
        """Requests a new generation to install a snapshot, which is not a failure. Until it is stopped, this process
        must do nothing that its successor could not know of."""
        self._send(ControlMessage.RESTART, text)

    def stop_requested(self) -> bool:
        """Whether the supervisor has requested a stop or has exited."""
        while not self._stop_requested:
            try:
                packet = os.read(self._fd, 64)
            except BlockingIOError:
                return False
            except ConnectionError:
                packet = b""
            self._stop_requested = not packet or packet[0] == ControlMessage.STOP
        return True

    def close(self) -> None:
        os.close(self._fd)

    def _send(self, message: ControlMessage, text: str = "") -> None:
        assert len(self._pending) < _PENDING_MAX, "the supervisor has not read for long, and this child says too much"
        self._pending.append(encode(message, text))
        self._flush()

    def _flush(self) -> bool:
        while self._pending:
            if not self._write(self._pending[0]):
                return False
            del self._pending[0]
        return True

    def _write(self, packet: bytes) -> bool:
        try:
            os.write(self._fd, packet)
        except BlockingIOError:
            return False
        except ConnectionError:
            return True  # the supervisor has exited, so this process is about to be killed
        return True


def inherit_fd(fd: int) -> int:
    """During a spawn: lets the child inherit `fd` under the same number."""
    from multiprocess.context import get_spawning_popen

    popen = get_spawning_popen()
    assert popen is not None, "file descriptors are passed on to a child being spawned, and nowhere else"
    number = popen.duplicate_for_child(fd)
    assert isinstance(number, int)
    return number


@dataclass(frozen=True, slots=True)
class InheritedFd:
    """A file descriptor among a child's arguments, which the child inherits under the same number."""

    fd: int

    def __reduce__(self) -> tuple[type[InheritedFd], tuple[int]]:
        return InheritedFd, (inherit_fd(self.fd),)


def tie_to_parent(parent_pid: int, title: str) -> None:
    """Call first in a child: it then dies with the supervisor (PR_SET_PDEATHSIG) and stops only on its request.

    `title` is the process name, truncated to 15 bytes. SIGINT and SIGTERM, blocked during the spawn, are ignored from
    here on, because Ctrl-C reaches every process of the terminal.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL), 0, 0, 0) != 0:
        raise OSError(ctypes.get_errno(), "prctl PR_SET_PDEATHSIG")
    if os.getppid() != parent_pid:  # the parent died before the prctl call
        os.kill(os.getpid(), signal.SIGKILL)
    libc.prctl(_PR_SET_NAME, ctypes.c_char_p(title.encode()[:15]), 0, 0, 0)
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, (signal.SIGINT, signal.SIGTERM))
