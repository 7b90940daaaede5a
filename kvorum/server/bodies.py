"""Reads and writes large HTTP bodies, within the memory pool that gRPC calls use too."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Final

from kvorum.base.wire.admission.accounts import (
    COUNTED_REQUEST_BYTES,
    INPUT,
    REQUEST_COPIES,
    REQUESTS,
    SMALL_BYTES,
    Charge,
)
from kvorum.base.wire.admission.output import Backlog
from kvorum.base.wire.admission.pool import MemoryPool
from kvorum.base.wire.admission.rejections import Reason, reject
from kvorum.base.wire.exchange import Exchange, field_value
from kvorum.base.wire.transport.read_limits import READ_BYTES

PIECE_BYTES: Final = 32 << 10
"""A larger body is written as the client reads it, so that many watchers of a large event share one copy."""

MAX_STALL_S: Final = 300.0
"""A client that reads nothing of such a body for this long is dropped, even if memory is free."""


class Upload:
    """Charges one request's body, until `charge` is resized or freed.

    The handler reports each chunk. `on_rejected` must fail the request, and is called if memory is short.
    """

    def __init__(self, pool: MemoryPool, exchange: Exchange, limit_bytes: int, on_rejected: Callable[[], None]):
        self._pool = pool
        self._exchange = exchange
        self._account = exchange.peer.session.account
        self._limit_bytes = limit_bytes
        self._on_rejected: Callable[[], None] | None = on_rejected
        self.charge = Charge(self._account, INPUT)
        self._received_bytes = 0
        self._is_waiting = self._is_complete = False

    def on_chunk(self, received_bytes: int) -> None:
        """`received_bytes` is the size of the body so far."""
        if received_bytes <= COUNTED_REQUEST_BYTES or self._on_rejected is None:
            return
        self.charge.resize(received_bytes)
        self._received_bytes = received_bytes
        self._pool.output.track(self, 0)
        has_grant = self in self._pool.waiters.memory_grants
        if not self._pool.waiters.may_receive(self, self._account):
            self._reject(Reason.INPUT_MEMORY)
        elif received_bytes > SMALL_BYTES and not (has_grant or self._is_waiting) and not self._account.fits_request():
            self._is_waiting = True
            self.charge.resize(self.charge.size_bytes + READ_BYTES)  # the connection may hold the rest of a read
            length = field_value(self._exchange.headers, b"content-length") or ""
            size_bytes = min(int(length), self._limit_bytes) if length.isdecimal() else self._limit_bytes
            try_resume = partial(self._try_resume, size_bytes)
            self._pool.waiters.add(self, self._account, try_resume, lambda: self.charge.size_bytes, size_bytes)
            self._exchange.pause_reading()

    def on_complete(self) -> None:
        """The request is now executed, which takes a second copy."""
        self._is_complete = True
        self.charge = Charge(self._account, REQUESTS, REQUEST_COPIES * self._received_bytes)

    def release(self) -> None:
        """The request no longer arrives or waits. The charge remains."""
        self._on_rejected = None
        self._pool.waiters.remove(self)

    def backlogs(self) -> Iterator[Backlog]:
        if not self._is_complete and self._on_rejected is not None:
            drop = None if self._is_waiting else partial(self._reject, Reason.STALLED_REQUEST)
            yield Backlog(self, self._account, self.charge.size_bytes, (), drop)

    def _try_resume(self, size_bytes: int) -> bool:
        if is_granted := self._pool.waiters.try_memory_grant(self, self._account, size_bytes):
            self._is_waiting = False
            self._exchange.resume_reading()
        return is_granted

    def _reject(self, reason: Reason) -> None:
        if (on_rejected := self._on_rejected) is not None:
            reject(reason)
            self.release()
            on_rejected()


@dataclass(slots=True)
class _Download:
    source: Collection[bytes | memoryview] = ()
    """The messages that are still to be converted."""
    data: bytes = b""
    written_bytes: int = 0


class BodyTransfers:
    """For the pool, it holds the responses that are not written to their connections yet."""

    def __init__(self, pool: MemoryPool) -> None:
        self.pool = pool
        self._downloads: dict[Exchange, _Download] = {}

    def read(self, exchange: Exchange, limit_bytes: int, on_done: Callable[[bytes | None], None]) -> None:
        """Calls `on_done` at most once: with None as soon as the body exceeds the limit, and then it must respond."""
        if exchange.ended:
            return
        body, upload = bytearray(), Upload(self.pool, exchange, limit_bytes, exchange.abort)
        on_disconnect = exchange.on_disconnect

        def finish(result: bytes | None) -> None:
            upload.release()
            upload.charge.resize(0)
            exchange.on_disconnect = on_disconnect
            on_done(result)

        def on_chunk(chunk: bytes) -> None:
            if len(body) <= limit_bytes:
                body.extend(chunk)
                if len(body) <= limit_bytes:
                    upload.on_chunk(len(body))
                else:
                    finish(None)

        def on_end() -> None:
            if len(body) <= limit_bytes:
                finish(bytes(body))

        def on_lost() -> None:
            upload.release()
            upload.charge.resize(0)
            if on_disconnect is not None:
                on_disconnect()

        exchange.on_disconnect = on_lost
        exchange.stream_body(on_chunk, on_end)

    def hold(self, exchange: Exchange, source: Collection[bytes | memoryview]) -> None:
        """Counts what is in `source`, until it is empty or the exchange has ended."""
        self._downloads.setdefault(exchange, _Download()).source = source
        self.pool.output.track(self, sum(map(len, source)))

    def write(
        self, exchange: Exchange, data: bytes, on_written: Callable[[], None], piece_bytes: int = 0, offset: int = 0
    ) -> None:
        """Writes `data` to a started response, and calls `on_written` unless the client disconnects first."""
        exchange.on_writable = None
        piece_bytes = piece_bytes or PIECE_BYTES
        download = self._downloads.get(exchange) or _Download()
        while True:
            exchange.write(piece := data[offset : offset + piece_bytes])
            offset += piece_bytes
            download.written_bytes += len(piece)
            if offset >= len(data):
                download.data = b""
                on_written()
                return
            if not exchange.writable:
                if not exchange.ended:
                    exchange.on_writable = partial(self.write, exchange, data, on_written, piece_bytes, offset)
                    download.data, self._downloads[exchange] = data, download
                    self.pool.output.track(self, len(data) - offset)
                return

    def backlogs(self) -> Iterator[Backlog]:
        downloads = self._downloads.items()
        self._downloads = {key: item for key, item in downloads if not key.ended and (item.data or item.source)}
        for exchange, item in self._downloads.items():
            drop = None if exchange.writable else partial(_drop_response, exchange)  # it may wait for its conversion
            pieces, account = (item.data, *item.source), exchange.peer.session.account
            yield Backlog(exchange, account, item.written_bytes, pieces, drop, max_stall_s=MAX_STALL_S)


def _drop_response(exchange: Exchange) -> None:
    reject(Reason.STALLED_RESPONSE)
    exchange.abort()
