"""A front process of a member: it owns client connections, and turns calls into batches for raft, apply and watch."""

from __future__ import annotations

import asyncio
import os
import random
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from math import ceil, inf
from typing import Any, Final

from kvorum import API_VERSION, errors
from kvorum.base.protocol import methods
from kvorum.base.protocol.keyspaces import ROUTES
from kvorum.base.protocol.methods import WATCH
from kvorum.base.runtime import malloc
from kvorum.base.runtime.cpu_pressure import CpuPressure
from kvorum.base.runtime.side_thread import SideThread
from kvorum.base.telemetry.log import Logger
from kvorum.base.telemetry.series import MetricValues, add_metric_values
from kvorum.base.tenancy.time_slices import TimeShare, TimeSlices
from kvorum.base.wire.exchange import Request
from kvorum.base.wire.grpc.tenant_input import TenantInput
from kvorum.base.wire.limits import GRPC_OVERHEAD_BYTES
from kvorum.base.wire.routes import RequestContext, Route
from kvorum.node.config import MetricsDetail
from kvorum.node.corruption import PeerHash
from kvorum.node.flags.gates import COMPACT_HASH_CHECK, PRIORITY_REQUEST
from kvorum.node.front.auth.enabler import AuthEnabler
from kvorum.node.front.auth.passwords import PasswordProcess, PasswordQueue
from kvorum.node.front.auth.providers import token_providers
from kvorum.node.front.console.keyspace_api import KeyspaceApi
from kvorum.node.front.console.service import ConsoleService
from kvorum.node.front.corruption_checks import (
    ALARM_RECHECK_S,
    CorruptionChecker,
    FindOutvoted,
    MajorityCheck,
    MemberHashes,
    corrupt_alarm_raiser,
    repeat_on_leader,
)
from kvorum.node.front.dispatch.calls import PendingCalls
from kvorum.node.front.dispatch.slow_log import SlowCallLog
from kvorum.node.front.grpc_latency import GrpcLatency, with_slow_log
from kvorum.node.front.handlers import Handlers
from kvorum.node.front.http.access import HttpAccess
from kvorum.node.front.http.health_checks import HealthChecks
from kvorum.node.front.http.member_probes import LocalMemberView
from kvorum.node.front.http.metrics import client_request_metrics, grpc_metrics, stream_failure_metrics
from kvorum.node.front.http.routes import ClientHttp, HttpRoutes, MetricsHttp
from kvorum.node.front.keyspaces import router
from kvorum.node.front.keyspaces.audit import OperatorLog
from kvorum.node.front.keyspaces.corruption import KeyspaceChecker
from kvorum.node.front.keyspaces.operators import OperatorAuth, may_list_keyspaces
from kvorum.node.front.keyspaces.scope import SharedServices
from kvorum.node.front.keyspaces.scopes import Scopes
from kvorum.node.front.leader_history import LeaderHistory
from kvorum.node.front.listeners import Listeners
from kvorum.node.front.member import Limits, Member
from kvorum.node.front.outages import Outages
from kvorum.node.front.publish import Publisher
from kvorum.node.front.services import cluster, health, lease
from kvorum.node.front.services.locks import RECIPES, ObserveStream
from kvorum.node.front.services.snapshots import SnapshotService
from kvorum.node.front.services.table import KeyspaceServices
from kvorum.node.front.watch.deliveries import Deliveries
from kvorum.node.front.watch.service import WatchService
from kvorum.node.links.frames import DEFRAGMENTING, HEADER_BYTES, LEADERSHIP, OUTVOTED, SERVING, Frame, Kind, Process
from kvorum.node.links.link_zmq import Links
from kvorum.node.links.state import StateQueries, States, state_response
from kvorum.node.processes import event_loop
from kvorum.node.processes.child import ChildContext, Listener, ListenerKind
from kvorum.node.slow_log import SlowLog
from kvorum.pb.internal_pb2 import MembershipState, Publish
from kvorum.pb.rpc_pb2 import AlarmType
from kvorum.server.json_api.gateway import JsonGateway

DRAIN_S: Final = 5.0

CLOSE_STREAMS_S: Final = 0.1

_DELIVERIES: Final = int(Kind.DELIVERIES)


class FrontProcess:
    def __init__(
        self, child: ChildContext, links: Links, logger: Logger, fail: Callable[[BaseException], None]
    ) -> None:
        loop = asyncio.get_running_loop()
        config = child.config
        self._child = child
        self.links = links
        self._logger = logger
        self._fail = fail
        self._loop = loop
        self._process_id = Process.FRONT + child.index
        self._random = random.Random()
        limits = Limits(
            max_request_bytes=config.max_request_bytes,
            max_txn_ops=config.max_txn_ops,
            min_lease_ttl_s=ceil(1.5 * config.election_timeout_s),
            request_timeout_s=config.request_timeout_s,
        )
        self._leader_history = LeaderHistory(child.member_id, config.election_timeout_s)
        self._leader_change_term = 0
        request_context = RequestContext()
        self.calls = PendingCalls(
            origin=self._process_id,
            member=child.member_id,
            incarnation=child.incarnation,
            send=links.send,
            indexes=child.indexes,
            call_soon=loop.call_soon,
            call_later=loop.call_later,
            now=time.monotonic,
            timeout_s=limits.request_timeout_s,
            timeout_error=self._leader_history.timeout_error,
            slow_calls=SlowCallLog(SlowLog(logger.warn, config.warning_unary_request_duration_s)),
            request_context=request_context,
            flush=self._flush,
            yield_cpu=os.sched_yield,
            is_cpu_short=CpuPressure(time.monotonic).is_high,
        )
        self._time_slices = TimeSlices(loop.call_soon, time.monotonic)
        self.states = StateQueries(links.send_control, loop.call_later)
        self.member = Member(child.member_id, child.cluster_id, limits, self.calls)
        self._outages = Outages(lambda: bool(self.member.leader), time.monotonic, loop.call_later)
        self.member.had_outage = self._outages.is_recent
        member = self.member
        member.hold_renewal = lease.RenewalBatch(loop.call_later).add
        new_deliveries = partial(
            Deliveries,
            call_soon=loop.call_soon,
            call_later=loop.call_later,
            now=loop.time,
            random=self._random.random,
            progress_interval_s=config.watch_progress_notify_interval_s,
        )
        self.deliveries = new_deliveries(member, send=links.send)
        self.watches = WatchService(self.deliveries)
        self._side_thread = SideThread(loop)
        request_backup = partial(links.send_control, Process.APPLY, Kind.BACKUP_REQUEST)
        self._snapshots = SnapshotService(member, request_backup, self._side_thread.run)
        member.client_cert_auth = config.client_tls is not None and config.client_tls.client_cert_auth
        new_tokens = token_providers(config.auth_tokens, loop.call_later, self._side_thread.run)
        tokens = member.tokens = new_tokens(self.calls, "")
        self._password_process = PasswordProcess(loop.add_reader, loop.remove_reader)
        passwords = self._password_process.passwords = PasswordQueue(config.bcrypt_cost, self._password_process)
        self._health = health.Health()
        self._is_defragmenting = False
        self.calls.on_rejection_change = self._on_rejection_change
        services = KeyspaceServices(
            member,
            tokens,
            self.watches,
            self.states,
            self._snapshots,
            lambda: passwords,
            self._random_lease_id,
            prioritises_revokes=PRIORITY_REQUEST in config.feature_gates,
        )
        cluster_methods = cluster.unary_handlers(
            member, max_learners=config.max_learners, unix_s=time.time, has_join=config.join is not None
        )
        unary = {**services.unary_handlers(), **cluster_methods, **health.unary_handlers(self._health)}
        multi_step = {path: unary[path] for path in (methods.AUTHENTICATE, *RECIPES)}
        unary.update(with_slow_log(self.calls.slow_calls, time.monotonic, multi_step))
        streams = {**services.stream_openers(), health.WATCH: health.watch_opener(member, self._health)}
        operator_auth = OperatorAuth(member, loop.call_later)
        audit = OperatorLog(operator_auth, logger)
        unary.update(audit.wrap_creation(unary))
        auditor = self._auditor = None
        if config.audit is not None:
            from kvorum.node.front.audit import MemberAuditor
            from kvorum.server.audit.log import open_audit_log  # these are loaded only with the flag

            log = open_audit_log(config.audit, "member", config.name, logger)
            auditor = self._auditor = MemberAuditor(log, member, operator_auth)
        shared = SharedServices(
            member,
            self.calls,
            self.states,
            passwords,
            self._snapshots,
            new_tokens,
            new_deliveries,
            self._random_lease_id,
            self._time_slices,
            audit,
            auditor,
        )
        self._scopes = Scopes(shared, links.send, loop.call_soon, loop.call_later)
        named = router.KeyspaceRouter(member, self._scopes, operator_auth)
        handlers = Handlers(
            unary,
            streams,
            named_unary=dict.fromkeys(router.UNARY, named.handle_unary),
            named_streams=dict.fromkeys(router.STREAMS, named.open_stream),
        )
        if auditor is not None:
            auditor.name_of = self._scopes.name_of
            handlers = handlers.wrapped(auditor.wrap_unary, auditor.wrap_streams)
        console_handlers = handlers.named_unary, handlers.named_streams[WATCH]
        self._grpc_latency = None
        if config.metrics is MetricsDetail.EXTENSIVE:
            self._grpc_latency = GrpcLatency(time.monotonic)
            handlers = handlers.wrapped(self._grpc_latency.timed)
        self._traces = None
        if config.tracing is not None:
            from kvorum.node.front.tracing.traces import Traces, new_exporter  # optional, and slow to import

            self._traces = Traces(config.tracing, new_exporter(config.tracing, logger))
            handlers = handlers.wrapped(self._traces.wrap_unary, self._traces.wrap_streams)
        self._view = LocalMemberView(child, member, self.states)
        checks = HealthChecks(self._view, loop.call_later, limits.request_timeout_s)
        self._http_routes = HttpRoutes(
            self._view, checks, self._side_thread.run, partial(may_list_keyspaces, member), self._view.tls_files()
        )
        console = None
        if config.enable_console and config.enable_grpc_gateway:
            console = ConsoleService(config, member, self._view, loop.call_later)
            handlers.unary.update(console.unary)
        self._v2 = None
        serve_v2: Callable[[Request], None] | None = None
        if config.enable_v2:
            from kvorum.node.front.v2.routes import V2Routes

            self._v2 = V2Routes(
                config, member, passwords.for_keyspace(), cluster_methods, self.states, time.time_ns, request_context
            )
            self.calls.on_v2_event = self._v2.watches.on_event
            serve_v2 = self._v2.serve
            if auditor is not None:
                from kvorum.node.front.v2.audit import with_audit

                serve_v2 = with_audit(auditor.log, self._v2.calls, serve_v2)
        self._gateway = gateway = None
        if config.enable_grpc_gateway:
            new_gateway = partial(
                JsonGateway,
                call_later=loop.call_later,
                run_in_thread=self._side_thread.run,
                message_bytes=config.max_request_bytes + GRPC_OVERHEAD_BYTES,
                uses_cert_auth=lambda: member.client_cert_auth and self.calls.auth_enabled,
            )
            self._gateway = gateway = new_gateway(unary=handlers.unary, streams=handlers.streams)
            if console is not None:
                console.pages.json_api = gateway.dispatch
                console.pages.keyspace_api = KeyspaceApi(new_gateway, *console_handlers).serve
        self._profiles = None
        serve_profiles: Callable[[Request], None] | None = None
        if config.enable_pprof:
            from kvorum.node.front.http.profiles import profile_routes, require_root

            self._profiles = profile_routes(child, logger)
            serve_profiles = partial(self._profiles.serve, authorize=partial(require_root, member))

        def http_for(listener: Listener) -> MetricsHttp | ClientHttp | None:
            if listener.serves is ListenerKind.METRICS:
                return MetricsHttp(self._http_routes)
            if listener.serves is ListenerKind.GRPC:
                return None
            access = HttpAccess(cors=config.cors, hosts=config.host_whitelist, tls=listener.is_secure)
            pages = console.pages if console else None
            return ClientHttp(access, self._http_routes, gateway, pages, serve_v2, serve_profiles)

        self._listeners = Listeners(
            child,
            logger,
            handlers,
            http_for,
            request_context,
            lambda: self.calls.has_tenants,
            lambda: bool(member.leader),
        )
        self._servers = self._listeners.servers
        attributes = Publish(
            member_id=child.member_id,
            name=config.name,
            client_urls=[str(url) for url in config.advertise_client_urls],
            version=API_VERSION,
            origin_id=int.from_bytes(os.urandom(8)),
        )
        self._member_hashes = None
        if child.index == 0 and (config.corrupt_check_time_s > 0 or COMPACT_HASH_CHECK in config.feature_gates):
            self._member_hashes = self._start_corruption_checks()
        self._auth_enabler: AuthEnabler | None = None
        self._publisher = Publisher(
            member,
            self.calls,
            attributes if child.index == 0 else None,
            on_published=self._on_published,
            on_ready=self._on_joined,
        )
        self._listen(before_ready=True)
        loop.call_later(config.election_timeout_s, self._check_leader)

    def _start_corruption_checks(self) -> MemberHashes:
        from kvorum.node.start import remote_http  # lazy: slow to import and rarely needed

        child, config = self._child, self._child.config

        def query_peer(url: str, revision: int, keyspace_id: int) -> PeerHash | str:
            return remote_http.fetch_hash(
                url, child.cluster_id, revision, config.peer_tls, config.request_timeout_s, keyspace_id
            )

        hashes = MemberHashes(self.member, self.states, query_peer, self._loop.call_soon_threadsafe, self._logger)
        raise_corrupt = corrupt_alarm_raiser(self.member, self._logger)
        majority = MajorityCheck(
            self.member,
            lambda member_id: self.links.send_control(Process.RAFT, Kind.OUTVOTED, OUTVOTED.pack(member_id)),
        )
        find_outvoted: FindOutvoted = majority.find_outvoted if config.join else lambda _local, _responses: None
        checks = CorruptionChecker(self.member, hashes, raise_corrupt, self._logger, find_outvoted)
        periodic_checks = [checks.compare_current]
        compaction_interval_s = config.compact_hash_check_time_s if COMPACT_HASH_CHECK in config.feature_gates else None
        checks.start(self._loop.call_later, config.corrupt_check_time_s, compaction_interval_s)
        for interval_s, compactions in ((config.corrupt_check_time_s, False), (compaction_interval_s or 0, True)):
            if interval_s > 0:
                named = KeyspaceChecker(
                    self.member,
                    self.calls.read,
                    hashes.peer_hashes,
                    raise_corrupt,
                    self._logger,
                    compactions=compactions,
                    find_outvoted=find_outvoted,
                )
                periodic_checks += [] if compactions else [named.check]
                repeat_on_leader(self.member, self._loop.call_later, interval_s, named.check)

        def check_if_alarmed(alarm_types: Sequence[int] | None) -> None:
            for check in periodic_checks if AlarmType.CORRUPT in (alarm_types or ()) else ():
                check()

        if config.join is not None:
            recheck = partial(self._view.fetch_alarms, check_if_alarmed)
            repeat_on_leader(self.member, self._loop.call_later, ALARM_RECHECK_S, recheck)
        return hashes

    def _random_lease_id(self) -> int:
        return self._random.getrandbits(63)

    # inputs

    def on_control(self, queued: bool) -> bool:
        for frame in self.links.receive_control(queued=queued):
            kind = frame.kind
            if kind == Kind.STATE:
                self.states.on_state(frame)
            elif kind == Kind.STATE_REQUEST:
                self.links.send_control(frame.sender, Kind.STATE, state_response(frame, self._state_report()))
            elif kind == Kind.LEADERSHIP:
                self._on_leadership(frame)
            elif kind == Kind.DEFRAGMENTING:
                (self._is_defragmenting,) = DEFRAGMENTING.unpack_from(frame.data, HEADER_BYTES)
                self._update_health()
            elif kind == Kind.BACKUP:
                self._snapshots.on_backup_result(frame.data, HEADER_BYTES)
            elif kind == Kind.MEMBERS:
                state = MembershipState.FromString(frame.data[HEADER_BYTES:])
                self._leader_history.voters = [peer.ID for peer in state.members if not peer.isLearner]
                self._publisher.on_members(state)
                self._scopes.sync_cluster_state()
                if self._v2 is not None:
                    self._v2.members.removed = state.removed
                if self._member_hashes is not None:
                    self._member_hashes.on_members(state)
            else:
                assert kind == Kind.SERVING, f"a front got a control frame of kind {kind}"
                self.calls.on_serving(*SERVING.unpack_from(frame.data, HEADER_BYTES)[1:])
                if self.calls.auth_enabled:  # clients log in again after a restart
                    self._password_process.start()
                self._publisher.on_caught_up()
        self._flush()
        return False

    def _update_health(self) -> None:
        self._health.set_serving(not self._is_defragmenting and self.calls.rejection is None)

    def _on_rejection_change(self) -> None:
        rejection = self.calls.rejection
        self._update_health()
        if self._child.index == 0:
            if rejection is None:
                self._logger.info("the keyspace is active")
            else:
                self._logger.info("rejecting client requests", reason=rejection.message)
        if rejection is not None and self._v2 is not None:
            self._v2.watches.resume_all()
        if rejection == errors.IS_RETIRED:
            self.watches.close_all(rejection)
            for stream in list(self.member.streams):
                if isinstance(stream, lease.KeepAliveStream | ObserveStream):
                    stream.stop(rejection)

    def on_data(self, queued: bool) -> bool:
        """Handles replies and watch deliveries, then flushes each connection once."""
        links = self.links
        frames = links.receive(queued=queued)
        if frames:
            for server in self._servers:
                server.defer_flush()
            for frame in frames:
                self._on_frame(frame, len(frames) == 1)
            self._flush()
            if not self.calls.in_flight:  # a client that waits may have been woken on this core: see `Batcher`
                os.sched_yield()
            for frame in frames:
                if frame.kind != _DELIVERIES:
                    links.consume(frame.sender, frame.kind, frame.end - frame.start)
        return links.has_more_data

    def _on_frame(self, frame: Frame, is_only_frame: bool) -> None:
        if frame.kind == Kind.REPLIES:
            self.calls.on_replies(frame.data)
        elif frame.kind == Kind.PIECES:
            self.calls.on_piece(frame.data)
        elif frame.kind == Kind.KEYSPACE_DELIVERIES:
            self._scopes.on_deliveries(frame.data, is_only_frame=is_only_frame)
        else:
            assert frame.kind == Kind.DELIVERIES, f"a front got a frame of kind {frame.kind}"
            consume = partial(self.links.consume, frame.sender, frame.kind, frame.end - frame.start)
            self.deliveries.on_shared_deliveries(frame.data, HEADER_BYTES, is_only_frame, consume)

    def _flush(self) -> None:
        for server in self._servers:
            server.flush()

    def tick(self) -> None:
        oldest_s = self.calls.oldest_proposal_s
        if oldest_s is not None and time.monotonic() - oldest_s > self.member.limits.request_timeout_s / 2:
            self.states.query({Process.RAFT}, self._on_raft_state)
        self.calls.tick()
        if self.calls.has_tenants and self.member.time_share is None:
            self._limit_default_keyspace()
        self._publisher.advance()
        if self._auth_enabler is not None:
            self._auth_enabler.advance()
        self._flush()

    def _limit_default_keyspace(self) -> None:
        """Makes the clients that connect directly one tenant. Proxies bound their tenants themselves."""
        self.member.time_share = TimeShare(self._time_slices)
        for server in self._servers:
            server.tenant_input = TenantInput(
                self._time_slices, lambda connection: None if connection.is_trusted else "", lambda _tenant: inf
            )

    def _on_raft_state(self, states: States) -> None:
        connected = states.get(Process.RAFT, {}).get("connected_since")
        self._leader_history.connected_since = None if connected is None else dict(connected)

    def _on_leadership(self, frame: Frame) -> None:
        term, leader, _, single_voter = LEADERSHIP.unpack_from(frame.data, HEADER_BYTES)
        if leader:
            self.member.is_changing_leader = False
        elif self.member.leader and term > self.member.term:  # with pre-vote, a timeout does not raise the term
            self.member.is_changing_leader = True
            self._loop.call_later(self._child.config.election_timeout_s, self._end_leader_change, term)
            self._leader_change_term = term
        self.member.term = term
        self.member.leader = leader
        self._outages.update()
        self._scopes.sync_cluster_state()
        self._leader_history.on_leadership(leader, time.monotonic())
        self.calls.leader_reads.on_leader(leader)
        self.calls.on_leadership(single_voter=bool(single_voter))
        self._publisher.advance()

    def _end_leader_change(self, term: int) -> None:
        if term == self._leader_change_term:
            self.member.is_changing_leader = False
            self._scopes.sync_cluster_state()

    def _check_leader(self) -> None:
        """Closes `hasleader` streams after too long without a leader (WP11)."""
        if self._leader_history.check_leaderless():
            self.watches.close_leaderless()
            for scope in self._scopes.by_number.values():
                scope.watches.close_leaderless()
            for stream in list(self.member.leader_streams):
                stream.stop(errors.NO_LEADER)
            self._flush()
        self._loop.call_later(self._child.config.election_timeout_s, self._check_leader)

    # starting and stopping

    def _on_published(self) -> None:
        self._logger.info(
            "published local member to cluster through raft",
            local_member_id=f"{self._child.member_id:x}",
            cluster_id=f"{self._child.cluster_id:x}",
        )

    def _on_joined(self) -> None:
        if self._child.index == 0:  # start scripts written for etcd 3.4 and earlier wait for this line
            version = self.member.cluster_version.rpartition(".")[0]
            self._logger.info("enabled capabilities for version", cluster_version=version)
        if self._child.config.enable_auth:
            self._auth_enabler = AuthEnabler(self.calls, self._logger, partial(self._listen, before_ready=False))
            self._auth_enabler.advance()
        else:
            self._listen(before_ready=False)

    def _listen(self, *, before_ready: bool) -> None:
        """Metrics listeners are served before the member is ready, to show what it is waiting for (HT23)."""
        listeners = [
            listener for listener in self._child.listeners if (listener.serves is ListenerKind.METRICS) is before_ready
        ]
        task = self._loop.create_task(self._listeners.open(listeners))
        task.add_done_callback(partial(self._on_listening, before_ready))

    def _on_listening(self, before_ready: bool, task: asyncio.Task[None]) -> None:
        error = task.exception()
        if error is not None:
            self._fail(error)
        elif not before_ready:
            self._child.lifeline.report_ready()

    async def stop(self) -> None:
        """Stops accepting calls, closes long-lived streams, then drains the remaining calls.

        A client whose watch fails with Unavailable resumes it at another member or after the restart. Waiting for it to
        disconnect would only slow every shutdown.
        """
        await self._listeners.stop_accepting()
        if self._profiles is not None:
            self._profiles.finish_early()
        closing = self._loop.create_task(self._close_streams())
        self._loop.call_later(DRAIN_S * 0.9, self._fail_pending_calls)
        await asyncio.gather(*(server.shutdown(DRAIN_S) for server in self._servers))
        closing.cancel()
        if self._auditor is not None:
            self.calls.fail_all()  # writes whose clients have left may still commit
            self._auditor.log.close()
        self._side_thread.close()
        if self._profiles is not None:
            self._profiles.close()
        self._password_process.close()
        if self._traces is not None:
            await self._traces.close()

    async def _close_streams(self) -> None:
        """Repeats until it is cancelled: a Lock call in flight may open its watch later."""
        while True:
            self.watches.close_all()
            for scope in self._scopes.by_number.values():
                scope.close_streams(errors.STOPPED)
            for stream in list(self.member.streams):
                stream.stop(errors.STOPPED)
            self._flush()
            await asyncio.sleep(CLOSE_STREAMS_S)

    def _fail_pending_calls(self) -> None:
        self.calls.fail_all()
        self._flush()

    def _state_report(self) -> dict[str, Any]:
        deliveries = [self.deliveries, *(scope.deliveries for scope in self._scopes.by_number.values())]
        metrics: MetricValues = {
            **self._http_routes.metrics(),
            **self.calls.admission.metrics(),
            **client_request_metrics(self.member.requests_by_version),
            **stream_failure_metrics(self.member.stream_failures),
            "etcd_server_request_duration_seconds": self.calls.request_s.snapshot(),
            "etcd_server_proposals_pending": self.calls.pending_proposals,
            "etcd_server_proposals_failed_total": self.calls.failed,
            "etcd_debugging_mvcc_watch_stream_total": sum(len(item.streams) for item in deliveries),
            "etcd_debugging_mvcc_watcher_total": sum(item.watches for item in deliveries),
            "etcd_debugging_mvcc_events_total": sum(item.events for item in deliveries) + self._scopes.past_events,
            "etcd_network_client_grpc_received_bytes_total": sum(s.bytes_received for s in self._servers),
            "etcd_network_client_grpc_sent_bytes_total": sum(s.bytes_sent for s in self._servers),
        }
        if self._grpc_latency is not None:
            metrics |= self._grpc_latency.metrics()
        if self._v2 is not None:
            metrics |= self._v2.metrics()
        if self._auditor is not None:
            metrics |= self._auditor.log.metrics()
        routes: list[Mapping[str, Route]] = []
        for served in (server.routes.items() for server in self._servers):
            routes.append({path: route for path, route in served if not path.startswith(ROUTES)})
            routes.append(
                {path[len(ROUTES) :]: item for path, item in served if item.started and path.startswith(ROUTES)}
            )
        if self._gateway is not None:
            metrics["etcd_network_client_grpc_received_bytes_total"] += self._gateway.traffic.received_bytes
            metrics["etcd_network_client_grpc_sent_bytes_total"] += self._gateway.traffic.sent_bytes
            routes.append(self._gateway.routes)
        for counts in routes:
            for name, value in grpc_metrics(counts).items():
                metrics[name] = add_metric_values(metrics[name], value) if name in metrics else value
        return {"metrics": metrics}


def main(child: ChildContext) -> None:
    malloc.tune_malloc()
    logger = Logger.open(child.config.log)

    def build(fail: event_loop.Fail) -> FrontProcess:
        fronts = [Process.FRONT + i for i in range(child.config.front_workers)]  # including itself, for metrics
        peers = [Process.RAFT, Process.APPLY, Process.WATCH, *fronts]
        links = Links(child.run_dir, Process.FRONT + child.index, peers, child.buffers)
        for sender, kind in (
            (Process.RAFT, Kind.REPLIES),
            (Process.APPLY, Kind.REPLIES),
            (Process.APPLY, Kind.PIECES),
            (Process.WATCH, Kind.DELIVERIES),
            (Process.WATCH, Kind.KEYSPACE_DELIVERIES),
        ):
            links.open_inlet(sender, kind)
        return FrontProcess(child, links, logger, fail)

    event_loop.run(child, build)
