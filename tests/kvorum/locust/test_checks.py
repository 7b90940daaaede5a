"""The load tests' checks detect planted faults, and accept correct histories."""

from collections.abc import Iterable, Iterator

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum.locust.checks import AckedWrites, LeaseCheck, LockCheck, RevisionFloor, Violation, ViolationKind, WatchCheck
from kvorum.pb.mvcc_pb2 import Event, KeyValue
from kvorum.pb.rpc_pb2 import ResponseHeader, WatchResponse

DISORDERED, ENDED, LOST = ViolationKind.OUT_OF_ORDER, ViolationKind.EXPIRED, ViolationKind.LOST


class History:
    """A model store from revision 1 on; each write is acknowledged and yields its event, with the previous value."""

    def __init__(self) -> None:
        self.revision = 1
        self.live_keys: dict[bytes, KeyValue] = {}
        self.acked = AckedWrites()

    def write(self, *changes: tuple[bytes, bool], acked: bool = True) -> WatchResponse:
        """One revision: each key is put (True), or deleted (False) if it lives."""
        self.revision += 1
        events = [event for key, put in changes for event in self._change(key, put)]
        if not events:
            self.revision -= 1
        elif acked:
            self.acked.add(self.revision)
        return WatchResponse(header=ResponseHeader(revision=self.revision), events=events)

    def _change(self, key: bytes, put: bool) -> Iterator[Event]:
        before = self.live_keys.pop(key, None)
        if put:
            created = before.create_revision if before is not None else self.revision
            version = before.version + 1 if before is not None else 1
            kv = KeyValue(key=key, create_revision=created, mod_revision=self.revision, version=version)
            self.live_keys[key] = kv
            yield Event(kv=kv, prev_kv=before)
        elif before is not None:
            yield Event(type=Event.DELETE, kv=KeyValue(key=key, mod_revision=self.revision), prev_kv=before)

    def watch(self) -> WatchCheck:
        """A watcher that has just listed everything."""
        return WatchCheck("w", self.revision, self.live_keys.values(), self.acked)


def kinds(faults: Iterable[Violation]) -> set[ViolationKind]:
    return {fault.kind for fault in faults}


def deliver(check: WatchCheck, replies: Iterable[WatchResponse]) -> set[ViolationKind]:
    """The kinds of faults detected in these replies and at the end of the run."""
    faults = [fault for reply in replies for fault in check.check_response(reply)]
    return kinds(faults + check.finish())


def without_prev_kv(reply: WatchResponse) -> WatchResponse:
    for event in reply.events:
        event.ClearField("prev_kv")
    return reply


@pytest.fixture
def history() -> History:
    """A store with the key a at version 2."""
    history = History()
    history.write((b"a", True))
    history.write((b"a", True))
    return history


# Watch events.


def test_watch_check_accepts_complete_ordered_events(history: History) -> None:
    check = history.watch()
    replies = [history.write((b"a", True)), history.write((b"b", True)), history.write((b"a", False), (b"b", False))]
    assert deliver(check, replies) == set()
    assert check.is_complete
    assert check.position == history.revision == 6


def test_watch_check_accepts_several_revisions_in_one_response(history: History) -> None:
    check = history.watch()
    both = history.write((b"a", True))
    both.MergeFrom(history.write((b"a", True)))
    assert deliver(check, [both]) == set()


@pytest.mark.parametrize("dropped", range(5))
def test_watch_check_detects_dropped_event(history: History, dropped: int) -> None:
    check = history.watch()
    replies = [history.write((b"ab"[number % 2 : number % 2 + 1], True)) for number in range(5)]
    del replies[dropped]
    assert deliver(check, replies) == {LOST}


@pytest.mark.parametrize("dropped", range(7))
def test_watch_check_detects_dropped_event_in_any_chunk(dropped: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(AckedWrites, "CHUNK_WRITES", 2)
    monkeypatch.setattr(WatchCheck, "COMPARE_THRESHOLD", 2)
    history = History()
    check, faults = history.watch(), []
    for number in range(7):
        reply = history.write((b"%d" % number, True))
        faults += check.check_response(reply) if number != dropped else []
    assert [fault.kind for fault in faults + check.finish()] == [LOST]


def test_watch_check_expects_writes_acknowledged_before_it_was_created(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(AckedWrites, "CHUNK_WRITES", 2)
    acked = AckedWrites()
    for revision in range(1, 8):
        acked.add(revision)
    assert len(WatchCheck("w", 5, [], acked).finish()) == 2


def test_acknowledgements_are_freed_once_compared(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(AckedWrites, "CHUNK_WRITES", 10)
    monkeypatch.setattr(WatchCheck, "COMPARE_THRESHOLD", 10)
    history = History()
    check = history.watch()
    for _ in range(100):
        assert check.check_response(history.write((b"a", True))) == []
    assert min(check._chunk.revisions + history.acked.recent.revisions) > history.revision - 30


def test_watch_check_detects_dropped_event_at_next_event_of_its_key(history: History) -> None:
    check = history.watch()
    history.write((b"a", True))
    assert kinds(check.check_response(history.write((b"a", True)))) == {LOST}


def test_watch_check_detects_event_dropped_from_multi_key_revision(history: History) -> None:
    check = history.watch()
    reply = history.write((b"a", True), (b"b", True))
    del reply.events[0]
    assert deliver(check, [reply, history.write((b"a", True))]) == {LOST}


@pytest.mark.parametrize("swapped", range(4))
def test_watch_check_detects_swapped_responses(history: History, swapped: int) -> None:
    check = history.watch()
    replies = [history.write((b"%d" % number, True)) for number in range(5)]
    replies[swapped], replies[swapped + 1] = replies[swapped + 1], replies[swapped]
    assert deliver(check, replies) == {DISORDERED}


def test_watch_check_detects_wrong_order_within_response(history: History) -> None:
    check = history.watch()
    first, second = history.write((b"x", True)), history.write((b"y", True))
    second.MergeFrom(first)
    assert deliver(check, [second]) == {DISORDERED}


def test_watch_check_detects_duplicate_event(history: History) -> None:
    check = history.watch()
    reply = history.write((b"a", True))
    assert deliver(check, [reply, reply]) == {DISORDERED}


def test_watch_check_detects_revision_split_across_responses(history: History) -> None:
    check = history.watch()
    reply = history.write((b"a", True), (b"b", True))
    parts = [WatchResponse(header=reply.header, events=[event]) for event in reply.events]
    assert deliver(check, parts) == {DISORDERED}


def test_watch_check_detects_event_before_start_revision(history: History) -> None:
    old = history.write((b"a", True))
    assert deliver(history.watch(), [old]) == {DISORDERED}


def test_watch_check_reports_missing_last_event_only_at_finish(history: History) -> None:
    check = history.watch()
    history.write((b"a", True))
    assert check.compare_with_acks() == []
    assert not check.is_complete
    assert kinds(check.finish()) == {LOST}


def test_watch_check_accepts_event_before_its_write_is_acknowledged(history: History) -> None:
    check = history.watch()
    reply = history.write((b"a", True), acked=False)
    assert check.check_response(reply) == check.compare_with_acks() == []
    history.acked.add(reply.header.revision)
    assert check.finish() == []


def test_watch_check_treats_unacknowledged_write_as_optional(history: History) -> None:
    check = history.watch()
    assert deliver(check, [history.write((b"a", True), acked=False)]) == set()
    check = history.watch()
    history.write((b"b", True), acked=False)
    assert deliver(check, []) == set()


def test_watch_check_does_not_expect_writes_before_start_revision(history: History) -> None:
    history.write((b"a", True))
    check = history.watch()
    assert check.is_complete
    assert check.finish() == []


def test_watch_check_detects_missed_unacknowledged_delete(history: History) -> None:
    """As when its lease expires."""
    check = history.watch()
    history.write((b"a", False), acked=False)
    assert deliver(check, [history.write((b"a", True))]) == {LOST}


def test_watch_check_detects_missed_key_creation(history: History) -> None:
    check = history.watch()
    history.write((b"n", True), acked=False)
    assert deliver(check, [history.write((b"n", True))]) == {LOST}
    check = history.watch()
    history.write((b"m", True), acked=False)
    assert deliver(check, [history.write((b"m", False))]) == {LOST}


def test_watch_check_detects_missed_delete_and_recreate(history: History) -> None:
    """Its version is one more than the last one seen, but its create revision differs."""
    check = history.watch()
    for put in (False, True, True):
        history.write((b"a", put), acked=False)
    reply = without_prev_kv(history.write((b"a", True)))
    assert reply.events[0].kv.version == 3
    assert deliver(check, [reply]) == {LOST}


def test_watch_check_detects_missed_put_from_prev_kv_of_delete(history: History) -> None:
    check = history.watch()
    history.write((b"a", True), acked=False)
    assert deliver(check, [history.write((b"a", False))]) == {LOST}


def test_watch_check_detects_missed_create_and_delete_from_acknowledgements(history: History) -> None:
    check = history.watch()
    history.write((b"n", True))
    history.write((b"n", False))
    assert deliver(check, [history.write((b"a", True))]) == {LOST}


def test_watch_check_detects_event_after_progress_notification_passed_it(history: History) -> None:
    check = history.watch()
    late = history.write((b"a", True))
    progress = WatchResponse(header=late.header)
    assert kinds(check.check_response(progress)) == set()
    assert kinds(check.compare_with_acks()) == {LOST}
    assert kinds(check.check_response(late)) == {DISORDERED}


def test_watch_check_ignores_progress_notification_with_older_revision(history: History) -> None:
    check = history.watch()
    before = history.revision
    assert deliver(check, [history.write((b"a", True)), WatchResponse(header=ResponseHeader(revision=before))]) == set()
    assert check.position == history.revision


def test_watch_check_memory_is_bounded(history: History) -> None:
    check = history.watch()
    for _ in range(3 * WatchCheck.COMPARE_THRESHOLD):
        assert check.check_response(history.write((b"a", True))) == []
    assert len(check._seen) <= WatchCheck.COMPARE_THRESHOLD


@pytest.mark.slow
@given(
    st.lists(
        st.lists(st.tuples(st.sampled_from([b"a", b"b", b"c"]), st.booleans()), min_size=1, max_size=3), min_size=2
    ),
    st.lists(st.booleans()),
    st.data(),
)
def test_watch_check_detects_any_single_fault_without_false_positives(
    writes: list[list[tuple[bytes, bool]]], settled: list[bool], data: st.DataObject
) -> None:
    history = History()
    correct, faulty = history.watch(), history.watch()
    replies = [reply for write in writes if (reply := history.write(*dict(write).items())).events]
    faults = []
    for number, reply in enumerate(replies):
        faults += correct.check_response(reply)
        if number < len(settled) and settled[number]:
            faults += correct.compare_with_acks()
    assert faults + correct.finish() == []
    if len(replies) < 2:
        return
    index = data.draw(st.integers(0, len(replies) - 2))
    match data.draw(st.sampled_from(["drop", "swap", "repeat"])):
        case "drop":
            del replies[index]
        case "swap":
            replies[index], replies[index + 1] = replies[index + 1], replies[index]
        case "repeat":
            replies.insert(data.draw(st.integers(index + 1, len(replies))), replies[index])
    assert deliver(faulty, replies) & {LOST, DISORDERED}


# Linearizable responses.


def test_response_older_than_one_before_the_call_is_stale() -> None:
    floor = RevisionFloor()
    assert floor.end("Put", floor.begin(), 7, wrote=True) == []
    began = floor.begin()
    assert floor.end("Range", began, 7, wrote=False) == []
    assert kinds(floor.end("Range", began, 6, wrote=False)) == {ViolationKind.STALE}


def test_write_not_advancing_the_revision_is_stale() -> None:
    floor = RevisionFloor()
    floor.end("Put", floor.begin(), 7, wrote=True)
    assert kinds(floor.end("Put", floor.begin(), 7, wrote=True)) == {ViolationKind.STALE}


def test_concurrent_calls_may_return_revisions_in_any_order() -> None:
    floor = RevisionFloor()
    first, second = floor.begin(), floor.begin()
    assert floor.end("Put", second, 9, wrote=True) == []
    assert floor.end("Put", first, 8, wrote=True) == []
    assert kinds(floor.end("Range", floor.begin(), 8, wrote=False)) == {ViolationKind.STALE}


def test_response_older_than_another_workers_write_is_stale() -> None:
    floor = RevisionFloor()
    floor.advance(7)
    assert kinds(floor.end("Range", floor.begin(), 6, wrote=False)) == {ViolationKind.STALE}


# Locks.


def test_lock_check_accepts_handover_in_create_revision_order() -> None:
    check = LockCheck()
    for create_revision, key in enumerate((b"x", b"y", b"x"), 5):
        assert check.on_acquired(b"l", key, create_revision) == []
        check.on_released(b"l", key)
    assert check.on_acquired(b"other", b"x", 2) == []


def test_lock_check_detects_two_holders() -> None:
    check = LockCheck()
    check.on_acquired(b"l", b"x", 5)
    assert kinds(check.on_acquired(b"l", b"y", 6)) == {ViolationKind.HELD_TWICE}


def test_lock_check_detects_out_of_order_acquisition() -> None:
    check = LockCheck()
    check.on_acquired(b"l", b"y", 6)
    check.on_released(b"l", b"y")
    assert kinds(check.on_acquired(b"l", b"x", 5)) == {ViolationKind.OVERTAKEN}


# Leases.


def test_lease_check_matches_keep_alive_responses_to_requests() -> None:
    check = LeaseCheck("u")
    check.on_granted(1)
    check.on_keep_alive_sent(1)
    check.on_keep_alive_sent(1)
    assert not check.is_complete
    assert check.on_keep_alive_response(1, 60, 60) == []
    assert check.on_keep_alive_response(1, 59, 60) == []
    assert check.is_complete
    assert check.finish() == []


def test_lease_check_detects_keep_alive_without_response() -> None:
    check = LeaseCheck("u")
    check.on_granted(1)
    check.on_keep_alive_sent(1)
    assert kinds(check.finish()) == {ViolationKind.NO_RESPONSE}


def test_lease_check_lists_pending_keep_alives_for_a_new_stream() -> None:
    check = LeaseCheck("u")
    check.on_granted(1)
    check.on_keep_alive_sent(1)
    check.on_keep_alive_sent(1)
    check.on_granted(2)
    assert check.pending_keep_alives == [1, 1]


@pytest.mark.parametrize("ttl_s", [0, -1, 61])
def test_lease_check_detects_invalid_ttl_in_keep_alive_response(ttl_s: int) -> None:
    check = LeaseCheck("u")
    check.on_granted(1)
    check.on_keep_alive_sent(1)
    assert kinds(check.on_keep_alive_response(1, ttl_s, 60)) == {ENDED}


def test_lease_check_detects_unsolicited_keep_alive_response() -> None:
    check = LeaseCheck("u")
    check.on_granted(1)
    for lease_id in (1, 2):
        faults = check.on_keep_alive_response(lease_id, 60, 60)
        assert kinds(faults) == {ViolationKind.WRONG}


def test_lease_check_detects_key_deleted_while_lease_is_alive() -> None:
    check = LeaseCheck("u")
    check.on_granted(1, b"k")
    assert kinds(check.on_key_deleted(b"k")) == {ENDED}


def test_lease_check_accepts_revoke_during_pending_keep_alive() -> None:
    check = LeaseCheck("u")
    check.on_granted(1, b"k")
    check.on_keep_alive_sent(1)
    check.on_revoking(1, b"k")
    assert check.on_key_deleted(b"k") == []
    assert check.on_keep_alive_response(1, 0, 60) == []
    assert check.is_complete
