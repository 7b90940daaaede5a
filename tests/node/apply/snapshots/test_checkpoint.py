"""Checkpoints for followers: their contents under concurrent writes and mid-entry, and the response to raft."""

import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from kvorum.node.apply.host.checkpoint_info import CheckpointInfo, read_contents, read_in_subprocess
from kvorum.node.apply.host.checkpoint_worker import CheckpointError
from kvorum.node.apply.host.quota import RESERVE_BYTES
from kvorum.node.apply.mvcc.database import Cursor
from kvorum.node.apply.snapshots.checkpoint import Checkpoints
from kvorum.node.links.frames import CHECKPOINT
from kvorum.node.snapshot_files import OUTGOING
from kvorum.pb.internal_pb2 import MembershipState
from kvorum.pb.rpc_pb2 import HashKVRequest, HashKVResponse
from loadtest.harness.launcher import wait_until
from tests.node.apply.entries import MachineUnderTest, bootstrap_entry, frame, normal_entry
from tests.node.apply.fakes import LogCapture
from tests.node.apply.mvcc.store import finish
from tests.node.apply.snapshots.harness import puts, run_in_thread
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]


def hash_kv(machine: MachineUnderTest) -> tuple[int, int]:
    reading = machine.store.begin_hash_kv(HashKVRequest().SerializeToString())
    reply = HashKVResponse.FromString(finish(reading, 1000))
    return reply.hash, reply.hash_revision


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[MachineUnderTest]:
    opened = MachineUnderTest(tmp_path / "db")
    yield opened
    opened.close()


class CheckpointResponse:
    """A CHECKPOINT frame's payload."""

    def __init__(self, payload: bytes) -> None:
        self.number, self.index, self.term, length = CHECKPOINT.unpack_from(payload)
        end = CHECKPOINT.size + length
        self.text = payload[CHECKPOINT.size : end].decode()
        self.state = MembershipState.FromString(payload[end:])


class CheckpointsUnderTest:
    """`Checkpoints` on a state machine's database, with fakes that the test can replace."""

    def __init__(self, machine: MachineUnderTest, snap: Path) -> None:
        snap.mkdir(exist_ok=True)
        self.log = LogCapture()
        self.free_bytes = 1 << 40
        self.took: list[float] = []
        self.read: Callable[[str], CheckpointInfo] = read_contents
        self.checkpoints = Checkpoints(
            machine.database,
            str(snap),
            self.log.logger,
            run_in_thread=run_in_thread,
            read_checkpoint=lambda path: self.read(path),
            now=iter(range(1000)).__next__,
            free_bytes=lambda: self.free_bytes,
            on_duration=self.took.append,
        )

    def wait_for_response(self) -> CheckpointResponse:
        found: list[bytes] = []

        def polled() -> bool:
            payload = self.checkpoints.poll()
            if payload is not None:
                found.append(payload)
            return bool(found)

        wait_until(polled, "the checkpoint", DEADLINE_S)
        return CheckpointResponse(found[0])


def test_checkpoint_reports_index_term_path_and_members(machine: MachineUnderTest, tmp_path: Path) -> None:
    machine.execute(bootstrap_entry(), normal_entry(puts(2)), normal_entry(puts(3), term=7))
    under_test = CheckpointsUnderTest(machine, tmp_path / "snap")
    assert under_test.checkpoints.poll() is None
    under_test.checkpoints.request(4)
    assert under_test.checkpoints.is_busy
    response = under_test.wait_for_response()
    assert not under_test.checkpoints.is_busy
    assert (response.number, response.index, response.term) == (4, 3, 7)
    assert response.text == str(tmp_path / "snap" / f"{OUTGOING}4")
    assert [member.ID for member in response.state.members] == [member.ID for member in machine.membership.members()]
    assert under_test.took == [1]
    copy = MachineUnderTest(Path(response.text))
    assert hash_kv(copy) == hash_kv(machine)
    copy.close()


def test_reading_checkpoint_metadata_modifies_no_file(machine: MachineUnderTest, tmp_path: Path) -> None:
    machine.execute(bootstrap_entry(), normal_entry(puts(2)))
    path = tmp_path / "checkpoint"
    machine.database.flush()
    machine.database.checkpoint(str(path))
    before = {file.name: file.read_bytes() for file in path.iterdir()}
    contents = read_in_subprocess(str(path))
    assert (contents.index, contents.term) == (2, 2)
    assert MembershipState.FromString(contents.membership).members
    assert {file.name: file.read_bytes() for file in path.iterdir()} == before


def test_checkpoint_is_consistent_under_concurrent_writes(machine: MachineUnderTest, tmp_path: Path) -> None:
    """Every checkpoint is the store at exactly its cursor, whatever is written while it is made."""
    machine.execute(bootstrap_entry())
    under_test = CheckpointsUnderTest(machine, tmp_path / "snap")
    hashes = {1: hash_kv(machine)}
    seen = []
    for number in range(1, 4):
        under_test.checkpoints.request(number)
        payload = None
        while payload is None:
            index = machine.machine.dispatched_index + 1
            machine.execute(normal_entry(puts(index, count=20, size=4000)))
            hashes[index] = hash_kv(machine)
            payload = under_test.checkpoints.poll()
        response = CheckpointResponse(payload)
        copy = MachineUnderTest(Path(response.text))
        assert copy.machine.cursor == Cursor(response.index, 0, 2 if response.index > 1 else 1)
        assert hash_kv(copy) == hashes[response.index]
        copy.close()
        seen.append(response.index)
    assert seen == sorted(seen)
    assert len(hashes) > len(seen) + 1, "nothing was written meanwhile"


def test_checkpoint_taken_mid_entry_reports_previous_index(machine: MachineUnderTest, tmp_path: Path) -> None:
    """A member that starts from it resumes inside the next entry and ends up with the same store."""
    machine.execute(bootstrap_entry(), normal_entry(puts(2)))
    big = normal_entry(puts(3, count=200, size=1000))
    machine.machine.load_frame(frame(3, big))
    assert not machine.machine.step()
    machine.commit()
    cursor = machine.machine.cursor
    assert 0 < cursor.requests_done < 200
    under_test = CheckpointsUnderTest(machine, tmp_path / "snap")
    under_test.checkpoints.request(1)
    response = under_test.wait_for_response()
    assert (response.index, response.term) == (2, 2)
    while not machine.machine.step():
        pass
    machine.commit()
    copy = MachineUnderTest(Path(response.text))
    assert copy.store.cursor == cursor
    copy.execute(big, normal_entry(puts(4)))
    machine.execute(normal_entry(puts(4)))
    assert hash_kv(copy) == hash_kv(machine)
    copy.close()


def test_only_newest_queued_checkpoint_request_is_served(machine: MachineUnderTest, tmp_path: Path) -> None:
    machine.execute(bootstrap_entry())
    under_test = CheckpointsUnderTest(machine, tmp_path / "snap")
    resume = threading.Event()

    def read(path: str) -> CheckpointInfo:
        assert resume.wait(DEADLINE_S)
        return read_contents(path)

    under_test.read = read
    for number in (1, 2, 3):
        under_test.checkpoints.request(number)
        assert under_test.checkpoints.poll() is None
    resume.set()
    assert [under_test.wait_for_response().number for _ in range(2)] == [1, 3]
    assert not under_test.checkpoints.is_busy


def test_checkpoint_fails_without_flush_if_disk_is_nearly_full(
    machine: MachineUnderTest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine.execute(bootstrap_entry(), normal_entry(puts(2)))
    under_test = CheckpointsUnderTest(machine, tmp_path / "snap")
    under_test.free_bytes = RESERVE_BYTES
    monkeypatch.setattr(machine.database, "flush", lambda: pytest.fail("flushed"))
    under_test.checkpoints.request(1)
    response = under_test.wait_for_response()
    assert (response.number, response.index, response.term) == (1, 0, 0)
    assert response.text.startswith(f"the disk has {RESERVE_BYTES} bytes left")
    assert under_test.log.has("cannot create a snapshot for a follower")
    assert list((tmp_path / "snap").iterdir()) == []
    assert under_test.took == []


def test_unreadable_checkpoint_is_removed_and_reported(machine: MachineUnderTest, tmp_path: Path) -> None:
    machine.execute(bootstrap_entry())
    under_test = CheckpointsUnderTest(machine, tmp_path / "snap")

    def read(path: str) -> CheckpointInfo:
        (Path(path) / "CURRENT").write_text("MANIFEST-999999\n")
        return read_in_subprocess(path)

    under_test.read = read
    under_test.checkpoints.request(9)
    response = under_test.wait_for_response()
    assert (response.number, response.index) == (9, 0)
    assert "MANIFEST-999999" in response.text
    assert list((tmp_path / "snap").iterdir()) == []


def test_reading_empty_directory_raises_checkpoint_error(tmp_path: Path) -> None:
    (tmp_path / "empty").mkdir()
    with pytest.raises(CheckpointError, match="empty"):
        read_in_subprocess(str(tmp_path / "empty"))


def test_failed_checkpoint_read_leaks_no_file_descriptors(tmp_path: Path) -> None:
    before = len(list(Path("/proc/self/fd").iterdir()))
    for _ in range(2):
        with pytest.raises(CheckpointError):
            read_in_subprocess(str(tmp_path / "none"))
    assert len(list(Path("/proc/self/fd").iterdir())) <= before
