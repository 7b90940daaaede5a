"""The WAL's size is bounded even if it holds far fewer entries than --snapshot-count."""

from contextlib import closing
from unittest.mock import Mock

import pytest

from kvorum.node.links.frames import CHECKPOINT, DISK_PRESSURE, FLUSH_REQUEST, FLUSHED, HEADER_BYTES, Kind, Process
from kvorum.node.raft import retention
from kvorum.node.raft.wal.segment import NEXT_SEGMENT_NAME
from tests.node.raft.driver_group import KIB, MEMBERS, SEGMENT_BYTES, A, C, Group, bootstrapped, proposal


@pytest.fixture(autouse=True)
def small_limit(monkeypatch):
    monkeypatch.setattr(retention, "RETAINED_BYTES", 5 * SEGMENT_BYTES)


def write_segments(group, count, *, flushed=True):
    for _ in range(2 * count):
        group[A].propose(proposal(30 * KIB))
        group.tick()
        if flushed:
            group[A].send_control(Kind.FLUSHED, FLUSHED.pack(group[A].wal.last_index))


@pytest.mark.slow
@pytest.mark.parametrize(("max_wals", "segments"), [(1, 5), (5, 5), (8, 8), (0, 20)])
def test_wal_with_large_entries_is_trimmed_according_to_max_wals(tmp_path, max_wals, segments):
    with closing(Group(tmp_path, f"--max-wals={max_wals}")) as group:
        leader = group.elect(A)
        write_segments(group, 20)
        assert leader.wal.segment_count == segments


@pytest.mark.slow
def test_entries_that_the_store_has_not_flushed_are_retained(tmp_path):
    with closing(Group(tmp_path)) as group:
        leader = group.elect(A)
        write_segments(group, 20, flushed=False)
        leader.send_control(Kind.FLUSHED, FLUSHED.pack(10))
        assert 1 < leader.wal.first_index <= 11


@pytest.mark.slow
def test_follower_that_fails_every_snapshot_transfer_does_not_pin_the_wal(tmp_path):
    with closing(Group(tmp_path)) as group:
        leader = group.elect(A)
        group.network.partitioned = {C}
        write_segments(group, 10)
        group.network.partitioned = set()
        group.tick(5)
        index = leader.wal.last_index
        members = bootstrapped(*MEMBERS).state().SerializeToString()
        leader.send_control(Kind.CHECKPOINT, CHECKPOINT.pack(1, index, leader.wal.last_term, 4) + b"path" + members)
        write_segments(group, 10)
        assert leader.wire.snapshots
        assert leader.wal.first_index <= index + 1, "a transfer in flight needs the entries that follow it"
        for _ in range(35):
            leader.driver.on_snapshot_sent(C, False)
            group.tick(10)
        assert leader.wal.segment_count == 5


@pytest.mark.slow
def test_disk_pressure_shrinks_wal_to_one_segment_until_relieved(tmp_path):
    with closing(Group(tmp_path)) as group:
        leader = group.elect(A)
        write_segments(group, 4, flushed=False)
        leader.send_control(Kind.DISK_PRESSURE, DISK_PRESSURE.pack(True))
        group.tick(3)
        (request,) = leader.links.take(Process.APPLY, Kind.FLUSH_REQUEST)
        assert leader.wal.segment_count == 4, "the store has not flushed these entries"
        leader.send_control(Kind.FLUSHED, FLUSHED.pack(*FLUSH_REQUEST.unpack_from(request, HEADER_BYTES)))
        group.tick()
        assert leader.wal.segment_count == 1 and NEXT_SEGMENT_NAME not in leader.disk.entries
        leader.send_control(Kind.DISK_PRESSURE, DISK_PRESSURE.pack(False))
        write_segments(group, 6)
        assert leader.wal.segment_count == 5 and NEXT_SEGMENT_NAME in leader.disk.entries


@pytest.mark.slow
def test_wal_reuses_its_oldest_segment_when_the_disk_has_no_space_for_another(tmp_path):
    with closing(Group(tmp_path)) as group:
        leader = group.elect(A)
        write_segments(group, 3)
        leader.disk.free_bytes = 0
        before = leader.wal.last_index
        write_segments(group, 8)
        assert (leader.wal.last_index - before, leader.wal.segment_count) == (16, 3)


def test_disk_pressure_spares_the_entries_that_a_follower_lacks(tmp_path):
    with closing(Group(tmp_path)) as group:
        leader = group.elect(A)
        write_segments(group, 2)
        group.network.partitioned = {C}
        write_segments(group, 2)
        leader.send_control(Kind.DISK_PRESSURE, DISK_PRESSURE.pack(True))
        group.tick(10)
        assert 1 < leader.wal.first_index <= group[C].wal.last_index + 1
        group.network.partitioned = set()
        group.tick(20)
        assert (leader.wal.segment_count, leader.wire.snapshots) == (1, [])


def test_follower_without_space_for_a_snapshot_shrinks_its_wal(tmp_path):
    with closing(Group(tmp_path)) as group:
        group.elect(A)
        write_segments(group, 4)
        group[C].send_control(Kind.FLUSHED, FLUSHED.pack(group[C].driver.term_and_commit[1]))
        group[C].driver.on_snapshot_too_large()
        group.tick(2)
        assert group[C].wal.segment_count == 1


@pytest.mark.slow
def test_log_is_not_compacted_past_a_checkpoint_that_is_being_created(tmp_path):
    with closing(Group(tmp_path, "--snapshot-count=4", "--snapshot-catchup-entries=1")) as group:
        leader = group.elect(A)
        group.network.partitioned = {C}
        write_segments(group, 6)
        group.network.partitioned = set()
        group.tick(5)
        assert leader.links.take(Process.APPLY, Kind.CHECKPOINT_REQUEST)
        index = leader.wal.last_index
        write_segments(group, 3)
        members = bootstrapped(*MEMBERS).state().SerializeToString()
        leader.send_control(Kind.CHECKPOINT, CHECKPOINT.pack(1, index, leader.wal.last_term, 4) + b"path" + members)
        group.tick(3)
        assert leader.wire.snapshots


def count_segment_reads(member, monkeypatch):
    reads = Mock(wraps=member.wal._read_span)
    monkeypatch.setattr(member.wal, "_read_span", reads)
    return reads


def test_cache_drops_entries_that_apply_and_all_followers_have(tmp_path, monkeypatch):
    with closing(Group(tmp_path)) as group:
        leader = group.elect(A)
        reads = [count_segment_reads(group[member], monkeypatch) for member in MEMBERS]
        for _ in range(3):
            leader.propose(proposal(100))
            group.tick(2)
        assert [group[member].wal._cache.size_bytes for member in MEMBERS] == [0, 0, 0]
        assert [member_reads.call_count for member_reads in reads] == [0, 0, 0]
        last = leader.wal.last_index
        assert leader.wal.read(last, last + 1, KIB)[0][3] == leader.entries()[-1][3]


def test_cache_keeps_entries_that_apply_has_not_executed(tmp_path):
    with closing(Group(tmp_path)) as group:
        group.elect(A).propose(proposal(100))
        group.tick(2, stalled=[C])
        assert [group[member].wal._cache.size_bytes > 0 for member in MEMBERS] == [False, False, True]


def test_returning_follower_catches_up_from_the_cache(tmp_path, monkeypatch):
    with closing(Group(tmp_path)) as group:
        leader = group.elect(A)
        reads = count_segment_reads(leader, monkeypatch)
        group.network.partitioned = {C}
        for _ in range(3):
            leader.propose(proposal(100))
            group.tick()
        group.network.partitioned = set()
        group.tick(5)
        assert group[C].wal.last_index == leader.wal.last_index
        assert reads.call_count == 0
        assert leader.wal._cache.size_bytes == 0
