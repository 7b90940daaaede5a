"""Snapshots over real connections: cut, corrupted, slow, and sent by subprocesses."""

import asyncio
import functools
import os
import signal
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import cast

import pytest

from kvorum.base.net.self_signed import write_certificate
from kvorum.base.wire.client import Channel
from kvorum.node.raft.core import Message
from kvorum.node.raft.peers.channel import peer_channel
from kvorum.node.raft.peers.identity import PeerIdentity
from kvorum.node.raft.peers.incoming import PEER_SERVER_LIMITS
from kvorum.node.raft.snapshots import sender as sender_module
from kvorum.node.raft.snapshots import sender_pool as sending_module
from kvorum.node.raft.snapshots import transfer
from kvorum.node.raft.snapshots.receiver import QUEUE_BYTES
from kvorum.node.raft.snapshots.sender import SNAPSHOT_CLIENT_LIMITS, SendFailed, SnapshotUpload
from kvorum.node.raft.snapshots.sender_pool import BACKOFF, PROCESSES_MAX
from kvorum.node.raft.snapshots.transfer import CHUNK_BYTES, encode_position
from tests.node.apply.fakes import LogCapture
from tests.node.raft.peers.certificates import NO_TLS
from tests.node.raft.peers.members import run
from tests.node.raft.snapshots.harness import Follower, SenderPoolUnderTest
from tests.node.raft.snapshots.snapshots import (
    CLUSTER,
    FOLLOWER,
    INDEX,
    LEADER,
    TERM,
    contents,
    encoded,
    make_checkpoint,
    snap,
)
from tests.waiting import poll_until

pytestmark = [pytest.mark.live, pytest.mark.slow]

MIB = 1 << 20
MARK = b"this mark is somewhere in the middle of the largest of the files"


class Leader:
    """Sends one snapshot from this process."""

    def __init__(self, follower: Follower, checkpoint: Path, message: Message | None = None) -> None:
        self.log = LogCapture()

        def dial() -> Channel:
            return peer_channel(follower.proxy.url, None, SNAPSHOT_CLIENT_LIMITS)

        metadata = PeerIdentity(CLUSTER, LEADER).metadata(FOLLOWER)
        self.upload = SnapshotUpload(str(checkpoint), encoded(message or snap()), [dial], metadata, self.log.logger)


@pytest.fixture
def checkpoint(tmp_path: Path) -> Path:
    directory = make_checkpoint(tmp_path / "checkpoint", {"CURRENT": 16, "000001.sst": 9 * MIB, "000002.sst": 3 * MIB})
    with (directory / "000001.sst").open("r+b") as file:
        file.seek(5 * MIB + 1)
        file.write(MARK * 2)  # one copy may be split between two reads of the proxy
    return directory


def test_snapshot_is_sent_once_over_one_connection(tmp_path: Path, checkpoint: Path) -> None:
    async def test() -> None:
        async with Follower(tmp_path / "follower") as follower:
            leader = Leader(follower, checkpoint)
            await leader.upload.run()
            assert contents(follower.received) == contents(checkpoint)
            assert follower.under_test.received == [snap()]
            assert leader.upload.sent_bytes == leader.upload.size_bytes == 12 * MIB + 16
            assert follower.proxy.connections == 1

    run(test)


def test_cut_connection_resumes_without_resending_everything(tmp_path: Path, checkpoint: Path) -> None:
    """Only in-flight data is resent: the stream's window, and the chunk that it belongs to."""

    async def test() -> None:
        async with Follower(tmp_path / "follower") as follower:
            leader = Leader(follower, checkpoint)
            follower.proxy.cut_at = [100_000, 6 * MIB, 6 * MIB + 10_000, 9 * MIB]
            await leader.upload.run()
            assert follower.proxy.cut_at == []
            assert follower.proxy.connections == 5
            assert contents(follower.received) == contents(checkpoint)
            assert follower.under_test.received == [snap()]
            resend_bytes = PEER_SERVER_LIMITS.stream_window_bytes + CHUNK_BYTES
            assert follower.proxy.forwarded_bytes < 1.01 * leader.upload.size_bytes + 4 * resend_bytes
            assert leader.log.has("snapshot stream failed, trying again")

    run(test)


def test_chunk_corrupted_in_transit_is_resent(tmp_path: Path, checkpoint: Path) -> None:
    async def test() -> None:
        async with Follower(tmp_path / "follower") as follower:
            leader = Leader(follower, checkpoint)

            def alter(data: bytes) -> bytes:
                if MARK[:16] in data:
                    follower.proxy.alter = lambda data: data
                return data.replace(MARK[:16], b"0123456789abcdef")

            follower.proxy.alter = alter
            await leader.upload.run()
            assert follower.proxy.connections == 2
            assert contents(follower.received) == contents(checkpoint)
            assert follower.under_test.log.has("received a corrupt snapshot chunk")

    run(test)


def test_upload_fails_after_repeated_corruption(tmp_path: Path, checkpoint: Path) -> None:
    async def test() -> None:
        async with Follower(tmp_path / "follower") as follower:
            leader = Leader(follower, checkpoint)
            follower.proxy.alter = lambda data: data.replace(MARK[:16], b"0123456789abcdef")
            with pytest.raises(SendFailed, match="is corrupt"):
                await leader.upload.run()
            assert follower.proxy.connections == sender_module.MAX_CHECKSUM_FAILURES
            assert follower.under_test.received == []

    run(test)


def test_slow_receiver_disk_applies_backpressure_to_sender(tmp_path: Path, checkpoint: Path) -> None:
    """In the follower's memory is what its queue and the stream's window hold, however much is to come."""

    async def test() -> None:
        big = make_checkpoint(tmp_path / "big", {"000001.sst": 40 * MIB})
        async with Follower(tmp_path / "follower") as follower:
            leader = Leader(follower, big)
            task = asyncio.create_task(leader.upload.run())
            await poll_until(lambda: follower.under_test.names() != [] and follower.receiving.exists())
            follower.disk.pause()
            limit = QUEUE_BYTES + CHUNK_BYTES + PEER_SERVER_LIMITS.stream_window_bytes
            settled = 0
            while settled < 20:  # until nothing more comes
                before = follower.proxy.forwarded_bytes
                await asyncio.sleep(0.01)
                settled = settled + 1 if follower.proxy.forwarded_bytes == before else 0
            assert follower.disk.waiting is not None
            assert len(follower.disk.waiting) <= QUEUE_BYTES // CHUNK_BYTES
            written = sum(path.stat().st_size for path in follower.receiving.iterdir())
            assert follower.proxy.forwarded_bytes - written < limit + 2 * MIB  # what the kernel's buffers hold
            assert not task.done()
            follower.disk.resume()
            await task
            assert contents(follower.received) == contents(big)

    run(test)


def test_rejected_snapshot_is_not_retried(tmp_path: Path, checkpoint: Path) -> None:
    async def test() -> None:
        async with Follower(tmp_path / "follower") as follower:
            leader = Leader(follower, checkpoint, snap(term=1))
            with pytest.raises(SendFailed, match="term 1, but the current term is 5"):
                await leader.upload.run()
            assert follower.proxy.connections == 1

    run(test)


def test_unneeded_snapshot_succeeds_without_sending_data(tmp_path: Path, checkpoint: Path) -> None:
    async def test() -> None:
        async with Follower(tmp_path / "follower") as follower:
            leader = Leader(follower, checkpoint, snap(index=10))
            await leader.upload.run()
            assert leader.upload.sent_bytes == 0
            assert follower.under_test.received == []

    run(test)


def test_upload_to_unreachable_member_fails_after_timeout(
    tmp_path: Path, checkpoint: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sender_module, "NO_PROGRESS_TIMEOUT_S", 1.5)  # more than one attempt, also on a busy machine

    async def test() -> None:
        async with Follower(tmp_path / "follower") as follower:
            leader = Leader(follower, checkpoint)
            follower.proxy._upstream_port = 1
            with pytest.raises(SendFailed, match=r"no progress for 1\.5 s"):
                await leader.upload.run()
            assert follower.proxy.connections > 1

    run(test)


class FailingChannel:
    """A channel to a receiver that requests all data, slowly accepts `chunks` chunks, and then disconnects."""

    def __init__(self, chunks: int) -> None:
        self._chunks = chunks
        self._sent = 0

    def stream(self, _path: str, _metadata: object) -> FailingChannel:
        return self

    async def send(self, _message: bytes) -> None:
        self._sent += 1
        if self._sent > 1:  # behind the header
            if self._sent > 1 + self._chunks:
                raise ConnectionError("gone")
            await asyncio.sleep(0.03)

    async def read(self) -> bytes:
        return encode_position(transfer.FilePosition(0, 0))

    async def close(self) -> None:
        pass


def test_time_spent_sending_data_does_not_count_toward_no_progress_timeout(
    checkpoint: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The connection breaks at once, and again after much was sent; only the third would report how much arrived."""
    monkeypatch.setattr(sender_module, "NO_PROGRESS_TIMEOUT_S", 1.0)
    channels = [FailingChannel(0), FailingChannel(40)]

    async def test() -> None:
        dial = cast(Callable[[], Channel], lambda: channels.pop(0))
        sending = SnapshotUpload(str(checkpoint), encoded(snap()), [dial], {}, LogCapture().logger)
        with pytest.raises(IndexError):  # it goes on as long as there are channels
            await sending.run()

    run(test)


def test_upload_to_member_without_url_fails(checkpoint: Path) -> None:
    async def test() -> None:
        sending = SnapshotUpload(str(checkpoint), encoded(snap()), [], {}, LogCapture().logger)
        with pytest.raises(SendFailed, match="no URL"):
            await sending.run()

    run(test)


def test_upload_to_stalled_receiver_times_out(
    tmp_path: Path, checkpoint: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sender_module, "STALL_TIMEOUT_S", 0.2)
    monkeypatch.setattr(sender_module, "NO_PROGRESS_TIMEOUT_S", 0.1)

    async def test() -> None:
        async with Follower(tmp_path / "follower") as follower:
            leader = Leader(follower, checkpoint)
            follower.disk.pause()
            with pytest.raises(SendFailed, match="the peer is not reading"):
                await leader.upload.run()

    run(test)


def test_checkpoint_truncated_during_upload_fails(tmp_path: Path, checkpoint: Path) -> None:
    async def test() -> None:
        async with Follower(tmp_path / "follower") as follower:
            leader = Leader(follower, checkpoint)
            os.truncate(checkpoint / "000002.sst", 1000)
            with pytest.raises(SendFailed, match="was truncated"):
                await leader.upload.run()

    run(test)


def test_snapshot_is_sent_by_low_priority_subprocess_and_counted(tmp_path: Path, checkpoint: Path) -> None:
    async def test() -> None:
        async with Follower(tmp_path / "follower") as follower:
            processes = SenderPoolUnderTest(follower)
            processes.pool.send(snap(), str(checkpoint))
            (pid,) = processes.pids()
            assert processes.pool.metrics()["etcd_network_snapshot_send_inflights_total"] == [[["2"], 1]]
            await poll_until(lambda: follower.receiving.exists() or bool(processes.results))
            own = os.getpriority(os.PRIO_PROCESS, 0)
            assert os.getpriority(os.PRIO_PROCESS, pid) == min(own + sender_module.NICENESS, 19) or processes.results
            await poll_until(lambda: bool(processes.results))
            assert processes.results == [(FOLLOWER, True)]
            assert contents(follower.received) == contents(checkpoint)
            assert processes.pids() == []
            metrics = processes.pool.metrics()
            assert metrics["etcd_network_snapshot_send_inflights_total"] == [[["2"], 0]]
            assert metrics["etcd_network_snapshot_send_success"] == [[["2"], 1]]
            assert metrics["etcd_network_snapshot_send_failures"] == [[["2"], 0]]
            ((_, duration),) = metrics["etcd_network_snapshot_send_total_duration_seconds"]
            assert duration["count"] == 1
            processes.pool.close()

    run(test)


def test_snapshot_is_sent_over_mutual_tls(tmp_path: Path, checkpoint: Path) -> None:
    cert, key = str(tmp_path / "cert.pem"), str(tmp_path / "key.pem")
    write_certificate(cert, key, ["127.0.0.1"], 1)
    tls = replace(
        NO_TLS,
        cert_file=cert,
        key_file=key,
        client_cert_file=cert,
        client_key_file=key,
        trusted_ca_file=cert,
        client_cert_auth=True,
    )

    async def test() -> None:
        async with Follower(tmp_path / "follower", tls) as follower:
            processes = SenderPoolUnderTest(follower, tls)
            processes.urls[FOLLOWER] = [follower.proxy.url.replace("http:", "https:")]
            processes.pool.send(snap(), str(checkpoint))
            await poll_until(lambda: bool(processes.results))
            assert processes.results == [(FOLLOWER, True)]
            assert contents(follower.received) == contents(checkpoint)
            processes.pool.close()

    run(test)


def test_killed_sender_process_reports_failure_and_next_attempt_resumes(
    tmp_path: Path, checkpoint: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sending_module, "BACKOFF", BACKOFF._replace(first_s=0.05))

    async def test() -> None:
        async with Follower(tmp_path / "follower") as follower:
            processes = SenderPoolUnderTest(follower)
            processes.pool.send(snap(), str(checkpoint))
            await poll_until(lambda: follower.receiving.exists() and follower.proxy.forwarded_bytes > MIB)
            follower.disk.pause()
            (pid,) = processes.pids()
            os.kill(pid, signal.SIGKILL)
            await poll_until(lambda: bool(processes.results))
            assert processes.results == [(FOLLOWER, False)]
            assert processes.log.has("a snapshot sender process was killed")
            await poll_until(lambda: follower.under_test.log.has("snapshot stream failed"))
            follower.disk.resume()
            before = follower.proxy.forwarded_bytes
            processes.pool.send(snap(), str(checkpoint))
            await poll_until(lambda: len(processes.results) == 2)
            assert processes.results[1] == (FOLLOWER, True)
            assert contents(follower.received) == contents(checkpoint)
            assert follower.proxy.forwarded_bytes - before < 12 * MIB
            processes.pool.close()

    run(test)


def test_retry_back_off_doubles_up_to_30_seconds() -> None:
    assert [BACKOFF.after_failures(failures) for failures in range(1, 8)] == [1, 2, 4, 8, 16, 30, 30]
    assert BACKOFF.after_failures(1000) == 30


@pytest.mark.rotating
def test_each_result_is_reported_and_success_resets_failure_streak(
    tmp_path: Path, checkpoint: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sending_module, "BACKOFF", BACKOFF._replace(first_s=0.01))

    async def test() -> None:
        async with Follower(tmp_path / "follower") as follower:
            processes = SenderPoolUnderTest(follower)
            for times, term in enumerate((1, 1, TERM, 1), 1):
                processes.pool.send(snap(INDEX + times, term=term), str(checkpoint))
                await poll_until(functools.partial(processes.has_results, times))
                if term == TERM:
                    follower.under_test.receiver.reject(INDEX + times)
            assert [ok for _, ok in processes.results] == [False, False, True, False]
            assert processes.pool._members[FOLLOWER].consecutive_failures == 1
            processes.pool.close()

    run(test)


def test_stopped_transfer_reports_no_result(tmp_path: Path, checkpoint: Path) -> None:
    async def test() -> None:
        async with Follower(tmp_path / "follower") as follower:
            processes = SenderPoolUnderTest(follower)
            processes.pool.send(snap(), str(checkpoint))
            processes.pool.stop_all()
            await poll_until(lambda: not processes.pids())
            assert processes.results == []
            processes.pool.stop(99)
            processes.pool.close()

    run(test)


def test_second_snapshot_for_same_member_supersedes_first(tmp_path: Path, checkpoint: Path) -> None:
    async def test() -> None:
        async with Follower(tmp_path / "follower") as follower:
            processes = SenderPoolUnderTest(follower)
            processes.pool.send(snap(), str(checkpoint))
            processes.pool.send(snap(INDEX + 1), str(checkpoint))
            await poll_until(lambda: bool(processes.results))
            assert processes.results == [(FOLLOWER, True)]
            assert follower.under_test.received[-1] == snap(INDEX + 1)
            await poll_until(lambda: not processes.pids())
            assert processes.results == [(FOLLOWER, True)]
            processes.pool.close()

    run(test)


def test_transfer_over_sender_process_limit_is_delayed(
    tmp_path: Path, checkpoint: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sending_module, "BACKOFF", BACKOFF._replace(first_s=0.01))

    async def test() -> None:
        async with Follower(tmp_path / "follower") as follower:
            processes = SenderPoolUnderTest(follower)
            follower.disk.pause()
            for member in range(10, 10 + PROCESSES_MAX + 1):
                processes.pool.send(snap(to=member), str(checkpoint))
            assert len(processes.pids()) == PROCESSES_MAX
            await poll_until(lambda: (10 + PROCESSES_MAX, False) in processes.results)
            assert processes.log.has("snapshot delayed by other transfers")
            processes.pool.close()
            assert processes.pids() == []

    run(test)
