"""Classifies upstream watch responses and encodes their events once for all of the proxy's clients."""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from typing import Final

from kvorum.base.protocol.prefixes import strip_watch
from kvorum.base.protocol.watch_replies import FRAGMENT, Reply
from kvorum.pb.mvcc_pb2 import Event
from kvorum.pb.relay_pb2 import EncodedEvents
from kvorum.pb.rpc_pb2 import ResponseHeader, WatchResponse
from kvorum.pb.varint import read_varint, varint
from kvorum.proxy.namespaces.namespace import Namespace

FRAGMENT_BYTES: Final = 1_572_864 + (512 << 10)
"""Fragmentation threshold: the default request limit plus etcd's gRPC overhead (WE14). The proxy does not know the
member's actual limit."""

MAX_PARSED_BYTES: Final = 64 << 10
"""The events of a larger response are not parsed unless a namespace requires it: other tenants would wait."""

EventsResponse = WatchResponse | EncodedEvents

_BATCH_BYTES: Final = 400  # object overhead of a batch, excluding events


def header_field(header: ResponseHeader) -> bytes:
    """Field 1 of a reply."""
    encoded = header.SerializeToString()
    return b"\x0a" + varint(len(encoded)) + encoded


class Batch:
    """The events of complete revisions from `first` to `last`, framed once for all watchers."""

    __slots__ = ("_offsets", "_revisions", "first", "last", "reply", "size_bytes")

    def __init__(self, first: int, last: int, reply: Reply) -> None:
        self.first = first
        self.last = last
        self.reply = reply
        self.size_bytes = reply.size_bytes + _BATCH_BYTES
        """The memory needed to retain the batch."""
        self._revisions: Sequence[int] = ()
        self._offsets: Sequence[int] = ()
        """Each event's revision and position, found once for all watches that start within the batch."""

    def since(self, revision: int) -> Batch | None:
        """The batch without events before `revision`, or None if it would be empty."""
        if self.first >= revision:
            return self
        return None if self.last < revision else self._part(revision, self.last)

    def until(self, revision: int) -> Batch | None:
        """The batch without events after `revision`, or None if it would be empty."""
        if self.last <= revision:
            return self
        return None if self.first > revision else self._part(self.first, revision)

    def _part(self, first: int, last: int) -> Batch:
        reply = self.reply
        events = b"".join([tail.removeprefix(FRAGMENT) for tail in reply.tails])
        if not self._revisions:
            self._revisions = array("q", [event.kv.mod_revision for event in WatchResponse.FromString(events).events])
            offsets = self._offsets = array("q", [0])
            while offsets[-1] < len(events):
                offsets.append(sum(read_varint(events, offsets[-1] + 1)))
        revisions = self._revisions
        start, end = bisect_left(revisions, first), bisect_right(revisions, last)
        tail = events[self._offsets[start] : self._offsets[end]]
        part = Reply.of(reply.header, tail, end - start, FRAGMENT_BYTES if reply.pieces > 1 else 0)
        return Batch(revisions[start], revisions[end - 1], part)


def batch_of(reply: EventsResponse, namespace: Namespace | None, *, fragment: bool) -> Batch:
    """Builds a batch from an upstream response, which is consumed."""
    if isinstance(reply, WatchResponse):
        first, last = reply.events[0].kv.mod_revision, reply.events[-1].kv.mod_revision
        if namespace is not None:
            strip_watch(namespace, reply)
    elif namespace is not None:
        return batch_of(WatchResponse.FromString(reply.SerializeToString()), namespace, fragment=fragment)
    else:
        first, last = (Event.FromString(reply.events[index]).kv.mod_revision for index in (0, -1))
    header, count = header_field(reply.header), len(reply.events)
    # Clearing the other fields leaves only `events` to serialize: 1.5 us, once for all watchers.
    reply.ClearField("header")
    reply.watch_id = 0
    reply.fragment = False
    reply.DiscardUnknownFields()
    return Batch(first, last, Reply.of(header, reply.SerializeToString(), count, fragment * FRAGMENT_BYTES))
