"""A real sender pool, and a follower that receives its snapshots."""

import asyncio
from collections.abc import Callable
from pathlib import Path

from kvorum.base.telemetry.log import LogSettings
from kvorum.node.config import PeerTls
from kvorum.node.raft.peers.identity import PeerIdentity
from kvorum.node.raft.snapshots.receiver import DoneCallback
from kvorum.node.raft.snapshots.sender_pool import SenderPool
from kvorum.node.raft.snapshots.thread import WorkerThread
from kvorum.node.snapshot_files import RECEIVED, RECEIVING, snapshot_path
from tests.node.apply.fakes import LogCapture
from tests.node.raft.peers.members import Endpoint, TestMember, close
from tests.node.raft.snapshots.faulty_proxy import FaultyProxy
from tests.node.raft.snapshots.snapshots import CLUSTER, FOLLOWER, INDEX, LEADER, ReceiverUnderTest


class PausableThread:
    """A thread that can be made to wait."""

    def __init__(self, thread: WorkerThread) -> None:
        self.thread = thread
        self.waiting: list[tuple[Callable[[], None], DoneCallback]] | None = None

    def __call__(self, work: Callable[[], None], done: DoneCallback) -> None:
        if self.waiting is None:
            self.thread(work, done)
        else:
            self.waiting.append((work, done))

    def pause(self) -> None:
        self.waiting = []

    def resume(self) -> None:
        waiting, self.waiting = self.waiting or [], None
        for work, done in waiting:
            self.thread(work, done)


class Follower:
    """A member that receives snapshots, and a proxy in front of it."""

    def __init__(self, directory: Path, tls: PeerTls | None = None) -> None:
        self.thread = WorkerThread(asyncio.get_running_loop(), "snapshots")
        self.disk = PausableThread(self.thread)
        self.under_test = ReceiverUnderTest(directory, self.disk)
        endpoint = Endpoint.tcp("http" if tls is None else "https")
        self.proxy = FaultyProxy(endpoint.port)
        routes = self.under_test.receiver.routes
        self.member = TestMember(FOLLOWER, [endpoint], cluster_id=CLUSTER, routes=routes, tls=tls)

    async def __aenter__(self) -> Follower:
        await self.member.start()
        await self.proxy.open()
        return self

    async def __aexit__(self, *_: object) -> None:
        self.disk.resume()
        await self.proxy.close()
        await close(self.member)
        self.thread.close()

    @property
    def received(self) -> Path:
        return Path(snapshot_path(str(self.under_test.snap), INDEX, RECEIVED))

    @property
    def receiving(self) -> Path:
        return Path(snapshot_path(str(self.under_test.snap), INDEX, RECEIVING))


class SenderPoolUnderTest:
    """A `SenderPool` as raft's loop starts it, and the results that it reported."""

    def __init__(self, follower: Follower, tls: PeerTls | None = None) -> None:
        self.results: list[tuple[int, bool]] = []
        self.log = LogCapture()
        self.urls = {FOLLOWER: [follower.proxy.url]}
        self.pool = SenderPool(
            identity=PeerIdentity(CLUSTER, LEADER),
            tls=tls,
            urls=lambda member: self.urls.get(member, [follower.proxy.url]),
            on_sent=lambda member, ok: self.results.append((member, ok)),
            log=LogSettings(outputs=("/dev/null",)),
            logger=self.log.logger,
        )

    def has_results(self, times: int) -> bool:
        return len(self.results) == times

    def pids(self) -> list[int]:
        return [process.pid for process in self.pool._watched if process.pid is not None]
