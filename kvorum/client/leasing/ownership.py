"""The pure core of the leasing protocol: the owned keys and their cached values.

A key is owned while its leasing key exists with this session's lease. Every writer that follows the protocol then
revokes the ownership before it writes, so the cached value can serve linearizable reads. The owner stops serving it

- when another writer sets the leasing key to REVOKE,
- when the leasing key is deleted,
- before the session's lease can expire, counted from when its last renewal was sent,
- when the outcome of its own write is unknown.

While its own write is in flight, reads go to a member.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from typing import Final

from kvorum.base.protocol.ranges import covers
from kvorum.pb.mvcc_pb2 import KeyValue
from kvorum.pb.rpc_pb2 import RangeResponse, ResponseHeader

MAX_OWNED: Final = 10_000
"""The most owned keys; the least recently read one is released first."""

MAX_RELEASE_RECORDS: Final = 10_000
"""The most remembered releases. An acquisition that is older than a forgotten release is discarded."""

BLOCKED_S: Final = 2.0
"""A key that another writer has revoked is not acquired again for this long, as in etcd."""


class OwnedKey:
    __slots__ = ("reply", "revision", "value_revision", "writes_in_flight")

    def __init__(self, revision: int, value_revision: int, reply: bytes) -> None:
        self.revision = revision
        """The create revision of the leasing key."""
        self.value_revision = value_revision
        self.reply = reply
        """The RangeResponse to a read of the key."""
        self.writes_in_flight = 0


class Ownership:
    """The owned keys. Revisions are the cluster's; time is in seconds on any clock that does not go back."""

    def __init__(self) -> None:
        self._owned: OrderedDict[bytes, OwnedKey] = OrderedDict()
        self._acquiring: set[bytes] = set()
        # key -> (revision, until when it is not acquired), the earliest first
        self._releases: OrderedDict[bytes, tuple[int, float]] = OrderedDict()
        self._evicted_revision = 0
        self._range_writes = 0
        self.lease = 0
        """The session's lease; 0: none, and nothing may be owned."""
        self.valid_until = 0.0
        """Until when the session's lease certainly has not expired."""
        self.hits = 0

    def __len__(self) -> int:
        return len(self._owned)

    def __contains__(self, key: bytes) -> bool:
        return key in self._owned

    # Reads.

    def read(self, key: bytes, now: float) -> bytes | None:
        """The cached response to a linearizable read of the key; None if the read must go to a member."""
        owned = self._owned.get(key)
        if owned is None or owned.writes_in_flight or now >= self.valid_until:
            return None
        self._owned.move_to_end(key)
        self.hits += 1
        return owned.reply

    def begin_acquire(self, key: bytes, now: float) -> bool:
        """Whether to acquire the key now. If so, call `on_acquired` or `on_acquire_failed` afterwards."""
        if not self.lease or now >= self.valid_until or self._range_writes:
            return False
        if key in self._owned or key in self._acquiring:
            return False
        release = self._releases.get(key)
        if release is not None and now < release[1]:
            return False
        self._acquiring.add(key)
        return True

    def on_acquired(
        self, key: bytes, lease: int, header: ResponseHeader, kv: KeyValue | None
    ) -> tuple[bytes, int] | None:
        """The transaction with this header read the key and created its leasing key for `lease`. Returns the key that
        was evicted for it, if any, with its leasing key's revision."""
        self._acquiring.discard(key)
        release = self._releases.get(key)
        revision = header.revision
        if (
            lease != self.lease
            or revision <= self._evicted_revision
            or (release is not None and revision <= release[0])
        ):
            return None  # released before the response arrived
        self._owned[key] = OwnedKey(revision, revision, encode_range_response(header, kv))
        if len(self._owned) <= MAX_OWNED:
            return None
        oldest, owned = self._owned.popitem(last=False)
        return oldest, owned.revision

    def on_acquire_failed(self, key: bytes) -> None:
        """The acquisition failed, or its outcome is unknown."""
        self._acquiring.discard(key)

    # The owner's writes.

    def create_revision_of(self, key: bytes) -> int:
        """The revision of the creation of the leasing key, for a write's guard: 0 when the key is not owned."""
        owned = self._owned.get(key)
        return 0 if owned is None else owned.revision

    def begin_write(self, keys: Iterable[bytes]) -> None:
        for key in keys:
            self._owned[key].writes_in_flight += 1

    def end_write(self, keys: Iterable[tuple[bytes, int]]) -> None:
        """Records that writes have completed. Each key has the revision that its leasing key had at their start."""
        for key, revision in keys:
            owned = self._owned.get(key)
            if owned is not None and owned.revision == revision:
                owned.writes_in_flight -= 1

    def cache_write(self, key: bytes, revision: int, header: ResponseHeader, kv: KeyValue | None) -> None:
        """Cache the result of a write. The leasing key must not have changed since the write started."""
        owned = self._owned.get(key)
        if owned is not None and owned.revision == revision and header.revision > owned.value_revision:
            owned.value_revision = header.revision
            owned.reply = encode_range_response(header, kv)

    def begin_range_write(self, start: bytes, end: bytes) -> list[tuple[bytes, int]]:
        """A range write is being sent, and blocks acquisitions. Returns the keys that it releases, with the revisions
        of their leasing keys, which the caller must delete."""
        self._range_writes += 1
        released = [(key, owned.revision) for key, owned in self._owned.items() if covers(start, end, key)]
        for key, _ in released:
            del self._owned[key]
        return released

    def end_range_write(self) -> None:
        self._range_writes -= 1

    # Releases.

    def release(self, key: bytes, revision: int, blocked_until: float = 0.0) -> bool:
        """Releases the key if it was acquired before `revision`, and blocks acquiring it until `blocked_until`. Returns
        whether it was owned."""
        owned = self._owned.get(key)
        was_owned = owned is not None and owned.revision < revision
        if was_owned:
            del self._owned[key]
        previous = self._releases.pop(key, (0, 0.0))
        self._releases[key] = (max(previous[0], revision), max(previous[1], blocked_until))
        if len(self._releases) > MAX_RELEASE_RECORDS:
            self._evicted_revision = max(self._evicted_revision, self._releases.popitem(last=False)[1][0])
        return was_owned

    def released_after(self, key: bytes, revision: int) -> bool:
        """Whether the leasing key is known to have been released after this revision."""
        release = self._releases.get(key)
        return release is not None and release[0] > revision

    def release_all(self) -> None:
        self._owned.clear()
        self.lease = 0
        self.valid_until = 0.0


def encode_range_response(header: ResponseHeader, kv: KeyValue | None) -> bytes:
    if kv is None:
        return RangeResponse(header=header).SerializeToString()
    return RangeResponse(header=header, kvs=[kv], count=1).SerializeToString()
