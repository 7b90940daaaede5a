"""The apply loop: order of effects, write errors, alarms, internal proposals, and compaction pacing."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, cast

import pytest

from kvorum.base.runtime.lifeline import Lifeline
from kvorum.node.apply import loop
from kvorum.node.apply.host import host, quota
from kvorum.node.apply.host.heartbeat import HeartbeatThread
from kvorum.node.apply.maintenance import scheduler
from kvorum.node.apply.maintenance.compactor import MAX_ROWS, RETRY_S, Compactor
from kvorum.node.apply.maintenance.internal_proposals import split_replies
from kvorum.node.apply.metrics import ApplyMetrics
from kvorum.node.apply.mvcc.database import Cursor, Database
from kvorum.node.apply.outbox import Outbox
from kvorum.node.apply.writes import pipeline
from kvorum.node.apply.writes.flusher import FLUSH_REQUESTS, Flusher
from kvorum.node.links.frames import (
    APPLIED,
    CHECKPOINT,
    CHECKPOINT_REQUEST,
    FLUSHED,
    HEADER_BYTES,
    LEADERSHIP,
    Frame,
    Kind,
    Process,
    pack_frame,
    unpack_frame,
)
from kvorum.node.links.requests import REPLY, Op
from kvorum.pb.internal_pb2 import MembershipState
from kvorum.pb.rpc_pb2 import (
    AlarmRequest,
    AlarmType,
    CompactionRequest,
    CompactionResponse,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    PutRequest,
)
from loadtest.harness.launcher import wait_until
from tests.node.apply.entries import MEMBER, batch, bootstrap_entry, normal_entry
from tests.node.apply.fakes import (
    FRONT,
    FakeLinks,
    LogCapture,
    MonotonicClock,
    get,
    parse_replies,
    reads_frame,
    run_at_once,
)
from tests.node.apply.harness import ApplyUnderTest
from tests.node.apply.mvcc.store import StoreUnderTest
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.live

FULL = "IO error: No space left on device: While appending to file: 000009.sst"


@pytest.fixture
def apply(tmp_path: Path, clock: MonotonicClock) -> Iterator[ApplyUnderTest]:
    opened = ApplyUnderTest(tmp_path, now=clock)
    yield opened
    opened.close()


class FailingWrites:
    """Makes the database's writes raise while `error` is set."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.error: Exception | None = None
        write: Callable[[Database, Any], None] = Database._write

        def fail_or_write(database: Database, rows: Any) -> None:
            if self.error is not None:
                raise self.error
            write(database, rows)

        monkeypatch.setattr(Database, "_write", fail_or_write)


@pytest.fixture
def writes(monkeypatch: pytest.MonkeyPatch) -> FailingWrites:
    return FailingWrites(monkeypatch)


@pytest.mark.slow
def test_checkpoint_request_from_raft_returns_path_index_and_members(
    apply: ApplyUnderTest, clock: MonotonicClock
) -> None:
    apply.become_leader()
    Path(apply.child.config.snap_path).mkdir()
    request = unpack_frame(pack_frame(Process.RAFT, Kind.CHECKPOINT_REQUEST, 0, CHECKPOINT_REQUEST.pack(3)))
    apply.run_once(control=(request,))
    assert apply.apply.poll_timeout_s() <= 2 * loop.TASK_TIMEOUT_S

    def answered() -> bool:
        clock.now_s += apply.apply.poll_timeout_s()
        apply.run_once()
        return (Process.RAFT, Kind.CHECKPOINT) in apply.links.sent

    wait_until(answered, "the checkpoint", DEADLINE_S)
    (data,) = apply.links.take(Process.RAFT, Kind.CHECKPOINT)
    number, index, term, length = CHECKPOINT.unpack_from(data, HEADER_BYTES)
    assert (number, index, term) == (3, 2, 2)
    at = HEADER_BYTES + CHECKPOINT.size
    assert data[at : at + length].decode() == f"{apply.child.config.snap_path}/outgoing-3"
    assert [member.ID for member in MembershipState.FromString(data[at + length :]).members] == [MEMBER]


def test_nothing_is_served_before_the_first_entry_of_the_term_is_applied(apply: ApplyUnderTest) -> None:
    apply.run_once(apply.entries(bootstrap_entry(), normal_entry(batch(PutRequest(key=b"a")), term=1)))
    assert not apply.links.take(FRONT, Kind.SERVING)
    control = (unpack_frame(pack_frame(Process.RAFT, Kind.LEADERSHIP, 0, LEADERSHIP.pack(2, MEMBER, 2, True))),)
    apply.run_once(control=control)
    assert not apply.links.take(FRONT, Kind.SERVING)
    apply.run_once(apply.entries(normal_entry(term=2)))
    assert apply.links.take(FRONT, Kind.SERVING)


@pytest.fixture
def immediate_commit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pipeline, "DEFER_S", 0.0)


@pytest.mark.usefixtures("immediate_commit")
def test_store_commit_returns_flow_control_credit_to_raft(apply: ApplyUnderTest) -> None:
    apply.become_leader()
    apply.links.consumed.clear()
    entry = apply.entries(normal_entry(batch(PutRequest(key=b"a", value=b"1"))))
    apply.run_once(entry, reads_frame(get(b"a")))
    assert [(number, code) for number, code, _ in apply.take_replies()] == [(1, 0), (0, 0)]
    assert apply.apply._store.database.position.cursor.index == apply.sent_entries
    assert apply.links.consumed == {(Process.RAFT, Kind.ENTRIES): entry.end - entry.start}


@pytest.mark.usefixtures("immediate_commit")
def test_invariant_11_full_disk_blocks_writes_but_not_reads(
    apply: ApplyUnderTest, writes: FailingWrites, monkeypatch: pytest.MonkeyPatch
) -> None:
    apply.become_leader()
    monkeypatch.setattr(pipeline, "RETRY_S", 0.0)
    writes.error = Exception(FULL)
    apply.links.consumed.clear()
    apply.run_once(apply.entries(normal_entry(batch(PutRequest(key=b"a")))), reads_frame(get(b"z")))
    apply.run_once(apply.entries(normal_entry(batch(PutRequest(key=b"b"), first=2))))
    assert [number for number, _, _ in apply.take_replies()] == [1, 0], "the write that met the full disk, and the read"
    assert not apply.links.consumed, "without credit raft keeps what follows in its log"
    assert apply.proposals() == [(Op.ALARM, nospace_alarm())], "once"
    assert apply.log.has("cannot write to the database, trying again")
    writes.error = None
    apply.run_once()
    apply.run_once()
    assert [(number, code) for number, code, _ in apply.take_replies()] == [(2, 0)]
    assert apply.apply._store.revision == 3


def nospace_alarm() -> bytes:
    request = AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=MEMBER, alarm=AlarmType.NOSPACE)
    return request.SerializeToString()


@pytest.mark.usefixtures("immediate_commit")
def test_commit_on_full_disk_is_retried_only_after_delay(apply: ApplyUnderTest, writes: FailingWrites) -> None:
    apply.become_leader()
    writes.error = Exception(FULL)
    apply.run_once(apply.entries(normal_entry(batch(PutRequest(key=b"a")))), reads_frame(get(b"z")))
    apply.take_replies()
    writes.error = None
    apply.run_once(apply.entries(normal_entry(batch(PutRequest(key=b"b"), first=2))))
    assert apply.take_replies() == []
    assert apply.apply._writes.state is pipeline.DISK_FULL
    assert 0 < apply.apply.poll_timeout_s() <= loop.TICK_S


@pytest.mark.parametrize("error", [Exception("Corruption: block checksum mismatch"), OSError("other")])
@pytest.mark.usefixtures("immediate_commit")
def test_database_error_other_than_disk_full_is_fatal(
    apply: ApplyUnderTest, writes: FailingWrites, error: Exception
) -> None:
    apply.become_leader()
    writes.error = error
    with pytest.raises(type(error), match=str(error)):
        apply.run_once(apply.entries(normal_entry(batch(PutRequest(key=b"a")))), reads_frame(get(b"z")))
    writes.error = None


def no_space_reply(sequence: int) -> Frame:
    text = b"etcdserver: mvcc: database space exceeded"
    return unpack_frame(pack_frame(Process.RAFT, Kind.REPLIES, 0, REPLY.pack(sequence, len(text), 8) + text))


def test_nospace_alarm_rejected_by_full_wal_is_proposed_again(
    apply: ApplyUnderTest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scheduler, "TICK_S", 0.0)
    apply.become_leader()
    assert apply.proposals() == []
    monkeypatch.setattr(quota, "RESERVE_BYTES", 1 << 62)
    apply.run_once()
    apply.run_once()
    assert apply.proposals() == [(Op.ALARM, nospace_alarm())]
    apply.run_once(no_space_reply(1))
    assert apply.links.consumed[Process.RAFT, Kind.REPLIES] > 0
    assert apply.proposals() == [(Op.ALARM, nospace_alarm())]
    request = AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=MEMBER, alarm=AlarmType.NOSPACE)
    apply.run_once(apply.entries(normal_entry(batch(request, origin=Process.APPLY, first=2))))
    apply.run_once()
    assert apply.proposals() == [], "the alarm is active"


def test_MA15_quota_is_checked_after_each_mebibyte_written(tmp_path: Path) -> None:
    apply = ApplyUnderTest(tmp_path, "--quota-backend-bytes=1000000")
    apply.become_leader()
    apply.components.scheduler._next_tick_at += 1000
    for number in range(5):
        puts = [PutRequest(key=b"%d" % key, value=bytes(60_000)) for key in range(5)]
        apply.run_once(apply.entries(normal_entry(batch(*puts, first=1 + 5 * number))))
        while apply.apply._machine.has_frame:
            apply.run_once()
    assert apply.proposals() == [(Op.ALARM, nospace_alarm())]
    apply.close()


def test_lease_expiry_waits_for_queued_keep_alives(apply: ApplyUnderTest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loop, "EXPIRY_INTERVAL_S", 0.0)
    apply.become_leader()
    apply.run_once(apply.entries(normal_entry(batch(LeaseGrantRequest(ID=5, TTL=2)))))
    monkeypatch.setattr(apply.apply._lessor, "take_expired", lambda _now, _parked, _delay_s: [5])
    monkeypatch.setattr(apply.apply._reads, "serve", lambda: True)
    apply.run_once()
    assert apply.proposals() == []
    monkeypatch.setattr(apply.apply._reads, "serve", lambda: False)
    apply.run_once()
    assert apply.proposals() == [(Op.LEASE_REVOKE, LeaseRevokeRequest(ID=5).SerializeToString())]


def test_L22_next_revoke_batch_is_proposed_without_timer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvorum.node.apply.machine.lessor.MAX_IN_FLIGHT", 10)
    clock = MonotonicClock()
    apply = ApplyUnderTest(tmp_path, now=clock)
    apply.become_leader()
    apply.run_once(apply.entries(normal_entry(batch(*(LeaseGrantRequest(ID=n, TTL=2) for n in range(1, 51))))))
    for _ in range(6):
        clock.now_s += 0.5
        apply.run_once()
    for _ in range(5):
        (proposed,) = apply.links.take(Process.RAFT, Kind.PROPOSALS)
        apply.run_once(apply.entries(normal_entry(proposed[HEADER_BYTES:])))
    assert len(apply.apply._lessor) == 0
    apply.close()


@pytest.mark.slow
def test_long_write_backlog_is_sliced_and_does_not_block_reads(
    apply: ApplyUnderTest, clock: MonotonicClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Invariant 9: between iterations, reads are served and heartbeats are sent."""
    apply.become_leader()
    monkeypatch.setattr(pipeline, "TIME_BUDGET_S", 0.0005)
    clock.step_s = 0.0001
    puts = [PutRequest(key=b"%d" % number) for number in range(5000)]
    apply.run_once(apply.entries(normal_entry(batch(*puts))), reads_frame(get(b"0")))
    assert apply.apply._machine.has_frame
    assert apply.apply.poll_timeout_s() == 0
    first = apply.take_replies()
    assert first[-1][:2] == (0, 0)
    assert 0 < len(first) < 5000
    answered = len(first) - 1
    while apply.apply._machine.has_frame:
        apply.run_once()
    apply.run_once()
    assert answered + len(apply.take_replies()) == 5000


@pytest.mark.parametrize(("flag", "expected"), [("-1", -1), ("0", 2 << 30), ("4096", 4096)])
def test_MA4_MA15_status_and_metric_report_configured_quota(tmp_path: Path, flag: str, expected: int) -> None:
    apply = ApplyUnderTest(tmp_path, f"--quota-backend-bytes={flag}")
    state = apply.state()
    assert (state["quota"], state["metrics"]["etcd_server_quota_backend_bytes"]) == (expected, expected)
    apply.close()


def test_P20_slow_apply_is_logged_and_counted(tmp_path: Path) -> None:
    apply = ApplyUnderTest(tmp_path, "--warning-apply-duration=1us")
    apply.become_leader()
    apply.run_once(apply.entries(normal_entry(batch(PutRequest(key=b"a")))))
    assert apply.log.has('"apply request took too long"')
    assert apply.log.has('"expected-duration":"1µs"')
    assert apply.apply._metrics.slow_applies > 0
    apply.close()


def test_database_open_retries_on_full_disk_but_fails_on_corruption(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host, "RETRY_S", 0.0)
    failures = [Exception(FULL), Exception(FULL)]
    load = Database._load_position

    def fail_or_load(database: Database) -> Any:
        if failures:
            database._db.close()
            raise failures.pop()
        return load(database)

    monkeypatch.setattr(Database, "_load_position", fail_or_load)
    apply = ApplyUnderTest(tmp_path)
    assert apply.log.has("cannot open the database, trying again")
    apply.close()
    failures.append(Exception("Corruption: no such file"))
    with pytest.raises(host.CannotOpen, match="member/db: Corruption: no such file"):
        ApplyUnderTest(tmp_path)


def test_startup_sends_applied_index_to_raft_and_opens_streams(apply: ApplyUnderTest) -> None:
    apply.become_leader()
    apply.apply.start()
    (data,) = apply.links.take(Process.RAFT, Kind.APPLIED)
    assert APPLIED.unpack_from(data, HEADER_BYTES) == (2, 2)
    assert apply.links.opened == {
        (Process.RAFT, kind) for kind in (Kind.ENTRIES, Kind.SPECULATIVE_ENTRIES, Kind.REPLIES)
    }


def test_split_replies_restores_individual_replies() -> None:
    packed = [REPLY.pack(1, 2, 0) + b"ab", REPLY.pack(2, 0, 5), REPLY.pack(3, 1, 0) + b"c"]
    assert list(split_replies(pack_frame(1, Kind.REPLIES, 0, b"".join(packed)))) == packed


# flushing


class FakeDatabase:
    def __init__(self) -> None:
        self.index = 0
        self.error: Exception | None = None

    def flush(self) -> Cursor:
        if self.error is not None:
            raise self.error
        return Cursor(self.index)


def tick(flusher: Flusher, now: float, *, has_space: bool = True) -> int | None:
    """The result of a tick. A flush that it starts finishes before it returns."""
    return flusher.tick(now, has_disk_space=has_space)


def test_flush_starts_at_request_threshold_and_reports_index_when_done() -> None:
    database = FakeDatabase()
    flusher = Flusher(database, LogCapture().logger, run_at_once)
    database.index = 7
    flusher.on_commit(FLUSH_REQUESTS - 1, 0)
    assert [tick(flusher, 0), tick(flusher, 0)] == [None, None]
    flusher.on_commit(1, 0)
    assert [tick(flusher, 0), tick(flusher, 0), tick(flusher, 0)] == [None, 7, None]


@pytest.mark.parametrize("error", [FULL, "IO error: Input/output error"])
def test_flush_needs_disk_space_and_is_retried_after_io_error(error: str) -> None:
    database, log = FakeDatabase(), LogCapture()
    flusher = Flusher(database, log.logger, run_at_once)
    database.index = 7
    flusher.on_commit(FLUSH_REQUESTS, 0)
    assert [tick(flusher, 0, has_space=False), tick(flusher, 0, has_space=False)] == [None, None]
    database.error = Exception(error)
    assert [tick(flusher, 0), tick(flusher, 1)] == [None, None]
    assert log.has("cannot flush the database")
    database.error = None
    assert [tick(flusher, 2), tick(flusher, 3)] == [None, None], "not before its time"
    assert [tick(flusher, 7), tick(flusher, 7)] == [None, 7]


def test_unexpected_exception_in_flush_is_fatal() -> None:
    database = FakeDatabase()
    flusher = Flusher(database, LogCapture().logger, run_at_once)
    database.error = ValueError("a bug")
    flusher.on_commit(FLUSH_REQUESTS, 0)
    assert tick(flusher, 0) is None
    with pytest.raises(ValueError, match="a bug"):
        tick(flusher, 0)


def test_MA15_shortage_reports_exceeded_quota_or_low_disk_space() -> None:
    assert quota.quota_reason(99, 100) is None
    assert quota.quota_reason(100, 100) == "the database size is 100 bytes, and its quota is 100"
    assert quota.quota_reason(100, None) is None
    assert quota.disk_reason(quota.RESERVE_BYTES + 5, 5) is None
    assert quota.disk_reason(quota.RESERVE_BYTES + 4, 5) == f"the disk has {quota.RESERVE_BYTES + 4} bytes left"


# compaction's pace


class CompactorUnderTest:
    def __init__(self, path: Path, keys: int, batch_limit: int = 1000, sleep_interval_s: float = 0.01) -> None:
        self.store = StoreUnderTest(path)
        for number in range(2 * keys):
            self.store.put(b"%d" % (number % keys))
        self.store.commit()
        self.links = FakeLinks(Process.APPLY)
        self.outbox = Outbox(self.links.outlet, self.links.send)
        self.clock = MonotonicClock()
        self.log = LogCapture()
        self.compactor = Compactor(
            self.store.store.compaction,
            self.outbox,
            ApplyMetrics(),
            self.clock,
            self.log.logger,
            batch_limit=batch_limit,
            sleep_interval_s=sleep_interval_s,
        )

    def run_to_end(self) -> tuple[int, float]:
        """(slices, seconds waited) until nothing is due."""
        slices = 0
        started_s = self.clock.now_s
        while (due_at := self.compactor.due_at) is not None:
            self.clock.now_s = max(self.clock.now_s, due_at)
            self.compactor.run_slice()
            slices += 1
        self.outbox.flush()
        return slices, self.clock.now_s - started_s

    def close(self) -> None:
        self.store.store.close()


@pytest.mark.parametrize("batch_limit", [1000, 50, 1])
def test_C6_compaction_sleeps_one_interval_per_batch_limit_rows(tmp_path: Path, batch_limit: int) -> None:
    under_test = CompactorUnderTest(tmp_path / "db", 300, batch_limit=batch_limit)
    under_test.store.compact(601)
    under_test.store.commit()
    slices, waited_s = under_test.run_to_end()
    rows = min(batch_limit, MAX_ROWS)
    assert slices >= (600 + 300) // rows, "all versions are hashed, then half of them deleted"
    assert waited_s == pytest.approx(slices * 0.01 * rows / batch_limit, rel=0.2)
    assert under_test.store.store.compaction.finished_revision == 601
    under_test.close()


def test_compaction_slice_size_adapts_to_row_latency(tmp_path: Path) -> None:
    under_test = CompactorUnderTest(tmp_path / "db", 300)
    under_test.store.compact(601)
    under_test.store.commit()
    under_test.clock.step_s = 0.005
    for _ in range(5):
        under_test.compactor.run_slice()
        due_at = under_test.compactor.due_at
        assert due_at is not None
        under_test.clock.now_s = due_at
    assert under_test.compactor._rows == MAX_ROWS // 32
    under_test.clock.step_s = 0.0
    under_test.run_to_end()
    assert under_test.compactor._rows == MAX_ROWS
    under_test.close()


def test_C7_physical_compaction_replies_after_rows_are_deleted(tmp_path: Path) -> None:
    under_test = CompactorUnderTest(tmp_path / "db", 100)
    compactor, store = under_test.compactor, under_test.store
    store.compact(50)
    compactor.add_waiter(FRONT, 1, b"first")
    store.compact(60)
    compactor.add_waiter(FRONT, 2, b"second")
    compactor.run_slice()
    assert store.store.compaction.finished_revision == -1, "not before it is committed"
    store.commit()
    under_test.outbox.flush()
    executed = parse_replies(under_test.links.take(FRONT, Kind.REPLIES))
    assert executed == [], "the state machine has already notified the front"
    answered: list[tuple[int, int]] = []
    while (due_at := compactor.due_at) is not None:
        under_test.clock.now_s = max(under_test.clock.now_s, due_at)
        compactor.run_slice()
        under_test.outbox.flush()
        for sequence, code, _ in parse_replies(under_test.links.take(FRONT, Kind.REPLIES)):
            assert code == 0
            answered.append((sequence, store.store.compaction.finished_revision))
    assert answered == [(1, 50), (2, 60)]
    under_test.close()


def test_compaction_slice_is_retried_on_full_disk(tmp_path: Path, writes: FailingWrites) -> None:
    under_test = CompactorUnderTest(tmp_path / "db", 100)
    under_test.store.compact(150)
    under_test.store.commit()
    compactor = under_test.compactor
    writes.error = Exception(FULL)
    while not under_test.log.has("cannot compact the database"):
        under_test.clock.now_s = compactor.due_at or 0.0
        compactor.run_slice()
    assert compactor.due_at == under_test.clock.now_s + RETRY_S
    writes.error = None
    under_test.run_to_end()
    assert under_test.store.store.compaction.finished_revision == 150
    under_test.store.compact(160)
    under_test.store.commit()
    writes.error = Exception("Corruption")
    with pytest.raises(Exception, match="Corruption"):
        under_test.run_to_end()
    writes.error = None
    under_test.close()


@pytest.mark.slow
def test_C8_compaction_resumes_after_restart(apply: ApplyUnderTest, tmp_path: Path) -> None:
    apply.become_leader()
    puts = [PutRequest(key=b"%d" % (number % 10)) for number in range(300)]
    apply.run_once(apply.entries(normal_entry(batch(*puts))))
    apply.run_once(apply.entries(normal_entry(batch(CompactionRequest(revision=301, physical=True), first=301))))
    assert apply.components.compactions.default.due_at is not None
    apply.take_replies()
    apply.close()
    restarted = ApplyUnderTest(tmp_path)
    assert restarted.components.compactions.default.due_at is not None
    while restarted.components.compactions.default.due_at is not None:
        restarted.run_once()
    assert restarted.log.has("finished scheduled compaction")
    assert restarted.apply._store.compaction.finished_revision == 301
    restarted.close()
    apply.apply = ApplyUnderTest(tmp_path).apply  # for the fixture to close


def test_C7_physical_compaction_completes_through_apply_loop(apply: ApplyUnderTest, clock: MonotonicClock) -> None:
    apply.become_leader()
    apply.run_once(
        apply.entries(normal_entry(batch(PutRequest(key=b"a"), CompactionRequest(revision=2, physical=True))))
    )
    found = apply.take_replies()
    while not any(number == 2 and code == 0 for number, code, _ in found):
        clock.now_s += apply.apply.poll_timeout_s()
        apply.run_once()
        found += apply.take_replies()
    assert CompactionResponse.FromString(found[-1][2]).header.revision == 2


@pytest.mark.usefixtures("immediate_commit")
def test_flushed_index_is_reported_to_raft(apply: ApplyUnderTest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scheduler, "TICK_S", 0.0)
    monkeypatch.setattr("kvorum.node.apply.writes.flusher.FLUSH_REQUESTS", 2)
    apply.become_leader()
    apply.run_once(apply.entries(normal_entry(batch(PutRequest(key=b"a"), PutRequest(key=b"b")))))
    frames: list[bytes] = []
    while not frames:
        apply.run_once()
        frames = apply.links.take(Process.RAFT, Kind.FLUSHED)
    assert FLUSHED.unpack_from(frames[0], HEADER_BYTES) == (3,)


# one long request


class FakeLifeline:
    def __init__(self) -> None:
        self.beats = 0

    def heartbeat(self, _now_s: float) -> None:
        self.beats += 1


def test_heartbeat_thread_beats_only_during_long_work(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvorum.node.apply.host.heartbeat.INTERVAL_S", 0.001)
    lifeline = FakeLifeline()
    progress = HeartbeatThread(cast(Lifeline, lifeline))
    with progress:
        wait_until(lambda: lifeline.beats > 2, "beats")
    before = lifeline.beats
    progress.close()
    assert lifeline.beats == before, "the loop sends its own heartbeats between long tasks"
