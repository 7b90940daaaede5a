"""Delivers events to a cohort: proxy watches, on any streams, that share a spec and are at the same revision.

A watch is only two dict entries: ID to cohort in its stream, and stream to ID in its cohort. A million watches on a few
hundred keys take about 100 MiB.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import TYPE_CHECKING, Protocol

from kvorum.base.protocol.watch_replies import Reply
from kvorum.base.wire.grpc.calls import Fields
from kvorum.base.wire.grpc.fan_out import MIN_BATCH_STREAMS
from kvorum.base.wire.http2.frames import DEFAULT_FRAME_SIZE
from kvorum.base.wire.routes import ReplyStream
from kvorum.pb.rpc_pb2 import WatchResponse
from kvorum.proxy.watch.batch import Batch
from kvorum.proxy.watch.buffer import EventBuffer
from kvorum.proxy.watch.fan_out import FanOut
from kvorum.proxy.watch.spec import Spec
from kvorum.proxy.watch.states import Authorization
from kvorum.server.watch.ids import WatchIds

if TYPE_CHECKING:
    from kvorum.proxy.watch.group import Group
    from kvorum.proxy.watch.stream import WatchStream
    from kvorum.proxy.watch.upstream_stream import UpstreamWatch


class Wire(ReplyStream, Protocol):
    def try_send_framed(self, framed: bytes, messages: int, /) -> bool:
        """Sends framed messages if the stream is writable; returns whether it did."""
        ...


class CohortMember(Protocol):
    credentials: Fields
    identity: bytes
    """The member's proof of the user of its token, or empty (`access.py`)."""
    user_name: bytes | None
    """None while it is not known."""
    watches: dict[bytes, Cohort | None]
    """Cohorts by ID field. None if the create is pending or a compaction canceled the watch."""
    parked_cohorts: dict[tuple[Spec, int], Cohort]
    """Its parked cohorts by spec and next revision. Only their groups change this."""

    @property
    def wire(self) -> Wire: ...

    def on_parked(self) -> None: ...

    def resume(self) -> None:
        """Lets parked watches join their groups, after a permission check if the round has changed."""

    def end(self, code: int, text: str) -> None:
        """Closes the stream, which removes its watches."""

    def end_watch(self, id_field: bytes, reply: WatchResponse) -> None:
        """Cancels a watch because a member canceled its upstream watch with this response."""


Ids = bytes | WatchIds[None]
"""The watches of one stream in one cohort, by their ID fields."""


def count_of(ids: Ids) -> int:
    return 1 if isinstance(ids, bytes) else len(ids)


def fields_of(ids: Ids) -> list[bytes]:
    return [ids] if isinstance(ids, bytes) else list(ids)


def first_field_of(ids: Ids) -> bytes:
    return ids if isinstance(ids, bytes) else next(iter(ids))


def send_to_watches(wire: Wire, ids: Ids, reply: Reply) -> int:
    """Sends a response to watches of one stream. Returns how many were served before the stream was full."""
    if isinstance(ids, bytes):
        return wire.try_send_framed(reply.framed(ids), reply.pieces)
    return ids.send(reply, wire, wire.try_send_framed)


def take_served(ids: Ids, count: int) -> Ids | None:
    """Removes the watches that were served before the stream was full, and returns them if there are any."""
    return None if isinstance(ids, bytes) or not count else ids.take_served(count)


class CohortPhase(Enum):
    LIVE = auto()
    """In sync with the group: receives events as they arrive."""
    FUTURE = auto()
    """Its first revision is in the future."""
    BEHIND = auto()
    """Catching up through its own upstream watch."""
    PARKED = auto()
    """Belongs to one stream that is not writable, or waits for a permission check or for buffered events."""


@dataclass(slots=True, eq=False, repr=False)
class Cohort:
    """Watches with the same spec and next revision. For a live cohort, that is the group's position + 1."""

    group: Group
    phase: CohortPhase
    next_revision: int
    authorization: Authorization = Authorization.VALID
    """Only that of a parked cohort changes."""
    members: dict[CohortMember, Ids] = field(default_factory=dict)
    size: int = 0
    is_oversized: bool = False
    is_resumed: bool = True
    """False if its start revision may turn out to be compacted (W14)."""
    upstream: UpstreamWatch | None = None
    history: EventBuffer | None = None
    """The events that a lagging cohort has received, which extend the group's buffer once it has caught up."""
    contended: dict[WatchStream, bool] | None = None
    """The streams of a lagging cohort on which other watches wait, and whether each is reserved for the next batch,
    which it then takes even if it is full."""
    _fan_out: FanOut | None = None
    """Built for a direct write, and dropped when `members` changes."""

    @property
    def spec(self) -> Spec:
        return self.group.spec

    def set_contended(self, stream: WatchStream, *, is_reserved: bool) -> None:
        self.contended = self.contended or {}
        self.contended[stream] = is_reserved

    def add(self, stream: CohortMember, ids: Ids) -> None:
        added = {ids: None} if isinstance(ids, bytes) else ids
        self._fan_out = None
        existing = self.members.get(stream)
        if existing is None:
            self.members[stream] = ids
        elif isinstance(existing, bytes):
            self.members[stream] = WatchIds({existing: None, **added})
        else:
            existing.add(added)
        stream.watches.update(dict.fromkeys(added, self))
        self.size += len(added)

    def discard(self, stream: CohortMember, id_field: bytes) -> None:
        """Removes a canceled watch. The caller updates the stream's entry."""
        self._fan_out = None
        existing = self.members[stream]
        if isinstance(existing, bytes) or len(existing) == 1:
            del self.members[stream]
        else:
            existing.discard(id_field)
        self.size -= 1

    def remove_stream(self, stream: CohortMember) -> int:
        self._fan_out = None
        count = count_of(self.members.pop(stream)) if stream in self.members else 0
        self.size -= count
        return count

    def take_members(self) -> dict[CohortMember, Ids]:
        members, self.members, self.size, self._fan_out = self.members, {}, 0, None
        return members

    def merge(self, other: Cohort) -> None:
        for stream, ids in other.take_members().items():
            self.add(stream, ids)

    def deliver(self, batch: Batch) -> list[tuple[CohortMember, Ids]]:
        """Sends a batch to all watches. Removes and returns those whose streams are not writable."""
        full: list[tuple[CohortMember, Ids, int]] = []
        reply = batch.reply
        pieces = reply.pieces
        id_field: bytes | None = None
        framed = b""
        members: Mapping[CohortMember, Ids] = self.members
        if (
            len(members) >= MIN_BATCH_STREAMS
            and self.group.hub.bursts.begin_fan_out()
            and reply.size_bytes < DEFAULT_FRAME_SIZE
        ):
            self._fan_out = self._fan_out or FanOut(members)
            members = self._fan_out.write(reply)
        # Iterate over copies, because a write can close a stream and remove it. This is the hot loop: 0.4 us per stream
        # and event, excluding the transport.
        for stream, ids in zip(list(members), list(members.values()), strict=True):
            wire = stream.wire
            if type(ids) is bytes:
                if ids is not id_field:
                    id_field = ids
                    framed = reply.framed(ids)
                if not wire.try_send_framed(framed, pieces):
                    full.append((stream, ids, 0))
            elif (count := send_to_watches(wire, ids, reply)) < len(ids):
                full.append((stream, ids, count))
        missed: list[tuple[CohortMember, Ids]] = []
        for stream, ids, count in full:
            if self.remove_stream(stream):  # unless it has closed
                if (served := take_served(ids, count)) is not None:
                    self.add(stream, served)
                missed.append((stream, ids))
        return missed
