"""Reads ranges for the console's queries, through the handler of the browser's own calls and with its credentials."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from typing import Any, Final

from google.protobuf.message import Message

from kvorum.base.tenancy.limit_errors import names_rate_limit
from kvorum.base.wire.call import ServerCall
from kvorum.base.wire.peer import Peer
from kvorum.base.wire.routes import UnaryHandler
from kvorum.errors import ApiError, Code, Status
from kvorum.pb.mvcc_pb2 import KeyValue
from kvorum.pb.rpc_pb2 import RangeRequest, RangeResponse

PAGE_KEYS: Final = 250
"""Bounds the work between two iterations of the event loop: evaluating this many reports takes about 3 ms."""
MAX_PAGE_BYTES: Final = 1 << 20
"""A larger response is abandoned, and requested again with fewer keys."""

CALL_TIMEOUT_S: Final = 10.0
RATE_LIMIT_PAUSE_S: Final = 0.5
RATE_LIMIT_RETRIES: Final = 10

_TIMED_OUT: Final = Status(Code.UNAVAILABLE, f"The cluster has not responded for {CALL_TIMEOUT_S:.0f} s.")


class Reader:
    """All reads are of one revision: that of the first. Each raises `ApiError` if it fails."""

    def __init__(self, handler: UnaryHandler, head: Any, peer: Peer) -> None:
        self._handler = handler
        self._head = head
        self._peer = peer
        self.revision = 0

    async def items(
        self, key: bytes, end: bytes, *, keys_only: bool = False, page_keys: int = PAGE_KEYS
    ) -> AsyncGenerator[KeyValue]:
        """Yields the range from `key` to `end` in key order. The event loop runs between its pages."""
        while True:
            page = await self.read(RangeRequest(key=key or b"\0", range_end=end, limit=page_keys, keys_only=keys_only))
            for item in page.kvs:
                yield item
            if not page.more:
                return
            key = page.kvs[-1].key + b"\0"

    async def read(self, request: RangeRequest) -> RangeResponse:
        """Lowers the request's limit if the response would be too large. `more` then shows that keys are missing."""
        request.revision = self.revision
        retries = 0
        while True:
            result = await self._call(request, is_divisible=request.limit > 1)
            if isinstance(result, bytes):
                response = RangeResponse.FromString(result)
                self.revision = self.revision or response.header.revision
                return response
            if isinstance(result, int):
                request.limit = max(1, request.limit * MAX_PAGE_BYTES // result // 2)
            elif names_rate_limit(result.message) and retries < RATE_LIMIT_RETRIES:
                retries += 1
                await asyncio.sleep(RATE_LIMIT_PAUSE_S)
            else:
                raise ApiError(result)

    async def call(self, request: Message) -> bytes:
        """Makes one call, for a handler of another RPC than Range."""
        result = await self._call(request, is_divisible=False)
        if isinstance(result, Status):
            raise ApiError(result)
        assert isinstance(result, bytes)
        return result

    async def _call(self, request: Message, *, is_divisible: bool) -> bytes | int | Status:
        """Returns the response, or the size of one that is too large, or the error."""
        await asyncio.sleep(0)  # A proxy's cache responds at once.
        call = _RangeCall(self._peer, is_divisible=is_divisible)
        try:
            async with asyncio.timeout(CALL_TIMEOUT_S):
                self._handler(call, self._head, request.SerializeToString())
                return await call.result
        except TimeoutError:
            return _TIMED_OUT
        finally:
            call.abandon()


class _RangeCall(ServerCall):
    def __init__(self, peer: Peer, *, is_divisible: bool) -> None:
        self.peer = peer
        self.result: asyncio.Future[bytes | int | Status] = asyncio.get_running_loop().create_future()
        self._is_divisible = is_divisible
        self._on_cancel: Callable[[], None] | None = None

    @property
    def is_closed(self) -> bool:
        return self.result.done()

    def reply(self, message: bytes) -> None:
        self.report_end(0, "", message)
        self._finish(message)

    def fail(self, code: int, text: str) -> None:
        if self.is_closed or not self.has_recovered(code, text):
            self.report_end(code, text)
            self._finish(Status(code, text))

    def begin_reply(self, size_bytes: int) -> bool:
        """Takes an oversized response in pieces, in order to discard them."""
        if size_bytes > MAX_PAGE_BYTES and self._is_divisible and not self.is_closed:
            self.result.set_result(size_bytes)
        return self.is_closed

    def reply_piece(self, piece: memoryview, is_last: bool) -> None:
        self.report_piece(piece, is_last)
        if is_last:
            self._on_cancel = None

    def when_writable(self, callback: Callable[[], None]) -> None:
        """No further piece is wanted."""

    def on_abandon(self, on_cancel: Callable[[], None]) -> None:
        if self.is_closed:
            on_cancel()
        else:
            self._on_cancel = on_cancel

    def abandon(self) -> None:
        """Cancels the handler's work, unless it has responded."""
        self.result.cancel()
        on_cancel = self._on_cancel
        self._on_cancel = None
        if on_cancel is not None:
            on_cancel()

    def _finish(self, result: bytes | Status) -> None:
        self._on_cancel = None
        if not self.is_closed:
            self.result.set_result(result)
