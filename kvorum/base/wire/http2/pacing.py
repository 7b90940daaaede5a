"""Sizes the receive windows of a client that renews leases, so that its lists delay no renewal. This module is pure.

On a slow link, the response to a renewal waits behind all that the other streams' windows have let into the sockets.
Those windows therefore hold only what the link has been seen to carry in one round trip and `MAX_DELAY_S`. While they
limit the throughput, they grow severalfold with each round trip.
"""

from collections.abc import Container
from math import inf
from typing import Final

FIRST_WINDOW_BYTES: Final = 64 << 10
MAX_DELAY_S: Final = 1.0

_MIN_PERIOD_S: Final = 0.5
_MAX_ROUND_TRIP_S: Final = 1.0
"""A longer one is that of a server that was busy during the handshake."""

RETAIN_S: Final = 30.0
"""How long the highest throughput counts, so that a pause does not make the next list start slowly."""

_ACTIVE_S: Final = 5.0
"""An open stream shares the throughput for this long after it has needed more window."""


class Pacer:
    """Measures the input of one connection in periods of at least a round trip."""

    __slots__ = ("_bytes_per_s", "_open_streams", "_opened_at", "_period_bytes", "_period_end", "_retain_until")

    def __init__(self, open_streams: Container[int]) -> None:
        self._open_streams = open_streams
        self._period_end = self._retain_until = -inf
        self._period_bytes = 0
        self._bytes_per_s = 0.0
        self._opened_at: dict[int, float] = {}
        """For each active stream, the end of the period in which it last needed more window."""

    def on_received(self, size_bytes: int, round_trip_s: float, now: float) -> None:
        period_s = max(_MIN_PERIOD_S, min(round_trip_s, _MAX_ROUND_TRIP_S))
        if now >= self._period_end:
            self._period_end, self._period_bytes = now + period_s, 0
            self._forget_inactive_streams(now)
        self._period_bytes += size_bytes
        bytes_per_s = self._period_bytes / period_s
        if bytes_per_s >= self._bytes_per_s or now >= self._retain_until:
            self._bytes_per_s, self._retain_until = bytes_per_s, now + RETAIN_S

    def _forget_inactive_streams(self, now: float) -> None:
        for stream_id, opened_at in list(self._opened_at.items()):
            if stream_id not in self._open_streams or now >= opened_at + _ACTIVE_S:
                del self._opened_at[stream_id]

    def window_for(self, stream_id: int, round_trip_s: float) -> int:
        """The share of a stream that needs more window."""
        self._opened_at[stream_id] = self._period_end
        total_bytes = self._bytes_per_s * (min(round_trip_s, _MAX_ROUND_TRIP_S) + MAX_DELAY_S)
        return int(total_bytes / len(self._opened_at))
