"""The server side of the peer transport: accepts streams from other members and decodes their messages."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Sequence
from typing import Final, Protocol

from kvorum.base.telemetry.log import Level
from kvorum.base.wire.call import ServerCall
from kvorum.base.wire.grpc.head import Head
from kvorum.base.wire.grpc.server_calls import ServerStream
from kvorum.base.wire.http2.frames import ErrorCode, ProtocolViolation
from kvorum.base.wire.limits import MIB, ServerLimits
from kvorum.base.wire.routes import CancelReason, StreamHandler, StreamOpen, UnaryHandler
from kvorum.errors import Code
from kvorum.node.identity import MEMBER_REMOVED
from kvorum.node.raft.core import Message, MessageType
from kvorum.node.raft.peers.channel import MESSAGE_BYTES, UNSENT_BYTES
from kvorum.node.raft.peers.codec import decode
from kvorum.node.raft.peers.identity import (
    ADVERTISED_URLS,
    MEMBER_MOVED,
    PeerIdentity,
    StreamRejected,
    sender_urls,
    sender_urls_index,
)
from kvorum.node.raft.peers.peer import CLOCK, ENTRIES, FORWARD, MESSAGES, PROBE

MAX_UNKNOWN_PEERS: Final = 16
"""Limit on unknown members with open streams; further ones get RESOURCE_EXHAUSTED. A member added while this one was
down may now be the leader, and can replicate its own addition only if it gets responses."""

_FORWARDED_TYPES: Final = frozenset((MessageType.PROP, MessageType.READ_INDEX))
"""Messages that followers forward unchanged, so their sender is the original requester."""

COUNTS_MAX: Final = 64
"""Limit on per-peer counters. When it is reached, those of unknown members are dropped."""

PEER_SERVER_LIMITS: Final = ServerLimits(
    message_bytes=MESSAGE_BYTES,
    unsent_bytes=UNSENT_BYTES,
    unfinished_bytes=MESSAGE_BYTES + 16 * MIB,
    stream_window_bytes=16 * MIB,  # 160 MiB/s at a round trip of 100 ms
    throttle_bytes=MESSAGE_BYTES + 16 * MIB,  # never: heartbeats must not wait, and peers open few streams
    max_concurrent_streams=64,
    streams_hard_limit=64,
    first_request_timeout_s=10.0,  # peers send a request right after connecting
    idle_timeout_s=60.0,
    keepalive_interval_s=10.0,  # members probe each second
    keepalive_timeout_s=5.0,
    resets_burst=200,
    resets_per_s=20,
    connections=1024,
)


class IncomingContext(Protocol):
    identity: PeerIdentity
    removed: Collection[int]
    membership_index: Callable[[], int]

    def is_known(self, member: int) -> bool:
        """Whether this is a known cluster member."""

    def urls_of(self, member: int) -> Sequence[str]:
        """A member's registered peer URLs."""

    def on_stream(self, member: int, urls: tuple[str, ...], index: int) -> None:
        """A member has opened a stream. At this log index, it had these peer URLs."""

    def on_unknown_peer(self, member: int, urls: tuple[str, ...]) -> None:
        """An unknown member with these peer URLs has opened a stream."""

    def on_last_stream_closed(self, member: int) -> None:
        """A member's last stream has closed."""

    def on_messages(self, sender: int, messages: list[Message]) -> None:
        """See TransportHandlers."""

    def on_forward(self, sender: int, payload: bytes) -> None:
        """See TransportHandlers."""

    def log_limited(self, level: Level, member: int, text: str, **fields: object) -> None:
        """See PeerContext."""


class ReceiveCounters:
    __slots__ = ("bytes", "failures")

    def __init__(self) -> None:
        self.bytes = 0
        self.failures = 0


class IncomingStreams:
    """The open incoming peer streams. A new stream replaces its predecessor."""

    def __init__(self, context: IncomingContext) -> None:
        self.context = context
        self.counts: dict[int, ReceiveCounters] = {}
        self._streams: dict[tuple[int, str], Receiver] = {}

    @property
    def unary(self) -> dict[str, UnaryHandler]:
        return {PROBE: _handle_probe}

    @property
    def streams(self) -> dict[str, StreamOpen]:
        return {
            MESSAGES: lambda stream, head: self._open(stream, head, MessagesReceiver),
            ENTRIES: lambda stream, head: self._open(stream, head, MessagesReceiver),
            FORWARD: lambda stream, head: self._open(stream, head, ForwardReceiver),
        }

    def close_all(self) -> None:
        for receiver in list(self._streams.values()):
            receiver.end(Code.UNAVAILABLE, "the member is shutting down")

    def close_removed(self, removed: Collection[int]) -> None:
        """Closes the streams of removed members with an error that reports their removal."""
        for sender, path in list(self._streams):
            if sender in removed:
                self._streams[sender, path].end(Code.FAILED_PRECONDITION, MEMBER_REMOVED)

    def unregister(self, receiver: Receiver) -> None:
        key = (receiver.sender, receiver.stream.head.path)
        if self._streams.get(key) is receiver:
            del self._streams[key]
            if not any(sender == receiver.sender for sender, _ in self._streams):
                self.context.on_last_stream_closed(receiver.sender)

    def has_stream(self, member: int) -> bool:
        return (member, MESSAGES) in self._streams

    def _check_not_clone(self, sender: int, head: Head) -> None:
        """A machine with other URLs must not displace the one with the registered URLs. Raises StreamRejected."""
        advertised, registered = sender_urls(head.metadata, ADVERTISED_URLS), set(self.context.urls_of(sender))
        previous = self._streams.get((sender, head.path))
        if previous is None or not advertised or not registered.isdisjoint(advertised):
            return
        if urls := registered.intersection(sender_urls(previous.stream.head.metadata, ADVERTISED_URLS)):
            is_older = 0 < sender_urls_index(head.metadata) < self.context.membership_index()
            if is_older and registered.isdisjoint(sender_urls(head.metadata)):  # its disk predates a `member update`
                raise StreamRejected(Code.FAILED_PRECONDITION, MEMBER_MOVED)
            text = f"member {sender:x} is already connected from {min(urls)}; is this a copy of its disk?"
            raise StreamRejected(Code.FAILED_PRECONDITION, text)

    def _open(self, stream: ServerStream, head: Head, receiver_type: type[Receiver]) -> StreamHandler | None:
        context = self.context
        try:
            sender = context.identity.validate_sender(head.metadata, context.removed)
            known = context.is_known(sender)
            urls, urls_index = sender_urls(head.metadata), sender_urls_index(head.metadata)
            self._check_not_clone(sender, head)
            if not known:
                unknown_peers = {member for member, _ in self._streams if not context.is_known(member)}
                if sender not in unknown_peers and len(unknown_peers) >= MAX_UNKNOWN_PEERS:
                    raise StreamRejected(Code.RESOURCE_EXHAUSTED, "too many unknown members")
        except StreamRejected as rejection:
            peer = stream.peer.address
            context.log_limited(Level.WARN, 0, "rejected a peer stream", address=peer, error=rejection.text)
            stream.end(rejection.code, rejection.text)
            return None
        previous = self._streams.get((sender, head.path))
        if previous is not None:
            previous.end(Code.ABORTED, "the member has opened another stream")
        counts = self.counts.get(sender)
        if counts is None:
            if len(self.counts) >= COUNTS_MAX:
                self.counts = {member: counts for member, counts in self.counts.items() if context.is_known(member)}
            counts = self.counts[sender] = ReceiveCounters()
        receiver = self._streams[sender, head.path] = receiver_type(self, stream, sender, counts)
        stream.send(b"")
        if not known:
            context.on_unknown_peer(sender, urls)
        context.on_stream(sender, urls, urls_index)
        return receiver


class Receiver:
    __slots__ = ("_counts", "_incoming", "sender", "stream")

    def __init__(self, incoming: IncomingStreams, stream: ServerStream, sender: int, counts: ReceiveCounters) -> None:
        self._incoming = incoming
        self._counts = counts
        self.stream = stream
        self.sender = sender

    def on_message(self, message: bytes) -> None:
        raise NotImplementedError

    def on_half_close(self) -> None:
        self.end(Code.OK, "")

    def on_cancel(self, reason: CancelReason) -> None:
        self._incoming.unregister(self)

    def on_writable(self) -> None:
        """Nothing waits for this."""

    def end(self, code: int, text: str) -> None:
        self._incoming.unregister(self)
        self.stream.end(code, text)

    def _malformed_error(self, text: str) -> ProtocolViolation:
        self._counts.failures += 1
        context = self._incoming.context
        peer = self.stream.peer.address
        context.log_limited(
            Level.WARN, self.sender, "received a malformed message from a peer", address=peer, error=text
        )
        return ProtocolViolation(ErrorCode.PROTOCOL_ERROR, text)


class MessagesReceiver(Receiver):
    __slots__ = ()

    def on_message(self, message: bytes) -> None:
        sender = self.sender
        context = self._incoming.context
        own_id = context.identity.member_id
        try:
            messages = decode(message)
            for decoded in messages:
                if (decoded.sender != sender and decoded.type not in _FORWARDED_TYPES) or decoded.to != own_id:
                    raise ValueError(f"a message from {decoded.sender:x} to {decoded.to:x} on a stream from {sender:x}")
                if decoded.type is MessageType.SNAP:
                    raise ValueError("unexpected snapshot on the message stream")
        except ValueError as error:
            raise self._malformed_error(str(error)) from None
        self._counts.bytes += len(message)
        context.on_messages(sender, messages)


class ForwardReceiver(Receiver):
    __slots__ = ()

    def on_message(self, message: bytes) -> None:
        self._counts.bytes += len(message)
        self._incoming.context.on_forward(self.sender, message)


def _handle_probe(call: ServerCall, head: Head, message: bytes) -> None:
    call.reply(CLOCK.pack(time.time_ns()))
