"""The proxy's range cache, which serves repeated serializable reads.

A serializable read may be stale, but the cache never returns a version of a key older than one that this proxy has
already seen.

- A write, read or event on a single key immediately evicts older entries that contain the key.
- Seeing a range adds a *note*. An entry is checked against newer notes at its next lookup, so no operation slows down
  as the cache grows.
- A response is cached only if its revision is at least the highest seen. This excludes responses from a lagging member,
  and those that a write overtook.
- Entries expire after `MAX_AGE_S`: the proxy is not notified of writes and compactions elsewhere, or of a restore,
  which can change even past revisions.

Writes do not invalidate reads at an explicit revision; compaction does.

Responses to authenticated users are not cached, because permissions can change without the proxy noticing. Any
sign that authentication is enabled empties the cache, and keeps out the responses to reads that were sent before it.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from typing import Final

from kvorum.base.protocol.ranges import covers, overlap
from kvorum.base.runtime.memory import shares
from kvorum.proxy.cache.shared import SharedInvalidations

ENTRY_BYTES: Final = 700
"""Overhead per entry: 580 bytes measured with 40,000 single-key entries, plus headroom for table growth."""

MAX_SHARE: Final = 8
"""A response larger than 1/MAX_SHARE of the capacity is not cached."""

MAX_AGE_S: Final = 5.0
NAMED_KEYSPACE_MAX_AGE_S: Final = 1.0
"""No health probe shows that a named keyspace has enabled authentication: only a read that misses the cache does."""

MAX_NOTES: Final = 128
"""Range notes retained. Entries that were not checked against a discarded note are evicted."""

MAX_ARBITRARY_RANGES: Final = 64
"""Limit on entries that cover neither a single key nor a prefix: each costs a comparison per invalidated key."""

EntryKey = tuple[bytes, bytes]
"""The namespace and the client's original request."""


class CachedReply:
    __slots__ = (
        "at_revision",
        "checked_note",
        "end",
        "expires_at",
        "key",
        "reply",
        "revision",
        "size",
        "start",
    )

    def __init__(
        self,
        key: EntryKey,
        start: bytes,
        end: bytes,
        revision: int,
        reply: bytes,
        at_revision: int,
        expires_at: float,
        checked_note: int,
    ) -> None:
        self.key = key
        self.start = start
        self.end = end
        self.revision = revision
        """The header's revision, which is the revision read unless the request specified one."""
        self.reply = reply
        self.at_revision = at_revision
        """The requested revision; 0 means the latest."""
        self.expires_at = expires_at
        self.checked_note = checked_note
        """The number of the last note that the entry was checked against."""
        self.size = len(key[0]) + len(key[1]) + len(reply) + ENTRY_BYTES


class CachePool:
    """One capacity for the caches of all keyspaces. The cache that was filled least recently is evicted first."""

    def __init__(self, max_bytes: int = 0) -> None:
        self._max_bytes = max_bytes or shares.range_cache
        self._caches: OrderedDict[RangeCache, None] = OrderedDict()
        self.size_bytes = 0

    def add(self, cache: RangeCache, size_bytes: int) -> None:
        """Counts a new entry, and makes room for it."""
        self.size_bytes += size_bytes
        self._caches[cache] = None
        self._caches.move_to_end(cache)
        while self.size_bytes > self._max_bytes:
            next(iter(self._caches)).evict()

    def remove(self, cache: RangeCache, size_bytes: int) -> None:
        self.size_bytes -= size_bytes
        if not cache:
            self._caches.pop(cache, None)


class RangeCache:
    """One worker's range cache. As in the API, an empty range end means a single key and a zero byte means no end."""

    def __init__(
        self,
        size_bytes: int = 0,
        shared: SharedInvalidations | None = None,
        pool: CachePool | None = None,
        *,
        is_named_keyspace: bool = False,
    ) -> None:
        """`shared` holds the other workers' invalidations; None with a single worker. The size counts requests,
        responses and `ENTRY_BYTES` per entry; 0 is the cache's share of memory."""
        self._max_bytes = size_bytes or shares.range_cache
        self._shared = shared
        self._pool = pool
        self._max_age_s = NAMED_KEYSPACE_MAX_AGE_S if is_named_keyspace else MAX_AGE_S
        self._seen_clears = 0
        self._auth_signs = 0
        self._entries: OrderedDict[EntryKey, CachedReply] = OrderedDict()
        # Entries for the latest revision, indexed by the keys that they cover.
        self._keys: dict[bytes, list[CachedReply]] = {}
        self._prefixes: dict[bytes, list[CachedReply]] = {}
        self._prefix_lengths: dict[int, int] = {}
        self._arbitrary_ranges: dict[EntryKey, CachedReply] = {}
        # (start, end) -> (revision, number), the oldest note first.
        self._notes: OrderedDict[tuple[bytes, bytes], tuple[int, int]] = OrderedDict()
        self._last_note = 0
        self._last_discarded_note = 0
        self._compacted = 0
        self.max_revision = 0
        self.size_bytes = 0
        self.hits = 0
        self.misses = 0

    @property
    def needs_keys(self) -> bool:
        """Whether the cache needs the keys of calls as well as their revisions."""
        return bool(self._entries) or self._shared is not None

    def __len__(self) -> int:
        return len(self._entries)

    def get(self, prefix: bytes, request: bytes, now: float) -> bytes | None:
        key = (prefix, request)
        entry = self._entries.get(key)
        if entry is None:
            return None
        if (
            now >= entry.expires_at
            or (entry.checked_note != self._last_note and not self._is_valid(entry))
            or (self._shared is not None and not self._is_valid_across_workers(entry, self._shared))
        ):
            if key in self._entries:
                self._drop(entry)
            return None
        self._entries.move_to_end(key)
        self.hits += 1
        return entry.reply

    def renew(self, key: EntryKey, reply: bytes, now: float) -> bool:
        """Renews the entry if this exact response is cached at the latest known revision; returns whether it did.

        For unchanged data this replaces `put` at a tenth of the cost.
        """
        entry = self._entries.get(key)
        if entry is None or entry.reply != reply or entry.revision < self.max_revision:
            return False
        entry.expires_at = max(entry.expires_at, now + self._max_age_s)
        return True

    def put(
        self,
        key: EntryKey,
        start: bytes,
        end: bytes,
        revision: int,
        reply: bytes,
        now: float,
        *,
        at_revision: int = 0,
    ) -> bool:
        """Caches a response under `key`; returns whether it is cacheable. Call `observe_key` or `observe_range` first.

        `revision` is the response's; `at_revision` is the requested one, 0 for the latest.
        """
        # The transport bounds the request, so an entry exceeds its share by at most one message.
        if len(reply) > self._max_bytes // MAX_SHARE or len(key[1]) > self._max_bytes // MAX_SHARE:
            return False
        if at_revision < self._compacted if at_revision else revision < self.max_revision:
            return False
        entries = self._entries
        old = entries.get(key)
        if old is not None:
            self._drop(old)
        entry = CachedReply(key, start, end, revision, reply, at_revision, now + self._max_age_s, self._last_note)
        entries[key] = entry
        self.size_bytes += entry.size
        if not at_revision:
            self._add_to_index(entry)
        if self._pool is not None:
            self._pool.add(self, entry.size)
        while self.size_bytes > self._max_bytes:
            self.evict()
        return True

    def evict(self) -> None:
        self._drop(next(iter(self._entries.values())))

    # Invalidation.

    def observe_revision(self, revision: int) -> None:
        if revision > self.max_revision:
            self.max_revision = revision

    def observe_key(self, key: bytes, min_revision: int) -> None:
        """Records that the key changed at revision `min_revision`, or is known to be at least that new."""
        if self._shared is not None:
            self._shared.note_key(key, min_revision)
        if not self._entries:
            return
        bucket = self._keys.get(key)
        if bucket is not None:
            self._drop_older(bucket, min_revision)
        if self._prefixes:
            # Cached prefixes have few distinct lengths, and each length costs one lookup.
            for length in list(self._prefix_lengths):
                bucket = self._prefixes.get(key[:length]) if length <= len(key) else None
                if bucket is not None:
                    self._drop_older(bucket, min_revision)
        if self._arbitrary_ranges:
            self._drop_older(
                [entry for entry in self._arbitrary_ranges.values() if covers(entry.start, entry.end, key)],
                min_revision,
            )

    def observe_range(self, start: bytes, end: bytes, revision: int) -> None:
        """All keys of the range are known as of `revision`."""
        if not end:
            self.observe_key(start, revision)
            return
        if self._shared is not None:
            self._shared.note_range(revision)
        if not self._entries:
            return
        note = self._notes.get((start, end))
        # Entries cached after that note have at least its revision.
        if note is None or note[0] < revision:
            self._add_note(start, end, revision)

    def invalidate_range(self, start: bytes, end: bytes) -> None:
        """Invalidates a range after a write with an unknown outcome."""
        if self._shared is not None:
            # Other workers' entries may be newer than any revision that this worker has seen.
            self._shared.note_clear()
        if not end:
            self.observe_key(start, self.max_revision + 1)
            return
        if self._entries:
            self._add_note(start, end, self.max_revision + 1)

    def observe_compaction(self, revision: int) -> None:
        if self._shared is not None:
            self._shared.note_compaction(revision)
        if revision > self._compacted:
            self._compacted = revision
            self._last_note += 1

    def clear(self) -> None:
        if self._shared is not None:
            self._shared.note_clear()
        self._evict_all()

    def on_auth_required(self) -> None:
        """Records a sign that authentication is enabled, so that no earlier response is public any more."""
        self._auth_signs += 1
        if self._shared is not None:
            self._shared.note_auth_sign()
        self.clear()

    @property
    def auth_signs(self) -> int:
        """The number of such signs at all workers."""
        return self._auth_signs if self._shared is None else self._auth_signs + self._shared.auth_signs

    def metrics(self) -> dict[str, int]:
        return {
            "etcd_grpc_proxy_cache_hits_total": self.hits,
            "etcd_grpc_proxy_cache_misses_total": self.misses,
            "etcd_grpc_proxy_cache_keys_total": len(self._entries),
            "kvorum_grpc_proxy_cache_bytes": self.size_bytes,
        }

    # Internals.

    def _evict_all(self) -> None:
        self._entries.clear()
        self._keys.clear()
        self._prefixes.clear()
        self._prefix_lengths.clear()
        self._arbitrary_ranges.clear()
        self._notes.clear()
        self._last_discarded_note = self._last_note
        if self._pool is not None:
            self._pool.remove(self, self.size_bytes)
        self.size_bytes = 0

    def _add_note(self, start: bytes, end: bytes, revision: int) -> None:
        notes = self._notes
        key_range = (start, end)
        if key_range in notes:
            del notes[key_range]
        elif len(notes) >= MAX_NOTES:
            self._last_discarded_note = notes.popitem(last=False)[1][1]
        self._last_note += 1
        notes[key_range] = (revision, self._last_note)

    def _is_valid(self, entry: CachedReply) -> bool:
        if entry.at_revision:
            if entry.at_revision < self._compacted:
                return False
        else:
            if entry.checked_note < self._last_discarded_note:
                return False
            for (start, end), (revision, number) in reversed(self._notes.items()):
                if number <= entry.checked_note:
                    break
                if entry.revision < revision and overlap(entry.start, entry.end, start, end):
                    return False
        entry.checked_note = self._last_note
        return True

    def _is_valid_across_workers(self, entry: CachedReply, shared: SharedInvalidations) -> bool:
        if shared.clear_count != self._seen_clears:
            self._seen_clears = shared.clear_count
            self._evict_all()
            return False
        if entry.at_revision:
            return entry.at_revision >= shared.compact_revision
        return entry.revision >= (shared.min_range_revision if entry.end else shared.min_key_revision(entry.start))

    def _drop_older(self, entries: Iterable[CachedReply], min_revision: int) -> None:
        for entry in [entry for entry in entries if entry.revision < min_revision]:
            self._drop(entry)

    def _add_to_index(self, entry: CachedReply) -> None:
        if not entry.end:
            self._keys.setdefault(entry.start, []).append(entry)
        elif is_prefix(entry.start, entry.end):
            bucket = self._prefixes.get(entry.start)
            if bucket is None:
                bucket = self._prefixes[entry.start] = []
                length = len(entry.start)
                self._prefix_lengths[length] = self._prefix_lengths.get(length, 0) + 1
            bucket.append(entry)
        else:
            if len(self._arbitrary_ranges) >= MAX_ARBITRARY_RANGES:
                self._drop(next(iter(self._arbitrary_ranges.values())))
            self._arbitrary_ranges[entry.key] = entry

    def _drop(self, entry: CachedReply) -> None:
        del self._entries[entry.key]
        self.size_bytes -= entry.size
        if self._pool is not None:
            self._pool.remove(self, entry.size)
        if entry.at_revision:
            return
        if not entry.end:
            bucket = self._keys[entry.start]
            bucket.remove(entry)
            if not bucket:
                del self._keys[entry.start]
        elif is_prefix(entry.start, entry.end):
            bucket = self._prefixes[entry.start]
            bucket.remove(entry)
            if not bucket:
                del self._prefixes[entry.start]
                length = len(entry.start)
                self._prefix_lengths[length] -= 1
                if not self._prefix_lengths[length]:
                    del self._prefix_lengths[length]
        else:
            del self._arbitrary_ranges[entry.key]


def is_prefix(start: bytes, end: bytes) -> bool:
    """Whether the range is all keys that begin with `start`."""
    return bool(start) and start[-1] < 0xFF and end[:-1] == start[:-1] and end[-1] == start[-1] + 1
