"""Watches for callers that block; see `watching`."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterator
from types import TracebackType
from typing import Any, Protocol, Self, TypeVar

from kvorum.client.exceptions import Closed
from kvorum.client.values import Change
from kvorum.client.watch import AsyncWatch, AsyncWatchReplies
from kvorum.errors import Code
from kvorum.pb import rpc_pb2 as rpc

T = TypeVar("T")


class WatchRunner(Protocol):
    """Where the coroutines of a watch run: the client's event loop, or the thread that waits."""

    @property
    def closed(self) -> bool:
        """Whether the client is."""

    def run(self, coroutine: Coroutine[Any, Any, T], /) -> T:
        """What the coroutine returns or raises."""


class Watch:
    """The changes of some keys, one revision at a time: `for change in watch`. For one thread.

    In `with` it stands from the first line of the block on; else from the first change that is asked for.
    """

    def __init__(self, runner: WatchRunner, inner: AsyncWatch) -> None:
        self._runner = runner
        self._inner = inner

    @property
    def revision(self) -> int:
        """All changes up to this one have been handed out: another watch may go on with `after=watch.revision`."""
        return self._inner.revision

    def __enter__(self) -> Self:
        self._runner.run(self._inner.__aenter__())
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Change:
        """Raises Compacted when history was compacted before it could be told: read anew, then watch after that."""
        ready = self._inner.ready
        try:
            if not ready and not self._runner.run(self._inner.fill()):
                raise StopIteration
        except Closed:
            raise StopIteration from None
        return ready.popleft()  # here, not in the loop: an interrupted wait loses nothing

    def next(self, timeout: float | None = None) -> Change:
        """The next change. Raises Timeout when none has come in so many seconds, and Closed after `close`."""
        ready = self._inner.ready
        if not ready and not self._runner.run(self._inner.replies.within(self._inner.fill, timeout)):
            raise Closed("the watch is closed", Code.CANCELLED)
        return ready.popleft()

    def close(self) -> None:
        """End it, also from another thread: who waits for a change gets the end of the loop."""
        if not self._runner.closed:
            self._runner.run(self._inner.close())


class WatchReplies:
    """The API's replies to a watch, as if its stream never broke."""

    def __init__(self, runner: WatchRunner, inner: AsyncWatchReplies) -> None:
        self._runner = runner
        self._inner = inner

    @property
    def revision(self) -> int:
        """All changes up to this one have been handed out."""
        return self._inner.revision

    def open(self) -> None:
        """Returns when the watch stands: no later change will be missed."""
        self._runner.run(self._inner.open())

    def next(self, timeout: float | None = None) -> rpc.WatchResponse:
        """The next reply. Raises Timeout when none has come in so many seconds, Closed after `close`, and Compacted
        when the history it wants is gone."""
        return self._runner.run(self._inner.within(self._inner.next, timeout))

    def request_progress(self) -> None:
        """Have the server say how far it is; from any thread. It answers only while nothing is left to tell."""
        self._runner.run(self._inner.request_progress())

    def __enter__(self) -> Self:
        self.open()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.close()

    def __iter__(self) -> Iterator[rpc.WatchResponse]:
        try:
            while True:
                yield self.next()
        except Closed:
            return

    def close(self) -> None:
        """End it, also from another thread."""
        if not self._runner.closed:
            self._runner.run(_called(self._inner.close))


async def _called(function: Callable[[], None]) -> None:
    function()
