"""Forks child processes with `multiprocess`, closing the file descriptors that they do not need.

A child starts immediately and shares most of its parent's imported code. A fork copies only one thread, so the parent's
other threads must hold no lock that the child uses. The threads that compress log files hold none.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Final

from kvorum.base.runtime.pinned_code import pinned_fds
from kvorum.base.runtime.platforms import signals_blocked
from kvorum.base.runtime.spawn import STOP_SIGNALS

if TYPE_CHECKING:  # the same code as multiprocess, which comes without types
    from multiprocessing import context, popen_fork, util
    from multiprocessing.process import BaseProcess
else:
    from multiprocess import context, popen_fork, util

STANDARD_STREAMS: Final = (0, 1, 2)


class _Popen(popen_fork.Popen):
    """The library's launcher, but the child closes its parent's files."""

    def _launch(self, process_obj: BaseProcess) -> None:
        assert isinstance(process_obj, ForkedProcess)
        sentinel, child_end = os.pipe()
        self.pid = os.fork()
        if self.pid == 0:
            status = 1
            try:
                signal.set_wakeup_fd(-1)
                _close_all_but({*STANDARD_STREAMS, child_end, *pinned_fds(), *process_obj.inherited_fds})
                status = process_obj._bootstrap()  # type: ignore[attr-defined]  # typeshed leaves it out
            finally:
                os._exit(status)
        os.close(child_end)
        self.finalizer = util.Finalize(self, os.close, (sentinel,))
        self.sentinel = sentinel


def _close_all_but(keep_fds: Iterable[int]) -> None:
    first = 0
    for fd in sorted(keep_fds):
        if fd > first:  # closerange(0, 0) closes all
            os.closerange(first, fd)
        first = fd + 1
    os.closerange(first, max(first, _highest_fd()) + 1)


def _highest_fd() -> int:
    """Without the system call close_range, Python closes each number in turn, and the limit can be a billion."""
    try:
        return max(int(path.name) for path in Path("/proc/self/fd").iterdir())
    except OSError, ValueError:  # /proc is hidden or empty, or no descriptor is free.
        return min(os.sysconf("SC_OPEN_MAX"), 1 << 20)


class ForkedProcess(context.ForkProcess):
    """A forked child, called `name` in logs. Its sentinel becomes readable when it exits.

    It keeps `inherited_fds` and the standard streams. SIGINT and SIGTERM stay blocked until it has set its handlers.
    """

    def __init__(
        self, target: Callable[..., None], args: tuple[object, ...], name: str, inherited_fds: Iterable[int]
    ) -> None:
        super().__init__(target=target, args=args, name=name)
        self.inherited_fds = tuple(inherited_fds)

    @staticmethod
    def _Popen(process_obj: BaseProcess) -> popen_fork.Popen:
        with signals_blocked(STOP_SIGNALS):
            return _Popen(process_obj)
