"""The blocking wrappers of `AsyncWatch` and `AsyncWatchReplies`."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from types import TracebackType
from typing import Self

from kvorum.client.blocking.watch_placement import WatchPlacement
from kvorum.client.exceptions import Closed, EtcdError
from kvorum.client.values import Change
from kvorum.client.watch import AsyncWatch, AsyncWatchReplies
from kvorum.errors import Code
from kvorum.pb import rpc_pb2 as rpc


class Watch:
    """A watch that yields one revision at a time: `for change in watch`. Only one thread may iterate.

    It is established on entering `with`, or else at the first iteration.
    """

    def __init__(self, placement: WatchPlacement, inner: AsyncWatch) -> None:
        self._placement = placement
        self._inner = inner

    @property
    def revision(self) -> int:
        """All changes up to this revision were delivered. Another watch can resume with `after=watch.revision`."""
        return self._inner.revision

    def __enter__(self) -> Self:
        self._placement.open()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Change:
        """Raises Compacted if undelivered history was compacted: list again, then watch after the list's revision."""
        ready = self._inner.ready
        try:
            if not ready and not self._placement.wait(self._inner.fill, None):
                raise StopIteration
        except Closed:
            raise StopIteration from None
        return ready.popleft()  # here, not in the loop: an interrupted wait loses nothing

    def next(self, timeout: float | None = None) -> Change:
        """The next change. Raises Timeout after `timeout` seconds, and Closed after `close`."""
        ready = self._inner.ready
        if not ready and not self._placement.wait(self._inner.fill, timeout):
            raise Closed("the watch is closed", Code.CANCELLED)
        return ready.popleft()

    def close(self) -> None:
        """Cancel the watch, from any thread. A waiting iteration stops."""
        if not self._placement.closed:
            self._placement.control(self._inner.close())


class WatchReplies:
    """A watch that yields raw responses, and resumes after a lost connection."""

    def __init__(self, placement: WatchPlacement, inner: AsyncWatchReplies) -> None:
        self._placement = placement
        self._inner = inner

    @property
    def revision(self) -> int:
        """All changes up to this revision were delivered."""
        return self._inner.revision

    def open(self) -> None:
        """Wait until the watch is established: no later change will be missed."""
        self._placement.open()

    def next(self, timeout: float | None = None) -> rpc.WatchResponse:
        """The next response. Raises Timeout after `timeout` seconds, Closed after `close`, and Compacted."""
        return self._next_as(_unchanged, timeout)

    def _next_as[T](self, convert: Callable[[rpc.WatchResponse], T], timeout: float | None = None) -> T:
        """If the caller is interrupted before it has the result, the response is fetched again."""
        inner = self._inner
        next_revision = inner.next_revision
        try:
            return convert(self._placement.wait(inner.next, timeout))
        except EtcdError:
            raise
        except BaseException:
            if inner.next_revision != next_revision and not self._placement.closed:
                self._placement.control(_call_as_coroutine(partial(inner.go_back, next_revision)))
            raise

    def request_progress(self) -> None:
        """Request a progress notification, from any thread. The server sends it only if the watch has caught up."""
        self._placement.control(self._inner.request_progress())

    def __enter__(self) -> Self:
        self.open()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.close()

    def __iter__(self) -> Iterator[rpc.WatchResponse]:
        return self

    def __next__(self) -> rpc.WatchResponse:
        try:
            return self.next()
        except Closed:
            raise StopIteration from None

    def close(self) -> None:
        """Cancel the watch, from any thread."""
        if not self._placement.closed:
            self._placement.control(_call_as_coroutine(self._inner.close))


async def _call_as_coroutine(function: Callable[[], None]) -> None:
    function()


def _unchanged(reply: rpc.WatchResponse) -> rpc.WatchResponse:
    return reply
