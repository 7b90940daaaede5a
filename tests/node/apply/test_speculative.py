"""Speculative execution: apply runs an entry while a single voter syncs it to the WAL, and reveals nothing until
then."""

from pathlib import Path

import pytest

from kvorum.node.apply.writes.pipeline import DEFER_S, RETRY_S
from kvorum.node.apply.writes.speculative import entry_index_of
from kvorum.node.links.frames import (
    DEFERRED_REPLIES,
    HEADER_BYTES,
    STATE_REQUEST,
    SYNCED,
    Frame,
    Kind,
    Process,
    pack_frame,
    unpack_frame,
)
from kvorum.pb.rpc_pb2 import CompactionRequest, PutRequest, RangeResponse
from tests.node.apply.entries import batch, normal_entry
from tests.node.apply.fakes import FRONT, MonotonicClock, get, parse_replies, reads_frame
from tests.node.apply.harness import ApplyUnderTest


def raft_message(kind: Kind, entry: Frame) -> Frame:
    """A control message from raft about an entry."""
    return unpack_frame(pack_frame(Process.RAFT, kind, 0, SYNCED.pack(entry_index_of(entry))))


def speculative_put(apply: ApplyUnderTest, key: bytes, first: int = 1) -> Frame:
    """The next entry, a put of this key, as raft sends it before it is on disk."""
    return apply.entries(normal_entry(batch(PutRequest(key=key), first=first)))._replace(kind=Kind.SPECULATIVE_ENTRIES)


def stored_index(apply: ApplyUnderTest) -> int:
    """The last entry in the database."""
    return apply.apply._store.database.position.cursor.index


def deferred_replies(apply: ApplyUnderTest) -> list[tuple[int, bool, list[tuple[int, int, bytes]]]]:
    """The replies handed to raft since the last call: (entry index, whether apply awaits a notification, replies)."""
    found = []
    for data in apply.links.take(Process.RAFT, Kind.DEFERRED_REPLIES):
        index, front, is_awaited = DEFERRED_REPLIES.unpack_from(data, HEADER_BYTES)
        assert front == FRONT
        found.append((index, is_awaited, parse_replies([data[DEFERRED_REPLIES.size :]])))
    return found


def sync_queries(apply: ApplyUnderTest) -> list[int]:
    """The entry indexes of the sync queries since the last call."""
    return [SYNCED.unpack_from(data, HEADER_BYTES)[0] for data in apply.links.take(Process.RAFT, Kind.SYNC_QUERY)]


def test_speculative_entry_executes_at_once_but_is_stored_only_after_wal_sync(
    apply: ApplyUnderTest, clock: MonotonicClock
) -> None:
    before = stored_index(apply)
    entry = speculative_put(apply, b"a")
    apply.run_once(entry)
    assert apply.apply._store.revision == 2
    assert (stored_index(apply), apply.take_replies()) == (before, [])
    ((index, is_awaited, replies),) = deferred_replies(apply)
    assert (index, is_awaited, [(sequence, code) for sequence, code, _ in replies]) == (
        entry_index_of(entry),
        False,
        [(1, 0)],
    )
    apply.run_once()
    assert (stored_index(apply), apply.take_replies()) == (before, [])
    apply.child.indexes.replied = index  # raft has forwarded the replies
    clock.now_s += DEFER_S
    apply.run_once(reads_frame(get(b"a")))
    assert stored_index(apply) == before + 1
    ((_, _, body),) = apply.take_replies()
    assert RangeResponse.FromString(body).count == 1
    assert apply.links.consumed[Process.RAFT, Kind.SPECULATIVE_ENTRIES] > 0


def test_apply_replies_directly_if_wal_sync_finished_first(apply: ApplyUnderTest, clock: MonotonicClock) -> None:
    before = stored_index(apply)
    first, second = speculative_put(apply, b"a", first=1), speculative_put(apply, b"b", first=2)
    apply.child.indexes.synced = entry_index_of(first)
    apply.run_once(first)
    assert [(sequence, code) for sequence, code, _ in apply.take_replies()] == [(1, 0)]
    assert (deferred_replies(apply), apply.child.indexes.replied, stored_index(apply)) == (
        [],
        entry_index_of(first),
        before,
    )
    apply.child.indexes.synced = entry_index_of(second)
    apply.run_once(second)
    assert [(sequence, code) for sequence, code, _ in apply.take_replies()] == [(2, 0)]
    assert stored_index(apply) == before
    clock.now_s += DEFER_S
    apply.run_once()
    assert (stored_index(apply), apply.take_replies(), sync_queries(apply)) == (before + 2, [], [])


def test_late_sync_notification_causes_no_duplicate_reply(apply: ApplyUnderTest) -> None:
    """Raft was busy and has not yet seen that apply replied."""
    first, second = speculative_put(apply, b"a", first=1), speculative_put(apply, b"b", first=2)
    apply.child.indexes.synced = entry_index_of(first)
    apply.run_once(first)
    apply.run_once(raft_message(Kind.SYNCED, first), second)
    apply.run_once(raft_message(Kind.SYNCED, second))
    assert [sequence for sequence, _, _ in apply.take_replies()] == [1, 2]


def test_watch_events_are_sent_at_once_when_apply_replies_directly(apply: ApplyUnderTest) -> None:
    apply.subscribe()
    entry = speculative_put(apply, b"a")
    apply.child.indexes.synced = entry_index_of(entry)
    apply.run_once(entry)
    assert [(sequence, code) for sequence, code, _ in apply.take_replies()] == [(1, 0)]
    assert apply.links.take(Process.WATCH, Kind.EVENTS)


def test_apply_sends_deferred_reply_on_sync_notification(apply: ApplyUnderTest) -> None:
    entry = speculative_put(apply, b"a")
    apply.run_once(entry)
    apply.run_once(raft_message(Kind.SYNCED, entry))
    assert [(sequence, code) for sequence, code, _ in apply.take_replies()] == [(1, 0)]


def test_next_speculative_entry_does_not_wait_for_store_commit(apply: ApplyUnderTest, clock: MonotonicClock) -> None:
    before = stored_index(apply)
    for number in range(1, 4):
        apply.run_once(speculative_put(apply, b"%d" % number, first=number))
        ((index, _, replies),) = deferred_replies(apply)
        assert [sequence for sequence, _, _ in replies] == [number]
        apply.child.indexes.replied = index
        assert stored_index(apply) == before
    timeout_s = apply.apply.poll_timeout_s()
    assert 0 < timeout_s <= DEFER_S
    clock.now_s += timeout_s
    apply.run_once()
    assert stored_index(apply) == before + 3
    assert apply.take_replies() == []


def test_reads_during_speculation_wait_and_trigger_sync_query(apply: ApplyUnderTest) -> None:
    entry = speculative_put(apply, b"a")
    apply.run_once(entry)
    assert sync_queries(apply) == []
    query = unpack_frame(pack_frame(FRONT, Kind.STATE_REQUEST, 0, STATE_REQUEST.pack(1)))
    apply.run_once(reads_frame(get(b"a")), control=(query,))
    apply.run_once()
    assert sync_queries(apply) == [entry_index_of(entry)]
    assert not apply.take_replies()
    assert not apply.links.take(FRONT, Kind.STATE)
    apply.run_once(raft_message(Kind.SYNCED_AND_REPLIED, entry), reads_frame(get(b"a"), first=1))
    assert [RangeResponse.FromString(body).count for _, _, body in apply.take_replies()] == [1, 1]
    assert apply.links.take(FRONT, Kind.STATE)


def test_apply_needs_notice_of_the_wal_sync_if_watchers_exist(apply: ApplyUnderTest) -> None:
    apply.subscribe()
    apply.run_once(speculative_put(apply, b"a"))
    ((_, is_awaited, _),) = deferred_replies(apply)
    assert is_awaited


def test_apply_requests_sync_notification_for_physical_compaction(apply: ApplyUnderTest) -> None:
    apply.run_once(apply.entries(normal_entry(batch(PutRequest(key=b"a")))), reads_frame(get(b"a")))
    compaction = CompactionRequest(revision=2, physical=True)
    apply.run_once(apply.entries(normal_entry(batch(compaction, first=2)))._replace(kind=Kind.SPECULATIVE_ENTRIES))
    ((_, is_awaited, _),) = deferred_replies(apply)
    assert is_awaited


def test_entry_arriving_with_reads_is_not_executed_until_wal_sync(apply: ApplyUnderTest) -> None:
    entry = speculative_put(apply, b"a")
    apply.run_once(entry, reads_frame(get(b"a")))
    ((_, _, body),) = apply.take_replies()
    assert RangeResponse.FromString(body).count == 0
    assert apply.apply._store.revision == 1
    assert sync_queries(apply) == [entry_index_of(entry)]
    apply.run_once(raft_message(Kind.SYNCED, entry))
    assert [(sequence, code) for sequence, code, _ in apply.take_replies()] == [(1, 0)]


def test_speculative_and_committed_entries_reply_in_log_order(apply: ApplyUnderTest) -> None:
    first, second = speculative_put(apply, b"a", first=1), speculative_put(apply, b"b", first=2)
    apply.run_once(first)
    third = apply.entries(normal_entry(batch(PutRequest(key=b"c"), first=3)))
    apply.run_once(raft_message(Kind.SYNCED, first), second, raft_message(Kind.SYNCED, second), third)
    while apply.apply.poll_timeout_s() == 0:
        apply.run_once()
    assert [sequence for sequence, _, _ in apply.take_replies()] == [1, 2, 3]


def test_reads_see_acknowledged_speculative_write_when_store_disk_is_full(
    apply: ApplyUnderTest, clock: MonotonicClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = stored_index(apply)
    entry = speculative_put(apply, b"a")
    apply.run_once(entry)
    apply.child.indexes.replied = entry_index_of(entry)
    with monkeypatch.context() as patched:
        patched.setattr(apply.apply._store, "commit", raise_disk_full)
        clock.now_s += DEFER_S
        apply.run_once(reads_frame(get(b"a")))
        ((_, _, body),) = apply.take_replies()
        assert RangeResponse.FromString(body).count == 1
        apply.run_once(speculative_put(apply, b"b", first=2))
        assert len(deferred_replies(apply)) == 1, "nothing more is executed until there is disk space"
    assert stored_index(apply) == before
    clock.now_s += RETRY_S
    apply.run_once()
    assert stored_index(apply) == before + 1


def raise_disk_full(_cursor: object) -> None:
    raise Exception("IO error: No space left on device")  # as raised by the RocksDB binding


@pytest.mark.parametrize("is_synced", [False, True])
def test_shutdown_commits_speculative_entry_only_if_wal_synced(tmp_path: Path, *, is_synced: bool) -> None:
    """The member stops between execution and commit: the next generation must start where the log ends."""
    apply = ApplyUnderTest(tmp_path, now=MonotonicClock())
    apply.become_leader()
    before = stored_index(apply)
    entry = speculative_put(apply, b"a")
    apply.run_once(entry)
    if is_synced:
        apply.child.indexes.synced = entry_index_of(entry)
    apply.close()
    restarted = ApplyUnderTest(tmp_path)
    assert (stored_index(restarted), restarted.apply._store.revision) == (before + is_synced, 1 + is_synced)
    restarted.close()
