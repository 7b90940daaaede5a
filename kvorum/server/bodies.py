"""Reads and writes large HTTP bodies, within the memory budgets that gRPC calls have too."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Final

from kvorum.base.wire.budgets.clients import COUNTED_REQUEST_BYTES, ClientBudgets
from kvorum.base.wire.budgets.output import STALL_S, Backlog
from kvorum.base.wire.budgets.requests import SMALL_BYTES, Reservation
from kvorum.base.wire.exchange import Exchange, field_value
from kvorum.base.wire.transport.socket_transport import READ_BYTES

PIECE_BYTES: Final = 32 << 10
"""A larger body is written as the client reads it, so that many watchers of a large event share one copy."""

MAX_STALL_S: Final = 300.0
"""A client that reads nothing of such a body for this long is dropped, even if memory is free."""


class Upload:
    """The reservation for one request's body. The handler reports each chunk, and must call `release` at the end.

    `on_rejected` must fail the request. It is called if the client stalls, or too much input or too many calls wait
    already.
    """

    def __init__(self, budgets: ClientBudgets, exchange: Exchange, limit_bytes: int, on_rejected: Callable[[], None]):
        self._budgets = budgets
        self._exchange = exchange
        self._limit_bytes = limit_bytes
        self._on_rejected: Callable[[], None] | None = on_rejected
        self._received_bytes = 0
        self._waiting_bytes = 0
        self._call_bytes = 0
        """What a body that is too small for a reservation counts among the open calls."""
        self.is_complete = False

    def on_chunk(self, received_bytes: int) -> None:
        """`received_bytes` is the size of the body so far."""
        self._received_bytes, requests = received_bytes, self._budgets.requests
        if received_bytes <= COUNTED_REQUEST_BYTES or self in requests or self._on_rejected is None:
            return
        self._release_call_bytes()
        if received_bytes <= SMALL_BYTES:
            self._call_bytes = self._budgets.add_http_body(received_bytes)
            if not self._call_bytes:
                self._fail()
            return
        length = field_value(self._exchange.headers, b"content-length") or ""
        size_bytes = min(int(length), self._limit_bytes) if length.isdecimal() else self._limit_bytes
        stalled = partial(self._reject, "requests")
        if not requests.reserve(self, Reservation(None, size_bytes, self._on_reserved, self._received, stalled)):
            self._waiting_bytes = READ_BYTES  # the connection may hold the rest of a read
            requests.buffered_bytes += READ_BYTES
            if requests.must_reject(is_small=False):
                self._reject("input")
            else:
                self._exchange.pause_reading()

    def release(self) -> None:
        self._on_rejected = None
        self._budgets.requests.release(self)
        self._stop_waiting()
        self._release_call_bytes()

    def detach(self) -> Callable[[], None] | None:
        return self._budgets.requests.detach(self)

    def _release_call_bytes(self) -> None:
        self._budgets.call_bytes -= self._call_bytes
        self._call_bytes = 0

    def _received(self) -> int | None:
        return None if self.is_complete else self._received_bytes

    def _stop_waiting(self) -> None:
        self._budgets.requests.buffered_bytes -= self._waiting_bytes
        self._waiting_bytes = 0

    def _on_reserved(self) -> None:
        self._stop_waiting()
        self._exchange.resume_reading()

    def _reject(self, purpose: str) -> None:
        self._budgets.rejections[purpose] += 1
        self._fail()

    def _fail(self) -> None:
        on_rejected = self._on_rejected
        assert on_rejected is not None
        self.release()
        on_rejected()


@dataclass(slots=True)
class _Download:
    source: Collection[bytes | memoryview] = ()
    """The messages that are still to be converted."""
    data: bytes = b""
    written_bytes: int = 0


class BodyTransfers:
    """For the output budget, it holds the responses that are not written to their connections yet."""

    def __init__(self, budgets: ClientBudgets) -> None:
        self.budgets = budgets
        self._downloads: dict[Exchange, _Download] = {}

    def read(self, exchange: Exchange, limit_bytes: int, on_done: Callable[[bytes | None], None]) -> None:
        """Calls `on_done` at most once: with None as soon as the body exceeds the limit, and then it must respond."""
        if exchange.ended:
            return
        body, upload = bytearray(), Upload(self.budgets, exchange, limit_bytes, exchange.abort)
        on_disconnect = exchange.on_disconnect

        def finish(result: bytes | None) -> None:
            upload.release()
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
            if on_disconnect is not None:
                on_disconnect()

        exchange.on_disconnect = on_lost
        exchange.stream_body(on_chunk, on_end)

    def hold(self, exchange: Exchange, source: Collection[bytes | memoryview]) -> None:
        """Counts what is in `source`, until it is empty or the exchange has ended."""
        self._downloads.setdefault(exchange, _Download()).source = source
        self.budgets.output.track(self)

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
                    self.budgets.output.track(self)
                return

    @property
    def unsent_bytes(self) -> int:
        downloads = self._downloads.items()
        self._downloads = {key: item for key, item in downloads if not key.ended and (item.data or item.source)}
        return sum(len(item.data) + sum(map(len, item.source)) for item in self._downloads.values())

    def backlogs(self) -> Iterator[Backlog]:
        for exchange, item in self._downloads.items():
            limits_s = (inf, inf) if exchange.writable else (STALL_S, MAX_STALL_S)  # it may wait for its conversion
            yield Backlog(exchange, item.written_bytes, (item.data, *item.source), exchange.abort, *limits_s)
