"""Spawns helper processes and proxy workers with `multiprocess`, without its resource tracker and dill.

The tracker is an extra process that cleans up named semaphores and shared memory, which kvorum does not use, and dill
only pickles closures. Omitting both nearly halves the memory of an idle parent with four children, but the library has
no public way to do so.
"""

from __future__ import annotations

import io
import os
import signal
import sys
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

from kvorum.base.runtime.pinned_code import bootstrap_code, pinned_fds
from kvorum.base.runtime.platforms import signals_blocked

if TYPE_CHECKING:  # the same code as multiprocess, which comes without types
    from multiprocessing import context, popen_spawn_posix, reduction, spawn, util
    from multiprocessing.process import BaseProcess
else:
    _without_dill = "dill" not in sys.modules
    if _without_dill:
        sys.modules["dill"] = None  # makes `import dill` an ImportError, which multiprocess expects
    try:
        from multiprocess import context, popen_spawn_posix, reduction, spawn, util
    finally:
        if _without_dill:
            del sys.modules["dill"]

_WITHOUT_DILL: Final = "import sys; sys.modules['dill'] = None; import multiprocess.spawn; del sys.modules['dill']; "

STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM)


class _Popen(popen_spawn_posix.Popen):
    """The library's launch without the resource tracker and without a second run of the parent's main module."""

    def __init__(self, process_obj: BaseProcess) -> None:
        assert isinstance(process_obj, ChildProcess)
        self._passed_fds = list(process_obj.inherited_fds)
        super().__init__(process_obj)

    def duplicate_for_child(self, fd: int) -> int:
        if fd not in self._passed_fds:
            self._passed_fds.append(fd)
        return fd

    def _launch(self, process_obj: BaseProcess) -> None:
        # The library would also make the child chdir to the parent's working directory. The child inherits it anyway,
        # and it may be deleted or inaccessible.
        preparation = {"sys_path": sys.path, "sys_argv": sys.argv}
        pickled = io.BytesIO()
        context.set_spawning_popen(self)
        try:
            reduction.dump(preparation, pickled)
            reduction.dump(process_obj, pickled)
        finally:
            context.set_spawning_popen(None)
        sentinel, child_w = os.pipe()
        try:
            child_r, parent_w = os.pipe()
        except OSError:
            _close_fds(sentinel, child_w)
            raise
        self.finalizer = util.Finalize(self, _close_fds, (sentinel, parent_w))
        self.sentinel = sentinel
        try:
            *head, program, fork_flag = spawn.get_command_line(tracker_fd=None, pipe_handle=child_r)
            command = [*head, bootstrap_code() + _WITHOUT_DILL + program, fork_flag, process_obj.name]
            passed_fds = [*self._passed_fds, *pinned_fds(), child_r, child_w]
            self.pid = util.spawnv_passfds(os.fsencode(sys.executable), command, passed_fds)
        finally:
            os.close(child_r)
            os.close(child_w)
        try:
            with open(parent_w, "wb", closefd=False) as pipe:
                pipe.write(pickled.getbuffer())
        except BrokenPipeError:
            return  # the child has already exited, which its sentinel reports


def _close_fds(*fds: int) -> None:
    for fd in fds:
        os.close(fd)


class ChildProcess(context.SpawnProcess):
    """A child in a new interpreter, called `name` in process lists. Its sentinel becomes readable when it exits.

    SIGINT and SIGTERM stay blocked until it has set its handlers. It inherits `inherited_fds` and the descriptors in
    `args`.
    """

    def __init__(
        self, target: Callable[..., None], args: tuple[object, ...], name: str, inherited_fds: Sequence[int] = ()
    ) -> None:
        super().__init__(target=target, args=args, name=name)
        self.inherited_fds = tuple(inherited_fds)

    @staticmethod
    def _Popen(process_obj: BaseProcess) -> popen_spawn_posix.Popen:
        with signals_blocked(STOP_SIGNALS):
            return _Popen(process_obj)
