"""The raft process: provides `Driver` with its event loop, sockets, clock and disk threads."""

from __future__ import annotations

import asyncio
import random
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from queue import SimpleQueue
from typing import Final

from kvorum.base.runtime import malloc
from kvorum.base.runtime.cpu_pressure import CpuPressure
from kvorum.base.runtime.lifeline import Lifeline
from kvorum.base.telemetry.log import Logger
from kvorum.node import snapshot_files as snapshot_files
from kvorum.node.datadir import DataDirError
from kvorum.node.disk_state import verify_hint, write_fence
from kvorum.node.eligibility import REASONS, Action, Fence, FenceCause
from kvorum.node.links.frames import Process
from kvorum.node.links.link_zmq import Links
from kvorum.node.processes import event_loop
from kvorum.node.processes.child import THREAD_SWITCH_S, ChildContext, ListenerKind
from kvorum.node.raft import witness
from kvorum.node.raft.data_check import DataMissing, LogMismatch, StoreBehind
from kvorum.node.raft.disk_watchdog import DiskWatchdog
from kvorum.node.raft.driver import Driver
from kvorum.node.raft.hash_requests import HashRequests
from kvorum.node.raft.host import HostRuntime, HostStorage
from kvorum.node.raft.lifecycle import Lifecycle
from kvorum.node.raft.peers.identity import PeerIdentity
from kvorum.node.raft.peers.transport import PeerTransport
from kvorum.node.raft.snapshots.receiver import LogPosition, SnapshotReceiver
from kvorum.node.raft.snapshots.sender_pool import SenderPool
from kvorum.node.raft.snapshots.thread import WorkerThread
from kvorum.node.raft.start import Stopped, open_log
from kvorum.node.raft.ticker import Ticker
from kvorum.node.raft.wal.activity import DiskActivity
from kvorum.node.raft.wal.errors import LogDamaged, LogUnreadable
from kvorum.node.raft.wal.log import WriteAheadLog
from kvorum.server.http_access import HttpAccess, one_of


class LogThreads:
    """The driver's `Disk`: one thread syncs the WAL, another creates and removes segments."""

    def __init__(self, log: WriteAheadLog, loop: asyncio.AbstractEventLoop, logger: Logger) -> None:
        self._log = log
        self._loop = loop
        self._logger = logger
        # An executor's future, locks and semaphore would cost more than the hand-off itself.
        self._syncs: SimpleQueue[Callable[[BaseException | None, float], None] | None] = SimpleQueue()
        self._sync_thread = threading.Thread(target=self._run_syncs, name="wal-sync", daemon=True)
        self._sync_thread.start()
        self._housekeeping = ThreadPoolExecutor(1, "wal")

    def sync(self, done: Callable[[BaseException | None, float], None]) -> None:
        """See `Disk`. A failed sync or an exception from `done` terminates the process."""
        self._syncs.put(done)

    def _run_syncs(self) -> None:
        while (on_done := self._syncs.get()) is not None:
            error: BaseException | None = None
            started = time.monotonic()
            try:
                self._log.sync()
            except BaseException as raised:
                error = raised
            self._loop.call_soon_threadsafe(on_done, error, time.monotonic() - started)

    def run(self, work: Callable[[], None]) -> None:
        """See `Disk`. The next append detects and handles a full disk."""

        def on_finished(future: Future[None]) -> None:
            error = future.exception()
            if error is not None:
                self._logger.warn("WAL housekeeping failed", error=str(error))

        self._housekeeping.submit(work).add_done_callback(on_finished)

    def close(self) -> None:
        """Waits for the work in progress."""
        self._syncs.put(None)
        self._sync_thread.join()
        self._housekeeping.shutdown()


class SnapshotFiles:
    """The driver's `ReceivedSnapshots` on the real file system."""

    def __init__(self, receiver: SnapshotReceiver, snap_path: str) -> None:
        self._receiver = receiver
        self._snap_path = snap_path
        self._files = snapshot_files.Files()

    def mark_for_install(self, index: int) -> None:
        self._receiver.mark_for_install(index)

    def reject(self, index: int) -> None:
        self._receiver.reject(index)

    def is_install_pending(self) -> bool:
        return snapshot_files.pending_snapshot_index(self._snap_path, self._files) is not None

    def remove(self, path: str) -> None:
        self._files.remove_tree(path)


class RaftProcess:
    def __init__(
        self,
        child: ChildContext,
        links: Links,
        log: WriteAheadLog,
        logger: Logger,
        fail: event_loop.Fail,
        watchdog: DiskWatchdog,
        witness_start: witness.StartingPoint | None = None,
    ) -> None:
        loop = self._loop = asyncio.get_running_loop()
        self.links = links
        self._child = child
        self._log = log
        self._logger = logger
        self._fail = fail
        self._threads = LogThreads(log, loop, logger)
        self._interval_s = child.config.heartbeat_interval_s
        identity = PeerIdentity(child.cluster_id, child.member_id)
        tls = child.config.peer_tls
        self._snapshot_thread = WorkerThread(loop, "snapshot")
        self._receiver = SnapshotReceiver(
            identity=identity,
            snap_path=child.config.snap_path,
            removed=lambda: self._transport.removed,
            log_position=lambda: LogPosition(*self.driver.term_and_commit),
            on_received=lambda message: self.driver.on_snapshot_received(message),
            on_disk_full=lambda: self.driver.on_snapshot_too_large(),
            run_in_thread=self._snapshot_thread,
            now=time.monotonic,
            logger=logger,
        )
        self._senders = SenderPool(
            identity=identity,
            tls=tls,
            urls=lambda member: self._transport.urls_of(member),
            on_sent=lambda member, ok: self.driver.on_snapshot_sent(member, ok),
            log=child.config.log,
            logger=logger,
        )
        streams = links if witness_start is None else witness.NoLinks()
        self._hash_requests = HashRequests(streams)
        v2_stats = None
        if child.config.enable_v2:
            from kvorum.node.raft.peers.v2_stats import V2Stats

            v2_stats = V2Stats(time.monotonic, time.time_ns())
        self._join = join = None
        if child.config.join is not None:
            from kvorum.node.join.service import JoinService

            self._join = join = JoinService(child, lambda: self.driver, logger, fail)
        self._transport = PeerTransport(
            identity=identity,
            listeners=[listener for listener in child.listeners if listener.serves is ListenerKind.PEERS],
            tls=tls,
            members=lambda: self.driver.membership.members(),
            cluster_version=lambda: self.driver.membership.cluster_version,
            logger=logger,
            store_format=lambda: self.driver.membership.store_format,
            quota_use=lambda: self.driver.quota_use,
            request_hash=self._hash_requests.request_hash if witness_start is None else None,
            routes=self._receiver.routes,
            unary_routes=join.unary if join else None,
            send_snapshot=self._senders.send,
            extra_metrics=(self._receiver.metrics, self._senders.metrics),
            v2_stats=v2_stats,
            membership_index=lambda: self.driver.membership_index,
            advertised_urls=tuple(map(str, child.config.initial_advertise_peer_urls)),
            http_access=HttpAccess(hosts=child.config.host_whitelist, is_own_host=one_of(child.config.own_hosts)),
        )
        snapshots = SnapshotFiles(self._receiver, child.config.snap_path)
        cpu = CpuPressure(time.monotonic)
        self.driver = Driver(
            member_id=child.member_id,
            incarnation=child.incarnation,
            config=child.config,
            remotes=dict(child.initial_peers),
            links=streams,
            indexes=child.indexes,
            transport=self._transport,
            storage=HostStorage(log, self._threads, snapshots, watchdog.stall_error),
            runtime=HostRuntime(
                time.monotonic, random.Random(), logger, loop.call_soon, loop.call_later, cpu.is_high, time.time
            ),
            lifecycle=Lifecycle(
                child.lifeline.report_finished,
                child.lifeline.request_restart,
                self._fence,
                child.lifeline.report_other_address,
            ),
            v2_report=v2_stats.report if v2_stats else None,
            join_host=join.host if join else None,
        )
        loop.create_task(self._transport.start(self.driver)).add_done_callback(self._on_started)
        self._ticker = Ticker(
            self._interval_s, loop.time, loop.call_later, self._tick_driver, self.driver.on_heartbeat_late
        )
        self._is_starting = witness_start is None
        self._report_if_ready()
        if witness_start is not None:
            assert join is not None
            join.reject_clients()
            self.driver.start_as_witness(witness_start, child.verdict.reason)

    def _report_if_ready(self) -> None:
        """An operator takes readiness as permission to stop the next member, so a joining one must be a voter first."""
        if self._is_starting and (self._join is None or self.driver.has_joined):
            self._is_starting = False
            self._child.lifeline.report_ready()

    def _fence(self, cause: FenceCause) -> None:
        try:
            write_fence(self._child.config.data_dir, Fence(cause, self._child.member_id))
        except DataDirError as error:  # a new generation would vote again
            self._child.lifeline.report_fatal(f"{REASONS[cause]}; do not start it with this data again ({error})")
            raise

    def _on_started(self, task: asyncio.Task[None]) -> None:
        error = task.exception()
        if error is not None:
            self._fail(error)

    def on_control(self, queued: bool) -> bool:
        self._ticker.resume()
        self.driver.on_control(self.links.receive_control(queued=queued))
        if self._is_starting:
            self._report_if_ready()
        return False

    def on_data(self, queued: bool) -> bool:
        self._ticker.resume()
        driver, links = self.driver, self.links
        frames = self._hash_requests.consume_replies(links.receive(queued=queued))
        if frames:
            driver.on_data(frames)
            if driver.awaits_replies and (frames := self._hash_requests.consume_replies(links.receive(queued=False))):
                driver.on_data(frames)
        return links.has_more_data

    def tick(self) -> None:
        """See Shell. The driver has a timer of its own, unless it is idle."""
        self._receiver.tick()
        self._ticker.tick_if_paused()

    def _tick_driver(self) -> bool:
        """Returns whether the driver needs its next tick after a heartbeat interval."""
        self._child.indexes.wal_end = self._log.synced_end
        try:
            self.driver.tick()
        except BaseException as error:
            self._fail(error)
        return self.driver.needs_frequent_ticks

    async def stop(self) -> None:
        """Transfers leadership, then releases all resources. Acknowledged entries are already durable."""
        self.driver.transfer_leadership()
        is_transferring = self.driver.is_transferring_leadership
        deadline = self._loop.time() + self._child.config.election_timeout_s
        while self.driver.is_transferring_leadership and self._loop.time() < deadline:
            await asyncio.sleep(TRANSFER_POLL_S)
        if is_transferring:  # followers may still have proposals in flight to this member, which forwards them
            await asyncio.sleep(self._interval_s)
        self._ticker.stop()
        self._senders.close()
        if self._join is not None:
            await self._join.close()
        await self._transport.close()
        self._snapshot_thread.close()
        self._threads.close()
        self._log.close()


TRANSFER_POLL_S: Final = 0.005


def main(child: ChildContext) -> None:
    sys.setswitchinterval(THREAD_SWITCH_S)
    malloc.tune_malloc()  # a batch of 1 MiB to a member costs 0.4 ms instead of 1.8
    activity = DiskActivity()
    # Neither a logger nor a lifeline is thread-safe, so the watchdog has its own.
    watchdog = DiskWatchdog(activity, Logger.open(child.config.log), Lifeline(child.lifeline.fileno()).heartbeat)
    with watchdog.running():
        _run(child, activity, watchdog)


def _run(child: ChildContext, activity: DiskActivity, watchdog: DiskWatchdog) -> None:
    logger = Logger.open(child.config.log)
    try:
        log = open_log(child, logger, activity)
    except Stopped:
        return
    except (LogDamaged, LogMismatch) as error:
        if child.config.join and isinstance(error, LogDamaged | DataMissing) and not isinstance(error, LogUnreadable):
            child.lifeline.report_damage(str(error), in_store=isinstance(error, StoreBehind))
        else:
            child.lifeline.report_fatal(f"{error}; {verify_hint(child.config)}")
        raise
    snapshot_files.recover_snapshots(child.config.snap_path, log.snapshot.index, snapshot_files.Files())
    witness_start = None
    if child.verdict.action is Action.WITNESS:
        from kvorum.node.join.files import JoinFiles

        witness_start = witness.starting_point(JoinFiles(child.config).load_membership(), log, child.member_id)
        if witness_start is None:  # it waits for its repair without a vote
            child.lifeline.report_damage(child.verdict.reason)
            return

    def build(fail: event_loop.Fail) -> RaftProcess:
        fronts = [Process.FRONT + i for i in range(child.config.front_workers)]
        links = Links(
            child.run_dir,
            Process.RAFT,
            [] if witness_start else [Process.APPLY, *fronts],
            child.buffers,
            zeromq_only=child.config.zeromq_only,
        )
        return RaftProcess(child, links, log, logger, fail, watchdog, witness_start)

    event_loop.run(child, build)
