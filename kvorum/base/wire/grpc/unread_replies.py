"""Measures the responses that the client of one connection has not read.

The connection uses that to reject further calls, its protocol to pause reading, and `ReplyBudget` to delay large reads.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from kvorum.base.wire.admission.accounts import WAIT
from kvorum.base.wire.grpc.server_calls import ServerStream
from kvorum.base.wire.http2.flow import Stream

if TYPE_CHECKING:
    from kvorum.base.wire.grpc.server_connection import ServerConnection

_RECOUNT_S_PER_STREAM: Final = 1e-5
"""A count over all streams is reused for this long, so that counting takes a few percent of the time at most."""


class UnreadReplies:
    """One connection's measurements. The methods take the connection, because a reference to it would be a cycle."""

    __slots__ = ("_recount_at", "_relay_bytes", "largest")

    def __init__(self) -> None:
        self.largest: Stream | None = None
        """The unary call that had the most bytes queued when one was last written to."""
        self._relay_bytes = 0
        """The last count of a proxy's queued bytes, without those of its endless streams."""
        self._recount_at = 0.0

    @property
    def _largest_bytes(self) -> int:
        return 0 if self.largest is None else self.largest.queued_bytes

    def on_reply_queued(self, call: Stream) -> None:
        """Records that a part of this call's reply has been queued."""
        if call.queued_bytes > self._largest_bytes:
            self.largest = call

    def backlog_bytes(self, connection: ServerConnection) -> int:
        """Returns the queued bytes without the largest reply. One reply of any size does not show that a client has
        stopped reading, and must not hold up its other calls."""
        return connection.queued_bytes - self._largest_bytes

    def exceed(self, connection: ServerConnection, max_bytes: int) -> bool:
        """Whether more than this is queued. A proxy's watch streams do not count: the pool bounds their events, and
        the catch-ups of some clients must not stop the calls of all others."""
        if connection.queued_bytes <= max_bytes:
            return False
        if not connection.is_relay:
            return True
        now = connection.shared.clock()
        if now >= self._recount_at:
            streams = [stream for stream in connection.streams.values() if isinstance(stream, ServerStream)]
            endless_bytes = sum(stream.queued_bytes for stream in streams if stream.route.is_endless)
            self._relay_bytes = connection.queued_bytes - endless_bytes
            self._recount_at = now + _RECOUNT_S_PER_STREAM * len(connection.streams)
        return self._relay_bytes > max_bytes

    def block_calls(self, connection: ServerConnection) -> bool:
        """Whether new calls are rejected. The limit is lower while memory is short, so that a client that does not
        read its responses gets no further ones."""
        if connection.is_relay or connection.gate.account.fits(WAIT):
            return self.exceed(connection, connection.limits.queued_bytes + self._largest_bytes)
        return self.backlog_bytes(connection) > connection.limits.turn_bytes
