"""Starting a child process as a copy of this one: `multiprocess` with its fork method.

The child has what its parent has imported, at once and mostly in the same memory. A fork copies one thread alone, and
whatever another one held stays held for ever; so other threads of the parent must hold nothing that the child uses.
Those that pack a member's log files do not. Of the parent's open files the child keeps only those it is given.
"""

import os
import resource
import signal
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Final

from kvorum.runtime.platforms import signals_blocked
from kvorum.runtime.spawn import STOP_SIGNALS

if TYPE_CHECKING:  # the same code as multiprocess, which comes without types
    from multiprocessing import context, popen_fork, util
    from multiprocessing.process import BaseProcess
else:
    from multiprocess import context, popen_fork, util

STANDARD_STREAMS: Final = (0, 1, 2)


class _Popen(popen_fork.Popen):
    """The library's launch, but the child lets go of its parent's files."""

    def _launch(self, process_obj: "BaseProcess") -> None:
        assert isinstance(process_obj, ForkedProcess)
        sentinel, held_by_child = os.pipe()
        self.pid = os.fork()
        if self.pid == 0:
            status = 1
            try:
                signal.set_wakeup_fd(-1)
                _close_all_but({*STANDARD_STREAMS, held_by_child, *process_obj.kept_fds})
                status = process_obj._bootstrap()  # type: ignore[attr-defined]  # typeshed leaves it out
            finally:
                os._exit(status)
        os.close(held_by_child)
        self.finalizer = util.Finalize(self, os.close, (sentinel,))
        self.sentinel = sentinel


def _close_all_but(kept: Iterable[int]) -> None:
    first = 0
    for fd in sorted(kept):
        if fd > first:  # closerange(0, 0) closes all
            os.closerange(first, fd)
        first = fd + 1
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    os.closerange(first, limit if limit != resource.RLIM_INFINITY else 1 << 20)


class ForkedProcess(context.ForkProcess):
    """A copy of this process, called `name` in logs. Its sentinel is readable once it is gone.

    It has `kept_fds` and the standard streams, under their numbers. SIGINT and SIGTERM are blocked in it at first, so
    that neither meets it before it has said how it takes them.
    """

    def __init__(
        self, target: Callable[..., None], args: tuple[object, ...], name: str, kept_fds: Iterable[int]
    ) -> None:
        super().__init__(target=target, args=args, name=name)
        self.kept_fds = tuple(kept_fds)

    @staticmethod
    def _Popen(process_obj: "BaseProcess") -> popen_fork.Popen:
        with signals_blocked(STOP_SIGNALS):
            return _Popen(process_obj)
