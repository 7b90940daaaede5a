"""Classifies upstream watch responses and encodes their events once for all of the proxy's clients."""

from __future__ import annotations

from enum import Enum, auto
from typing import Final

from kvorum.pb.rpc_pb2 import ResponseHeader, WatchResponse
from kvorum.pb.varint import varint
from kvorum.proxy.namespaces.namespace import Namespace
from kvorum.proxy.namespaces.watch import strip_watch
from kvorum.watch_replies import Reply, split_events

FRAGMENT_BYTES: Final = 1_572_864 + (512 << 10)
"""Fragmentation threshold: the default request limit plus etcd's gRPC overhead (WE14). The proxy does not know the
member's actual limit."""

MAX_ID_FIELD_BYTES: Final = 11
_BATCH_BYTES: Final = 400  # object overhead of a batch, excluding events


class ReplyKind(Enum):
    CREATED = auto()
    REJECTED = auto()
    """Both created and canceled: the create was rejected."""
    CANCELED = auto()
    PROGRESS = auto()
    """A progress notification for one watch, or for all (ID -1)."""
    EVENTS = auto()


def kind_of(reply: WatchResponse) -> ReplyKind:
    if reply.created:
        return ReplyKind.REJECTED if reply.canceled else ReplyKind.CREATED
    if reply.canceled:
        return ReplyKind.CANCELED
    return ReplyKind.EVENTS if reply.events else ReplyKind.PROGRESS


def header_field(header: ResponseHeader) -> bytes:
    """Field 1 of a reply."""
    encoded = header.SerializeToString()
    return b"\x0a" + varint(len(encoded)) + encoded


class Batch:
    """The events of complete revisions from `first` to `last`, framed once for all watchers."""

    __slots__ = ("first", "last", "reply")

    def __init__(self, first: int, last: int, reply: Reply) -> None:
        self.first = first
        self.last = last
        self.reply = reply

    @property
    def size_bytes(self) -> int:
        """The memory needed to retain the batch."""
        return self.reply.size_bytes + _BATCH_BYTES

    def since(self, revision: int) -> Batch | None:
        """The batch without events before `revision`, or None if it would be empty. Fragments are joined first."""
        if self.first >= revision:
            return self
        if self.last < revision:
            return None
        events = WatchResponse.FromString(b"".join(self.reply.tails)).events
        remaining = [event for event in events if event.kv.mod_revision >= revision]
        tail = WatchResponse(events=remaining).SerializeToString()
        fragment = self.reply.pieces > 1
        return Batch(
            remaining[0].kv.mod_revision, self.last, _build_reply(self.reply.header, tail, len(remaining), fragment)
        )


def batch_of(reply: WatchResponse, namespace: Namespace | None, *, fragment: bool) -> Batch:
    """Builds a batch from an upstream response, which is consumed."""
    events = reply.events
    first, last, count = events[0].kv.mod_revision, events[-1].kv.mod_revision, len(events)
    header = header_field(reply.header)
    if namespace is not None:
        strip_watch(namespace, reply)
    # Clearing the other fields leaves only `events` to serialize: 1.5 us, once for all watchers.
    reply.ClearField("header")
    reply.watch_id = 0
    reply.fragment = False
    return Batch(first, last, _build_reply(header, reply.SerializeToString(), count, fragment))


def _build_reply(header: bytes, tail: bytes, events: int, fragment: bool) -> Reply:
    overhead_bytes = len(header) + MAX_ID_FIELD_BYTES
    if fragment and events > 1 and overhead_bytes + len(tail) >= FRAGMENT_BYTES:
        return Reply(header, split_events(tail, overhead_bytes, FRAGMENT_BYTES), events)
    return Reply(header, (tail,), events)
