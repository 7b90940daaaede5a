"""Delivers events to a cohort: proxy watches, on any streams, that share a spec and are at the same revision.

A watch is only two dict entries: ID to cohort in its stream, and stream to ID in its cohort. A million watches on a few
hundred keys take about 100 MiB.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum, auto
from typing import TYPE_CHECKING, Protocol

from kvorum.base.protocol.watch_replies import Reply
from kvorum.base.wire.grpc.calls import Fields
from kvorum.base.wire.routes import ReplyStream
from kvorum.pb.rpc_pb2 import WatchResponse
from kvorum.proxy.watch.batch import Batch
from kvorum.proxy.watch.buffer import EventBuffer

if TYPE_CHECKING:
    from kvorum.proxy.watch.group import Group
    from kvorum.proxy.watch.stream import WatchStream
    from kvorum.proxy.watch.upstream_stream import UpstreamWatch


class Wire(ReplyStream, Protocol):
    @property
    def buffered_bytes(self) -> int: ...

    def try_send_framed(self, framed: bytes, messages: int, /) -> bool:
        """Sends framed messages if the stream is writable; returns whether it did."""
        ...


class CohortMember(Protocol):
    credentials: Fields
    watches: dict[bytes, Cohort | None]
    """Cohorts by ID field. None if the create is pending or a compaction canceled the watch."""

    @property
    def wire(self) -> Wire: ...

    def park(self, group: Group, ids: Ids, next_revision: int, *, is_oversized: bool = False) -> None:
        """Suspends watches that are in no other cohort, at the group's current round. `is_oversized`: their next
        response needs a relay."""

    def resume(self) -> None:
        """Lets parked watches join their groups, after a permission check if the round has changed."""

    def end(self, code: int, text: str) -> None:
        """Closes the stream, which removes its watches."""

    def end_watch(self, id_field: bytes, reply: WatchResponse) -> None:
        """Cancels a watch because a member canceled its upstream watch with this response."""


class StreamWatches:
    """Several watches of one stream in one cohort."""

    __slots__ = ("by_length_cache", "fields")

    def __init__(self, fields: Iterable[bytes]) -> None:
        self.fields: dict[bytes, None] = dict.fromkeys(fields)
        self.by_length_cache: list[list[bytes]] | None = None
        """The ID fields grouped by length; None if they must be regrouped."""

    def add(self, ids: Ids) -> None:
        self.by_length_cache = None
        if isinstance(ids, bytes):
            self.fields[ids] = None
        else:
            self.fields.update(ids.fields)

    def discard(self, fields: Iterable[bytes]) -> None:
        self.by_length_cache = None
        for field in fields:
            del self.fields[field]

    def grouped_by_length(self) -> list[list[bytes]]:
        groups = self.by_length_cache
        if groups is None:
            by_length: dict[int, list[bytes]] = {}
            for field in self.fields:
                by_length.setdefault(len(field), []).append(field)
            groups = self.by_length_cache = [by_length[length] for length in sorted(by_length)]
        return groups


Ids = bytes | StreamWatches
"""The watches of one stream in one cohort, by their id fields."""


def count_of(ids: Ids) -> int:
    return 1 if isinstance(ids, bytes) else len(ids.fields)


def fields_of(ids: Ids) -> list[bytes]:
    return [ids] if isinstance(ids, bytes) else list(ids.fields)


def send_to_watches(wire: Wire, ids: Ids, reply: Reply) -> Ids | None:
    """Sends a response to watches of one stream. Returns those skipped because the stream is full."""
    if isinstance(ids, bytes):
        return None if wire.try_send_framed(reply.framed(ids), reply.pieces) else ids
    groups = ids.grouped_by_length()
    for number, same_length in enumerate(groups):
        offset = 0
        for framed, count in reply.chunks(same_length):
            if not wire.try_send_framed(framed, count * reply.pieces):
                return StreamWatches(
                    [field for fields in (same_length[offset:], *groups[number + 1 :]) for field in fields]
                )
            offset += count
    return None


def without(ids: Ids, skipped: Ids) -> Ids | None:
    """The watches that are not among `skipped`; None for none."""
    if isinstance(ids, bytes) or isinstance(skipped, bytes):
        assert ids == skipped
        return None
    ids.discard(skipped.fields)
    return ids if ids.fields else None


class CohortPhase(Enum):
    LIVE = auto()
    """In sync with the group: receives events as they arrive."""
    FUTURE = auto()
    """Its first revision is in the future."""
    BEHIND = auto()
    """Catching up through its own upstream watch."""
    PARKED = auto()
    """Belongs to one stream that is not writable, or waits for a permission check or for buffered events."""


class Cohort:
    """Watches with the same spec and next revision. That is `next`, or for a live cohort the group's position + 1."""

    __slots__ = (
        "auth_round",
        "group",
        "history",
        "is_oversized",
        "is_resumed",
        "members",
        "next",
        "phase",
        "shares",
        "size",
        "upstream",
    )

    def __init__(self, group: Group, phase: CohortPhase, next_revision: int) -> None:
        self.group = group
        self.phase = phase
        self.next = next_revision
        self.members: dict[CohortMember, Ids] = {}
        self.size = 0
        self.is_oversized = False
        self.is_resumed = True
        """False if its start revision may turn out to be compacted (W14)."""
        self.upstream: UpstreamWatch | None = None
        self.history: EventBuffer | None = None
        """The events that a lagging cohort has received, which extend the group's buffer once it has caught up."""
        self.shares: dict[WatchStream, int] | None = None
        """The bytes that a lagging cohort has sent to each stream on which other watches wait. Such a stream takes the
        first batch even if it is full by then."""
        self.auth_round: int | None = group.auth_round
        """Of a parked cohort: the group's round for which it is authorized; None while a check is pending."""

    def set_share(self, stream: WatchStream, size_bytes: int) -> None:
        self.shares = self.shares or {}
        self.shares[stream] = size_bytes

    def add(self, stream: CohortMember, ids: Ids) -> None:
        members = self.members
        existing = members.get(stream)
        if existing is None:
            members[stream] = ids
        elif isinstance(existing, bytes):
            merged = members[stream] = StreamWatches((existing,))
            merged.add(ids)
        else:
            existing.add(ids)
        if isinstance(ids, bytes):
            stream.watches[ids] = self
            self.size += 1
        else:
            stream.watches.update(dict.fromkeys(ids.fields, self))
            self.size += len(ids.fields)

    def discard(self, stream: CohortMember, id_field: bytes) -> None:
        """Removes a canceled watch. The caller updates the stream's entry."""
        existing = self.members[stream]
        if isinstance(existing, bytes):
            del self.members[stream]
        else:
            existing.discard((id_field,))
            if not existing.fields:
                del self.members[stream]
        self.size -= 1

    def remove_stream(self, stream: CohortMember) -> int:
        ids = self.members.pop(stream, None)
        if ids is None:
            return 0
        count = count_of(ids)
        self.size -= count
        return count

    def remove_watches(self, stream: CohortMember, skipped: Ids) -> None:
        existing = self.members[stream]
        self.size -= count_of(skipped)
        if isinstance(existing, bytes) or len(existing.fields) == count_of(skipped):
            del self.members[stream]
        else:
            assert isinstance(skipped, StreamWatches)
            existing.discard(skipped.fields)

    def merge(self, other: Cohort) -> None:
        members, other.members = other.members, {}
        other.size = 0
        for stream, ids in members.items():
            self.add(stream, ids)

    def deliver(self, batch: Batch) -> list[tuple[CohortMember, Ids]]:
        """Sends a batch to all watches. Returns those whose streams are not writable."""
        missed: list[tuple[CohortMember, Ids]] = []
        reply = batch.reply
        pieces = reply.pieces
        id_field: bytes | None = None
        framed = b""
        members = self.members
        # Iterate over copies, because a write can close a stream and remove it. This is the hot loop: 0.4 us per stream
        # and event, excluding the transport.
        for stream, ids in zip(list(members), list(members.values()), strict=True):
            wire = stream.wire
            if type(ids) is bytes:
                if ids is not id_field:
                    id_field = ids
                    framed = reply.framed(ids)
                if not wire.try_send_framed(framed, pieces):
                    missed.append((stream, ids))
            else:
                skipped = send_to_watches(wire, ids, reply)
                if skipped is not None:
                    missed.append((stream, skipped))
        # skip streams that have closed
        return [(stream, ids) for stream, ids in missed if stream in members]
