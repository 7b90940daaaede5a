"""The client side of the peer transport: one automatically reconnecting connection to one member.

Four calls share the connection. MESSAGES carries small, urgent messages (heartbeats, votes, acknowledgements), ENTRIES
large, ordered ones (appends, forwarded proposals), and FORWARD opaque payloads; PROBE is a unary call each second.
Streams are served round-robin, so a heartbeat waits for only a few frames however much is queued.
"""

from __future__ import annotations

import asyncio
import random
import ssl
import struct
import time
from collections.abc import Callable, Sequence
from enum import Enum
from functools import partial
from typing import Final, Protocol

from kvorum.base.backoff import Backoff
from kvorum.base.telemetry.log import Level
from kvorum.base.wire.client import Channel
from kvorum.base.wire.grpc.calls import ClientStream
from kvorum.base.wire.grpc.codec import Metadata, pack_prefix
from kvorum.base.wire.limits import KIB, MIB
from kvorum.base.wire.tls.contexts import revocation_of
from kvorum.errors import Code
from kvorum.node.identity import MEMBER_REMOVED
from kvorum.node.links.stats import Histogram, histogram
from kvorum.node.raft.core import Message, MessageType
from kvorum.node.raft.core.messages import payload_bytes
from kvorum.node.raft.peers.channel import MESSAGE_BYTES
from kvorum.node.raft.peers.codec import encode
from kvorum.node.raft.peers.identity import MEMBER_MOVED, PeerIdentity
from kvorum.node.raft.proposals import max_queued_bytes

MESSAGES: Final = "/kvorum.Peer/Messages"
ENTRIES: Final = "/kvorum.Peer/Entries"
FORWARD: Final = "/kvorum.Peer/Forward"
PROBE: Final = "/kvorum.Peer/Probe"

CLOCK: Final = struct.Struct("<Q")
"""The response to a probe: Unix time in nanoseconds."""

BATCH_BYTES: Final = MIB
"""Larger sends are split into several batches, so that the peer can start on the first sooner."""

MESSAGES_QUEUE_BYTES: Final = 256 * KIB
"""Queue limit for small messages, about two thousand heartbeats. Further ones are dropped."""

ENTRIES_QUEUE_BYTES: Final = 32 * MIB
"""Queue limit for appends with entries. A follower that is further behind is better served from the log."""

FORWARD_QUEUE_BYTES: Final = 4 * MIB
"""Queue limit for forwarded payloads. Further ones are dropped, and their senders retry."""

BACKOFF: Final = Backoff(0.05, 1.0)
"""Reconnect backoff after all URLs have failed: doubles each time, with 20% jitter. There is no delay right after a
disconnect, or when the peer opens a stream to us."""

STABLE_CONNECTION_S: Final = 1.0
"""A connection shorter than this counts as a failed attempt."""

PROBE_TIMEOUT_S: Final = 3.0
"""The connection is closed if a probe takes this long. TCP would retry for 15 minutes with growing backoff, which
delays recovery from a partition."""

ATTEMPT_TIMEOUT_S: Final = 4.0
"""Timeout from dialing until the peer accepts our streams; exceeds `CONNECT_TIMEOUT_S`."""

_BULK_TYPES: Final = frozenset((MessageType.APP, MessageType.PROP))


class PeerContext(Protocol):
    identity: PeerIdentity
    loop: asyncio.AbstractEventLoop

    def metadata(self, member: int) -> dict[str, str]:
        """The handshake metadata of a stream to `member`."""

    def dial(self, url: str) -> Channel:
        """A channel to a peer URL; raises ValueError, OSError and ssl.SSLError."""

    def close_channel(self, channel: Channel) -> None:
        """Closes the channel in the background."""

    def report_unreachable(self, member: int) -> None:
        """Messages to the member were dropped or may be lost."""

    def on_reported_removed(self, member: int) -> None:
        """The peer reports that this member was removed from the cluster."""

    def on_reported_moved(self) -> None:
        """The peer reports that this member now runs on another machine."""

    def log_limited(self, level: Level, member: int, text: str, **fields: object) -> None:
        """Logs a message, rate-limited per member and text."""

    def reset_log_limit(self, member: int) -> None:
        """Resets the log rate limit after the member has connected or disconnected."""


class PeerState(Enum):
    WAITING = "waits before the next attempt"
    CONNECTING = "attempts"
    CONNECTED = "takes messages"
    CLOSED = "closed"


class _StreamHandler:
    __slots__ = ("peer", "stream")

    def __init__(self, peer: Peer) -> None:
        self.peer: Peer | None = peer
        self.stream: ClientStream | None = None

    def on_message(self, message: bytes) -> None:
        if self.peer is not None:
            self.peer.on_stream_accepted(message)

    def on_end(self, code: int, text: str, trailers: Metadata) -> None:
        if self.peer is not None:
            self.peer.on_lost(code, text)

    def on_writable(self) -> None:
        """Nothing to resume: messages that did not fit were dropped."""


class Peer:
    def __init__(self, member: int, urls: Sequence[str], context: PeerContext) -> None:
        self.member = member
        self.urls = tuple(urls)
        self.state = PeerState.WAITING
        self.connected_since: float | None = None
        self.sent_bytes = 0
        self.failures = 0
        """Messages dropped."""
        self.disconnects = 0
        self.round_trips: Histogram = histogram("etcd_network_peer_round_trip_time_seconds")
        self.sent_metadata: dict[str, str] = {}
        """The handshake of the current connection."""
        self._context = context
        self._url_index = 0
        self._failed_attempts = 0
        """Failed attempts since the last stable connection."""
        self._timer: asyncio.TimerHandle | None = None
        self._channel: Channel | None = None
        self._calls: list[_StreamHandler] = []
        self._messages: ClientStream | None = None
        self._entries: ClientStream | None = None
        self._forwards: ClientStream | None = None
        self._unaccepted = 0
        """Streams that the peer has not accepted yet."""
        self._attempted_at = 0.0
        self._probed_at: float | None = None

    # the connection

    def connect(self) -> None:
        assert self._channel is None
        self._timer = None
        if not self.urls:
            return
        context = self._context
        url = self.urls[self._url_index % len(self.urls)]
        try:
            channel = self._channel = context.dial(url)
        except (ValueError, OSError, ssl.SSLError) as error:
            self.on_lost(Code.UNAVAILABLE, str(error))
            return
        self.state = PeerState.CONNECTING
        self._attempted_at = time.monotonic()
        metadata = self.sent_metadata = context.metadata(self.member)
        for path in (MESSAGES, ENTRIES, FORWARD):
            call = _StreamHandler(self)
            call.stream = channel.open(path, call, metadata)
            self._calls.append(call)
        self._unaccepted = len(self._calls)

    def reconnect_now(self) -> None:
        """The peer has just connected to us, so it is up."""
        if self.state is PeerState.WAITING and self._timer is not None:
            self._timer.cancel()
            self.connect()

    def set_urls(self, urls: Sequence[str]) -> None:
        """Updates the peer URLs, and disconnects from one that was removed."""
        urls = tuple(urls)
        if urls == self.urls:
            return
        current = self.urls[self._url_index % len(self.urls)] if self.urls else None
        self.urls = urls
        self._url_index = urls.index(current) if current in urls else 0
        if current not in urls and self.state is not PeerState.CLOSED:
            self._disconnect()
            self.state = PeerState.WAITING
            if self._timer is not None:
                self._timer.cancel()
            self.connect()

    def disconnect_if_revoked(self, revoked: frozenset[int]) -> None:
        """Drops the connection if the peer's certificate has one of these serial numbers. TLS checks that only once."""
        session = None if self._channel is None else self._channel.tls_session()
        if session is not None and (reason := revocation_of(session, revoked)):
            self.on_lost(Code.UNAVAILABLE, reason)

    def close(self) -> None:
        self._disconnect()
        self.state = PeerState.CLOSED
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def on_stream_accepted(self, message: bytes) -> None:
        """The peer has accepted a stream; this is the only message it sends."""
        self._unaccepted -= 1
        if message or self._unaccepted < 0:
            self.on_lost(Code.INTERNAL, "unexpected response from the peer")
        elif not self._unaccepted:
            self._messages, self._entries, self._forwards = (call.stream for call in self._calls)
            self.state = PeerState.CONNECTED
            self.connected_since = time.monotonic()
            url = self.urls[self._url_index % len(self.urls)]
            self._context.reset_log_limit(self.member)
            self._context.log_limited(Level.INFO, self.member, "connected to a peer", url=url)
            # Start scripts wait for these two lines of etcd.
            log = partial(self._context.log_limited, Level.INFO, self.member)
            log("peer became active", peer_id=f"{self.member:x}")
            log(
                "established TCP streaming connection with remote peer",
                stream_writer_type="stream Message",
                local_member_id=f"{self._context.identity.member_id:x}",
            )

    def on_lost(self, code: int, text: str) -> None:
        """A stream closed: drops the connection and reconnects, to another URL if this one failed."""
        context = self._context
        url = self.urls[self._url_index % len(self.urls)]
        since = self.connected_since
        was_stable = since is not None and time.monotonic() - since >= STABLE_CONNECTION_S
        self._disconnect()
        if since is not None:
            context.reset_log_limit(self.member)
        is_rejected = code in (Code.FAILED_PRECONDITION, Code.INVALID_ARGUMENT, Code.UNIMPLEMENTED)
        if is_rejected:
            context.log_limited(Level.WARN, self.member, "a peer rejected this member", url=url, error=text)
        elif since is not None:
            context.log_limited(Level.WARN, self.member, "lost the connection to a peer", url=url, error=text)
        else:
            context.log_limited(Level.WARN, self.member, "cannot connect to a peer", url=url, error=text)
        self.state = PeerState.WAITING
        if was_stable:
            self._failed_attempts = 0
            backoff_s = 0.0
        else:
            self._failed_attempts += 1
            self._url_index = (self._url_index + 1) % len(self.urls)
            rounds, url_offset = divmod(self._failed_attempts, len(self.urls))
            if url_offset:
                backoff_s = 0.0
            elif is_rejected:
                backoff_s = BACKOFF.max_s
            else:
                backoff_s = BACKOFF.after_failures(rounds)
        # Never from within a callback of the channel that was lost, also when there is no pause.
        self._timer = context.loop.call_later(backoff_s * random.uniform(0.8, 1.2), self.connect)
        if code == Code.FAILED_PRECONDITION and text == MEMBER_REMOVED:
            context.on_reported_removed(self.member)
        elif code == Code.FAILED_PRECONDITION and text == MEMBER_MOVED:
            context.on_reported_moved()

    def _disconnect(self) -> None:
        for call in self._calls:
            call.peer = None
        self._calls = []
        self._messages = self._entries = self._forwards = None
        self._probed_at = None
        channel, self._channel = self._channel, None
        if channel is not None:
            self._context.close_channel(channel)
        if self.connected_since is not None:
            self.connected_since = None
            self.disconnects += 1
            self._context.report_unreachable(self.member)

    # sending

    def send(self, messages: Sequence[Message]) -> None:
        """Writes messages, all to this member."""
        channel, stream = self._channel, self._messages
        if channel is None or stream is None:
            self._drop(len(messages), None)
            return
        channel.defer_flush()
        if len(messages) > 1:
            self._send_several(stream, messages)
        elif messages[0].type in _BULK_TYPES:
            self._send_entries(messages)
        else:
            self._send_batch(stream, messages, MESSAGES_QUEUE_BYTES)
        channel.flush()

    def _send_several(self, stream: ClientStream, messages: Sequence[Message]) -> None:
        small: list[Message] = []
        bulk: list[Message] = []
        bulk_bytes = 0
        for message in messages:
            if message.type not in _BULK_TYPES:
                small.append(message)
                continue
            size = payload_bytes(message.entries)
            if bulk and bulk_bytes + size > BATCH_BYTES:
                self._send_entries(bulk)
                bulk = []
                bulk_bytes = 0
            bulk.append(message)
            bulk_bytes += size
        # Small messages first, for latency.
        if small:
            self._send_batch(stream, small, MESSAGES_QUEUE_BYTES)
        if bulk:
            self._send_entries(bulk)

    def forward(self, payload: bytes) -> None:
        """Sends an opaque payload. A drop is not reported, since it implies no loss of Raft messages."""
        stream = self._forwards
        if stream is None:
            self.failures += 1
        elif stream.queued_bytes > FORWARD_QUEUE_BYTES:
            self.failures += 1
            self._log_slow(stream)
        else:
            stream.send(payload)
            self.sent_bytes += len(payload)

    def _send_entries(self, messages: Sequence[Message]) -> None:
        if self._entries is None:
            return
        queue_bytes = ENTRIES_QUEUE_BYTES
        if messages[0].type == MessageType.PROP:  # a dropped proposal is lost
            queue_bytes = max_queued_bytes()
        elif not messages[0].entries and not any(message.entries for message in messages):
            # Empty appends queue behind an entry of any size. Dropping one would make the leader send that entry again.
            queue_bytes += MESSAGE_BYTES
        self._send_batch(self._entries, messages, queue_bytes)

    def _send_batch(self, stream: ClientStream, messages: Sequence[Message], queue_bytes: int) -> None:
        if stream.queued_bytes > queue_bytes:
            self._drop(len(messages), stream)
            return
        parts = encode(messages)
        size = sum(map(len, parts))
        if size > MESSAGE_BYTES:
            self._context.log_limited(Level.ERROR, self.member, "a message is too large to be sent", size_bytes=size)
            self._drop(len(messages), None)
            return
        stream.send_framed(b"".join([pack_prefix(0, size), *parts]))
        self.sent_bytes += size

    def _drop(self, count: int, stream: ClientStream | None) -> None:
        self.failures += count
        if stream is not None:
            self._log_slow(stream)
        self._context.report_unreachable(self.member)

    def _log_slow(self, stream: ClientStream) -> None:
        queued = stream.queued_bytes
        self._context.log_limited(Level.WARN, self.member, "a peer is not reading its messages", queued_bytes=queued)

    # probing

    def probe(self, on_clock: Callable[[Peer, float, float], None]) -> None:
        """Measures the round trip, once a second. `on_clock` gets the peer, its clock's lead and the RTT, in
        seconds."""
        channel = self._channel
        if channel is None:
            return
        now = time.monotonic()
        if self.state is PeerState.CONNECTING:
            if now - self._attempted_at >= ATTEMPT_TIMEOUT_S:
                self.on_lost(Code.UNAVAILABLE, "no response from the peer URL")
            return
        if self._probed_at is not None:
            if now - self._probed_at >= PROBE_TIMEOUT_S:
                self.on_lost(Code.UNAVAILABLE, f"no response for {now - self._probed_at:.1f} s")
            return
        self._probed_at = now

        def on_response(code: int, text: str, reply: bytes) -> None:
            if self._channel is not channel or self._probed_at is None:
                return
            round_trip_s = time.monotonic() - self._probed_at
            self._probed_at = None
            if code or len(reply) != CLOCK.size:
                return  # the streams report a lost connection
            self.round_trips.observe(round_trip_s)
            (peer_time_ns,) = CLOCK.unpack(reply)
            on_clock(self, peer_time_ns / 1e9 - time.time() + round_trip_s / 2, round_trip_s)

        channel.call(PROBE, b"", on_response)
