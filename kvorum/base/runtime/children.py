"""The mechanics of supervising child processes: signals, control sockets and exits. Callers own the restart policy."""

from __future__ import annotations

import os
import select
import signal
import socket
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from kvorum.base.runtime.lifeline import TEXT_MAX_BYTES, ControlMessage, decode, encode
from kvorum.base.runtime.liveness import ProcessActivity

if TYPE_CHECKING:
    from multiprocessing.process import BaseProcess


@dataclass(slots=True)
class Child:
    process: BaseProcess
    pid: int
    control_socket: socket.socket
    activity: ProcessActivity
    is_control_open: bool = True

    def request_stop(self) -> None:
        with suppress(OSError):  # the socket is closed or full; the caller kills the child at its deadline
            self.control_socket.send(encode(ControlMessage.STOP))

    def read_messages(self) -> Iterator[tuple[ControlMessage, str]]:
        while self.is_control_open:
            try:
                packet = self.control_socket.recv(TEXT_MAX_BYTES + 1)
            except BlockingIOError:
                return
            except ConnectionError:
                packet = b""
            if packet:
                yield decode(packet)
            else:  # its sentinel reports the exit
                self.is_control_open = False


class Events[Key](NamedTuple):
    """Handle them in this order: a child's last error precedes its exit. Each exited child must be reaped."""

    signals: bytes
    messages: list[tuple[Key, ControlMessage, str]]
    exited: list[Key]


class Children[Key]:
    def __init__(self) -> None:
        self.running: dict[Key, Child] = {}
        self.late_signals = b""
        """After `supervising`: the signals that arrived after the last poll."""
        self._signal_fd = -1

    @contextmanager
    def supervising(self, signals: Iterable[int]) -> Iterator[None]:
        """In the block, `poll` reports these signals; afterwards all children are killed. For the main thread."""
        self._signal_fd, write_fd = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        # The wakeup descriptor only receives signals that have a Python handler. It is set first and reset last,
        # because these handlers alone would discard a signal.
        previous_fd = signal.set_wakeup_fd(write_fd, warn_on_full_buffer=False)
        handlers = {number: signal.signal(number, lambda _number, _frame: None) for number in signals}
        try:
            yield
        finally:
            self.kill_all()
            for number, handler in handlers.items():
                signal.signal(number, handler)
            signal.set_wakeup_fd(previous_fd)
            with suppress(BlockingIOError):
                self.late_signals = os.read(self._signal_fd, 4096)
            os.close(self._signal_fd)
            os.close(write_fd)

    def start(self, key: Key, create: Callable[[int], BaseProcess]) -> None:
        """Starts the process that `create` makes from the descriptor of its `Lifeline`. Raises OSError."""
        parent_end, child_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        parent_end.setblocking(False)
        with child_end:
            process = create(child_end.fileno())
            try:
                process.start()
            except OSError:
                parent_end.close()
                raise
        assert process.pid is not None
        self.running[key] = Child(process, process.pid, parent_end, ProcessActivity(process.pid))

    def poll(self, timeout_s: float) -> Events[Key]:
        if os.getpid() == 1:
            self.reap_orphans()
        poll = select.poll()
        poll.register(self._signal_fd, select.POLLIN)
        for child in self.running.values():
            poll.register(child.process.sentinel, select.POLLIN)
            if child.is_control_open:
                poll.register(child.control_socket, select.POLLIN)
        ready = {fd for fd, _ in poll.poll(max(0, int(timeout_s * 1000) + 1))}
        return Events(
            os.read(self._signal_fd, 4096) if self._signal_fd in ready else b"",
            [(key, *message) for key, child in self.running.items() for message in child.read_messages()],
            [key for key, child in self.running.items() if child.process.sentinel in ready],
        )

    def reap(self, key: Key) -> int | None:
        """Waits for the child; returns its exit code, or the negated number of the signal that killed it."""
        child = self.running.pop(key)
        child.process.join()
        status = child.process.exitcode
        child.process.close()
        child.control_socket.close()
        return status

    def reap_orphans(self) -> None:
        """The first process of a container inherits other processes, such as the helpers of its start script."""
        own_pids = {child.pid for child in self.running.values()}
        with suppress(ChildProcessError):  # it has no children
            while (exited := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)) is not None:
                if exited.si_pid in own_pids:  # `reap` needs its status; the next poll continues
                    return
                os.waitpid(exited.si_pid, 0)

    def kill_all(self) -> None:
        for child in self.running.values():
            child.process.kill()
        for key in list(self.running):
            self.reap(key)
