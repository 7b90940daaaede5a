"""Reads and writes large HTTP bodies, within one memory limit."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from kvorum.base.timers import CallLater
from kvorum.base.wire.exchange import Exchange

PIECE_BYTES: Final = 32 << 10
"""A larger body is written as the client reads it, so that many watchers of a large event share one copy."""

MAX_HELD_BYTES: Final = 384 << 20
"""Unfinished requests and unread responses of one API in one process. If exceeded, the exchanges that have gone
longest without progress are aborted: rejecting new ones would let stalled clients block all others."""

BURST_FACTOR: Final = 4
SWEEP_S: Final = 5.0
STALLED_SWEEPS: Final = 60


@dataclass(slots=True)
class _Buffer:
    size_bytes: int = 0
    holders: int = 0


class BodyTransfers:
    def __init__(self) -> None:
        self.held_bytes = 0
        self._buffers: dict[int, _Buffer] = {}  # by `id`; the exchanges' callbacks keep the data alive
        self._held: dict[Exchange, tuple[int, Callable[[], None] | None]] = {}  # by last progress

    def read(self, exchange: Exchange, limit_bytes: int, on_done: Callable[[bytes | None], None]) -> None:
        """Calls `on_done` at most once: with None as soon as the body exceeds the limit, and then it must respond."""
        body = bytearray()

        def on_chunk(chunk: bytes) -> None:
            if len(body) <= limit_bytes:
                body.extend(chunk)
                if len(body) <= limit_bytes:
                    self._hold(exchange, body)
                else:
                    self._release(exchange)
                    on_done(None)

        def on_end() -> None:
            if len(body) <= limit_bytes:
                self._release(exchange)
                on_done(bytes(body))

        exchange.stream_body(on_chunk, on_end)

    def write(self, exchange: Exchange, data: bytes, on_written: Callable[[], None], offset: int = 0) -> None:
        """Writes `data` to a started response, and calls `on_written` unless the client disconnects first."""
        exchange.on_writable = None
        while True:
            exchange.write(data[offset : offset + PIECE_BYTES])
            offset += PIECE_BYTES
            if offset >= len(data):
                self._release(exchange)
                on_written()
                return
            if not exchange.writable:
                if not exchange.ended:
                    exchange.on_writable = partial(self.write, exchange, data, on_written, offset)
                    self._hold(exchange, data)
                return

    def _hold(self, exchange: Exchange, data: bytes | bytearray) -> None:
        buffer = self._buffers.setdefault(id(data), _Buffer())
        entry = self._held.pop(exchange, None)
        if entry is None:
            entry = id(data), exchange.on_disconnect
            exchange.on_disconnect = partial(self._on_disconnect, exchange)
            buffer.holders += 1
        self._held[exchange] = entry
        self.held_bytes += len(data) - buffer.size_bytes
        buffer.size_bytes = len(data)
        self._on_progress(exchange)

    def _on_progress(self, exchange: Exchange) -> None:
        self._evict(MAX_HELD_BYTES, exchange)

    def _evict(self, limit_bytes: int, exchange: Exchange) -> None:
        while self.held_bytes > limit_bytes and (stalled := next(iter(self._held))) is not exchange:
            self._release(stalled)
            stalled.abort()

    def _release(self, exchange: Exchange) -> Callable[[], None] | None:
        """Gives the exchange its own `on_disconnect` back, and returns that."""
        if exchange not in self._held:
            return None
        key, on_disconnect = self._held.pop(exchange)
        exchange.on_disconnect = None if exchange.ended else on_disconnect
        self._buffers[key].holders -= 1
        if not self._buffers[key].holders:
            self.held_bytes -= self._buffers.pop(key).size_bytes
        return on_disconnect

    def _on_disconnect(self, exchange: Exchange) -> None:
        if (on_disconnect := self._release(exchange)) is not None:
            on_disconnect()


class TimedBodyTransfers(BodyTransfers):
    """For responses of any size, of which a few can exceed the limit although their clients read.

    Up to `BURST_FACTOR` times the limit, it aborts only exchanges without progress between two sweeps. Below the limit,
    it aborts them after `STALLED_SWEEPS`.
    """

    def __init__(self, call_later: CallLater) -> None:
        super().__init__()
        self._call_later = call_later
        self._idle_sweeps: dict[Exchange, int] = {}
        self._has_timer = False

    def _on_progress(self, exchange: Exchange) -> None:
        self._idle_sweeps.pop(exchange, None)
        self._evict(BURST_FACTOR * MAX_HELD_BYTES, exchange)
        if not self._has_timer:
            self._has_timer = True
            self._call_later(SWEEP_S, self._sweep)

    def _sweep(self) -> None:
        self._idle_sweeps = {exchange: self._idle_sweeps.get(exchange, -1) + 1 for exchange in self._held}
        for exchange, sweeps in list(self._idle_sweeps.items()):
            is_over_limit = self.held_bytes > MAX_HELD_BYTES and len(self._held) > 1
            if sweeps >= (1 if is_over_limit else STALLED_SWEEPS):
                self._release(exchange)
                exchange.abort()
        self._has_timer = bool(self._idle_sweeps)
        if self._has_timer:
            self._call_later(SWEEP_S, self._sweep)
