"""Workers share cache invalidations through a memory-mapped file."""

import itertools
from pathlib import Path
from zlib import crc32

from kvorum.proxy.cache.range_cache import RangeCache
from kvorum.proxy.cache.shared import SLOTS, open_shared


def test_invalidations_of_one_worker_are_visible_to_the_others(tmp_path: Path) -> None:
    first, second, third = [open_shared(tmp_path / "seen", index, 3) for index in range(3)]
    first.note_key(b"k", 7)
    first.note_key(b"k", 5)
    assert (first.min_key_revision(b"k"), second.min_key_revision(b"k"), third.min_key_revision(b"k")) == (0, 7, 7)
    assert (second.min_key_revision(b"l"), second.min_range_revision) == (0, 7)
    second.note_range(9)
    assert (
        first.min_key_revision(b"k"),
        first.min_key_revision(b"l"),
        first.min_range_revision,
        second.min_range_revision,
    ) == (9, 9, 9, 7)
    third.note_compaction(3)
    third.note_clear()
    assert (first.compact_revision, first.clear_count, third.clear_count) == (3, 1, 0)


def test_published_invalidations_survive_worker_restart(tmp_path: Path) -> None:
    open_shared(tmp_path / "seen", 0, 2).note_key(b"k", 7)
    open_shared(tmp_path / "seen", 0, 2)
    assert open_shared(tmp_path / "seen", 1, 2).min_key_revision(b"k") == 7


def test_keys_with_colliding_hash_slots_are_invalidated_together(tmp_path: Path) -> None:
    first, second = [open_shared(tmp_path / "seen", index, 2) for index in range(2)]
    keys: dict[int, bytes] = {}
    for number in itertools.count():
        key = b"%d" % number
        other = keys.setdefault(crc32(key) % SLOTS, key)
        if other is not key:
            break
    first.note_key(key, 3)
    assert second.min_key_revision(other) == 3


def test_compaction_and_clear_in_another_worker_evict_entries(tmp_path: Path) -> None:
    mine, other = [RangeCache(shared=open_shared(tmp_path / "seen", index, 2)) for index in range(2)]
    mine.put((b"", b"past"), b"k", b"", 5, b"reply", 0.0, at_revision=2)
    mine.put((b"", b"now"), b"k", b"", 5, b"reply", 0.0)
    other.observe_compaction(3)
    assert mine.get(b"", b"past", 0.0) is None
    assert mine.get(b"", b"now", 0.0) is not None
    other.clear()
    assert mine.get(b"", b"now", 0.0) is None and len(mine) == 0 and mine.size_bytes == 0
    mine.put((b"", b"now"), b"k", b"", 5, b"reply", 0.0)
    assert mine.get(b"", b"now", 0.0) is not None
