"""The WAL after power loss, truncation or a flipped bit: it holds everything that was synced, or is rejected."""

import random
import threading
from collections.abc import Callable
from copy import deepcopy
from unittest import mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvorum.node.raft.core.messages import Entry, HardState
from kvorum.node.raft.wal import zeros
from kvorum.node.raft.wal.errors import LogDamaged
from kvorum.node.raft.wal.log import WriteAheadLog
from kvorum.node.raft.wal.record import SnapshotRecord
from kvorum.node.raft.wal.replay import NO_HARD_STATE, NO_SNAPSHOT
from tests.node.raft.simulated_disk import SECTOR_BYTES, SimulatedDisk
from tests.node.raft.wal_logs import METADATA, all_entries, content, create, entry, reopen, segment_names
from tests.seeds import rounds
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.rounds

State = tuple[int, tuple[Entry, ...], HardState, SnapshotRecord]


def state_of(log: WriteAheadLog) -> State:
    """(last index, entries behind the snapshot, hard state, snapshot)."""
    entries = tuple(e for e in all_entries(log) if e[1] > log.snapshot.index)
    return log.last_index, entries, log.hard_state, log.snapshot


class History:
    """Every state that the log went through, record by record, from the last sync on."""

    def __init__(self) -> None:
        self.states: list[State] = [(0, (), NO_HARD_STATE, NO_SNAPSHOT)]

    def entry(self, new: Entry) -> None:
        _, entries, hard_state, snapshot = self.states[-1]
        entries = (*(e for e in entries if e[1] < new[1]), new)
        self.states.append((new[1], entries, hard_state, snapshot))

    def hard_state(self, new: HardState) -> None:
        last, entries, _, snapshot = self.states[-1]
        self.states.append((last, entries, new, snapshot))

    def snapshot(self, new: SnapshotRecord) -> None:
        last, entries, hard_state, old = self.states[-1]
        matches_log = (new.term, new.index) in [(old.term, old.index), *(e[:2] for e in entries)]
        retained = tuple(e for e in entries if e[1] > new.index) if matches_log else ()
        self.states.append((last if matches_log else new.index, retained, hard_state, new))

    def synced(self) -> None:
        del self.states[:-1]

    def survived(self, state: State) -> None:
        assert state in self.states
        self.states = [state]


def written_log(sizes: list[int], *, segment_bytes: int = 1 << 16) -> tuple[SimulatedDisk, list[int]]:
    """A log of entries of these sizes, each synced before the next; (disk, where each record begins, then the end)."""
    disk = SimulatedDisk()
    with create(disk, segment_bytes=segment_bytes) as log:
        offsets = [len(content(disk).rstrip(b"\0"))]
        for index, size in enumerate(sizes, 1):
            offsets.append(offsets[-1] + log.append([entry(index, size=size)]))
            log.sync()
    return disk, offsets


@pytest.mark.slow
def test_truncated_wal_without_size_record_opens_with_complete_records_only() -> None:
    sizes = [10, 700, 1300, 0, 33]
    disk, offsets = written_log(sizes)
    disk.entries = {name: disk.entries[name] for name in segment_names(disk)}  # as release 0.1.0 leaves it
    for cut in range(offsets[0], offsets[-1] + 1):
        after = deepcopy(disk)
        del content(after)[cut:]
        whole = sum(offset <= cut for offset in offsets[1:])
        with reopen(after) as log:
            assert all_entries(log) == [entry(index, size=sizes[index - 1]) for index in range(1, whole + 1)]
            if cut == offsets[whole]:
                assert log.torn_tail is None
            else:
                assert log.torn_tail == ("0000000000000000-0000000000000001.wal", offsets[whole])
            log.append([entry(whole + 1, term=2)])
        with reopen(after) as log:
            assert log.torn_tail is None
            assert log.last_index == whole + 1


def test_last_record_with_unwritten_sector_is_dropped_as_torn() -> None:
    sizes = [10, 700, 3000]
    disk, offsets = written_log(sizes)
    for begin in range(0, offsets[-1], 512):
        if begin + 512 <= offsets[-2]:
            continue
        after = deepcopy(disk)
        begin, end = max(begin, offsets[-2]), begin + 512
        content(after)[begin:end] = bytes(end - begin)
        with reopen(after) as log:
            assert log.torn_tail == ("0000000000000000-0000000000000001.wal", offsets[-2])
            assert all_entries(log) == [entry(1, size=10), entry(2, size=700)]


@pytest.mark.slow
@settings(max_examples=rounds(300), deadline=None)
@given(st.data())
def test_flipped_bit_before_last_record_is_rejected_with_file_and_offset(data: st.DataObject) -> None:
    # Zeros in the data look like sectors that were not written; the records behind tell that they were.
    disk, offsets = SimulatedDisk(), []
    with create(disk, segment_bytes=8192) as log:
        for index in range(1, 21):
            kind = data.draw(st.sampled_from([b"\0", b"x"]))
            log.append([(1, index, 0, kind * data.draw(st.sampled_from([0, 40, 1500])))], HardState(1, 1, index))
            log.sync()
            offsets.append(len(content(disk).rstrip(b"\0")))
        count = log.segment_count
    segment_index = data.draw(st.integers(0, count - 1))
    broken = content(disk, segment_index)
    name = sorted(disk.entries)[segment_index]
    end = (
        len(broken.rstrip(b"\0"))
        if segment_index < count - 1
        else ([0, *offsets][-2] if offsets[-1] > offsets[-2] else 1)
    )
    position = data.draw(st.integers(0, end * 8 - 1))
    broken[position // 8] ^= 1 << position % 8
    with pytest.raises(LogDamaged, match=f"{name}, offset ") as caught:
        reopen(disk)
    assert caught.value.file == name
    assert caught.value.offset <= position // 8
    assert not disk.open_files


class TestInconsistentSegments:
    def setup_method(self) -> None:
        self.disk, _ = written_log([500] * 30, segment_bytes=4096)
        self.names = segment_names(self.disk)
        assert len(self.names) == 5

    def assert_rejected(self, name: str, reason: str) -> None:
        with pytest.raises(LogDamaged, match=reason) as caught:
            reopen(self.disk)
        assert caught.value.file == name
        assert not self.disk.open_files

    def test_missing_middle_segment_is_rejected(self) -> None:
        del self.disk.entries[self.names[2]]
        self.assert_rejected(self.names[3], "segment 2 is missing")

    def test_missing_first_segment_without_snapshot_is_rejected(self) -> None:
        del self.disk.entries[self.names[0]]
        self.assert_rejected(self.names[-1], r"entries 1 to \d+ are missing")

    def test_segment_from_another_wal_is_rejected(self) -> None:
        other, _ = written_log([501] * 30, segment_bytes=4096)
        assert segment_names(other) == self.names
        self.disk.entries[self.names[2]] = other.entries[self.names[2]]
        self.assert_rejected(self.names[2], "does not match the previous segment")

    def test_segment_with_wrong_file_name_is_rejected(self) -> None:
        self.disk.entries[self.names[2]] = self.disk.entries[self.names[1]]
        self.assert_rejected(self.names[2], "the header identifies the segment as 1-")

    def test_segment_with_missing_or_incomplete_header_is_rejected(self) -> None:
        whole = bytes(content(self.disk))
        for remaining in (b"", bytes(4096), whole[:100], whole[:100].ljust(4096, b"\0")):
            content(self.disk)[:] = remaining
            self.assert_rejected(self.names[-1], "incomplete segment header")

    def test_record_missing_at_end_of_earlier_segment_is_rejected(self) -> None:
        used = content(self.disk, 1)
        last = len(used.rstrip(b"\0"))
        used[last - 560 :] = bytes(len(used) - last + 560)
        with pytest.raises(LogDamaged):
            reopen(self.disk)

    def test_torn_record_in_earlier_segment_is_rejected(self) -> None:
        used = content(self.disk, 1)
        used[len(used.rstrip(b"\0")) - 5 :] = b""
        self.assert_rejected(self.names[1], "checksum mismatch")


steps = st.lists(
    st.one_of(
        st.tuples(st.just("append"), st.integers(1, 4), st.sampled_from([0, 50, 300, 1100, 5000])),
        st.tuples(st.just("append"), st.integers(1, 4), st.sampled_from([0, 50, 300, 1100])),
        st.tuples(st.just("go back"), st.integers(1, 6), st.sampled_from([0, 400])),
        st.tuples(st.just("snapshot"), st.integers(0, 5), st.integers(0, 2)),
        st.tuples(st.just("install"), st.integers(1, 5), st.just(0)),
        st.tuples(st.just("sync"), st.just(0), st.just(0)),
        st.tuples(st.just("prepare"), st.just(0), st.just(0)),
        st.tuples(st.just("crash"), st.just(0), st.just(0)),
        st.tuples(st.just("kill"), st.just(0), st.just(0)),
    ),
    min_size=5,
    max_size=40,
)


@pytest.mark.slow
@settings(max_examples=rounds(400), deadline=None)
@given(steps, st.integers(0, 2**32))
def test_power_loss_preserves_synced_records_and_prefix_of_unsynced_ones(
    script: list[tuple[str, int, int]], seed: int
) -> None:
    check_crashes(script, seed)


@pytest.mark.slow
@settings(max_examples=rounds(400), deadline=None)
@given(steps, st.integers(0, 2**32))
def test_power_loss_with_zeros_ahead_preserves_the_same_records(script: list[tuple[str, int, int]], seed: int) -> None:
    with (
        mock.patch.multiple(zeros, MIN_SMALL_APPENDS=1, AHEAD_BYTES=2 * SECTOR_BYTES),
        mock.patch("kvorum.node.raft.wal.log.BLOCK_BYTES", SECTOR_BYTES),
    ):
        check_crashes(script, seed)


def check_crashes(script: list[tuple[str, int, int]], seed: int) -> None:
    random_source = random.Random(seed)
    disk, history = SimulatedDisk(), History()
    log, term = create(disk), 1
    for step, count, size in [*script, ("crash", 0, 0)]:
        if step in ("append", "go back"):
            first = log.last_index + 1
            if step == "go back":
                first = max(log.snapshot.index, log.last_index - count) + 1
                term += 1
            # Random bytes and zeros, half and half: zeros look like what was never written.
            body = random_source.choice((bytes(size), random_source.randbytes(size)))
            entries = [(term, index, 0, body) for index in range(first, first + count)]
            state = HardState(term, random_source.randrange(3), log.snapshot.index)
            log.append(entries, state)
            for new in entries:
                history.entry(new)
            history.hard_state(state)
        elif step in ("snapshot", "install"):
            if step == "snapshot":
                index = max(log.snapshot.index, log.last_index - count)
                snapshot = SnapshotRecord(index, log.term_of(index) or 0, b"conf")
            else:
                term += 1
                snapshot = SnapshotRecord(log.last_index + count, term, b"conf")
            log.append_snapshot(snapshot)
            history.snapshot(snapshot)
            if size:
                log.release(snapshot.index, size)
                log.remove_released()
        elif step == "sync":
            log.sync()
            history.synced()
        elif step == "prepare":
            log.prepare_segment()
        else:
            log.close()
            disk = disk.crash(random_source) if step == "crash" else disk.killed()
            log = reopen(disk)
            survived = state_of(log)
            if step == "kill":
                assert survived == history.states[-1]
            history.survived(survived)
        assert state_of(log) == history.states[-1]
    log.close()


def test_crash_during_wal_creation_leaves_no_wal_or_empty_wal() -> None:
    class PowerLossError(Exception):
        pass

    operations = 0
    for stop_at in range(1, 100):
        disk, count = SimulatedDisk(), 0

        def lose(operation: str, name: str, stop_at: int = stop_at) -> None:
            nonlocal count
            count += 1
            if count == stop_at:
                raise PowerLossError

        disk.before = lose
        try:
            create(disk).close()
        except PowerLossError:
            for seed in range(20):
                after = disk.crash(random.Random(seed))
                if any(name.endswith(".wal") for name in after.entries):
                    with reopen(after) as log:
                        assert (log.last_index, log.metadata) == (0, METADATA)
                else:
                    create(after).close()
        else:
            operations = count
            break
    assert operations > 5


class TestSyncInAThread:
    """A sync in flight in a helper thread, blocked until the test resumes it."""

    def setup_method(self) -> None:
        self.disk = SimulatedDisk()
        self.log = create(self.disk)
        self.reached, self.resume = threading.Event(), threading.Event()
        self.failed: list[BaseException] = []
        thread = threading.current_thread()

        def hold(operation: str, name: str) -> None:
            if operation == "sync" and name != "." and threading.current_thread() is not thread:
                self.reached.set()
                assert self.resume.wait(DEADLINE_S)

        self.disk.before = hold

    def run(self, call: Callable[[], None]) -> threading.Thread:
        def guarded() -> None:
            try:
                call()
            except BaseException as error:
                self.failed.append(error)

        helper = threading.Thread(target=guarded)
        helper.start()
        return helper

    def start(self) -> threading.Thread:
        helper = self.run(self.log.sync)
        assert self.reached.wait(DEADLINE_S)
        return helper

    def finish(self, *helpers: threading.Thread) -> None:
        self.resume.set()
        for helper in helpers:
            helper.join(DEADLINE_S)
            assert not helper.is_alive()
        assert self.failed == []

    def teardown_method(self) -> None:
        self.log.close()
        assert not self.disk.open_files

    def test_appends_and_reads_continue_during_sync(self) -> None:
        self.log.append([entry(1)])
        helper = self.start()
        self.log.append([entry(2)], HardState(1, 1, 1))
        assert all_entries(self.log) == [entry(1), entry(2)]
        self.finish(helper)

    def test_records_appended_during_sync_are_not_marked_synced(self) -> None:
        """Entry 2 came while entry 1 was being synced; entry 3 was written after. Only entry 1 must be whole."""
        ends = []
        self.log.append([entry(1, size=1500)])
        ends.append(len(content(self.disk).rstrip(b"\0")))
        helper = self.start()
        self.log.append([entry(2, size=1500)])
        ends.append(len(content(self.disk).rstrip(b"\0")))
        self.finish(helper)
        self.log.append([entry(3)])
        for torn, end in enumerate(ends):
            after = deepcopy(self.disk.entries)
            disk = SimulatedDisk()
            disk.entries = after
            sector = end // 512 * 512 - 512
            content(disk)[sector : sector + 512] = bytes(512)
            if torn:
                with reopen(disk) as log:
                    assert log.torn_tail == ("0000000000000000-0000000000000001.wal", ends[0])
                    assert all_entries(log) == [entry(1, size=1500)]
            else:
                with pytest.raises(LogDamaged):
                    reopen(disk)

    def test_wal_can_roll_to_new_segment_during_sync(self) -> None:
        self.log.append([entry(1)])
        helper = self.start()
        while self.log.segment_count == 1:
            self.log.append([entry(self.log.last_index + 1)])
        self.finish(helper)
        last = self.log.last_index
        self.log.append([entry(last + 1)])
        self.log.sync()
        after = self.disk.crash(random.Random(1))
        with reopen(after) as log:
            assert log.last_index == last + 1

    def test_removal_of_released_segment_waits_for_its_sync(self) -> None:
        self.log.append([entry(1)])
        helper = self.start()
        while self.log.segment_count == 1:
            self.log.append([entry(self.log.last_index + 1)])
        self.log.append_snapshot(SnapshotRecord(self.log.last_index, 1, b""))
        while self.log.segment_count == 2:
            self.log.append([entry(self.log.last_index + 1)])
        assert len(self.log.release(self.log.snapshot.index, 1)) == 1
        remover = self.run(self.log.remove_released)
        remover.join(0.2)
        assert remover.is_alive()  # it waits for the sync to end before it closes the file
        self.finish(helper, remover)
        assert len(segment_names(self.disk)) == self.disk.open_files == 2

    def test_segment_cut_waits_for_preallocation_in_progress(self) -> None:
        helper = self.run(self.log.prepare_segment)
        assert self.reached.wait(DEADLINE_S)
        names: list[str] = []
        before = self.disk.before

        def recording_hook(operation: str, name: str) -> None:
            names.append(operation)
            if operation == "sync":  # the first thing that a cut does
                self.resume.set()
            before(operation, name)

        self.disk.before = recording_hook
        while self.log.segment_count == 1:
            self.log.append([entry(self.log.last_index + 1)])
        self.finish(helper)
        assert "create" not in names
