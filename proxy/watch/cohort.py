"""Watches of many streams that stand at the same revision, and how they are given events.

A watch is two entries of a dict and nothing more: its stream's, from its id to its cohort, and its cohort's, from the
stream to the id. A million watches of a few hundred keys so take about 100 MiB.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum, auto
from typing import TYPE_CHECKING, Protocol

from kvorum.pb.rpc_pb2 import WatchResponse
from kvorum.proxy.watch.batch import Batch
from kvorum.watch_replies import Reply
from kvorum.wire.routes import ReplyStream

if TYPE_CHECKING:
    from kvorum.proxy.watch.group import Group
    from kvorum.proxy.watch.upstream_stream import UpstreamWatch


class Wire(ReplyStream, Protocol):
    """What is used of a stream of the wire."""

    def offer(self, framed: bytes, messages: int, /) -> bool:
        """Messages with their prefixes, if the stream is writable; else nothing, and False."""
        ...


class CohortMember(Protocol):
    """A client's stream, as far as cohorts know it."""

    wire: Wire
    watches: dict[bytes, Cohort | None]
    """By id field. None: not in a cohort, since its create is not answered yet or a compaction has ended it."""

    def park(self, group: Group, ids: Ids, next_revision: int) -> None:
        """The stream takes nothing now: keeps watches for later."""

    def end_watch(self, id_field: bytes, reply: WatchResponse) -> None:
        """A member has ended what serves a watch, by this reply."""


class StreamWatches:
    """Several watches of one stream in one cohort."""

    __slots__ = ("fields", "lines")

    def __init__(self, fields: Iterable[bytes]) -> None:
        self.fields: dict[bytes, None] = dict.fromkeys(fields)
        self.lines: list[list[bytes]] | None = None
        """The id fields by their length; None when they have to be sorted again."""

    def add(self, ids: Ids) -> None:
        self.lines = None
        if isinstance(ids, bytes):
            self.fields[ids] = None
        else:
            self.fields.update(ids.fields)

    def discard(self, fields: Iterable[bytes]) -> None:
        self.lines = None
        for field in fields:
            del self.fields[field]

    def sorted(self) -> list[list[bytes]]:
        lines = self.lines
        if lines is None:
            by_length: dict[int, list[bytes]] = {}
            for field in self.fields:
                by_length.setdefault(len(field), []).append(field)
            lines = self.lines = [by_length[length] for length in sorted(by_length)]
        return lines


Ids = bytes | StreamWatches
"""The watches of one stream in one cohort, by their id fields."""


def count_of(ids: Ids) -> int:
    return 1 if isinstance(ids, bytes) else len(ids.fields)


def give(wire: Wire, ids: Ids, reply: Reply) -> Ids | None:
    """Sends a reply to watches of one stream. Returns those that got nothing, since the stream takes no more."""
    if isinstance(ids, bytes):
        return None if wire.offer(reply.framed(ids), reply.pieces) else ids
    lines = ids.sorted()
    for number, line in enumerate(lines):
        at = 0
        for framed, count in reply.chunks(line):
            if not wire.offer(framed, count * reply.pieces):
                return StreamWatches([field for fields in (line[at:], *lines[number + 1 :]) for field in fields])
            at += count
    return None


def without(ids: Ids, rest: Ids) -> Ids | None:
    """The watches that are not among `rest`; None for none."""
    if isinstance(ids, bytes) or isinstance(rest, bytes):
        assert ids == rest
        return None
    ids.discard(rest.fields)
    return ids if ids.fields else None


class CohortPhase(Enum):
    """Where a cohort stands."""

    LIVE = auto()
    """Has been given everything its group was: gets each event as it comes."""
    LATER = auto()
    """Its first revision is in the future."""
    BEHIND = auto()
    """Catches up by an upstream watch of its own."""
    PARKED = auto()
    """Of one stream, which takes nothing now."""


class Cohort:
    """Watches that want the same from the same revision: `next` is the first they may still have to be given; of a
    live cohort it is that after its group's position."""

    __slots__ = ("group", "members", "next", "place", "size", "upstream")

    def __init__(self, group: Group, place: CohortPhase, next_revision: int) -> None:
        self.group = group
        self.place = place
        self.next = next_revision
        self.members: dict[CohortMember, Ids] = {}
        self.size = 0
        """Watches."""
        self.upstream: UpstreamWatch | None = None
        """What serves it, while it is behind."""

    def add(self, stream: CohortMember, ids: Ids) -> None:
        """Takes in watches of a stream that stand where it stands."""
        members = self.members
        have = members.get(stream)
        if have is None:
            members[stream] = ids
        elif isinstance(have, bytes):
            bunch = members[stream] = StreamWatches((have,))
            bunch.add(ids)
        else:
            have.add(ids)
        if isinstance(ids, bytes):
            stream.watches[ids] = self
            self.size += 1
        else:
            stream.watches.update(dict.fromkeys(ids.fields, self))
            self.size += len(ids.fields)

    def discard(self, stream: CohortMember, id_field: bytes) -> None:
        """A watch is canceled. The stream's entry is the caller's."""
        have = self.members[stream]
        if isinstance(have, bytes):
            del self.members[stream]
        else:
            have.discard((id_field,))
            if not have.fields:
                del self.members[stream]
        self.size -= 1

    def leave(self, stream: CohortMember) -> int:
        """A stream has ended; returns how many watches it had here."""
        ids = self.members.pop(stream, None)
        if ids is None:
            return 0
        count = count_of(ids)
        self.size -= count
        return count

    def take(self, stream: CohortMember, rest: Ids) -> None:
        """Takes watches out, which go elsewhere."""
        have = self.members[stream]
        self.size -= count_of(rest)
        if isinstance(have, bytes) or len(have.fields) == count_of(rest):
            del self.members[stream]
        else:
            assert isinstance(rest, StreamWatches)
            have.discard(rest.fields)

    def absorb(self, other: Cohort) -> None:
        """Takes in all of another cohort, which stands where this one stands."""
        members, other.members = other.members, {}
        other.size = 0
        for stream, ids in members.items():
            self.add(stream, ids)

    def deliver(self, batch: Batch) -> list[tuple[CohortMember, Ids]]:
        """Gives a batch to all. Returns who did not get it, since their streams take nothing now."""
        missed: list[tuple[CohortMember, Ids]] = []
        reply = batch.reply
        pieces = reply.pieces
        id_field: bytes | None = None
        framed = b""
        members = self.members
        # A stream may end, and leave, while it is written to: hence the copies. A thousand streams with a watch each
        # pass here for every event: 0.4 us each beside the wire's share.
        for stream, ids in zip(list(members), list(members.values()), strict=True):
            wire = stream.wire
            if type(ids) is bytes:
                if ids is not id_field:
                    id_field = ids
                    framed = reply.framed(ids)
                if not wire.offer(framed, pieces):
                    missed.append((stream, ids))
            else:
                rest = give(wire, ids, reply)
                if rest is not None:
                    missed.append((stream, rest))
        # what ended meanwhile is nobody's any more
        return [(stream, ids) for stream, ids in missed if stream in members]
