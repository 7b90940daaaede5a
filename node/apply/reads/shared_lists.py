"""Recently encoded range responses in the apply process, so that a fleet's identical lists are encoded once.

A response is reused, with a current header, as long as history shows no write to its range. Each caller is still
authorized. A front receives a repeated body once, and its connections share that copy.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable
from itertools import count
from typing import Final, NamedTuple

from kvorum.base.runtime.memory import shares
from kvorum.node.apply.machine.keyspace_machine import KeyspaceMachine
from kvorum.node.apply.mvcc.deltas import Delta
from kvorum.node.apply.mvcc.state import key_interval
from kvorum.node.apply.outbox import Outbox
from kvorum.node.links.references import References
from kvorum.node.links.requests import SHARED_BODY, SHARED_ID, SHARED_REPLY
from kvorum.pb.rpc_pb2 import RangeRequest

MIN_BYTES: Final = 16 << 10
"""A smaller response is cheaper to encode again."""

MAX_LISTS: Final = 16

MAX_FRONT_COPY_BYTES: Final = 8 << 20
"""A larger body is sent in pieces for each caller, because one frame of that size would delay other replies."""

MAX_HISTORY_ROWS: Final = 500
"""If checking the writes since its last use takes more work, a list is encoded again instead."""

IDLE_S: Final = 1.0

MAX_REFERRED: Final = 4
"""A list that is requested more often than this between two ticks is sent by value and shared, since a front would read
and verify its references for each caller."""


class EventsKey(NamedTuple):
    """The body of a REVISION_EVENTS read, whose response never changes."""

    body: bytes


ListKey = bytes | EventsKey
"""Bytes are a RangeRequest."""


class SharedList:
    """The pieces of a response whose body is valid at `revision`."""

    __slots__ = ("changes", "fronts", "id", "is_stale", "pieces", "revision", "size_bytes", "used_at")

    def __init__(self, list_id: int, pieces: list[bytes], revision: int, now: float) -> None:
        self.id = list_id
        self.pieces = pieces
        self.size_bytes = sum(map(len, pieces))
        self.revision = revision
        self.used_at = now
        self.is_stale = False
        self.changes: Delta | None = None
        """The writes to its range since. A read at a fixed revision has none, and only a compaction makes it stale."""
        self.fronts: set[int] = set()
        """The fronts that hold a copy."""


class SharedLists:
    def __init__(self, outbox: Outbox) -> None:
        self._outbox = outbox
        self._ids = count(1)
        self._size_bytes = 0
        self.by_key: dict[Hashable, SharedList] = {}
        """By store and request, in order of last use."""
        self.encoding: set[Hashable] = set()
        """The keys of the sliced reads in progress."""
        self.referred = Counter[Hashable]()
        """How often each list that could be shared was sent by reference since the last tick."""

    def add(
        self, keyspace: KeyspaceMachine, request: ListKey, response: list[bytes], revision: int, now: float
    ) -> None:
        """Retains the pieces of a response that was read at `revision`, if its size is within the limits."""
        min_bytes = MIN_BYTES if isinstance(request, bytes) else 0  # finding no event may take a long scan
        # The rows of a replica can change without a new revision.
        if not min_bytes <= sum(map(len, response)) <= shares.lists or keyspace.replica.rejection is not None:
            return
        key = (keyspace.store, request)
        if key in self.by_key:
            self._remove(key)
        if References in map(type, response):
            self.referred[key] += sum(map(len, response)) <= MAX_FRONT_COPY_BYTES
            return
        shared = self.by_key[key] = SharedList(next(self._ids), list(response), revision, now)
        self._size_bytes += shared.size_bytes
        while len(self.by_key) > MAX_LISTS or self._size_bytes > shares.lists:
            self._remove(next(iter(self.by_key)))

    def find(self, keyspace: KeyspaceMachine, request: ListKey, min_revision: int, now: float) -> SharedList | None:
        """The response to `request` at `min_revision` or later. Raises ReadFailed."""
        key = (keyspace.store, request)
        shared = self.by_key.get(key)
        if shared is None or keyspace.replica.rejection is not None:
            return None
        if isinstance(request, EventsKey):
            shared.revision = keyspace.store.revision
        elif not shared.is_stale:
            shared.is_stale = not _revalidate(shared, keyspace, request)
        if shared.is_stale and (shared.changes is None or shared.revision < min_revision):
            return None
        shared.used_at = now
        self.by_key[key] = self.by_key.pop(key)
        return shared

    def is_popular(self, keyspace: KeyspaceMachine, request: bytes) -> bool:
        return self.referred[keyspace.store, request] >= MAX_REFERRED

    def is_awaited(self, key: Hashable, min_revision: int) -> bool:
        """Whether a read should wait for an identical one in progress."""
        return key in self.encoding and (key not in self.by_key or self.by_key[key].revision < min_revision)

    def reply(self, shared: SharedList, front: int, sequence: int, header: bytes) -> None:
        if shared.size_bytes < MIN_BYTES:  # an empty body could not be shared
            self._outbox.reply(front, sequence, b"".join((header, *body_pieces(shared))))
            return
        if front not in shared.fronts:
            shared.fronts.add(front)
            self._outbox.reply(front, shared.id, b"".join(body_pieces(shared)), SHARED_BODY)
        self._outbox.reply(front, sequence, SHARED_ID.pack(shared.id) + header, SHARED_REPLY)

    def evict_idle(self, now: float) -> None:
        self.referred.clear()
        for key in [key for key, shared in self.by_key.items() if now - shared.used_at >= IDLE_S]:
            self._remove(key)

    def _remove(self, key: Hashable) -> None:
        shared = self.by_key.pop(key)
        self._size_bytes -= shared.size_bytes
        for front in shared.fronts:
            self._outbox.reply(front, shared.id, b"", SHARED_BODY)


def body_pieces(shared: SharedList) -> list[bytes]:
    first = shared.pieces[0]
    return [first[2 + first[1] :], *shared.pieces[1:]]  # the header's length takes one byte


def _revalidate(shared: SharedList, keyspace: KeyspaceMachine, request: bytes) -> bool:
    """Advances the list to the store's revision; False if the response there may differ."""
    mvcc = keyspace.store.mvcc
    if shared.changes is None:
        parsed = RangeRequest.FromString(request)
        if parsed.revision > 0:
            if parsed.revision < mvcc.compacted_revision:
                return False
            shared.revision = mvcc.revision
            return True
        shared.changes = Delta(mvcc.deltas.log, *key_interval(parsed.key, parsed.range_end), shared.revision)
    if shared.revision < mvcc.revision:
        changes = shared.changes
        if (
            shared.revision < mvcc.compacted_revision
            or not changes.advance(MAX_HISTORY_ROWS)
            or not changes.is_empty(changes.start)
        ):
            return False
        shared.revision = mvcc.revision
    return True
