"""Runs work on a RocksDB checkpoint in a subprocess of apply, because opening a database holds the GIL."""

from __future__ import annotations

import os
from collections.abc import Callable
from threading import Lock
from typing import Final

from kvorum.base.runtime.lifeline import InheritedFd, tie_to_parent
from kvorum.base.runtime.platforms import if_supported
from kvorum.base.runtime.spawn import ChildProcess
from kvorum.node.apply.mvcc.errors import ReadFailed, is_corruption

NICENESS: Final = 10

_TEXT_MAX_BYTES: Final = 2000
_EXIT_DAMAGED: Final = 3


class CheckpointError(Exception):
    """A checkpoint cannot be created or read."""


class CheckpointWorker:
    """A subprocess that runs the module-level function `work(*paths)` and exits with its parent."""

    def __init__(self, name: str, work: Callable[..., bytes], *paths: str) -> None:
        self._lock = Lock()
        read_fd, write_fd = os.pipe()
        self._result_pipe = os.fdopen(read_fd, "rb")
        self._child: ChildProcess | None = None
        try:
            child = ChildProcess(_run, (os.getpid(), name, work, paths, InheritedFd(write_fd)), name)
            child.start()
            self._child = child
        except BaseException:
            self._result_pipe.close()
            raise
        finally:
            os.close(write_fd)

    def result(self) -> bytes:
        """Waits for the result; call it once. Raises ReadFailed for corruption, otherwise CheckpointError."""
        with self._result_pipe:
            output = self._result_pipe.read()
        with self._lock:
            assert self._child is not None, "a result is asked for once"
            self._child.join()
            status = self._child.exitcode
            self._child.close()
            self._child = None
        if status == _EXIT_DAMAGED:
            raise ReadFailed(output.decode("utf-8", "replace"))
        if status != 0:
            raise CheckpointError(
                output.decode("utf-8", "replace") or f"the checkpoint worker exited with status {status}"
            )
        return output

    def kill(self) -> None:
        """Kills the subprocess if it is running, which makes `result` raise. Thread-safe."""
        with self._lock:
            if self._child is not None:
                self._child.kill()


def _run(
    parent_pid: int, name: str, work: Callable[..., bytes], paths: tuple[str, ...], result_file: InheritedFd
) -> None:
    tie_to_parent(parent_pid, name)
    with if_supported():
        os.nice(NICENESS)
    with os.fdopen(result_file.fd, "wb") as pipe:
        try:
            result = work(*paths)
        except Exception as error:
            pipe.write(str(error).encode("utf-8", "backslashreplace")[:_TEXT_MAX_BYTES])
            pipe.flush()
            os._exit(_EXIT_DAMAGED if is_corruption(error) and "Corruption" in str(error) else 1)
        pipe.write(result)
