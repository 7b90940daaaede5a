"""The snapshot receiver and its disk: errors, backpressure, and metrics."""

import errno
import os
import shutil
from pathlib import Path

import pytest

from kvorum.errors import Code
from kvorum.node import snapshot_files
from kvorum.node.raft.snapshots.metrics import SENDERS_MAX
from kvorum.node.raft.snapshots.receiver import QUEUE_BYTES
from kvorum.node.raft.snapshots.sender import list_checkpoint_files
from kvorum.node.raft.snapshots.spool import RESERVE_BYTES
from kvorum.node.raft.snapshots.transfer import CHUNK_BYTES, FilePosition, encode_chunk, encode_header
from kvorum.node.snapshot_files import METRICS, RECEIVED, snapshot_path
from tests.node.raft.snapshots.snapshots import (
    INDEX,
    ReceiverUnderTest,
    contents,
    encoded,
    header_of,
    make_checkpoint,
    snap,
)
from tests.node.raft.snapshots.streams import SenderUnderTest, send_whole_snapshot


class TestDisk:
    def test_snapshot_is_rejected_if_disk_has_too_little_space(
        self, receiver: ReceiverUnderTest, checkpoint: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        size_bytes = sum(len(data) for data in contents(checkpoint).values())
        usage = shutil.disk_usage("/")._replace(free=size_bytes + RESERVE_BYTES - 1)
        monkeypatch.setattr(shutil, "disk_usage", lambda _path: usage)
        sender = SenderUnderTest(receiver)
        sender.send(header_of(snap(), checkpoint))
        free = size_bytes + RESERVE_BYTES - 1
        text = f"the snapshot needs {size_bytes} bytes, but the disk has {free} bytes left"
        assert sender.status == (Code.RESOURCE_EXHAUSTED, text)
        assert receiver.names() == []

    @pytest.mark.parametrize(
        ("number", "code"), [(errno.ENOSPC, Code.RESOURCE_EXHAUSTED), (errno.EDQUOT, 8), (errno.EIO, Code.INTERNAL)]
    )
    def test_write_error_fails_transfer_and_removes_partial_files(
        self,
        receiver: ReceiverUnderTest,
        checkpoint: Path,
        monkeypatch: pytest.MonkeyPatch,
        number: int,
        code: int,
    ) -> None:
        sender = SenderUnderTest(receiver)
        sender.send(header_of(snap(), checkpoint))
        sender.stream_files(checkpoint, max_chunks=1)

        def fail(*_: object) -> int:
            raise OSError(number, os.strerror(number))

        monkeypatch.setattr(os, "pwrite", fail)
        sender.stream_files(checkpoint, max_chunks=0)
        sender.send(encode_chunk(FilePosition(1, CHUNK_BYTES), bytes(10)))
        assert sender.code == code
        assert receiver.names() == []
        assert receiver.received == []
        monkeypatch.undo()
        send_whole_snapshot(receiver, checkpoint)
        assert receiver.received == [snap()]

    def test_one_failed_queued_write_fails_whole_transfer(
        self, receiver: ReceiverUnderTest, checkpoint: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """Later queued writes have no effect, even if there is space again."""
        write = os.pwrite
        writes = []

        def fail(fd: int, data: memoryview, offset: int) -> int:
            writes.append(offset)
            if len(writes) == 1:
                raise OSError(errno.ENOSPC, "full")
            return write(fd, data, offset)

        sender = SenderUnderTest(receiver)
        sender.send(header_of(snap(), checkpoint))
        receiver.thread.runs_immediately = False
        sender.stream_files(checkpoint)
        monkeypatch.setattr(os, "pwrite", fail)
        receiver.thread.run()
        assert sender.code == Code.RESOURCE_EXHAUSTED
        assert receiver.names() == []
        assert receiver.received == []

    def test_file_checksum_mismatch_fails_transfer_with_data_loss(
        self, receiver: ReceiverUnderTest, checkpoint: Path
    ) -> None:
        files = tuple(
            file._replace(checksum=file.checksum ^ 1) if file.name == "CURRENT" else file
            for file in list_checkpoint_files(str(checkpoint))
        )
        sender = SenderUnderTest(receiver)
        sender.send(encode_header(encoded(snap()), files))
        sender.stream_files(checkpoint)
        assert sender.status is not None
        assert sender.status[0] == Code.DATA_LOSS
        assert sender.status[1].startswith("CURRENT has checksum")
        assert receiver.names() == []
        assert receiver.received == []

    @pytest.mark.parametrize("step", ["sync", "rename"])
    def test_failed_final_sync_or_rename_leaves_no_snapshot_behind(
        self, receiver: ReceiverUnderTest, checkpoint: Path, monkeypatch: pytest.MonkeyPatch, step: str
    ) -> None:
        real = getattr(snapshot_files.Files, step)

        def fail(files: snapshot_files.Files, *arguments: str) -> None:
            if step == "rename":
                monkeypatch.undo()
                raise OSError(errno.EIO, "broken")
            if arguments[0] == str(receiver.snap):  # the second sync: the name is there already
                monkeypatch.undo()
                raise OSError(errno.EIO, "broken")
            real(files, *arguments)

        monkeypatch.setattr(snapshot_files.Files, step, fail)
        sender = send_whole_snapshot(receiver, checkpoint)
        assert sender.code == Code.INTERNAL
        assert receiver.received == []
        assert receiver.names() == []
        assert send_whole_snapshot(receiver, checkpoint).code == Code.OK

    def test_cleanup_failure_is_logged_and_next_transfer_succeeds(
        self, receiver: ReceiverUnderTest, checkpoint: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        sender = SenderUnderTest(receiver)
        sender.send(header_of(snap(), checkpoint))
        sender.stream_files(checkpoint, max_chunks=1)

        def fail(_files: snapshot_files.Files, _path: str) -> None:
            raise OSError(errno.EIO, "broken")

        monkeypatch.setattr(snapshot_files.Files, "remove_tree", fail)
        sender.half_close()
        assert receiver.log.has("cannot remove a snapshot; it will be removed at the next start")
        monkeypatch.undo()
        assert send_whole_snapshot(receiver, checkpoint).code == Code.OK

    def test_unexpected_exception_in_disk_thread_propagates(
        self, receiver: ReceiverUnderTest, checkpoint: Path
    ) -> None:
        sender = SenderUnderTest(receiver)
        receiver.thread.runs_immediately = False
        sender.send(header_of(snap(), checkpoint))
        _, done = receiver.thread.jobs.popleft()
        with pytest.raises(ZeroDivisionError):
            done(ZeroDivisionError())


@pytest.mark.slow
def test_chunks_queued_for_disk_are_bounded(receiver: ReceiverUnderTest, tmp_path: Path) -> None:
    big = make_checkpoint(tmp_path / "big", {"000001.sst": 6 * QUEUE_BYTES})
    sender = SenderUnderTest(receiver)
    sender.send(header_of(snap(), big))
    receiver.thread.runs_immediately = False
    sender.stream_files(big)
    assert not sender.stream.reading
    assert len(receiver.thread.jobs) == QUEUE_BYTES // CHUNK_BYTES
    receiver.thread.run(1)
    assert not sender.stream.reading, "it is read again when half is written"
    max_jobs = 0
    while receiver.thread.jobs:
        max_jobs = max(max_jobs, len(receiver.thread.jobs))
        receiver.thread.run(1)
    assert max_jobs <= QUEUE_BYTES // CHUNK_BYTES + 1
    assert sender.code == Code.OK
    assert contents(Path(snapshot_path(str(receiver.snap), INDEX, RECEIVED))) == contents(big)


def test_receive_metrics_count_inflight_failed_and_successful_transfers(
    receiver: ReceiverUnderTest, checkpoint: Path
) -> None:
    metrics = receiver.receiver.metrics
    assert metrics()["etcd_network_snapshot_receive_inflights_total"] == []
    sender = SenderUnderTest(receiver)
    sender.send(header_of(snap(), checkpoint))
    assert metrics()["etcd_network_snapshot_receive_inflights_total"] == [[["1"], 1]]
    assert metrics()["etcd_server_snapshot_apply_in_progress_total"] == 0
    sender.half_close()
    assert metrics()["etcd_network_snapshot_receive_failures"] == [[["1"], 1]]
    send_whole_snapshot(receiver, checkpoint)
    assert metrics()["etcd_network_snapshot_receive_inflights_total"] == [[["1"], 0]]
    assert metrics()["etcd_network_snapshot_receive_success"] == [[["1"], 1]]
    ((_, duration),) = metrics()["etcd_network_snapshot_receive_total_duration_seconds"]
    assert duration["count"] == 1
    assert metrics()["etcd_snap_db_save_total_duration_seconds"]["count"] == 1
    # Three empty files for the one that was given up, five and all of it for the other.
    assert metrics()["etcd_snap_db_fsync_duration_seconds"]["count"] >= 5
    assert metrics()["etcd_server_snapshot_apply_in_progress_total"] == 1


@pytest.mark.slow
def test_per_sender_receive_metrics_are_bounded(receiver: ReceiverUnderTest, checkpoint: Path) -> None:
    for member in range(100, 100 + SENDERS_MAX + 5):
        sender = SenderUnderTest(receiver, sender=member)
        sender.send(header_of(snap(sender=member), checkpoint))
        sender.half_close()
    assert len(receiver.receiver.metrics()["etcd_network_snapshot_receive_failures"]) == SENDERS_MAX


def test_receive_metrics_survive_restart_that_installs_snapshot(
    receiver: ReceiverUnderTest, checkpoint: Path, tmp_path: Path
) -> None:
    sender = SenderUnderTest(receiver)
    sender.send(header_of(snap(), checkpoint))
    sender.half_close()
    send_whole_snapshot(receiver, checkpoint)
    receiver.receiver.mark_for_install(INDEX)
    counted = receiver.receiver.metrics()
    restarted = ReceiverUnderTest(tmp_path / "follower")
    assert restarted.receiver.metrics() == counted | {"etcd_server_snapshot_apply_in_progress_total": 0}
    assert METRICS not in restarted.names()
    send_whole_snapshot(restarted, checkpoint, snap(INDEX + 1))
    metrics = restarted.receiver.metrics()
    assert metrics["etcd_network_snapshot_receive_success"] == [[["1"], 2]]
    assert metrics["etcd_network_snapshot_receive_failures"] == [[["1"], 1]]
    assert metrics["etcd_snap_db_save_total_duration_seconds"]["count"] == 2
    assert ReceiverUnderTest(tmp_path / "follower").receiver.metrics()["etcd_network_snapshot_receive_success"] == []


@pytest.mark.parametrize("content", [b"", b"\0" * 100, b"[]", b"{}", b'{"etcd_snap_db_fsync_duration_seconds": 1}'])
def test_unreadable_saved_metrics_are_discarded(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "snap").mkdir()
    (tmp_path / "snap" / METRICS).write_bytes(content)
    receiver = ReceiverUnderTest(tmp_path)
    assert receiver.receiver.metrics()["etcd_network_snapshot_receive_success"] == []
    assert receiver.names() == []


def test_failure_to_save_metrics_does_not_block_snapshot_install(receiver: ReceiverUnderTest, checkpoint: Path) -> None:
    (receiver.snap / METRICS).mkdir()
    send_whole_snapshot(receiver, checkpoint)
    receiver.receiver.mark_for_install(INDEX)
    assert snapshot_files.pending_snapshot_index(str(receiver.snap), snapshot_files.Files()) == INDEX
    assert receiver.log.has("cannot save snapshot metrics")
