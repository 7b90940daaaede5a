"""The snapshot receiver, message by message: what it accepts, what it rejects, and what remains on disk."""

from pathlib import Path

import pytest

from kvorum.errors import Code
from kvorum.node.identity import MEMBER_REMOVED
from kvorum.node.raft.core import Message
from kvorum.node.raft.peers.identity import PeerIdentity
from kvorum.node.raft.snapshots.receiver import RESUME_TIMEOUT_S, LogPosition
from kvorum.node.raft.snapshots.transfer import (
    _CHUNK,
    CHUNK_BYTES,
    CheckpointFile,
    FilePosition,
    encode_chunk,
    encode_header,
)
from kvorum.node.snapshot_files import COMMITTED, METRICS, RECEIVED, RECEIVING, snapshot_path
from tests.node.raft.snapshots.snapshots import (
    CLUSTER,
    FOLLOWER,
    INDEX,
    LEADER,
    OTHER,
    TERM,
    ReceiverUnderTest,
    contents,
    encoded,
    header_of,
    make_checkpoint,
    snap,
)
from tests.node.raft.snapshots.streams import SenderUnderTest, send_whole_snapshot


class TestCompleteTransfer:
    def test_complete_snapshot_is_stored_and_passed_to_raft(
        self, receiver: ReceiverUnderTest, checkpoint: Path
    ) -> None:
        sender = SenderUnderTest(receiver)
        sender.send(header_of(snap(), checkpoint))
        assert sender.resume_position(checkpoint) == FilePosition(1, 0), "the empty file before it has arrived"
        assert receiver.names() == [f"{INDEX:016x}{RECEIVING}"]
        sender.stream_files(checkpoint)
        sender.half_close()
        assert sender.status == (Code.OK, "")
        assert receiver.received == [snap()]
        assert receiver.names() == [f"{INDEX:016x}{RECEIVED}"]
        received = Path(snapshot_path(str(receiver.snap), INDEX, RECEIVED))
        assert contents(received) == contents(checkpoint)
        assert received.stat().st_mode & 0o777 == 0o700
        assert {path.stat().st_mode & 0o777 for path in received.iterdir()} == {0o600}

    def test_sender_gets_ok_only_after_snapshot_is_on_disk(self, receiver: ReceiverUnderTest, checkpoint: Path) -> None:
        sender = SenderUnderTest(receiver)
        sender.send(header_of(snap(), checkpoint))
        receiver.thread.runs_immediately = False
        sender.stream_files(checkpoint)
        sender.half_close()
        receiver.thread.run(len(receiver.thread.jobs) - 1)
        assert sender.status is None
        assert receiver.received == []
        receiver.thread.run()
        assert sender.code == Code.OK
        assert receiver.received == [snap()]

    def test_accepted_snapshot_is_renamed_for_install_on_restart(
        self, receiver: ReceiverUnderTest, checkpoint: Path
    ) -> None:
        send_whole_snapshot(receiver, checkpoint)
        receiver.receiver.mark_for_install(INDEX)
        assert receiver.names() == [f"{INDEX:016x}{COMMITTED}", METRICS]
        assert receiver.receiver.metrics()["etcd_server_snapshot_apply_in_progress_total"] == 1

    def test_snapshot_rejected_by_raft_is_removed_and_next_one_is_received(
        self, receiver: ReceiverUnderTest, checkpoint: Path
    ) -> None:
        send_whole_snapshot(receiver, checkpoint)
        receiver.receiver.reject(INDEX)
        assert receiver.names() == []
        send_whole_snapshot(receiver, checkpoint, snap(INDEX + 1))
        assert [message.snapshot.index for message in receiver.received if message.snapshot] == [INDEX, INDEX + 1]

    def test_snapshot_of_only_empty_files_completes_after_header(
        self, receiver: ReceiverUnderTest, tmp_path: Path
    ) -> None:
        empty = make_checkpoint(tmp_path / "empty", {"CURRENT": 0, "000001.log": 0})
        sender = SenderUnderTest(receiver)
        sender.send(header_of(snap(), empty))
        assert sender.code == Code.OK
        assert contents(Path(snapshot_path(str(receiver.snap), INDEX, RECEIVED))) == {"CURRENT": b"", "000001.log": b""}


class TestRejected:
    @pytest.mark.parametrize(
        ("message", "code", "text"),
        [
            (snap(term=TERM - 1), Code.FAILED_PRECONDITION, "term 4, but the current term is 5"),
            (snap(sender=OTHER), Code.INVALID_ARGUMENT, "from 3 to 2 in a stream from 1"),
            (snap(to=OTHER), Code.INVALID_ARGUMENT, "from 1 to 3 in a stream from 1"),
        ],
    )
    def test_snapshot_with_stale_term_or_wrong_sender_or_recipient_is_rejected(
        self, receiver: ReceiverUnderTest, checkpoint: Path, message: Message, code: Code, text: str
    ) -> None:
        sender = SenderUnderTest(receiver)
        sender.send(header_of(message, checkpoint))
        assert sender.status is not None
        assert sender.status[0] == code
        assert text in sender.status[1]
        assert receiver.names() == []
        assert receiver.log.has("rejected a snapshot")

    @pytest.mark.parametrize(
        ("metadata", "text"),
        [
            (PeerIdentity(CLUSTER + 1, LEADER).metadata(FOLLOWER), "belongs to cluster c1, not cluster c2"),
            (PeerIdentity(CLUSTER, LEADER).metadata(OTHER), "this is member 2, not member 3"),
            (PeerIdentity(CLUSTER, LEADER, "2.0.0").metadata(FOLLOWER), "uses API version"),
            (PeerIdentity(CLUSTER, OTHER).metadata(FOLLOWER), MEMBER_REMOVED),
        ],
    )
    def test_stream_with_wrong_cluster_member_or_version_or_removed_sender_is_rejected(
        self, receiver: ReceiverUnderTest, metadata: dict[str, str], text: str
    ) -> None:
        receiver.removed = {OTHER}
        sender = SenderUnderTest(receiver, metadata=metadata)
        assert sender.status is not None
        assert sender.status[0] == Code.FAILED_PRECONDITION
        assert text in sender.status[1]

    def test_snapshot_at_committed_index_is_acknowledged_without_transfer(
        self, receiver: ReceiverUnderTest, checkpoint: Path
    ) -> None:
        receiver.position = LogPosition(TERM, INDEX)
        sender = SenderUnderTest(receiver)
        sender.send(header_of(snap(), checkpoint))
        assert sender.status == (Code.OK, "")
        assert receiver.received == []
        assert receiver.names() == []

    def test_malformed_snapshot_header_is_rejected(self, receiver: ReceiverUnderTest) -> None:
        sender = SenderUnderTest(receiver)
        sender.send(b"garbage")
        assert sender.code == Code.INVALID_ARGUMENT

    def test_path_traversal_in_snapshot_file_name_is_rejected(self, receiver: ReceiverUnderTest) -> None:
        sender = SenderUnderTest(receiver)
        sender.send(encode_header(encoded(snap()), (CheckpointFile("../../db/CURRENT", 1, 1),)))
        assert sender.status == (Code.INVALID_ARGUMENT, "invalid snapshot file name '../../db/CURRENT'")
        assert receiver.names() == []

    def test_stream_closed_without_header_is_rejected(self, receiver: ReceiverUnderTest) -> None:
        sender = SenderUnderTest(receiver)
        sender.half_close()
        assert sender.code == Code.INVALID_ARGUMENT

    def test_chunk_before_resume_position_was_sent_is_rejected(
        self, receiver: ReceiverUnderTest, checkpoint: Path
    ) -> None:
        receiver.thread.runs_immediately = False
        sender = SenderUnderTest(receiver)
        sender.send(header_of(snap(), checkpoint))
        sender.send(encode_chunk(FilePosition(1, 0), b"x"))
        assert sender.status == (Code.INVALID_ARGUMENT, "unexpected snapshot data")
        receiver.thread.run()
        assert receiver.names() == []

    def test_out_of_order_chunk_is_rejected(self, receiver: ReceiverUnderTest, checkpoint: Path) -> None:
        sender = SenderUnderTest(receiver)
        sender.send(header_of(snap(), checkpoint))
        sender.send(encode_chunk(FilePosition(1, 1), b"x"))
        assert sender.code == Code.INVALID_ARGUMENT
        assert receiver.names() == []

    def test_chunk_after_last_chunk_is_rejected(self, receiver: ReceiverUnderTest, checkpoint: Path) -> None:
        sender = SenderUnderTest(receiver)
        sender.send(header_of(snap(), checkpoint))
        receiver.thread.runs_immediately = False
        sender.stream_files(checkpoint)
        sender.send(encode_chunk(FilePosition(1, 0), b"more"))
        assert sender.code == Code.INVALID_ARGUMENT
        receiver.thread.run()
        assert receiver.received == [] and receiver.names() == []

    def test_stream_closed_early_is_rejected_and_partial_files_are_removed(
        self, receiver: ReceiverUnderTest, checkpoint: Path
    ) -> None:
        sender = SenderUnderTest(receiver)
        sender.send(header_of(snap(), checkpoint))
        sender.stream_files(checkpoint, max_chunks=1)
        sender.half_close()
        assert sender.status == (Code.INVALID_ARGUMENT, "the snapshot stream closed early")
        assert receiver.names() == []
        assert receiver.received == []


class TestResumed:
    def test_broken_transfer_resumes_at_received_offset(self, receiver: ReceiverUnderTest, checkpoint: Path) -> None:
        first = SenderUnderTest(receiver)
        first.send(header_of(snap(), checkpoint))
        first.stream_files(checkpoint, max_chunks=2)
        first.lose()
        second = SenderUnderTest(receiver)
        second.send(header_of(snap(), checkpoint))
        assert second.resume_position(checkpoint) == FilePosition(1, 2 * CHUNK_BYTES)
        second.stream_files(checkpoint)
        assert second.code == Code.OK
        assert contents(Path(snapshot_path(str(receiver.snap), INDEX, RECEIVED))) == contents(checkpoint)
        assert receiver.received == [snap()]

    def test_resume_offset_includes_chunks_queued_for_disk(self, receiver: ReceiverUnderTest, checkpoint: Path) -> None:
        first = SenderUnderTest(receiver)
        first.send(header_of(snap(), checkpoint))
        receiver.thread.runs_immediately = False
        first.stream_files(checkpoint, max_chunks=2)
        first.lose()
        second = SenderUnderTest(receiver)
        second.send(header_of(snap(), checkpoint))
        assert second.resume_position(checkpoint) == FilePosition(1, 2 * CHUNK_BYTES)
        receiver.thread.runs_immediately = True
        second.stream_files(checkpoint)
        assert contents(Path(snapshot_path(str(receiver.snap), INDEX, RECEIVED))) == contents(checkpoint)

    def test_transfer_broken_before_directory_creation_resumes(
        self, receiver: ReceiverUnderTest, checkpoint: Path
    ) -> None:
        receiver.thread.runs_immediately = False
        first = SenderUnderTest(receiver)
        first.send(header_of(snap(), checkpoint))
        first.lose()
        second = SenderUnderTest(receiver)
        second.send(header_of(snap(), checkpoint))
        assert second.stream.sent == []
        receiver.thread.runs_immediately = True
        receiver.thread.run()
        second.stream_files(checkpoint)
        assert second.code == Code.OK

    def test_new_stream_for_same_snapshot_aborts_old_stream(
        self, receiver: ReceiverUnderTest, checkpoint: Path
    ) -> None:
        first = SenderUnderTest(receiver)
        first.send(header_of(snap(), checkpoint))
        first.stream_files(checkpoint, max_chunks=1)
        second = SenderUnderTest(receiver)
        second.send(header_of(snap(), checkpoint))
        assert first.code == Code.ABORTED
        second.stream_files(checkpoint)
        assert second.code == Code.OK

    @pytest.mark.parametrize("jobs_done", [0, 1, 2, 3])
    def test_transfer_broken_during_final_writes_completes_on_reconnect(
        self, receiver: ReceiverUnderTest, checkpoint: Path, jobs_done: int
    ) -> None:
        first = SenderUnderTest(receiver)
        first.send(header_of(snap(), checkpoint))
        receiver.thread.runs_immediately = False
        first.stream_files(checkpoint)
        receiver.thread.run(jobs_done)
        first.lose()
        second = SenderUnderTest(receiver)
        second.send(header_of(snap(), checkpoint))
        assert second.stream.sent == []
        receiver.thread.run()
        assert second.code == Code.OK
        assert receiver.received == [snap()]

    @pytest.mark.parametrize("decided", [False, True])
    def test_resend_of_completed_snapshot_is_acknowledged_without_duplicate(
        self, receiver: ReceiverUnderTest, checkpoint: Path, decided: bool
    ) -> None:
        send_whole_snapshot(receiver, checkpoint)
        if decided:
            receiver.receiver.mark_for_install(INDEX)
        retry = SenderUnderTest(receiver)
        retry.send(header_of(snap(), checkpoint))
        assert retry.code == Code.OK
        assert receiver.received == [snap()]

    def test_transfer_resumes_at_corrupt_chunk(self, receiver: ReceiverUnderTest, checkpoint: Path) -> None:
        first = SenderUnderTest(receiver)
        first.send(header_of(snap(), checkpoint))
        first.stream_files(checkpoint, max_chunks=1)
        damaged = bytearray(encode_chunk(FilePosition(1, CHUNK_BYTES), bytes(1000)))
        damaged[_CHUNK.size] = 1
        first.send(bytes(damaged))
        assert first.code == Code.DATA_LOSS
        assert receiver.log.has("received a corrupt snapshot chunk")
        second = SenderUnderTest(receiver)
        second.send(header_of(snap(), checkpoint))
        assert second.resume_position(checkpoint) == FilePosition(1, CHUNK_BYTES)
        second.stream_files(checkpoint)
        assert second.code == Code.OK

    def test_abandoned_partial_snapshot_is_removed_after_timeout(
        self, receiver: ReceiverUnderTest, checkpoint: Path
    ) -> None:
        sender = SenderUnderTest(receiver)
        sender.send(header_of(snap(), checkpoint))
        sender.stream_files(checkpoint, max_chunks=1)
        sender.lose()
        receiver.clock.now_s += RESUME_TIMEOUT_S
        receiver.receiver.tick()
        assert receiver.names() != []
        receiver.clock.now_s += 1
        receiver.receiver.tick()
        assert receiver.names() == []
        assert receiver.log.has("gave up receiving a snapshot")

    def test_idle_sender_times_out_with_deadline_exceeded(self, receiver: ReceiverUnderTest, checkpoint: Path) -> None:
        sender = SenderUnderTest(receiver)
        sender.send(header_of(snap(), checkpoint))
        receiver.clock.now_s += RESUME_TIMEOUT_S + 1
        receiver.receiver.tick()
        assert sender.code == Code.DEADLINE_EXCEEDED

    def test_slow_disk_does_not_count_toward_sender_timeout(
        self, receiver: ReceiverUnderTest, checkpoint: Path
    ) -> None:
        sender = SenderUnderTest(receiver)
        sender.send(header_of(snap(), checkpoint))
        receiver.thread.runs_immediately = False
        sender.stream_files(checkpoint, max_chunks=1)
        receiver.clock.now_s += 10 * RESUME_TIMEOUT_S
        receiver.receiver.tick()
        assert sender.status is None
        receiver.thread.run()
        receiver.receiver.tick()
        assert sender.status is None
        receiver.clock.now_s += RESUME_TIMEOUT_S + 1
        receiver.receiver.tick()
        assert sender.code == Code.DEADLINE_EXCEEDED

    @pytest.mark.parametrize(
        ("position", "status"),
        [
            (LogPosition(TERM, INDEX), (Code.OK, "it is no longer needed")),
            (
                LogPosition(TERM + 1, 10),
                (Code.FAILED_PRECONDITION, "the snapshot has term 5, but the current term is 6"),
            ),
        ],
    )
    def test_transfer_is_aborted_when_log_catches_up_or_term_changes(
        self, receiver: ReceiverUnderTest, checkpoint: Path, position: LogPosition, status: tuple[Code, str]
    ) -> None:
        sender = SenderUnderTest(receiver)
        sender.send(header_of(snap(), checkpoint))
        sender.stream_files(checkpoint, max_chunks=1)
        receiver.receiver.tick()
        assert sender.status is None
        receiver.position = position
        receiver.receiver.tick()
        assert sender.status == status
        assert receiver.names() == []

    def test_interrupted_snapshot_is_removed_when_log_catches_up(
        self, receiver: ReceiverUnderTest, checkpoint: Path
    ) -> None:
        sender = SenderUnderTest(receiver)
        sender.send(header_of(snap(), checkpoint))
        sender.lose()
        receiver.position = LogPosition(TERM, INDEX)
        receiver.receiver.tick()
        assert receiver.names() == []

    def test_complete_snapshot_awaiting_raft_never_times_out(
        self, receiver: ReceiverUnderTest, checkpoint: Path
    ) -> None:
        send_whole_snapshot(receiver, checkpoint)
        receiver.clock.now_s += 10 * RESUME_TIMEOUT_S
        receiver.receiver.tick()
        assert receiver.names() == [f"{INDEX:016x}{RECEIVED}"]


class TestCompetingSnapshots:
    """A second snapshot comes while one is here."""

    @pytest.fixture
    def other(self, tmp_path: Path) -> Path:
        return make_checkpoint(tmp_path / "other", seed=2)

    @pytest.mark.parametrize("message", [snap(INDEX + 1), snap(term=TERM + 1), snap(INDEX - 1, term=TERM + 1)])
    def test_newer_snapshot_supersedes_transfer_in_progress(
        self, receiver: ReceiverUnderTest, checkpoint: Path, other: Path, message: Message
    ) -> None:
        first = SenderUnderTest(receiver)
        first.send(header_of(snap(), checkpoint))
        first.stream_files(checkpoint, max_chunks=1)
        second = SenderUnderTest(receiver, sender=OTHER)
        message = snap(message.snapshot.index if message.snapshot else 0, term=message.term, sender=OTHER)
        second.send(header_of(message, other))
        assert first.status == (Code.ABORTED, "superseded by another snapshot")
        second.stream_files(other)
        assert receiver.received == [message]
        assert len(receiver.names()) == 1

    def test_older_snapshot_is_rejected_during_transfer(
        self, receiver: ReceiverUnderTest, checkpoint: Path, other: Path
    ) -> None:
        first = SenderUnderTest(receiver)
        first.send(header_of(snap(), checkpoint))
        second = SenderUnderTest(receiver, sender=OTHER)
        second.send(header_of(snap(INDEX - 1, sender=OTHER), other))
        assert second.code == Code.RESOURCE_EXHAUSTED
        first.stream_files(checkpoint)
        assert first.code == Code.OK

    def test_same_index_snapshot_with_different_files_replaces_partial_one(
        self, receiver: ReceiverUnderTest, checkpoint: Path, other: Path
    ) -> None:
        """The leader has recreated its checkpoint."""
        first = SenderUnderTest(receiver)
        first.send(header_of(snap(), checkpoint))
        first.stream_files(checkpoint, max_chunks=2)
        second = SenderUnderTest(receiver)
        second.send(header_of(snap(), other))
        second.stream_files(other)
        assert contents(Path(snapshot_path(str(receiver.snap), INDEX, RECEIVED))) == contents(other)

    def test_queued_writes_of_superseded_snapshot_do_not_corrupt_new_one(
        self, receiver: ReceiverUnderTest, checkpoint: Path, other: Path
    ) -> None:
        first = SenderUnderTest(receiver)
        first.send(header_of(snap(), checkpoint))
        receiver.thread.runs_immediately = False
        first.stream_files(checkpoint, max_chunks=2)
        second = SenderUnderTest(receiver)
        second.send(header_of(snap(), other))
        receiver.thread.runs_immediately = True
        receiver.thread.run()
        second.stream_files(other)
        assert contents(Path(snapshot_path(str(receiver.snap), INDEX, RECEIVED))) == contents(other)

    def test_complete_snapshot_is_not_superseded(
        self, receiver: ReceiverUnderTest, checkpoint: Path, other: Path
    ) -> None:
        send_whole_snapshot(receiver, checkpoint)
        second = SenderUnderTest(receiver)
        second.send(header_of(snap(INDEX + 1), other))
        assert second.code == Code.RESOURCE_EXHAUSTED
        receiver.receiver.mark_for_install(INDEX)
