"""Rules C and H: Compact, HashKV and Hash."""

import random

import pytest
from google_crc32c import value as crc32c

from kvorum import errors
from kvorum.pb.mvcc_pb2 import Event, KeyValue
from kvorum.pb.rpc_pb2 import (
    CompactionRequest,
    DefragmentRequest,
    DeleteRangeRequest,
    HashKVRequest,
    HashRequest,
    RangeRequest,
    StatusRequest,
    TxnRequest,
)
from loadtest.harness.launcher import wait_until
from tests.differential.side import Side, delete_op, differs, put_op, wait_canceled, wait_events

pytestmark = pytest.mark.live

EMPTY_HASH = 1_084_519_789


def encode_row(main: int, sub: int, kv: KeyValue, *, tombstone: bool = False) -> bytes:
    """H2, H3: one row of the key table."""
    key = main.to_bytes(8, "big") + b"_" + sub.to_bytes(8, "big") + (b"t" if tombstone else b"")
    return key + kv.SerializeToString(deterministic=True)


@pytest.mark.slow
def test_C1_C3_compact_rejects_future_and_compacted_revisions_and_returns_current(api: Side) -> None:
    at = api.put("a").header.revision
    assert api.status(CompactionRequest(revision=at + 1)) == errors.FUTURE_REV
    last = api.put("a").header.revision
    assert api(CompactionRequest(revision=at)).header.revision == last
    assert api.status(CompactionRequest(revision=at)) == errors.COMPACTED
    assert api.status(CompactionRequest(revision=at - 1)) == errors.COMPACTED
    assert api(CompactionRequest(revision=last, physical=True)).header.revision == last


@pytest.mark.slow
def test_C2_compact_at_revision_0_succeeds_once_on_never_compacted_store(fresh: Side) -> None:
    assert fresh.status(CompactionRequest(revision=-1)) == errors.COMPACTED
    assert fresh(HashKVRequest()).compact_revision == -1
    fresh(CompactionRequest())
    assert fresh.status(CompactionRequest()) == errors.COMPACTED
    fresh.put("a")
    assert fresh(HashKVRequest()).compact_revision == 0


def test_C4_compaction_keeps_keys_readable_at_the_compacted_revision(api: Side) -> None:
    api.put("a", b"1")
    api.put("b", b"1")
    api.delete("b")
    api.put("a", b"2")
    at = api.put("c", b"1").header.revision
    api.put("a", b"3")
    api.compact(at, physical=True)
    assert [(api.key_names([kv]), kv.value) for kv in api.get_all(revision=at).kvs] == [("a", b"2"), ("c", b"1")]
    assert api.status(RangeRequest(key=api.key("a"), revision=at - 1)) == errors.COMPACTED
    with api.watch() as stream:
        api.create_watch(stream, start_revision=at)
        assert [event.kv.value for event in wait_events(stream, 2)] == [b"1", b"3"]


@differs("X6")
def test_C5_watch_from_compacted_revision_gets_its_delete_event(api: Side) -> None:
    api.put("a")
    at = api.delete("a").header.revision
    api.put("b")
    api.compact(at, physical=True)
    with api.watch() as stream:
        api.create_watch(stream, start_revision=at)
        assert [event.type for event in wait_events(stream, 2)] == [Event.DELETE, Event.PUT]


def test_C6_C7_physical_and_lazy_compaction_hide_old_revisions_immediately(api: Side) -> None:
    for physical in (False, True):
        at = api.put("a").header.revision
        api.compact(api.put("a").header.revision, physical=physical)
        assert api.status(RangeRequest(key=api.key("a"), revision=at)) == errors.COMPACTED


def test_C9_compaction_spares_synced_watcher_and_cancels_watch_from_older_revision(api: Side) -> None:
    old = api.put("a").header.revision
    at = api.put("a").header.revision
    with api.watch() as stream:
        api.create_watch(stream, watch_id=7)
        api.compact(at)
        api.create_watch(stream, watch_id=8, start_revision=old)
        assert wait_canceled(stream, 8).compact_revision == at
        api.put("a", b"after")
        assert wait_events(stream, 1, 7)[0].kv.value == b"after"


@pytest.mark.slow
def test_C8_compacted_revision_survives_restart(restartable: Side) -> None:
    for _ in range(5):
        at = restartable.put("a").header.revision
    restartable(CompactionRequest(revision=at - 1))
    restartable.server.restart()
    with Side(restartable.kind, restartable.server) as restarted:
        restarted.prefix = restartable.prefix
        assert restarted.status(RangeRequest(key=restarted.key("a"), revision=at - 2)) == errors.COMPACTED
        assert restarted.get("a", revision=at - 1).kvs[0].version == 4
        assert restarted(HashKVRequest()).compact_revision == at - 1


@pytest.mark.slow
def test_C10_defragment_after_compaction_shrinks_the_database(fresh: Side) -> None:
    for _ in range(60):
        at = fresh.put("a", random.randbytes(100_000)).header.revision
    wait_until(lambda: fresh(StatusRequest()).dbSize > 5_000_000, "dbSize to count what was written")
    fresh(CompactionRequest(revision=at, physical=True))
    fresh(DefragmentRequest())
    wait_until(lambda: fresh(StatusRequest()).dbSize < 2_000_000, "dbSize to fall")
    status = fresh(StatusRequest())
    assert 0 < status.dbSizeInUse <= status.dbSize


@pytest.mark.slow
def test_H1_H2_H3_H7_hashkv_is_crc32c_over_rows_in_etcd_key_bucket_layout(fresh: Side) -> None:
    lease = fresh.grant(lease=77)
    a, b = fresh.key("a"), fresh.key("b")
    assert fresh(HashKVRequest()).hash == EMPTY_HASH
    fresh.put("a", b"1", lease=lease)
    fresh(TxnRequest(success=[put_op(b, b""), delete_op(a)]))
    fresh.put("b", b"2")
    rows = [
        encode_row(2, 0, KeyValue(key=a, value=b"1", create_revision=2, mod_revision=2, version=1, lease=lease)),
        encode_row(3, 0, KeyValue(key=b, create_revision=3, mod_revision=3, version=1)),
        encode_row(3, 1, KeyValue(key=a), tombstone=True),
        encode_row(4, 0, KeyValue(key=b, value=b"2", create_revision=3, mod_revision=4, version=2)),
    ]
    reply = fresh(HashKVRequest())
    assert reply.hash == crc32c(b"key" + b"".join(rows))
    assert (reply.header.revision, reply.compact_revision) == (4, -1)
    assert fresh(HashKVRequest(revision=2)).hash == crc32c(b"key" + rows[0])
    assert fresh(HashKVRequest(revision=1)).hash == fresh(HashKVRequest(revision=-1)).hash == EMPTY_HASH


def test_H4_H5_hashkv_skips_superseded_rows_at_or_below_compacted_revision(fresh: Side) -> None:
    a = fresh.key("a")
    fresh.put("a", b"1")
    fresh.put("a", b"2")
    fresh.put("b", b"1")
    fresh.delete("b")
    fresh.put("a", b"3")
    fresh(CompactionRequest(revision=5))
    retained = encode_row(3, 0, KeyValue(key=a, value=b"2", create_revision=2, mod_revision=3, version=2))
    last = encode_row(6, 0, KeyValue(key=a, value=b"3", create_revision=2, mod_revision=6, version=3))
    # at 6 the latest version of a is the one at 6, so the one kept for revision 5 does not count
    assert fresh(HashKVRequest(revision=6)).hash == crc32c(b"key" + last)
    fresh.put("c", b"1")
    assert fresh(HashKVRequest()).compact_revision == 5
    assert crc32c(b"key" + retained + last) != fresh(HashKVRequest(revision=6)).hash


def test_H6_hashkv_rejects_future_and_compacted_revisions(api: Side) -> None:
    old = api.put("a").header.revision
    at = api.put("a").header.revision
    now = api.put("a").header.revision
    api(CompactionRequest(revision=at, physical=True))
    assert api.status(HashKVRequest(revision=now + 1)) == errors.FUTURE_REV
    assert api.status(HashKVRequest(revision=old)) == errors.COMPACTED
    assert api(HashKVRequest(revision=now)).hash == api(HashKVRequest()).hash
    assert api(HashKVRequest(revision=-5)).hash == EMPTY_HASH


@differs("X4")
def test_H6_H8_hashkv_at_compacted_revision_returns_hash_stored_by_compaction(api: Side) -> None:
    first = api.put("a", b"1").header.revision
    api(CompactionRequest(revision=first, physical=True))
    api.put("a", b"2")
    at = api.put("b", b"1").header.revision
    before = api(HashKVRequest(revision=at))
    api.put("b", b"2")
    api(CompactionRequest(revision=at, physical=True))
    stored = api(HashKVRequest(revision=at))
    assert (stored.hash, stored.compact_revision, stored.hash_revision) == (before.hash, first, at)
    assert api(HashKVRequest()).compact_revision == at


@differs("X5")
def test_H7_hashkv_reports_the_hashed_revision(api: Side) -> None:
    at = api.put("a").header.revision
    now = api.put("a").header.revision
    reply = api(HashKVRequest(revision=at))
    assert (reply.hash_revision, reply.header.revision) == (at, now)
    assert api(HashKVRequest()).hash_revision == now


def test_H12_hash_changes_with_the_store(api: Side) -> None:
    reply = api(HashRequest())
    assert (reply.header.revision, reply.header.member_id != 0) == (api.revision, True)
    api(DeleteRangeRequest(key=api.key("absent")))
    api.put("a")
    assert api(HashRequest()).hash != reply.hash
