"""Raft's driver for a single voter, stepped by the test, on a simulated disk with fake links."""

import errno
from collections.abc import Iterator
from pathlib import Path

import pytest
from google.protobuf.message import Message

from kvorum import errors
from kvorum.errors import Status
from kvorum.node.links.frames import (
    DEFERRED_REPLIES,
    FLUSHED,
    HEADER_BYTES,
    LEADERSHIP,
    SYNCED,
    Frame,
    Kind,
    Process,
    pack_frame,
    unpack_frame,
)
from kvorum.node.links.requests import AuthMethod, iter_batches, pack_user
from kvorum.node.processes.child import ChildContext, Role
from kvorum.node.raft import proposer
from kvorum.node.raft.core.messages import EntryType
from kvorum.node.raft.start import LogMismatch, open_log
from kvorum.node.raft.wal.errors import LogDamaged, LogFailed, LogFull
from kvorum.pb.rpc_pb2 import DeleteRangeRequest, LeaseRevokeRequest, PutRequest, TxnRequest
from tests.node.apply.entries import MEMBER, batch
from tests.node.apply.fakes import FRONT, LogCapture, child_context
from tests.node.raft.driver_group import KIB, SEGMENT_BYTES, RaftUnderTest, bootstrapped, proposal
from tests.node.raft.simulated_disk import SimulatedDisk


def rejections(status: Status, *sequences: int) -> list[tuple[int, int, bytes]]:
    return [(sequence, status.code, status.message.encode()) for sequence in sequences]


def proposal_of(*requests: Message, first: int) -> Frame:
    user = pack_user("ann", 1, AuthMethod.LOGIN)
    return unpack_frame(pack_frame(FRONT, Kind.PROPOSALS, 0, batch(*requests, first=first, user=user)))


@pytest.fixture
def child(tmp_path: Path) -> Iterator[ChildContext]:
    context = child_context(tmp_path, Role.RAFT, "--snapshot-count=10", "--snapshot-catchup-entries=2", "--max-wals=1")
    yield context
    context.lifeline.close()


@pytest.fixture
def disk() -> SimulatedDisk:
    return SimulatedDisk()


@pytest.fixture
def raft(child: ChildContext, disk: SimulatedDisk) -> Iterator[RaftUnderTest]:
    opened = RaftUnderTest(child, disk)
    yield opened
    opened.stop()


def test_single_voter_becomes_leader_once_apply_reports_its_index(raft: RaftUnderTest) -> None:
    raft.start()
    (membership, empty) = raft.entries()
    assert membership[:3] == (1, 1, EntryType.BOOTSTRAP)
    assert empty == (2, 2, EntryType.NORMAL, b"")
    for receiver in (Process.APPLY, FRONT):
        notifications = [
            LEADERSHIP.unpack_from(data, HEADER_BYTES) for data in raft.links.take(receiver, Kind.LEADERSHIP)
        ]
        assert notifications == [(2, MEMBER, 2, True)]


def test_invariant_1_entries_are_delivered_to_apply_only_after_wal_sync(
    raft: RaftUnderTest, disk: SimulatedDisk
) -> None:
    raft.start()
    raft.entries()
    operations: list[str] = []
    disk.before = lambda operation, _name: operations.append(f"{operation} {len(raft.links.sent)}")
    raft.propose(proposal(), proposal(first=2, sender=FRONT + 1))
    assert operations == [f"write {operations[0][-1]}", f"sync {operations[0][-1]}"], "one write, one sync, then sent"
    (entry,) = raft.entries()
    assert entry[0] == 3
    assert entry[3] == batch(PutRequest(key=b"k", value=b"\0")) + batch(
        PutRequest(key=b"k", value=b"\0"), origin=FRONT + 1, first=2
    )


def test_single_voter_fast_path_delivers_and_stores_the_same_entries(child, monkeypatch) -> None:
    def run():
        disk = SimulatedDisk()
        raft = RaftUnderTest(child, disk).start()
        for number, size_bytes in enumerate((1, 100, 5 * KIB, 1)):
            raft.propose(proposal(size_bytes, 1 + number), proposal(1, 1 + number, sender=FRONT + 1))
        delivered, position = raft.entries(), raft.driver.term_and_commit
        raft.stop()
        restarted = RaftUnderTest(child, disk).start()
        replayed = restarted.entries()
        restarted.stop()
        assert len(delivered) == 6
        return delivered, position, replayed

    fast = run()
    monkeypatch.setattr(proposer.RawNode, "prepare_single_member", lambda *_: None)
    assert run() == fast


def test_wal_fdatasync_failure_is_fatal(raft: RaftUnderTest, disk: SimulatedDisk) -> None:
    """Invariant 11: it is never retried, and nothing is sent that may not be on disk."""
    raft.start()
    raft.entries()

    def fail(operation: str, _name: str) -> None:
        if operation == "sync":
            raise OSError(errno.EIO, "Input/output error")

    disk.before = fail
    with pytest.raises(LogFailed, match="Input/output error"):
        raft.propose(proposal())
    assert raft.entries() == []
    disk.before = lambda _operation, _name: None


def test_entries_without_flow_control_credit_are_later_read_back_from_wal(
    child: ChildContext, disk: SimulatedDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    """From the segments' files too: far more than the cache holds, over several segments. In order, each once."""
    monkeypatch.setattr("kvorum.node.raft.delivery.SEND_BYTES", 8 * KIB)
    raft = RaftUnderTest(child, disk, credit_bytes=1).start()
    assert len(raft.entries()) == 1, "one frame passes with any credit"
    for number in range(40):
        raft.propose(proposal(5 * KIB, first=1 + number))
    assert raft.entries() == []
    assert raft.wal.segment_count > 2
    indices: list[int] = []
    while not indices or indices[-1] < 42:
        raft.grant(10 * KIB)
        indices += [index for index, _, _, _ in raft.entries()]
    assert indices == list(range(2, 43))
    raft.grant(1 << 20)
    raft.propose(proposal())
    assert [index for index, _, _, _ in raft.entries()] == [43]
    raft.stop()


def test_small_batch_is_sent_to_apply_speculatively_only_if_disk_is_fast(
    child: ChildContext, disk: SimulatedDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    raft = RaftUnderTest(child, disk).start()
    raft.entries()
    raft.propose(proposal())
    order: list[str] = []
    before = disk.before
    disk.before = lambda operation, name: order.append(operation)
    monkeypatch.setattr(raft.links, "send", lambda to, kind, payload: order.append(Kind(kind).name))
    raft.propose(proposal(first=2))
    assert order == ["SYNCED", "write", "SPECULATIVE_ENTRIES", "sync"], (
        "preceded by the sync notification for the previous entry"
    )
    order.clear()
    raft.propose(proposal(5 * KIB, first=3))
    assert order == ["SYNCED", "write", "sync", "ENTRIES"], "a larger one"
    order.clear()
    raft.clock.step_s = 0.01
    raft.propose(proposal(first=4))
    order.clear()
    raft.propose(proposal(first=5))
    assert order == ["SYNCED", "write", "sync", "ENTRIES"], "the disk is slow"
    disk.before = before
    raft.stop()


def test_deferred_replies_are_forwarded_once_and_apply_is_notified_on_request(
    child: ChildContext, disk: SimulatedDisk
) -> None:
    raft = RaftUnderTest(child, disk).start()
    raft.propose(proposal())
    last = raft.entries()[-1][0]
    raft.propose(proposal(first=2))
    assert raft.driver.awaits_replies
    raft.links.take(Process.APPLY, Kind.SYNCED)

    def send_deferred(index: int, replies: bytes, *, is_awaited: bool = False) -> None:
        payload = DEFERRED_REPLIES.pack(index, FRONT, is_awaited) + replies
        raft.driver.on_data([unpack_frame(pack_frame(Process.APPLY, Kind.DEFERRED_REPLIES, 0, payload))])

    def query_sync(index: int) -> tuple[list[bytes], list[bytes]]:
        raft.driver.on_data([unpack_frame(pack_frame(Process.APPLY, Kind.SYNC_QUERY, 0, SYNCED.pack(index)))])
        synced, rejected = (raft.links.take(Process.APPLY, kind) for kind in (Kind.SYNCED, Kind.SYNCED_AND_REPLIED))
        return [data[HEADER_BYTES:] for data in synced], [data[HEADER_BYTES:] for data in rejected]

    send_deferred(last, b"too late")
    assert raft.links.take(FRONT, Kind.REPLIES) == []
    for _ in range(2):
        send_deferred(last + 1, b"said")
    assert [data[HEADER_BYTES:] for data in raft.links.take(FRONT, Kind.REPLIES)] == [b"said"]
    assert not raft.driver.awaits_replies
    assert query_sync(last + 1) == ([], [SYNCED.pack(last + 1)])

    raft.propose(proposal(first=3))
    send_deferred(last + 2, b"said", is_awaited=True)
    assert len(raft.links.take(Process.APPLY, Kind.SYNCED_AND_REPLIED)) == 1

    raft.propose(proposal(first=4))
    assert query_sync(last + 3) == ([SYNCED.pack(last + 3)], [])
    send_deferred(last + 3, b"too late")
    assert len(raft.links.take(FRONT, Kind.REPLIES)) == 1
    raft.stop()


def test_frames_of_entries_read_back_from_wal_are_bounded(
    child: ChildContext, disk: SimulatedDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvorum.node.raft.delivery.SEND_BYTES", 8 * KIB)
    raft = RaftUnderTest(child, disk, credit_bytes=1).start()
    raft.entries()
    for number in range(20):
        raft.propose(proposal(3 * KIB, first=1 + number))
    raft.grant(1 << 20)
    frames = raft.links.sent[Process.APPLY, Kind.ENTRIES]
    assert len(frames) >= 10
    assert max(map(len, frames)) <= 9 * KIB
    raft.stop()


def test_proposals_are_rejected_over_apply_backlog_limit_until_it_drains(
    child: ChildContext, disk: SimulatedDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Invariant 8: apply may be stalled for hours (a full disk), while clients keep sending requests."""
    monkeypatch.setattr(proposer, "MAX_BACKLOG_BYTES", 100 * KIB)
    raft = RaftUnderTest(child, disk, credit_bytes=1).start()
    raft.entries()
    logged = 0
    while not (rejected := raft.take_replies()):
        raft.propose(proposal(5 * KIB, first=1 + 3 * logged, count=3))
        logged += 1
    assert rejected == rejections(errors.REQUEST_TOO_MANY_REQUESTS, *range(3 * logged - 2, 3 * logged + 1))
    assert 6 <= logged <= 8
    assert raft.wal.last_index == 2 + logged - 1
    raft.grant(1 << 20)
    assert len(raft.entries()) == logged
    raft.propose(proposal(5 * KIB, first=99))
    assert [index for index, _, _, _ in raft.entries()] == [2 + logged]
    assert raft.take_replies() == []
    raft.stop()


def test_P5_releases_are_accepted_up_to_twice_backlog_limit(
    child: ChildContext, disk: SimulatedDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(proposer, "MAX_BACKLOG_BYTES", 100 * KIB)
    raft = RaftUnderTest(child, disk, credit_bytes=1).start()
    raft.links.grant(FRONT, Kind.REPLIES, 1 << 20)
    raft.entries()
    sequence = 1
    while not raft.take_replies():
        raft.propose(proposal(5 * KIB, first=sequence))
        sequence += 1
    put, unlock = PutRequest(key=b"k"), TxnRequest(success=[{"request_delete_range": {"key": b"k"}}])
    mixed = [put, LeaseRevokeRequest(ID=1), unlock, DeleteRangeRequest(key=b"a", range_end=b"b"), put]
    raft.propose(proposal_of(*mixed, DeleteRangeRequest(key=b"k"), first=1000))
    assert raft.take_replies() == rejections(errors.REQUEST_TOO_MANY_REQUESTS, 1000, 1003, 1004)
    mixed_index, sequence = raft.wal.last_index, 2000
    while not (rejected := raft.take_replies()):
        sequence += 1
        raft.propose(proposal_of(DeleteRangeRequest(key=bytes(5 * KIB)), first=sequence + 1))
    assert rejected == rejections(errors.REQUEST_TOO_MANY_REQUESTS, sequence + 1)
    assert 195 * KIB <= raft.driver._delivery.backlog_bytes <= 210 * KIB
    raft.grant(1 << 20)
    (logged,) = [data for index, _, _, data in raft.entries() if index == mixed_index]
    assert [(part.first_sequence, part.size) for part in iter_batches(logged)] == [(1001, 2), (1005, 1)]
    raft.stop()


def test_steadily_drained_backlog_never_triggers_rejections(
    child: ChildContext, disk: SimulatedDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also if apply never quite catches up: only what is queued now counts."""
    monkeypatch.setattr(proposer, "MAX_BACKLOG_BYTES", 100 * KIB)
    monkeypatch.setattr("kvorum.node.raft.delivery.SEND_BYTES", 20 * KIB)
    raft = RaftUnderTest(child, disk, credit_bytes=1).start()
    executed = 1 + len(raft.entries())
    for number in range(110):
        raft.propose(proposal(5 * KIB, first=1 + number))
        if number >= 10:
            raft.grant(5 * KIB)
            executed += len(raft.entries())
            assert executed < raft.wal.last_index, "apply caught up"
    assert raft.take_replies() == []
    assert executed > 80
    while executed < raft.wal.last_index:
        raft.grant(20 * KIB)
        executed += len(raft.entries())
    assert raft.driver._delivery.backlog_bytes == 0
    raft.stop()


def test_full_wal_disk_rejects_proposals_with_no_space_and_loses_no_index(
    child: ChildContext,
) -> None:
    disk = SimulatedDisk(free_bytes=SEGMENT_BYTES + KIB)
    raft = RaftUnderTest(child, disk).start()
    raft.entries()
    sequence = 1
    while not (rejected := raft.take_replies()):
        raft.propose(proposal(5 * KIB, first=sequence, count=2))
        sequence += 2
    assert rejected == rejections(errors.NO_SPACE, sequence - 2, sequence - 1)
    assert raft.wal.last_index
    assert raft.log.has("no disk space for the WAL")
    raft.propose(proposal(5 * KIB, first=7, sender=Process.APPLY), proposal(5 * KIB, first=9, sender=FRONT + 1))
    assert raft.take_replies(Process.APPLY) == rejections(errors.NO_SPACE, 7), "also what apply proposes itself"
    assert raft.take_replies(FRONT + 1) == rejections(errors.NO_SPACE, 9)
    indices = [index for index, _, _, _ in raft.entries()]
    disk.free_bytes = 1 << 20
    raft.propose(proposal(5 * KIB))
    indices += [index for index, _, _, _ in raft.entries()]
    assert indices == list(range(3, raft.wal.last_index + 1)), "no index was lost or used twice"
    raft.stop()


@pytest.mark.slow
def test_member_started_on_full_disk_becomes_leader_once_space_is_freed(child: ChildContext) -> None:
    disk = SimulatedDisk(free_bytes=SEGMENT_BYTES + KIB)
    before = RaftUnderTest(child, disk).start()
    with pytest.raises(LogFull):
        while True:
            before.wal.append([(2, before.wal.last_index + 1, EntryType.NORMAL, b"")])
    before.stop()
    last = before.wal.last_index
    raft = RaftUnderTest(child, disk.killed())
    raft.disk.free_bytes = KIB
    raft.start(index=2, term=2, membership=bootstrapped())
    raft.driver.tick()
    assert not any(single_voter for _, _, _, single_voter in raft.leadership())
    assert raft.log.has("no disk space for the WAL")
    assert raft.wal.last_index == last
    raft.disk.free_bytes = 1 << 20
    raft.clock.now_s += 1
    raft.driver.tick()
    assert raft.leadership()[-1] == (3, MEMBER, last + 1, True)
    assert [index for index, _, _, _ in raft.entries()] == list(range(3, last + 2))
    raft.driver.tick()
    assert not raft.links.take(Process.APPLY, Kind.LEADERSHIP), "once"
    raft.stop()


@pytest.fixture
def stopped_disk(child: ChildContext, disk: SimulatedDisk) -> SimulatedDisk:
    """The log of a member that stopped: 30 entries of term 2."""
    raft = RaftUnderTest(child, disk).start()
    for number in range(28):
        raft.propose(proposal(4 * KIB, first=1 + number))
    raft.stop()
    return disk.killed()


def test_restart_delivers_all_entries_after_applied_index(child: ChildContext, stopped_disk: SimulatedDisk) -> None:
    raft = RaftUnderTest(child, stopped_disk).start(index=17, term=2, membership=bootstrapped())
    assert [(index, term) for index, term, _, _ in raft.entries()] == [(n, 2) for n in range(18, 31)] + [(31, 3)]
    assert raft.leadership()[-1] == (3, MEMBER, 31, True)
    raft.stop()


@pytest.mark.parametrize(
    ("index", "term", "reason"),
    [
        (31, 2, "ends at entry 30"),
        (20, 3, "has that entry with term 2"),
        (1, 2, "has that entry with term 1"),
    ],
)
def test_store_that_does_not_match_wal_is_rejected(
    child: ChildContext, stopped_disk: SimulatedDisk, index: int, term: int, reason: str
) -> None:
    """The message names both files."""
    raft = RaftUnderTest(child, stopped_disk)
    with pytest.raises(LogMismatch) as raised:
        raft.start(index, term)
    message = str(raised.value)
    assert f"/member/db is at entry {index} of term {term}, but the WAL " in message
    assert f"/member/wal {reason}: " in message
    raft.stop()


def test_wal_segments_are_released_up_to_flushed_store_index(child: ChildContext, stopped_disk: SimulatedDisk) -> None:
    """Invariant 2: never past the flushed index; and some entries are kept for members that follow."""
    raft = RaftUnderTest(child, stopped_disk).start(index=0)
    raft.entries()
    segments = raft.wal.segment_count
    raft.send_control(Kind.FLUSHED, FLUSHED.pack(9))
    assert raft.wal.snapshot.index == 0, "--snapshot-count"
    raft.send_control(Kind.FLUSHED, FLUSHED.pack(29))
    assert (raft.wal.snapshot.index, raft.wal.snapshot.term) == (29, 2)
    assert raft.wal.segment_count < segments
    assert raft.wal.first_index <= 28
    metrics = raft.driver.state()["metrics"]
    for series in ("etcd_snap_fsync", "etcd_debugging_snap_save_total", "etcd_debugging_snap_save_marshalling"):
        assert metrics[f"{series}_duration_seconds"]["count"] == 1
    raft.stop()
    restarted = RaftUnderTest(child, stopped_disk.killed())
    with pytest.raises(LogMismatch, match=r"is at entry 0 of term 0, but the WAL .* begins with entry"):
        restarted.start(index=0)
    restarted.stop()
    once_more = RaftUnderTest(child, stopped_disk.killed()).start(index=29, term=2, membership=bootstrapped())
    assert [index for index, _, _, _ in once_more.entries()] == [30, 31, 32]
    once_more.stop()


def test_log_compaction_on_full_disk_is_retried_later(child: ChildContext, stopped_disk: SimulatedDisk) -> None:
    raft = RaftUnderTest(child, stopped_disk).start(index=0)
    raft.disk.free_bytes = 0
    with pytest.raises(LogFull):
        while True:
            raft.wal.append((), raft.wal.hard_state)
    raft.send_control(Kind.FLUSHED, FLUSHED.pack(29))
    assert raft.wal.snapshot.index == 0
    assert raft.log.has("cannot compact Raft logs")
    raft.disk.free_bytes = 1 << 20
    raft.send_control(Kind.FLUSHED, FLUSHED.pack(30))
    assert raft.wal.snapshot.index == 30
    raft.stop()


def test_wal_of_another_member_is_rejected_with_both_ids(tmp_path: Path, child: ChildContext) -> None:
    log = open_log(child, LogCapture().logger)
    log.close()
    path = Path(child.config.wal_path)
    other = child_context(tmp_path / "other", Role.RAFT, f"--wal-dir={path}")
    object.__setattr__(other, "member_id", 0xABC)
    with pytest.raises(LogMismatch) as raised:
        open_log(other, LogCapture().logger)
    assert f"the WAL {path} belongs to member {MEMBER:x} of cluster 7" in str(raised.value)
    assert f"{tmp_path / 'other'} belongs to member abc of cluster 7" in str(raised.value)
    open_log(child, LogCapture().logger).close()
    other.lifeline.close()


def test_wal_corruption_is_reported_with_file_and_offset(child: ChildContext, stopped_disk: SimulatedDisk) -> None:
    name = min(name for name in stopped_disk.entries if name.endswith(".wal"))
    stopped_disk.entries[name].content[3000] ^= 1
    with pytest.raises(LogDamaged, match=f"{name}, offset "):
        RaftUnderTest(child, stopped_disk)


def test_proposals_received_before_start_are_logged_after_start(raft: RaftUnderTest) -> None:
    raft.propose(proposal())
    assert raft.entries() == []
    raft.start()
    assert [index for index, _, _, _ in raft.entries()] == [1, 2, 3]
