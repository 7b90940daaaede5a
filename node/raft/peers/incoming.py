"""The server side of the peer transport: accepts streams from other members and decodes their messages."""

from __future__ import annotations

import time
from collections.abc import Collection
from typing import Final, Protocol

from kvorum.errors import Code
from kvorum.node.identity import REMOVED
from kvorum.node.raft.core import Message, MessageType
from kvorum.node.raft.peers.channel import MESSAGE_BYTES, UNSENT_BYTES
from kvorum.node.raft.peers.codec import decode
from kvorum.node.raft.peers.identity import PeerIdentity, StreamRefused, urls_of
from kvorum.node.raft.peers.peer import CLOCK, ENTRIES, FORWARD, MESSAGES, PROBE
from kvorum.telemetry.log import Level
from kvorum.wire.connection import ProtocolViolation
from kvorum.wire.frames import ErrorCode
from kvorum.wire.head import Head
from kvorum.wire.limits import MIB, ServerLimits
from kvorum.wire.routes import CancelReason, StreamHandler, StreamOpen, UnaryHandler
from kvorum.wire.server_calls import ServerStream
from kvorum.wire.server_connection import ServerConnection

MAX_UNKNOWN_PEERS: Final = 16
"""Limit on unknown members with open streams; further ones get RESOURCE_EXHAUSTED. A member added while this one was
down may now be the leader, and can replicate its own addition only if it gets responses."""

_PASSED_ON: Final = frozenset((MessageType.PROP, MessageType.READ_INDEX))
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
"""The gRPC server limits of peer listeners."""


class Receivers(Protocol):
    """The transport callbacks that the server side needs."""

    identity: PeerIdentity
    removed: Collection[int]

    def knows(self, member: int) -> bool:
        """Whether this is a known cluster member."""

    def on_stream(self, member: int) -> None:
        """A member has opened a stream."""

    def on_unknown_peer(self, member: int, urls: tuple[str, ...]) -> None:
        """An unknown member with these peer URLs has opened a stream."""

    def on_gone(self, member: int) -> None:
        """A member's last stream has closed."""

    def on_messages(self, sender: int, messages: list[Message]) -> None:
        """See TransportHandlers."""

    def on_forward(self, sender: int, payload: bytes) -> None:
        """See TransportHandlers."""

    def say(self, level: Level, member: int, text: str, **fields: object) -> None:
        """See PeerContext."""


class Counts:
    """Receive counters for one peer."""

    __slots__ = ("bytes", "failures")

    def __init__(self) -> None:
        self.bytes = 0
        self.failures = 0


class Incoming:
    """The open incoming peer streams. A new stream replaces its predecessor."""

    def __init__(self, receivers: Receivers) -> None:
        self.receivers = receivers
        self.counts: dict[int, Counts] = {}
        self._streams: dict[tuple[int, str], Receiver] = {}

    @property
    def unary(self) -> dict[str, UnaryHandler]:
        """The unary methods served."""
        return {PROBE: _probed}

    @property
    def streams(self) -> dict[str, StreamOpen]:
        """The streaming methods served."""
        return {
            MESSAGES: lambda stream, head: self._open(stream, head, MessagesReceiver),
            ENTRIES: lambda stream, head: self._open(stream, head, MessagesReceiver),
            FORWARD: lambda stream, head: self._open(stream, head, ForwardReceiver),
        }

    def end_all(self) -> None:
        """Closes all streams at shutdown."""
        for receiver in list(self._streams.values()):
            receiver.end(Code.UNAVAILABLE, "the member is shutting down")

    def expel(self, removed: Collection[int]) -> None:
        """Closes the streams of removed members with an error that reports their removal."""
        for sender, path in list(self._streams):
            if sender in removed:
                self._streams[sender, path].end(Code.FAILED_PRECONDITION, REMOVED)

    def forget(self, receiver: Receiver) -> None:
        key = (receiver.sender, receiver.stream.head.path)
        if self._streams.get(key) is receiver:
            del self._streams[key]
            if not any(sender == receiver.sender for sender, _ in self._streams):
                self.receivers.on_gone(receiver.sender)

    def _open(self, stream: ServerStream, head: Head, kind: type[Receiver]) -> StreamHandler | None:
        receivers = self.receivers
        try:
            sender = receivers.identity.sender(head.metadata, receivers.removed)
            known = receivers.knows(sender)
            urls = urls_of(head.metadata)
            if not known:
                strangers = {member for member, _ in self._streams if not receivers.knows(member)}
                if sender not in strangers and len(strangers) >= MAX_UNKNOWN_PEERS:
                    raise StreamRefused(Code.RESOURCE_EXHAUSTED, "too many unknown members")
        except StreamRefused as refused:
            peer = stream.connection.peer
            receivers.say(Level.WARN, 0, "rejected a peer stream", address=peer, error=refused.text)
            stream.end(refused.code, refused.text)
            return None
        before = self._streams.get((sender, head.path))
        if before is not None:
            before.end(Code.ABORTED, "the member has opened another stream")
        counts = self.counts.get(sender)
        if counts is None:
            if len(self.counts) >= COUNTS_MAX:
                self.counts = {member: counts for member, counts in self.counts.items() if receivers.knows(member)}
            counts = self.counts[sender] = Counts()
        receiver = self._streams[sender, head.path] = kind(self, stream, sender, counts)
        stream.send(b"")
        if known:
            receivers.on_stream(sender)
        else:
            receivers.on_unknown_peer(sender, urls)
        return receiver


class Receiver:
    """The handler of one incoming peer stream."""

    __slots__ = ("_counts", "_incoming", "sender", "stream")

    def __init__(self, incoming: Incoming, stream: ServerStream, sender: int, counts: Counts) -> None:
        self._incoming = incoming
        self._counts = counts
        self.stream = stream
        self.sender = sender

    def on_message(self, message: bytes) -> None:
        raise NotImplementedError

    def on_half_close(self) -> None:
        self.end(Code.OK, "")

    def on_cancel(self, reason: CancelReason) -> None:
        self._incoming.forget(self)

    def on_writable(self) -> None:
        """Nothing waits for this."""

    def end(self, code: int, text: str) -> None:
        """Closes the stream."""
        self._incoming.forget(self)
        self.stream.end(code, text)

    def _garbage(self, text: str) -> ProtocolViolation:
        """The error that closes the connection after a malformed message."""
        self._counts.failures += 1
        receivers = self._incoming.receivers
        peer = self.stream.connection.peer
        receivers.say(Level.WARN, self.sender, "received a malformed message from a peer", address=peer, error=text)
        return ProtocolViolation(ErrorCode.PROTOCOL_ERROR, text)


class MessagesReceiver(Receiver):
    """The handler of a stream of Raft message batches."""

    __slots__ = ()

    def on_message(self, message: bytes) -> None:
        sender = self.sender
        receivers = self._incoming.receivers
        me = receivers.identity.member_id
        try:
            messages = decode(message)
            for one in messages:
                if (one.sender != sender and one.type not in _PASSED_ON) or one.to != me:
                    raise ValueError(f"a message from {one.sender:x} to {one.to:x} on a stream from {sender:x}")
                if one.type is MessageType.SNAP:
                    raise ValueError("unexpected snapshot on the message stream")
        except ValueError as error:
            raise self._garbage(str(error)) from None
        self._counts.bytes += len(message)
        receivers.on_messages(sender, messages)


class ForwardReceiver(Receiver):
    """The handler of a stream of forwarded opaque payloads."""

    __slots__ = ()

    def on_message(self, message: bytes) -> None:
        self._counts.bytes += len(message)
        self._incoming.receivers.on_forward(self.sender, message)


def _probed(connection: ServerConnection, stream_id: int, head: Head, message: bytes) -> None:
    connection.reply(stream_id, CLOCK.pack(time.time_ns()))
