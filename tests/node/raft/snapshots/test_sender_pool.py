"""Snapshots over real connections: cut, falsified, slow, and sent by processes of their own."""

import asyncio
import functools
import os
import signal
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import cast

import pytest

from kvorum.net.self_signed import write_certificate
from kvorum.node.config import PeerTls
from kvorum.node.raft.core import Message
from kvorum.node.raft.peers.channel import peer_channel
from kvorum.node.raft.peers.identity import PeerIdentity
from kvorum.node.raft.peers.incoming import PEER_SERVER_LIMITS
from kvorum.node.raft.snapshots import sender as sender_module
from kvorum.node.raft.snapshots import sender_pool as sending_module
from kvorum.node.raft.snapshots import transfer
from kvorum.node.raft.snapshots.receiver import QUEUE_BYTES, DoneCallback
from kvorum.node.raft.snapshots.sender import SNAPSHOT_CLIENT_LIMITS, SendFailed, SnapshotUpload
from kvorum.node.raft.snapshots.sender_pool import PROCESSES_MAX, SenderPool, backoff_after
from kvorum.node.raft.snapshots.thread import WorkerThread
from kvorum.node.raft.snapshots.transfer import CHUNK_BYTES, encode_position
from kvorum.node.snapshot_files import RECEIVED, RECEIVING, snapshot_path
from kvorum.telemetry.log import LogSettings
from kvorum.wire.client import Channel
from tests.node.apply.shell import Lines
from tests.node.raft.peers.certificates import NO_TLS
from tests.node.raft.peers.members import Place, TestMember, close, run, until
from tests.node.raft.snapshots.cuts import Way
from tests.node.raft.snapshots.snapshots import (
    CLUSTER,
    FOLLOWER,
    INDEX,
    LEADER,
    TERM,
    ReceiverUnderTest,
    contents,
    encoded,
    make_checkpoint,
    snap,
)

MIB = 1 << 20
MARK = b"this mark is somewhere in the middle of the largest of the files"


class Slow:
    """A thread that can be made to wait."""

    def __init__(self, thread: WorkerThread) -> None:
        self.thread = thread
        self.waiting: list[tuple[Callable[[], None], DoneCallback]] | None = None

    def __call__(self, work: Callable[[], None], done: DoneCallback) -> None:
        if self.waiting is None:
            self.thread(work, done)
        else:
            self.waiting.append((work, done))

    def stop(self) -> None:
        self.waiting = []

    def go_on(self) -> None:
        waiting, self.waiting = self.waiting or [], None
        for work, done in waiting:
            self.thread(work, done)


class Follower:
    """A member that can be sent snapshots, and the way to it."""

    def __init__(self, directory: Path, tls: PeerTls | None = None) -> None:
        self.thread = WorkerThread(asyncio.get_running_loop(), "snapshots")
        self.disk = Slow(self.thread)
        self.under_test = ReceiverUnderTest(directory, self.disk)
        where = Place.tcp("http" if tls is None else "https")
        self.way = Way(where.port)
        routes = self.under_test.receiver.routes
        self.member = TestMember(FOLLOWER, [where], cluster_id=CLUSTER, routes=routes, tls=tls)

    async def __aenter__(self) -> "Follower":
        await self.member.start()
        await self.way.open()
        return self

    async def __aexit__(self, *_: object) -> None:
        self.disk.go_on()
        await self.way.close()
        await close(self.member)
        self.thread.close()

    @property
    def received(self) -> Path:
        return Path(snapshot_path(str(self.under_test.snap), INDEX, RECEIVED))

    @property
    def receiving(self) -> Path:
        return Path(snapshot_path(str(self.under_test.snap), INDEX, RECEIVING))


class Leader:
    """Sends one snapshot from this process."""

    def __init__(self, follower: Follower, checkpoint: Path, message: Message | None = None) -> None:
        self.log = Lines()

        def dial() -> Channel:
            return peer_channel(follower.way.url, None, SNAPSHOT_CLIENT_LIMITS)

        metadata = PeerIdentity(CLUSTER, LEADER).metadata(FOLLOWER)
        self.sending = SnapshotUpload(str(checkpoint), encoded(message or snap()), [dial], metadata, self.log.logger)


@pytest.fixture
def checkpoint(tmp_path: Path) -> Path:
    made = make_checkpoint(tmp_path / "checkpoint", {"CURRENT": 16, "000001.sst": 9 * MIB, "000002.sst": 3 * MIB})
    with (made / "000001.sst").open("r+b") as file:
        file.seek(5 * MIB + 1)
        file.write(MARK)
    return made


def test_all_arrives_once(tmp_path: Path, checkpoint: Path) -> None:
    async def test() -> None:
        async with Follower(tmp_path / "follower") as follower:
            leader = Leader(follower, checkpoint)
            await leader.sending.run()
            assert contents(follower.received) == contents(checkpoint)
            assert follower.under_test.received == [snap()]
            assert leader.sending.sent_bytes == leader.sending.size_bytes == 12 * MIB + 16
            assert follower.way.connections == 1

    run(test)


def test_a_stream_that_is_cut_is_gone_on_with(tmp_path: Path, checkpoint: Path) -> None:
    """Again comes only what was under way: what the stream's window holds, and the chunk it belongs to."""

    async def test() -> None:
        async with Follower(tmp_path / "follower") as follower:
            leader = Leader(follower, checkpoint)
            follower.way.cut_at = [100_000, 6 * MIB, 6 * MIB + 10_000, 9 * MIB]
            await leader.sending.run()
            assert follower.way.cut_at == []
            assert follower.way.connections == 5
            assert contents(follower.received) == contents(checkpoint)
            assert follower.under_test.received == [snap()]
            again = PEER_SERVER_LIMITS.stream_window_bytes + CHUNK_BYTES
            assert follower.way.passed_bytes < 1.01 * leader.sending.size_bytes + 4 * again
            assert leader.log.has("snapshot stream failed, trying again")

    run(test)


def test_a_part_that_was_falsified_on_the_way_is_sent_again(tmp_path: Path, checkpoint: Path) -> None:
    async def test() -> None:
        async with Follower(tmp_path / "follower") as follower:
            leader = Leader(follower, checkpoint)

            def alter(data: bytes) -> bytes:
                if MARK[:16] in data:
                    follower.way.alter = lambda data: data
                return data.replace(MARK[:16], b"0123456789abcdef")

            follower.way.alter = alter
            await leader.sending.run()
            assert follower.way.connections == 2
            assert contents(follower.received) == contents(checkpoint)
            assert follower.under_test.log.has("received a corrupt snapshot chunk")

    run(test)


def test_a_way_that_always_falsifies_is_given_up(tmp_path: Path, checkpoint: Path) -> None:
    async def test() -> None:
        async with Follower(tmp_path / "follower") as follower:
            leader = Leader(follower, checkpoint)
            follower.way.alter = lambda data: data.replace(MARK[:16], b"0123456789abcdef")
            with pytest.raises(SendFailed, match="is corrupt"):
                await leader.sending.run()
            assert follower.way.connections == sender_module.MAX_CHECKSUM_FAILURES
            assert follower.under_test.received == []

    run(test)


def test_a_slow_disk_holds_the_sender_back(tmp_path: Path, checkpoint: Path) -> None:
    """In the follower's memory is what its queue and the stream's window hold, however much is to come."""

    async def test() -> None:
        big = make_checkpoint(tmp_path / "big", {"000001.sst": 40 * MIB})
        async with Follower(tmp_path / "follower") as follower:
            leader = Leader(follower, big)
            task = asyncio.create_task(leader.sending.run())
            await until(lambda: follower.under_test.names() != [] and follower.receiving.exists())
            follower.disk.stop()
            limit = QUEUE_BYTES + CHUNK_BYTES + PEER_SERVER_LIMITS.stream_window_bytes
            settled = 0
            while settled < 20:  # until nothing more comes
                before = follower.way.passed_bytes
                await asyncio.sleep(0.01)
                settled = settled + 1 if follower.way.passed_bytes == before else 0
            assert follower.disk.waiting is not None
            assert len(follower.disk.waiting) <= QUEUE_BYTES // CHUNK_BYTES
            written = sum(path.stat().st_size for path in follower.receiving.iterdir())
            assert follower.way.passed_bytes - written < limit + 2 * MIB  # what the kernel's buffers hold
            assert not task.done()
            follower.disk.go_on()
            await task
            assert contents(follower.received) == contents(big)

    run(test)


def test_a_refusal_is_the_last_word(tmp_path: Path, checkpoint: Path) -> None:
    async def test() -> None:
        async with Follower(tmp_path / "follower") as follower:
            leader = Leader(follower, checkpoint, snap(term=1))
            with pytest.raises(SendFailed, match="term 1, but the current term is 5"):
                await leader.sending.run()
            assert follower.way.connections == 1

    run(test)


def test_one_that_is_not_needed_is_sent_at_once(tmp_path: Path, checkpoint: Path) -> None:
    async def test() -> None:
        async with Follower(tmp_path / "follower") as follower:
            leader = Leader(follower, checkpoint, snap(index=10))
            await leader.sending.run()
            assert leader.sending.sent_bytes == 0
            assert follower.under_test.received == []

    run(test)


def test_nobody_there_is_given_up_after_a_while(
    tmp_path: Path, checkpoint: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sender_module, "NO_PROGRESS_TIMEOUT_S", 0.3)

    async def test() -> None:
        async with Follower(tmp_path / "follower") as follower:
            leader = Leader(follower, checkpoint)
            follower.way._to = 1
            with pytest.raises(SendFailed, match=r"no progress for 0\.3 s"):
                await leader.sending.run()
            assert follower.way.connections > 1

    run(test)


class Loser:
    """A channel to a receiver that asks for the data from its beginning, takes `chunks` in their time, and is gone."""

    def __init__(self, chunks: int) -> None:
        self._chunks = chunks
        self._sent = 0

    def stream(self, _path: str, _metadata: object) -> "Loser":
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


def test_the_time_in_which_the_receiver_took_data_is_no_standstill(
    checkpoint: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The connection breaks at once, and then again when much was sent: how much has arrived the third one says."""
    monkeypatch.setattr(sender_module, "NO_PROGRESS_TIMEOUT_S", 1.0)
    channels = [Loser(0), Loser(40)]

    async def test() -> None:
        dial = cast(Callable[[], Channel], lambda: channels.pop(0))
        sending = SnapshotUpload(str(checkpoint), encoded(snap()), [dial], {}, Lines().logger)
        with pytest.raises(IndexError):  # it goes on as long as there are channels
            await sending.run()

    run(test)


def test_a_member_without_a_url(checkpoint: Path) -> None:
    async def test() -> None:
        sending = SnapshotUpload(str(checkpoint), encoded(snap()), [], {}, Lines().logger)
        with pytest.raises(SendFailed, match="no URL"):
            await sending.run()

    run(test)


def test_a_receiver_that_says_nothing_is_not_awaited_for_ever(
    tmp_path: Path, checkpoint: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sender_module, "STALL_TIMEOUT_S", 0.2)
    monkeypatch.setattr(sender_module, "NO_PROGRESS_TIMEOUT_S", 0.1)

    async def test() -> None:
        async with Follower(tmp_path / "follower") as follower:
            leader = Leader(follower, checkpoint)
            follower.disk.stop()
            with pytest.raises(SendFailed, match="the peer is not reading"):
                await leader.sending.run()

    run(test)


def test_a_checkpoint_that_shrinks_is_an_error(tmp_path: Path, checkpoint: Path) -> None:
    async def test() -> None:
        async with Follower(tmp_path / "follower") as follower:
            leader = Leader(follower, checkpoint)
            os.truncate(checkpoint / "000002.sst", 1000)
            with pytest.raises(SendFailed, match="was truncated"):
                await leader.sending.run()

    run(test)


class Processes:
    """What raft's loop starts, and what it was told."""

    def __init__(self, follower: Follower, tls: PeerTls | None = None) -> None:
        self.told: list[tuple[int, bool]] = []
        self.log = Lines()
        self.urls = {FOLLOWER: [follower.way.url]}
        self.sending = SenderPool(
            identity=PeerIdentity(CLUSTER, LEADER),
            tls=tls,
            urls=lambda member: self.urls.get(member, [follower.way.url]),
            on_sent=lambda member, ok: self.told.append((member, ok)),
            log=LogSettings(outputs=("/dev/null",)),
            logger=self.log.logger,
        )

    def told_times(self, times: int) -> bool:
        return len(self.told) == times

    def pids(self) -> list[int]:
        return [process.pid for process in self.sending._watched if process.pid is not None]


def test_a_process_of_its_own_sends(tmp_path: Path, checkpoint: Path) -> None:
    async def test() -> None:
        async with Follower(tmp_path / "follower") as follower:
            processes = Processes(follower)
            processes.sending.send(snap(), str(checkpoint))
            (pid,) = processes.pids()
            assert processes.sending.metrics()["etcd_network_snapshot_send_inflights_total"] == [[["2"], 1]]
            await until(lambda: follower.receiving.exists() or bool(processes.told))
            own = os.getpriority(os.PRIO_PROCESS, 0)
            assert os.getpriority(os.PRIO_PROCESS, pid) == min(own + sender_module.NICENESS, 19) or processes.told
            await until(lambda: bool(processes.told))
            assert processes.told == [(FOLLOWER, True)]
            assert contents(follower.received) == contents(checkpoint)
            assert processes.pids() == []
            figures = processes.sending.metrics()
            assert figures["etcd_network_snapshot_send_inflights_total"] == [[["2"], 0]]
            assert figures["etcd_network_snapshot_send_success"] == [[["2"], 1]]
            assert figures["etcd_network_snapshot_send_failures"] == [[["2"], 0]]
            ((_, duration),) = figures["etcd_network_snapshot_send_total_duration_seconds"]
            assert duration["count"] == 1
            processes.sending.close()

    run(test)


def test_with_tls_both_show_certificates(tmp_path: Path, checkpoint: Path) -> None:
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
            processes = Processes(follower, tls)
            processes.urls[FOLLOWER] = [follower.way.url.replace("http:", "https:")]
            processes.sending.send(snap(), str(checkpoint))
            await until(lambda: bool(processes.told))
            assert processes.told == [(FOLLOWER, True)]
            assert contents(follower.received) == contents(checkpoint)
            processes.sending.close()

    run(test)


def test_a_process_that_is_killed_counts_as_failed_and_the_next_goes_on(
    tmp_path: Path, checkpoint: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sending_module, "MIN_BACKOFF_S", 0.05)

    async def test() -> None:
        async with Follower(tmp_path / "follower") as follower:
            processes = Processes(follower)
            processes.sending.send(snap(), str(checkpoint))
            await until(lambda: follower.receiving.exists() and follower.way.passed_bytes > MIB)
            follower.disk.stop()
            (pid,) = processes.pids()
            os.kill(pid, signal.SIGKILL)
            await until(lambda: bool(processes.told))
            assert processes.told == [(FOLLOWER, False)]
            assert processes.log.has("a snapshot sender process was killed")
            await until(lambda: follower.under_test.log.has("snapshot stream failed"))
            follower.disk.go_on()
            before = follower.way.passed_bytes
            processes.sending.send(snap(), str(checkpoint))
            await until(lambda: len(processes.told) == 2)
            assert processes.told[1] == (FOLLOWER, True)
            assert contents(follower.received) == contents(checkpoint)
            assert follower.way.passed_bytes - before < 12 * MIB
            processes.sending.close()

    run(test)


def test_the_pause_after_a_failure_grows_with_each_in_a_row() -> None:
    assert [backoff_after(failures) for failures in range(1, 8)] == [1, 2, 4, 8, 16, 30, 30]
    assert backoff_after(1000) == 30


def test_failures_are_told_one_by_one_and_a_success_ends_the_row(
    tmp_path: Path, checkpoint: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sending_module, "MIN_BACKOFF_S", 0.01)

    async def test() -> None:
        async with Follower(tmp_path / "follower") as follower:
            processes = Processes(follower)
            for times, term in enumerate((1, 1, TERM, 1), 1):
                processes.sending.send(snap(INDEX + times, term=term), str(checkpoint))
                await until(functools.partial(processes.told_times, times))
                if term == TERM:
                    follower.under_test.receiver.reject(INDEX + times)
            assert [ok for _, ok in processes.told] == [False, False, True, False]
            assert processes.sending._members[FOLLOWER].consecutive_failures == 1
            processes.sending.close()

    run(test)


def test_one_that_is_stopped_is_not_told_of(tmp_path: Path, checkpoint: Path) -> None:
    async def test() -> None:
        async with Follower(tmp_path / "follower") as follower:
            processes = Processes(follower)
            processes.sending.send(snap(), str(checkpoint))
            processes.sending.stop_all()
            await until(lambda: not processes.pids())
            assert processes.told == []
            processes.sending.stop(99)
            processes.sending.close()

    run(test)


def test_the_newer_of_two_for_one_member_counts(tmp_path: Path, checkpoint: Path) -> None:
    async def test() -> None:
        async with Follower(tmp_path / "follower") as follower:
            processes = Processes(follower)
            processes.sending.send(snap(), str(checkpoint))
            processes.sending.send(snap(INDEX + 1), str(checkpoint))
            await until(lambda: bool(processes.told))
            assert processes.told == [(FOLLOWER, True)]
            assert follower.under_test.received[-1] == snap(INDEX + 1)
            await until(lambda: not processes.pids())
            assert processes.told == [(FOLLOWER, True)]
            processes.sending.close()

    run(test)


def test_more_than_so_many_have_to_wait(tmp_path: Path, checkpoint: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sending_module, "MIN_BACKOFF_S", 0.01)

    async def test() -> None:
        async with Follower(tmp_path / "follower") as follower:
            processes = Processes(follower)
            follower.disk.stop()
            for member in range(10, 10 + PROCESSES_MAX + 1):
                processes.sending.send(snap(to=member), str(checkpoint))
            assert len(processes.pids()) == PROCESSES_MAX
            await until(lambda: (10 + PROCESSES_MAX, False) in processes.told)
            assert processes.log.has("snapshot delayed by other transfers")
            processes.sending.close()
            assert processes.pids() == []

    run(test)
