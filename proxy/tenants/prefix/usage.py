"""The pure core of tenant quotas in the proxy: counts stored keys and bytes, plus writes in flight.

Key sizes come from one listing and the events since, so a write's growth is known in advance without a read. This
worker's writes count from when they are sent until their events arrive, or until a timeout if the outcome is unknown.
Other writes count when their events arrive, so several proxies together can exceed a limit by their concurrent writes
in flight.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Iterator
from typing import Final

from kvorum.errors import Code
from kvorum.pb.mvcc_pb2 import Event, KeyValue
from kvorum.pb.rpc_pb2 import PutRequest, TxnRequest

NOT_APPLIED_CODES: Final = frozenset(Code) - {
    *(Code.OK, Code.CANCELLED, Code.UNKNOWN, Code.DEADLINE_EXCEEDED, Code.INTERNAL, Code.UNAVAILABLE)
}
"""Status codes that guarantee that a write was not applied."""

UNKNOWN_OUTCOME_S: Final = 15.0
"""A write without a response is applied or lost within this time: members time out after 7 s (P12)."""

MAX_RESERVED_KEYS: Final = 2048
"""A write with more keys reserves only its totals, because reserving or releasing each key would be a long step. It
counts twice between its events and its response."""


class Growth:
    """An upper bound on the storage that a write adds."""

    __slots__ = ("bytes", "keys", "sizes")

    def __init__(self) -> None:
        self.sizes: dict[bytes, int] = {}
        """The maximum new size of each key, over both branches of a transaction."""
        self.keys = 0
        """The estimated number of new keys; for a transaction, in the branch that adds more."""
        self.bytes = 0

    @property
    def is_reserved_by_key(self) -> bool:
        return len(self.sizes) <= MAX_RESERVED_KEYS


class Usage:
    """The storage usage of one namespace: full keys, with sizes that exclude the prefix.

    A key with writes in flight counts with the largest of its current and pending sizes.
    """

    def __init__(self, prefix_bytes: int) -> None:
        self._prefix_bytes = prefix_bytes
        self._sizes: dict[bytes, int] = {}
        self._listing: dict[bytes, int] | None = None
        self._reserved: dict[bytes, list[int]] = {}  # [largest pending size, writes in flight]
        self._reserved_totals: set[Growth] = set()  # the writes that are not reserved by key
        self._acknowledged: list[tuple[int, int, Growth]] = []
        self._unknown: list[tuple[float, int, Growth]] = []
        self._sequence = 0
        self.revision: int | None = None
        """The last revision counted; None until the namespace is listed."""
        self.is_watched = False
        """Whether the watch is live. Otherwise the counts may be stale."""
        self.bytes = 0
        self.reserved_keys = 0
        self.reserved_bytes = 0

    @property
    def keys(self) -> int:
        return len(self._sizes)

    def size_of(self, key: bytes) -> int:
        """The stored bytes of a key and its value; 0 if it is not known."""
        return self._sizes.get(key, 0)

    # Stored data.

    def begin_listing(self) -> None:
        """Starts a listing, which replaces the current counts when it completes."""
        self._listing = {}

    def on_page(self, kvs: Iterable[KeyValue]) -> None:
        assert self._listing is not None
        prefix_bytes = self._prefix_bytes
        for kv in kvs:
            key = kv.key
            self._listing[key] = len(key) - prefix_bytes + len(kv.value)

    def end_listing(self, revision: int) -> None:
        assert self._listing is not None
        self._sizes, self._listing = self._listing, None
        self.bytes = sum(self._sizes.values())
        self.reserved_keys = sum(key not in self._sizes for key in self._reserved)
        self.reserved_bytes = sum(
            max(0, reservation[0] - self._sizes.get(key, 0)) for key, reservation in self._reserved.items()
        )
        for growth in self._reserved_totals:
            self._count_totals(growth, 1)
        self.revision = revision
        self._release_through(revision)

    def mark_unknown(self) -> None:
        self.revision = None
        self.is_watched = False
        self._listing = None

    def reset(self) -> None:
        """Discards the counts after a restore, since the revisions of acknowledged writes will be reused."""
        self.mark_unknown()
        for _, _, growth in self._acknowledged:
            self.release(growth)
        self._acknowledged.clear()

    def on_events(self, events: Iterable[Event], revision: int) -> None:
        """Applies ordered events, which are complete up to `revision`."""
        sizes = self._sizes
        prefix_bytes = self._prefix_bytes
        for event in events:
            kv = event.kv
            key = kv.key
            size = len(key) - prefix_bytes + len(kv.value) if event.type == Event.PUT else 0
            old_size = sizes.get(key, 0)
            self.bytes += size - old_size
            reservation = self._reserved.get(key)
            if reservation is not None:
                self._recount(reservation[0], old_size, -1)
                self._recount(reservation[0], size, 1)
            if size:
                sizes[key] = size
            else:
                sizes.pop(key, None)
        self.on_progress(revision)

    def on_progress(self, revision: int) -> None:
        """Records that all events up to `revision` have arrived."""
        if self.revision is not None and revision > self.revision:
            self.revision = revision
            self._release_through(revision)

    # Writes in flight.

    @property
    def awaited_revision(self) -> int | None:
        """The lowest revision of an acknowledged write that is not counted yet, or None."""
        return self._acknowledged[0][0] if self._acknowledged else None

    def growth_of_put(self, request: PutRequest) -> Growth:
        growth = Growth()
        self._add_put(growth, request)
        return growth

    def growth_of_key(self, key: bytes, size: int) -> Growth:
        """The growth from storing `size` bytes of value under `key`."""
        growth = Growth()
        self._add(growth, key, len(key) - self._prefix_bytes + size)
        return growth

    def growth_of_txn(self, request: TxnRequest) -> Growth:
        """The growth of a transaction: the larger of each pair of branches, ignoring deletes."""
        growth = Growth()
        for _ in self.add_txn(growth, request):
            pass
        return growth

    def add_txn(self, growth: Growth, request: TxnRequest) -> Iterator[None]:
        """Adds `growth_of_txn` to `growth`. It yields after each operation, and after each key that it merges."""
        success = Growth()
        failure = Growth()
        for added, branch in ((success, request.success), (failure, request.failure)):
            for operation in branch:
                kind = operation.WhichOneof("request")
                if kind == "request_put":
                    self._add_put(added, operation.request_put)
                elif kind == "request_txn":
                    yield from self.add_txn(added, operation.request_txn)
                yield
        growth.keys += max(success.keys, failure.keys)
        growth.bytes += max(success.bytes, failure.bytes)
        for added in (success, failure):
            for key, size in added.sizes.items():
                growth.sizes[key] = max(size, growth.sizes.get(key, 0))
                yield

    def _add_put(self, growth: Growth, request: PutRequest) -> None:
        if not request.ignore_value:  # ignore_value keeps an existing value
            self._add(growth, request.key, len(request.key) - self._prefix_bytes + len(request.value))

    def _add(self, growth: Growth, key: bytes, size: int) -> None:
        known_size = max(self._sizes.get(key, 0), growth.sizes.get(key, 0))
        reservation = self._reserved.get(key)
        if reservation is not None and reservation[0] > known_size:
            known_size = reservation[0]
        if not known_size:  # a key has at least one byte
            growth.keys += 1
        if size > known_size:
            growth.bytes += size - known_size
        growth.sizes[key] = max(size, growth.sizes.get(key, 0))

    def exceeded_limit(self, growth: Growth, max_keys: int | None, max_bytes: int | None) -> str | None:
        """The limit that a write would exceed, or None. A write without growth always fits."""
        if growth.keys and max_keys is not None and len(self._sizes) + self.reserved_keys + growth.keys > max_keys:
            return "keys"
        if growth.bytes and max_bytes is not None and self.bytes + self.reserved_bytes + growth.bytes > max_bytes:
            return "bytes"
        return None

    def reserve(self, growth: Growth) -> None:
        if not growth.is_reserved_by_key:
            self._reserved_totals.add(growth)
            self._count_totals(growth, 1)
            return
        for key, size in growth.sizes.items():
            known_size = self._sizes.get(key, 0)
            reservation = self._reserved.get(key)
            if reservation is None:
                self._reserved[key] = [size, 1]
                self._recount(size, known_size, 1)
            else:
                reservation[1] += 1
                if size > reservation[0]:
                    self._recount(reservation[0], known_size, -1)
                    reservation[0] = size
                    self._recount(size, known_size, 1)

    def release(self, growth: Growth) -> None:
        """Releases the reservation of a write that was rejected or is now counted."""
        if not growth.is_reserved_by_key:
            self._reserved_totals.remove(growth)
            self._count_totals(growth, -1)
            return
        for key in growth.sizes:
            reservation = self._reserved[key]
            reservation[1] -= 1
            if not reservation[1]:
                self._recount(reservation[0], self._sizes.get(key, 0), -1)
                del self._reserved[key]

    def _count_totals(self, growth: Growth, sign: int) -> None:
        self.reserved_keys += sign * growth.keys
        self.reserved_bytes += sign * growth.bytes

    def _recount(self, reservation: int, known_size: int, sign: int) -> None:
        """Adds or subtracts a key's reservation beyond its stored size."""
        if not known_size:
            self.reserved_keys += sign
        if reservation > known_size:
            self.reserved_bytes += sign * (reservation - known_size)

    def on_acknowledged(self, growth: Growth, revision: int) -> None:
        """Records that the write took effect, if at all, at or before `revision`."""
        if self.revision is not None and revision <= self.revision:
            self.release(growth)
        else:
            self._sequence += 1
            heapq.heappush(self._acknowledged, (revision, self._sequence, growth))

    def on_unknown(self, growth: Growth, now: float) -> None:
        self._sequence += 1
        heapq.heappush(self._unknown, (now + UNKNOWN_OUTCOME_S, self._sequence, growth))

    def expire(self, now: float) -> None:
        """Releases old reservations with an unknown outcome: those writes are lost or counted by now."""
        while self._unknown and self._unknown[0][0] <= now:
            self.release(heapq.heappop(self._unknown)[2])

    def _release_through(self, revision: int) -> None:
        while self._acknowledged and self._acknowledged[0][0] <= revision:
            self.release(heapq.heappop(self._acknowledged)[2])
