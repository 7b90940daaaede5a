"""A front process of a member: the listeners, threads and event loop around the `Front` core."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from kvorum.base.runtime import malloc
from kvorum.base.runtime.cpu_pressure import CpuPressure
from kvorum.base.runtime.cpus import cpu_yielder
from kvorum.base.runtime.side_thread import SideThread
from kvorum.base.telemetry.log import Logger
from kvorum.base.tenancy.time_slices import TimeSlices
from kvorum.base.wire.grpc.tenant_input import TenantInput
from kvorum.node.corruption import PeerHash
from kvorum.node.flags.gates import COMPACT_HASH_CHECK
from kvorum.node.front.auth.passwords import PasswordThreads
from kvorum.node.front.blob_files import BlobFiles
from kvorum.node.front.core import Front
from kvorum.node.front.corruption_checks import (
    ALARM_RECHECK_S,
    CorruptionChecker,
    FindOutvoted,
    MajorityCheck,
    MemberHashes,
    corrupt_alarm_raiser,
    repeat_on_leader,
)
from kvorum.node.front.features import Features
from kvorum.node.front.http.member_probes import LocalMemberView
from kvorum.node.front.keyspaces.corruption import KeyspaceChecker
from kvorum.node.front.listeners import Listeners
from kvorum.node.front.revocations import Revocations
from kvorum.node.front.runtime import FrontRuntime
from kvorum.node.links.frames import OUTVOTED, Kind, Process
from kvorum.node.links.link_zmq import Links
from kvorum.node.processes import event_loop
from kvorum.node.processes.child import ChildContext
from kvorum.pb.rpc_pb2 import AlarmType
from kvorum.server.clients.denials import DenialLog

DRAIN_S: Final = 5.0

CLOSE_STREAMS_S: Final = 0.1


class FrontProcess:
    """The Shell of the event loop, and the Transport of the core."""

    def __init__(self, child: ChildContext, links: Links, logger: Logger) -> None:
        self._child, self.links = child, links
        self._loop = loop = asyncio.get_running_loop()
        self._side_thread = SideThread(loop)
        self._disk_thread = SideThread(loop)  # a hung disk must not delay health checks and metrics
        self._passwords = PasswordThreads(child.config.bcrypt_cost, loop)
        runtime = FrontRuntime(
            now=time.monotonic,
            loop_time=loop.time,
            unix_ns=time.time_ns,
            call_soon=loop.call_soon,
            call_later=loop.call_later,
            run_in_thread=self._side_thread.run,
            blob_files=BlobFiles(self._disk_thread.run, time.monotonic),
            random=random.Random(),
            secure_random=random.SystemRandom(),
            logger=logger,
            yield_cpu=cpu_yielder(),
            is_cpu_short=CpuPressure(time.monotonic).is_high,
        )
        self._front = Front(child, links, runtime, self._passwords.queue, self)
        self._features = Features(self._front)
        self._listeners = Listeners(self._front, self._features.http_for)
        self._servers = self._listeners.servers
        self._features.clients.set_servers(self._listeners.client_servers, self._listeners.tls_context)
        config = child.config
        denials = DenialLog(runtime.logger, runtime.now, self._features.auditor)
        self._revocations = None if config.client_tls is None else Revocations(self._front, self._servers, denials)
        if child.index == 0 and (config.corrupt_check_time_s > 0 or COMPACT_HASH_CHECK in config.feature_gates):
            _start_corruption_checks(self._front, self._features.view, loop)
        # Metrics listeners are served before the member is ready, to show what it is waiting for (HT23).
        self._listeners.open(for_metrics=True)

    def on_control(self, queued: bool) -> bool:
        self._front.on_control(self.links.receive_control(queued=queued))
        return False

    def on_data(self, queued: bool) -> bool:
        if frames := self.links.receive(queued=queued):
            for server in self._servers:
                server.defer_flush()
            self._front.on_data(frames)
        return self.links.has_more_data

    def tick(self) -> None:
        self._front.tick()

    def flush(self) -> None:
        for server in self._servers:
            server.flush()

    def start_serving(self) -> None:
        if self._revocations is None:
            self._open_listeners()
        else:
            self._revocations.start(self._open_listeners)

    def _open_listeners(self) -> None:
        self._listeners.open(for_metrics=False)
        self._features.clients.serving_since = self._front.runtime.now()
        self._child.lifeline.report_ready()

    def share_input(self, time_slices: TimeSlices, has_tenants: Callable[[], bool]) -> None:
        """Shares the time for clients' input, once named keyspaces exist."""
        for server in self._servers:
            server.tenant_input = TenantInput.at_member(time_slices, has_tenants)

    async def stop(self) -> None:
        """Stops accepting calls, closes long-lived streams, then drains the remaining calls."""
        await self._listeners.stop_accepting()
        for finish in self._features.before_drain:
            finish()
        closing = self._loop.create_task(self._close_streams())
        self._loop.call_later(DRAIN_S * 0.9, self._front.fail_calls)
        await asyncio.gather(*(server.shutdown(DRAIN_S) for server in self._servers))
        closing.cancel()
        self._front.fail_calls()  # A write whose client has left may still commit, so the audit log needs its line.
        for close in self._features.after_drain:
            if (pending := close()) is not None:
                await pending
        self._side_thread.close()
        self._disk_thread.close()
        self._front.runtime.blob_files.close()
        self._passwords.close()

    async def _close_streams(self) -> None:
        """Repeats until it is cancelled: a Lock call in flight may open its watch later."""
        while True:
            self._front.close_streams()
            await asyncio.sleep(CLOSE_STREAMS_S)


def _start_corruption_checks(front: Front, view: LocalMemberView, loop: asyncio.AbstractEventLoop) -> None:
    from kvorum.node.remote import remote_http  # lazy: slow to import and rarely needed

    child, config, member, logger = front.child, front.child.config, front.member, front.runtime.logger

    def query_peer(url: str, revision: int, keyspace_id: int) -> PeerHash | str:
        return remote_http.fetch_hash(
            url, child.cluster_id, revision, config.peer_tls, config.request_timeout_s, keyspace_id
        )

    hashes = MemberHashes(member, front.shared.states, query_peer, loop.call_soon_threadsafe, logger)
    front.membership_hooks.append(hashes.on_members)
    raise_corrupt = corrupt_alarm_raiser(member, logger)
    majority = MajorityCheck(
        member,
        lambda member_id: front.links.send_control(Process.RAFT, Kind.OUTVOTED, OUTVOTED.pack(member_id)),
    )
    find_outvoted: FindOutvoted = majority.find_outvoted if config.join else lambda _local, _responses: None
    checks = CorruptionChecker(member, hashes, raise_corrupt, logger, find_outvoted)
    periodic_checks = [checks.compare_current]
    compaction_interval_s = config.compact_hash_check_time_s if COMPACT_HASH_CHECK in config.feature_gates else None
    checks.start(loop.call_later, config.corrupt_check_time_s, compaction_interval_s)
    for interval_s, compactions in ((config.corrupt_check_time_s, False), (compaction_interval_s or 0, True)):
        if interval_s > 0:
            named = KeyspaceChecker(
                member,
                front.calls.reads.read,
                hashes.peer_hashes,
                raise_corrupt,
                logger,
                compactions=compactions,
                find_outvoted=find_outvoted,
            )
            periodic_checks += [] if compactions else [named.check]
            repeat_on_leader(member, loop.call_later, interval_s, named.check)

    def check_if_alarmed(alarm_types: Sequence[int] | None) -> None:
        for check in periodic_checks if AlarmType.CORRUPT in (alarm_types or ()) else ():
            check()

    if config.join is not None:
        recheck = partial(view.fetch_alarms, check_if_alarmed)
        repeat_on_leader(member, loop.call_later, ALARM_RECHECK_S, recheck)


def main(child: ChildContext) -> None:
    malloc.tune_malloc()
    logger = Logger.open(child.config.log)
    fronts = [Process.FRONT + i for i in range(child.config.front_workers)]  # including itself, for metrics
    peers = [Process.RAFT, Process.APPLY, Process.WATCH, *fronts]
    links = Links(
        child.run_dir, Process.FRONT + child.index, peers, child.buffers, zeromq_only=child.config.zeromq_only
    )
    event_loop.run(child, lambda _fail: FrontProcess(child, links, logger))
