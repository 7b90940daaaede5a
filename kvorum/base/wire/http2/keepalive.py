"""gRPC keep-alive: pings, and a server's limit on client pings, idle timeouts and graceful shutdown."""

from math import inf
from typing import Any, Final, Protocol

from kvorum.base.wire.http2 import frames
from kvorum.base.wire.http2.flood_control import Work
from kvorum.base.wire.http2.frames import ErrorCode, ProtocolViolation
from kvorum.base.wire.limits import ServerLimits

_PING_STRIKES: Final = 2
_IDLE_PING_GAP_S: Final = 7200.0
_DRAIN_PING_TIMEOUT_S: Final = 5.0  # enough for the peer to see the first GOAWAY
_DRAIN_IDLE_TIMEOUT_S: Final = 0.5  # an idle client may not read until its next call, and would delay shutdown
_DRAIN_PING: Final = b"kv-drain"
_DRAIN_AT_STREAM_ID: Final = frames.MAX_STREAM_ID - 2**27  # the other 67 million calls last for minutes at any speed
_ALIVE_PING: Final = b"kv-alive"
PROBE_PING: Final = b"kv-probe"

QUIET_TICK_S: Final = 30.0
"""The tick interval of a connection that starts no calls. A tick per second would cost more than its lease renewals."""

BDP_PING: Final = bytes((2, 4, 16, 16, 9, 14, 7, 7))
"""grpc-go measures the bandwidth-delay product with this PING, to size its windows. It sends the next one with the
first DATA after each ACK, so immediate ACKs cost both sides a wakeup, a read and a write per response. The server
therefore delays this ACK for BDP_DELAY_S, unless output is queued or BDP_SAMPLE_BYTES have been sent."""

BDP_DELAY_S: Final = 30.0
BDP_SAMPLE_BYTES: Final = 128 << 10
"""The client sets its windows to twice the bytes that it received before the ACK."""


class ConnectionView(Work, Protocol):
    """The connection, whose `now` is the time of its last input. It is passed to each call, to avoid a cycle."""

    ready: bool
    queued_bytes: int
    streams: dict[int, Any]

    def send_control(self, data: bytes) -> None: ...


class Pinger:
    """Pings a peer that has sent nothing for `interval_s`. Any input within `timeout_s` counts as its response."""

    __slots__ = ("_interval_s", "_timeout_s", "pinged_at")

    def __init__(self, interval_s: float, timeout_s: float) -> None:
        self._interval_s = interval_s
        self._timeout_s = timeout_s
        self.pinged_at: float | None = None

    def tick(self, connection: ConnectionView, now: float, may_ping: bool = True) -> None:
        if self.pinged_at is None:
            if may_ping and now - connection.now > self._interval_s:
                self.pinged_at = now
                connection.send_control(frames.ping(_ALIVE_PING, ack=False))
        elif connection.now > self.pinged_at:
            self.pinged_at = None
        elif now - self.pinged_at > self._timeout_s:
            raise ProtocolViolation(ErrorCode.NO_ERROR, "keepalive ping timed out")


class Keepalive:
    """Decides how long a server's connection lives. It ends by draining, or at once with a ProtocolViolation."""

    __slots__ = (
        "_accepted_at",
        "_bdp_ack_due_at",
        "_bdp_ack_due_bytes",
        "_idle_since",
        "_last_ping_at",
        "_limits",
        "_pinger",
        "_sent_at_ping",
        "_strikes",
        "drain_started_at",
        "final_stream_id",
        "is_probe_pending",
        "probed_at",
        "retire_at",
    )

    def __init__(self, limits: ServerLimits, now: float) -> None:
        self._limits = limits
        self._pinger = Pinger(limits.keepalive_interval_s, limits.keepalive_timeout_s)
        self._accepted_at = now
        self._idle_since: float | None = now
        self._last_ping_at = -inf
        self._sent_at_ping = (0, 0)
        self._strikes = 0
        self._bdp_ack_due_at = 0.0
        self._bdp_ack_due_bytes = 0
        """The `sent_data_bytes` at which a delayed ACK is due; 0 if none is delayed."""
        self.retire_at = inf
        """From then on the connection drains, and its endless streams are closed."""
        self.drain_started_at: float | None = None
        self.final_stream_id: int | None = None
        """The last stream that is served, once the second GOAWAY has named it."""
        self.probed_at = 0.0
        self.is_probe_pending = False

    def probe(self, connection: ConnectionView, now: float) -> bool:
        """Sends a PING whose ACK shows that the client has read all earlier output, wherever that was buffered.

        It has no timeout, so it cannot harm a slow client. Returns False instead if the previous one is still pending.
        """
        if self.is_probe_pending:
            return False
        self.probed_at, self.is_probe_pending = now, True
        connection.send_control(frames.ping(PROBE_PING, ack=False))
        return True

    def tick(self, connection: ConnectionView, now: float) -> None:
        limits = self._limits
        if now >= self._bdp_ack_due_at:
            self._send_bdp_ack(connection)
        if not connection.ready and now - self._accepted_at > limits.preface_timeout_s:
            raise ProtocolViolation(ErrorCode.SETTINGS_TIMEOUT, "no preface")
        if not connection.last_stream_id and now - self._accepted_at > limits.first_request_timeout_s:
            raise ProtocolViolation(ErrorCode.NO_ERROR, "no request")
        self._pinger.tick(connection, now)
        if self.drain_started_at is not None:
            if now - self.drain_started_at > (_DRAIN_PING_TIMEOUT_S if connection.streams else _DRAIN_IDLE_TIMEOUT_S):
                self.finish_drain(connection)
        elif connection.last_stream_id > _DRAIN_AT_STREAM_ID:
            self.drain(connection, now, b"stream ids are running out")
        elif now >= self.retire_at:
            self.drain(connection, now, b"max_age")
        elif connection.streams:
            self._idle_since = None
        elif self._idle_since is None:
            self._idle_since = max(now - 1.0, connection.now)
        elif limits.idle_timeout_s is not None and now - max(self._idle_since, connection.now) > limits.idle_timeout_s:
            self.drain(connection, now, b"max_idle")

    def next_tick_at(self, connection: ConnectionView, now: float) -> float:
        limits = self._limits
        if self.drain_started_at is not None or self._pinger.pinged_at is not None or limits.idle_timeout_s is not None:
            return now
        return min(now + QUIET_TICK_S, connection.now + limits.keepalive_interval_s, self.retire_at)

    def drain(self, connection: ConnectionView, now: float, text: bytes) -> None:
        """Starts a graceful shutdown that loses no call in flight.

        A GOAWAY can cross requests in transit, so there are two (RFC 9113, section 6.8). The first excludes no stream
        and is followed by a PING. Its ACK shows that the peer has seen the GOAWAY; the second then names the last
        stream.
        """
        if self.drain_started_at is None:
            self.drain_started_at = now
            connection.send_control(frames.goaway(frames.MAX_STREAM_ID, ErrorCode.NO_ERROR, text))
            connection.send_control(frames.ping(_DRAIN_PING, ack=False))

    def finish_drain(self, connection: ConnectionView) -> None:
        """The second step of `drain`: later streams are ignored, and the client retries them elsewhere."""
        if self.final_stream_id is None:
            self.final_stream_id = connection.last_stream_id
            connection.send_control(frames.goaway(self.final_stream_id, ErrorCode.NO_ERROR, b""))

    def is_drain_ack(self, payload: bytes) -> bool:
        return payload == _DRAIN_PING and self.drain_started_at is not None

    def on_ping(self, connection: ConnectionView, payload: bytes) -> None:
        self._send_bdp_ack(connection)
        if payload == BDP_PING and not connection.queued_bytes:
            self._bdp_ack_due_at = connection.now + BDP_DELAY_S
            self._bdp_ack_due_bytes = connection.sent_data_bytes + BDP_SAMPLE_BYTES
        else:
            connection.send_control(frames.ping(payload, ack=True))
        self._enforce_ping_policy(connection)

    def on_window_update(self, connection: ConnectionView) -> None:
        """The client sends one per quarter of its window, which is often enough to check the delayed ACK."""
        due_bytes = self._bdp_ack_due_bytes
        if due_bytes and (connection.queued_bytes or connection.sent_data_bytes >= due_bytes):
            self._send_bdp_ack(connection)

    def _send_bdp_ack(self, connection: ConnectionView) -> None:
        if self._bdp_ack_due_bytes:
            self._bdp_ack_due_bytes = 0
            connection.send_control(frames.ping(BDP_PING, ack=True))

    def _enforce_ping_policy(self, connection: ConnectionView) -> None:
        """Keepalive enforcement: limits the rate of pings with no work between them."""
        min_gap_s = self._limits.keepalive_min_time_s
        if min_gap_s is None:
            return
        work = (connection.sent_data_bytes, connection.last_stream_id)
        did_work = work != self._sent_at_ping
        self._sent_at_ping = work
        gap = min_gap_s if connection.streams else _IDLE_PING_GAP_S
        early = connection.now - self._last_ping_at < gap
        self._last_ping_at = connection.now
        if did_work:
            self._strikes = 0
        elif early:
            self._strikes += 1
            if self._strikes > _PING_STRIKES:
                raise ProtocolViolation(ErrorCode.ENHANCE_YOUR_CALM, "too_many_pings")
