"""The `with` statement for blocking objects that must be released wherever a signal handler raises.

No `try` covers an exception on entry to `__exit__`. However, the statement fetches `__exit__` before it calls
`__enter__`, and drops it when the block is left. Each fetch therefore returns a new object, and if that is dropped
before it has run to its end, the acquisition is undone.
"""

from __future__ import annotations

import threading
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Self
from weakref import ref

from kvorum.client.blocking.runner import Runner
from kvorum.client.exceptions import EtcdError
from kvorum.client.interrupts import Undo

_fetched: Final[dict[tuple[int, int], ref[partial[None]]]] = {}
"""The `__exit__` of each statement that is about to call `__enter__`, by object and thread."""
_open_blocks: Final[dict[Undo, ref[partial[None]]]] = {}


class _ExitMethod:
    def __get__(self, scoped: Scoped | None, kind: type | None = None) -> Any:
        if scoped is None:  # as in ExitStack
            return partial(_exit, None)
        method = partial(_exit, Undo(), scoped)
        _fetched[id(scoped), threading.get_ident()] = ref(method)
        return method


def _exit(block: Undo | None, scoped: Scoped, kind: object, error: object, at: object) -> None:
    if block not in _open_blocks:  # a direct call
        block = None
        _fetched.pop((id(scoped), threading.get_ident()), None)
    try:
        if block is None or not block.is_inherited:
            scoped._exit(block)
    except EtcdError:
        if error is None:
            raise
    if block is not None:
        del _open_blocks[block]


def _on_dropped(runner: Runner, block: Undo, _method: object) -> None:
    del _open_blocks[block]
    runner.undo(block, wait=False)  # the garbage collector may call this in any thread


class Scoped:
    _runner: Runner

    def _enter(self, block: Undo) -> None:
        """Acquires the resource, and adds the steps that release it to `block`."""
        raise NotImplementedError

    def _exit(self, block: Undo | None) -> None:
        """Releases the resource. `block` is None if the caller is not a `with` statement."""
        raise NotImplementedError

    def __enter__(self) -> Self:
        block = self._begin_block()
        try:
            self._enter(block)
            return self
        except BaseException:
            _open_blocks.pop(block, None)
            self._runner.undo(block)
            raise

    def _begin_block(self) -> Undo:
        fetched = _fetched.pop((id(self), threading.get_ident()), None)
        if fetched is None or (method := fetched()) is None:
            return Undo()
        block: Undo = method.args[0]
        _open_blocks[block] = ref(method, partial(_on_dropped, self._runner, block))
        return block

    if TYPE_CHECKING:

        def __exit__(
            self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None
        ) -> None: ...

    else:
        __exit__ = _ExitMethod()
