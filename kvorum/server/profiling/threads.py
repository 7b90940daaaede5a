"""Reads from /proc the CPU time that has no stacks: that of background threads and of helper processes."""

import os
import threading
from collections.abc import Iterator
from contextlib import suppress
from typing import Final, NamedTuple

TICK_NS: Final = 1_000_000_000 // os.sysconf("SC_CLK_TCK")

_UNREADABLE: Final = (FileNotFoundError, ProcessLookupError, PermissionError, ValueError)
"""The thread has exited, or a sandbox hides or shortens its files."""


class ThreadTime(NamedTuple):
    process: str
    thread: str
    cpu_ns: int


class ThreadTimes:
    """The CPU time since its creation of this process's other threads, its descendants, and `supervisor_pid`."""

    def __init__(self, process: str, supervisor_pid: int | None) -> None:
        self._process = process
        self._supervisor_pid = supervisor_pid
        self._latest: dict[int, ThreadTime] = {}
        self._python_names: dict[int | None, str] = {}  # retained, because a thread outlives its Python object
        self.poll()
        self._first = dict(self._latest)

    def poll(self) -> None:
        """A thread that exits takes its time with it, so call this often."""
        own_pid = os.getpid()
        self._python_names |= {thread.native_id: thread.name for thread in threading.enumerate()}
        pids = [own_pid] if self._supervisor_pid is None else [own_pid, self._supervisor_pid]
        for pid in pids:  # grows by the children
            process = {own_pid: self._process, self._supervisor_pid: "supervisor"}.get(pid)
            for thread_id, name, cpu_ns, children in _read_threads(pid):
                process = process or name.removeprefix("kvorum-")  # the main thread comes first
                if thread_id != own_pid:
                    thread = "main" if thread_id == pid else self._python_names.get(thread_id, name)
                    self._latest[thread_id] = ThreadTime(process, thread, cpu_ns)
                if pid != self._supervisor_pid:
                    pids += children

    def used(self) -> Iterator[ThreadTime]:
        for thread_id, latest in self._latest.items():
            first = self._first.get(thread_id)
            if (cpu_ns := latest.cpu_ns - (first.cpu_ns if first else 0)) > 0:
                yield latest._replace(cpu_ns=cpu_ns)


def _read_threads(pid: int) -> Iterator[tuple[int, str, int, list[int]]]:
    """The ID, name, CPU time and child processes of each thread (proc_pid_stat(5)). Any of them may exit meanwhile."""
    with suppress(*_UNREADABLE):
        for thread_id in os.listdir(f"/proc/{pid}/task"):  # noqa: PTH208
            task = f"/proc/{pid}/task/{thread_id}"
            with suppress(*_UNREADABLE):
                head, _, tail = _read(f"{task}/stat").rpartition(")")
                user_ticks, system_ticks = map(int, tail.split()[11:13])
                children: list[int] = []
                with suppress(*_UNREADABLE):  # a kernel without CONFIG_PROC_CHILDREN lacks this file
                    children += map(int, _read(f"{task}/children").split())
                yield int(thread_id), head.partition("(")[2], (user_ticks + system_ticks) * TICK_NS, children


def _read(path: str) -> str:
    """With pathlib, polling would be prominent in the profile of a lightly loaded process."""
    fd = os.open(path, os.O_RDONLY)
    try:
        return os.read(fd, 4096).decode(errors="replace")
    finally:
        os.close(fd)
