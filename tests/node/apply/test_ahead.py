"""Entries that apply executes while a sole voter's disk writes them into the log: nothing shows before that is done."""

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
from tests.node.apply.entries import batch, normal
from tests.node.apply.shell import FRONT, MonotonicClock, answers, get, reads
from tests.node.apply.turns import ApplyUnderTest


def word(kind: Kind, entry: Frame) -> Frame:
    """What raft says of an entry."""
    return unpack_frame(pack_frame(Process.RAFT, kind, 0, SYNCED.pack(entry_index_of(entry))))


def ahead(apply: ApplyUnderTest, key: bytes, first: int = 1) -> Frame:
    """The next entry, a put of this key, as raft sends it before it is on disk."""
    return apply.entries(normal(batch(PutRequest(key=key), first=first)))._replace(kind=Kind.SPECULATIVE_ENTRIES)


def stored(apply: ApplyUnderTest) -> int:
    """The last entry in the database."""
    return apply.apply._store.database.position.cursor.index


def lent(apply: ApplyUnderTest) -> list[tuple[int, bool, list[tuple[int, int, bytes]]]]:
    """What raft was lent since the last call: to which entry, whether apply awaits its word, the answers."""
    found = []
    for data in apply.links.take(Process.RAFT, Kind.DEFERRED_REPLIES):
        index, front, is_awaited = DEFERRED_REPLIES.unpack_from(data, HEADER_BYTES)
        assert front == FRONT
        found.append((index, is_awaited, answers([data[DEFERRED_REPLIES.size :]])))
    return found


def asked(apply: ApplyUnderTest) -> list[int]:
    """The entries of which apply has asked since the last call whether the log has them."""
    return [SYNCED.unpack_from(data, HEADER_BYTES)[0] for data in apply.links.take(Process.RAFT, Kind.SYNC_QUERY)]


def test_it_is_executed_at_once_and_stored_and_shown_when_the_log_has_it(
    apply: ApplyUnderTest, clock: MonotonicClock
) -> None:
    before = stored(apply)
    entry = ahead(apply, b"a")
    apply.turn(entry)
    assert apply.apply._store.revision == 2
    assert (stored(apply), apply.answered()) == (before, [])
    ((index, is_awaited, said),) = lent(apply)
    assert (index, is_awaited, [(sequence, code) for sequence, code, _ in said]) == (
        entry_index_of(entry),
        False,
        [(1, 0)],
    )
    apply.turn()
    assert (stored(apply), apply.answered()) == (before, [])
    apply.child.indexes.replied = index  # raft has passed the answers on
    clock.now_s += DEFER_S
    apply.turn(reads(get(b"a")))
    assert stored(apply) == before + 1
    ((_, _, body),) = apply.answered()
    assert RangeResponse.FromString(body).count == 1
    assert apply.links.consumed[Process.RAFT, Kind.SPECULATIVE_ENTRIES] > 0


def test_apply_answers_when_the_disk_was_faster(apply: ApplyUnderTest, clock: MonotonicClock) -> None:
    before = stored(apply)
    first, second = ahead(apply, b"a", first=1), ahead(apply, b"b", first=2)
    apply.child.indexes.synced = entry_index_of(first)
    apply.turn(first)
    assert [(sequence, code) for sequence, code, _ in apply.answered()] == [(1, 0)]
    assert (lent(apply), apply.child.indexes.replied, stored(apply)) == ([], entry_index_of(first), before)
    apply.child.indexes.synced = entry_index_of(second)
    apply.turn(second)
    assert [(sequence, code) for sequence, code, _ in apply.answered()] == [(2, 0)]
    assert stored(apply) == before
    clock.now_s += DEFER_S
    apply.turn()
    assert (stored(apply), apply.answered(), asked(apply)) == (before + 2, [], [])


def test_apply_answers_once_though_raft_tells_it_to(apply: ApplyUnderTest) -> None:
    """Raft had more to do, and did not see yet that apply has answered."""
    first, second = ahead(apply, b"a", first=1), ahead(apply, b"b", first=2)
    apply.child.indexes.synced = entry_index_of(first)
    apply.turn(first)
    apply.turn(word(Kind.SYNCED, first), second)
    apply.turn(word(Kind.SYNCED, second))
    assert [sequence for sequence, _, _ in apply.answered()] == [1, 2]


def test_whoever_watches_hears_at_once_of_what_apply_answered(apply: ApplyUnderTest) -> None:
    apply.apply._feed.wants_events = True
    entry = ahead(apply, b"a")
    apply.child.indexes.synced = entry_index_of(entry)
    apply.turn(entry)
    assert [(sequence, code) for sequence, code, _ in apply.answered()] == [(1, 0)]
    assert apply.links.take(Process.WATCH, Kind.EVENTS)


def test_when_raft_does_not_answer_apply_does(apply: ApplyUnderTest) -> None:
    entry = ahead(apply, b"a")
    apply.turn(entry)
    apply.turn(word(Kind.SYNCED, entry))
    assert [(sequence, code) for sequence, code, _ in apply.answered()] == [(1, 0)]


def test_what_comes_next_need_not_wait_for_the_store(apply: ApplyUnderTest, clock: MonotonicClock) -> None:
    before = stored(apply)
    for number in range(1, 4):
        apply.turn(ahead(apply, b"%d" % number, first=number))
        ((index, _, said),) = lent(apply)
        assert [sequence for sequence, _, _ in said] == [number]
        apply.child.indexes.replied = index
        assert stored(apply) == before
    patience_s = apply.apply.poll_timeout_s()
    assert 0 < patience_s <= DEFER_S
    clock.now_s += patience_s
    apply.turn()
    assert stored(apply) == before + 3
    assert apply.answered() == []


def test_reads_and_questions_that_come_meanwhile_wait_and_make_apply_ask(apply: ApplyUnderTest) -> None:
    entry = ahead(apply, b"a")
    apply.turn(entry)
    assert asked(apply) == []
    ask = unpack_frame(pack_frame(FRONT, Kind.STATE_REQUEST, 0, STATE_REQUEST.pack(1)))
    apply.turn(reads(get(b"a")), control=(ask,))
    apply.turn()
    assert asked(apply) == [entry_index_of(entry)]
    assert not apply.answered()
    assert not apply.links.take(FRONT, Kind.STATE)
    apply.turn(word(Kind.SYNCED_AND_REPLIED, entry), reads(get(b"a"), first=1))
    assert [RangeResponse.FromString(body).count for _, _, body in apply.answered()] == [1, 1]
    assert apply.links.take(FRONT, Kind.STATE)


def test_whoever_watches_hears_of_it_at_once(apply: ApplyUnderTest) -> None:
    apply.apply._feed.wants_events = True
    apply.turn(ahead(apply, b"a"))
    ((_, is_awaited, _),) = lent(apply)
    assert is_awaited


def test_a_compaction_that_its_client_waits_for_begins_at_once(apply: ApplyUnderTest) -> None:
    apply.turn(apply.entries(normal(batch(PutRequest(key=b"a")))), reads(get(b"a")))
    compaction = CompactionRequest(revision=2, physical=True)
    apply.turn(apply.entries(normal(batch(compaction, first=2)))._replace(kind=Kind.SPECULATIVE_ENTRIES))
    ((_, is_awaited, _),) = lent(apply)
    assert is_awaited


def test_with_other_work_there_it_is_executed_when_the_log_has_it(apply: ApplyUnderTest) -> None:
    entry = ahead(apply, b"a")
    apply.turn(entry, reads(get(b"a")))
    ((_, _, body),) = apply.answered()
    assert RangeResponse.FromString(body).count == 0
    assert apply.apply._store.revision == 1
    assert asked(apply) == [entry_index_of(entry)]
    apply.turn(word(Kind.SYNCED, entry))
    assert [(sequence, code) for sequence, code, _ in apply.answered()] == [(1, 0)]


def test_one_after_the_other_keep_their_order(apply: ApplyUnderTest) -> None:
    first, second = ahead(apply, b"a", first=1), ahead(apply, b"b", first=2)
    apply.turn(first)
    third = apply.entries(normal(batch(PutRequest(key=b"c"), first=3)))
    apply.turn(word(Kind.SYNCED, first), second, word(Kind.SYNCED, second), third)
    while apply.apply.poll_timeout_s() == 0:
        apply.turn()
    assert [sequence for sequence, _, _ in apply.answered()] == [1, 2, 3]


def test_without_room_in_the_store_reads_show_what_clients_were_told(
    apply: ApplyUnderTest, clock: MonotonicClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = stored(apply)
    entry = ahead(apply, b"a")
    apply.turn(entry)
    apply.child.indexes.replied = entry_index_of(entry)
    with monkeypatch.context() as patched:
        patched.setattr(apply.apply._store, "commit", full)
        clock.now_s += DEFER_S
        apply.turn(reads(get(b"a")))
        ((_, _, body),) = apply.answered()
        assert RangeResponse.FromString(body).count == 1
        apply.turn(ahead(apply, b"b", first=2))
        assert len(lent(apply)) == 1, "nothing more is executed before there is room"
    assert stored(apply) == before
    clock.now_s += RETRY_S
    apply.turn()
    assert stored(apply) == before + 1


def full(_cursor: object) -> None:
    raise Exception("IO error: No space left on device")  # as RocksDB's binding says it


@pytest.mark.parametrize("is_kept", [False, True])
def test_the_store_has_what_clients_were_told_and_nothing_that_the_log_may_lack(
    tmp_path: Path, *, is_kept: bool
) -> None:
    """The member ends between the two: the next generation begins where the log ends."""
    apply = ApplyUnderTest(tmp_path)
    apply.lead()
    before = stored(apply)
    entry = ahead(apply, b"a")
    apply.turn(entry)
    if is_kept:
        apply.child.indexes.synced = entry_index_of(entry)
    apply.close()
    again = ApplyUnderTest(tmp_path)
    assert (stored(again), again.apply._store.revision) == (before + is_kept, 1 + is_kept)
    again.close()
