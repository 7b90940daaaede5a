"""Storage and invalidation in the range cache."""

from __future__ import annotations

import gc

import pytest

from kvorum.proxy.cache import range_cache
from kvorum.proxy.cache.range_cache import MAX_AGE_S, MAX_ARBITRARY_RANGES, MAX_NOTES, RangeCache


class CacheHarness:
    """A cache whose requests are identified by names."""

    def __init__(self, size_bytes: int = 0) -> None:
        self.cache = RangeCache(size_bytes)

    def put(
        self,
        name: str,
        start: bytes,
        end: bytes = b"",
        revision: int = 5,
        *,
        now: float = 0.0,
        at_revision: int = 0,
        reply: bytes = b"reply",
    ) -> bool:
        key = (b"", name.encode())
        is_cached = self.cache.put(key, start, end, revision, reply, now, at_revision=at_revision)
        self.cache.observe_revision(revision)
        return is_cached

    def has(self, *names: str, now: float = 0.0) -> list[bool]:
        return [self.cache.get(b"", name.encode(), now) is not None for name in names]


@pytest.fixture
def harness() -> CacheHarness:
    return CacheHarness()


def test_entry_is_keyed_by_namespace_and_request(harness: CacheHarness) -> None:
    harness.put("a", b"a", reply=b"seen")
    assert harness.cache.get(b"", b"a", 0.0) == b"seen"
    assert harness.cache.get(b"namespace/", b"a", 0.0) is None
    assert harness.cache.get(b"", b"b", 0.0) is None
    assert harness.cache.hits == 1


def test_entry_expires_after_max_age(harness: CacheHarness) -> None:
    harness.put("a", b"a", now=100.0)
    assert harness.has("a", now=100.0 + MAX_AGE_S - 0.01) == [True]
    assert harness.has("a", now=100.0 + MAX_AGE_S) == [False]
    assert len(harness.cache) == 0 and harness.cache.size_bytes == 0


def test_historical_entry_survives_writes_but_expires(harness: CacheHarness) -> None:
    harness.put("a", b"a", at_revision=3)
    harness.cache.observe_key(b"a", 9)
    harness.cache.observe_range(b"a", b"b", 9)
    assert harness.has("a", now=MAX_AGE_S - 0.01) == [True]
    assert harness.has("a", now=MAX_AGE_S) == [False]


@pytest.mark.parametrize(("revision", "is_retained"), [(5, True), (6, False)])
def test_key_change_evicts_older_entries_covering_the_key(
    harness: CacheHarness, revision: int, is_retained: bool
) -> None:
    harness.put("key", b"ab/c")
    harness.put("prefix", b"ab", b"ac")
    harness.put("all", b"\0", b"\0")
    harness.put("interval", b"a", b"zz")
    harness.put("from", b"ab", b"\0")
    harness.put("other key", b"ab/d")
    harness.put("other prefix", b"ab/d", b"ab/e")
    harness.put("below", b"a", b"ab")
    harness.cache.observe_key(b"ab/c", revision)
    assert harness.has("key", "prefix", "all", "interval", "from") == [is_retained] * 5
    assert harness.has("other key", "other prefix", "below") == [True] * 3


def test_newer_range_revision_evicts_overlapping_entries(harness: CacheHarness) -> None:
    harness.put("key", b"b")
    harness.put("prefix", b"b", b"c")
    harness.put("odd", b"bb", b"x")
    harness.put("outside", b"a")
    harness.put("end", b"c")
    harness.cache.observe_range(b"b", b"c", 5)
    assert harness.has("key", "prefix", "odd", "outside", "end") == [True] * 5
    harness.cache.observe_range(b"b", b"c", 6)
    assert harness.has("key", "prefix", "odd", "outside", "end") == [False, False, False, True, True]


def test_entry_added_after_range_invalidation_is_not_evicted_by_it(harness: CacheHarness) -> None:
    harness.put("a", b"a")
    harness.cache.observe_range(b"a", b"b", 9)
    harness.cache.observe_revision(9)
    assert harness.put("b", b"b", revision=9)
    harness.put("a", b"a", revision=9)
    assert harness.has("a", "b") == [True, True]


def test_invalidation_log_overflow_evicts_unchecked_entries(harness: CacheHarness) -> None:
    harness.put("old", b"old")
    harness.put("looked at", b"looked at")
    for number in range(MAX_NOTES):
        harness.cache.observe_range(b"x%d" % number, b"x%d/" % number, 6)
    assert harness.has("looked at") == [True]
    harness.cache.observe_range(b"y", b"z", 6)  # the first note is gone
    assert harness.has("old", "looked at") == [False, True]


def test_repeated_invalidation_of_one_range_takes_one_log_slot(harness: CacheHarness) -> None:
    harness.put("old", b"old")
    for revision in range(6, 6 + 3 * MAX_NOTES):
        harness.cache.observe_range(b"x", b"y", revision)
    assert harness.has("old") == [True]


def test_reply_older_than_newest_seen_revision_is_not_cached(harness: CacheHarness) -> None:
    harness.cache.observe_revision(7)
    assert not harness.put("a", b"a", revision=6)
    assert harness.put("a", b"a", revision=7)
    assert harness.put("past", b"a", revision=6, at_revision=2)


def test_compaction_evicts_entries_of_compacted_revisions(harness: CacheHarness) -> None:
    for revision in (2, 3, 4):
        harness.put(f"at {revision}", b"a", at_revision=revision)
    harness.put("latest", b"a")
    harness.cache.observe_compaction(3)
    assert harness.has("at 2", "at 3", "at 4", "latest") == [False, True, True, True]
    assert not harness.put("at 2", b"a", at_revision=2)  # it was in flight


def test_write_with_unknown_outcome_evicts_its_key_range(harness: CacheHarness) -> None:
    for _ in range(2):  # also the second time at the same revision
        harness.put("a", b"a")
        harness.put("b", b"b")
        harness.cache.invalidate_range(b"a", b"")
        assert harness.has("a", "b") == [False, True]
        harness.put("a", b"a")
        harness.cache.invalidate_range(b"a", b"c")
        assert harness.has("a", "b") == [False, False]


def test_byte_limit_evicts_least_recently_used_entry() -> None:
    harness = CacheHarness(10_000)
    for number in range(5):
        harness.put(f"{number}", b"k%d" % number, reply=b"r" * 1000)
    assert len(harness.cache) == 5
    assert harness.has("0") == [True]
    harness.put("5", b"k5", reply=b"r" * 1000)
    assert harness.has("0", "1", "2", "3", "4", "5") == [True, False, True, True, True, True]
    assert harness.cache.size_bytes <= 10_000
    assert not harness.put("large", b"l", reply=b"r" * 1251)


def test_caching_same_request_again_replaces_entry(harness: CacheHarness) -> None:
    harness.put("a", b"a", reply=b"1")
    harness.put("a", b"a", reply=b"2", revision=6)
    assert len(harness.cache) == 1
    assert harness.cache.get(b"", b"a", 0.0) == b"2"
    harness.cache.observe_key(b"a", 7)
    assert len(harness.cache) == 0 and harness.cache.size_bytes == 0


def test_identical_reply_extends_entry_lifetime(harness: CacheHarness) -> None:
    harness.put("a", b"a", reply=b"1")
    assert not harness.cache.renew((b"", b"b"), b"1", 4.0)
    assert not harness.cache.renew((b"", b"a"), b"2", 4.0)
    assert harness.cache.renew((b"", b"a"), b"1", 4.0)
    assert harness.has("a", now=4.0 + MAX_AGE_S - 0.01) == [True]


def test_reply_from_lagging_member_does_not_extend_entry_lifetime(harness: CacheHarness) -> None:
    harness.put("a", b"a", reply=b"1")
    harness.cache.observe_revision(6)
    assert not harness.cache.renew((b"", b"a"), b"1", 4.0)


def test_number_of_non_prefix_range_entries_is_bounded(harness: CacheHarness) -> None:
    for number in range(MAX_ARBITRARY_RANGES + 1):
        harness.put(f"{number}", b"a%d" % number, b"z")
    assert harness.has("0", "1") == [False, True]
    assert len(harness.cache) == MAX_ARBITRARY_RANGES


def test_clear_evicts_all_entries(harness: CacheHarness) -> None:
    harness.put("a", b"a")
    harness.put("p", b"p", b"q")
    harness.put("o", b"o", b"z")
    harness.put("at", b"o", at_revision=1)
    harness.cache.observe_range(b"a", b"b", 6)
    harness.cache.clear()
    assert harness.has("a", "p", "o", "at") == [False] * 4
    assert harness.cache.metrics()["kvorum_grpc_proxy_cache_bytes"] == 0
    harness.put("a", b"a", revision=6)
    harness.cache.observe_key(b"a", 7)
    assert harness.has("a") == [False]


def test_metrics_report_hits_keys_and_bytes(harness: CacheHarness) -> None:
    harness.put("a", b"a")
    harness.has("a")
    metrics = harness.cache.metrics()
    assert metrics["etcd_grpc_proxy_cache_hits_total"] == metrics["etcd_grpc_proxy_cache_keys_total"] == 1
    assert metrics["kvorum_grpc_proxy_cache_bytes"] == range_cache.ENTRY_BYTES + len(b"a" + b"reply")


def test_cache_creates_no_cyclic_garbage(harness: CacheHarness) -> None:
    gc.collect()
    gc.disable()
    try:
        for revision in range(6, 100):
            harness.put(f"{revision}", b"a", revision=revision)
            harness.put("p", b"a", b"b", revision=revision)
            harness.cache.observe_range(b"a", b"b", revision)
            harness.has("p", f"{revision}")
        harness.cache.clear()
        assert gc.collect() == 0
    finally:
        gc.enable()
