"""The core of a front: it turns calls into frames for raft, apply and watch, and their frames into responses.

It has no sockets, threads or clock of its own. `process.py` runs it in a member, and the simulator runs it unchanged.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from math import ceil
from typing import Any, Final

from kvorum import API_VERSION, errors
from kvorum.base.protocol import methods
from kvorum.base.telemetry.series import MetricValues, add_metric_values
from kvorum.base.tenancy.time_slices import TimeShare, TimeSlices
from kvorum.base.wire.admission.pool import MemoryPool
from kvorum.node.capabilities import ENABLES_AUTH, THIS_RELEASE
from kvorum.node.flags.gates import PRIORITY_REQUEST
from kvorum.node.front.auth.enabler import AuthEnabler
from kvorum.node.front.auth.passwords import PasswordQueue
from kvorum.node.front.auth.providers import token_providers
from kvorum.node.front.dispatch.calls import PendingCalls
from kvorum.node.front.dispatch.notices import Access
from kvorum.node.front.dispatch.slow_log import SlowCallLog
from kvorum.node.front.grpc_latency import with_slow_log
from kvorum.node.front.handlers import Handlers
from kvorum.node.front.http.metrics import labelled
from kvorum.node.front.initial_retention import InitialRetention
from kvorum.node.front.keyspaces import router
from kvorum.node.front.keyspaces.audit import OperatorLog
from kvorum.node.front.keyspaces.calls import KeyspaceCalls
from kvorum.node.front.keyspaces.operators import OperatorAuth
from kvorum.node.front.keyspaces.scope import SharedServices
from kvorum.node.front.keyspaces.scopes import Scopes
from kvorum.node.front.leader_history import LeaderHistory
from kvorum.node.front.member import Limits, Member
from kvorum.node.front.outages import Outages
from kvorum.node.front.publish import Publisher
from kvorum.node.front.revision_raise import RevisionRaise
from kvorum.node.front.runtime import FrontRuntime, Transport
from kvorum.node.front.services import cluster, health, lease, table
from kvorum.node.front.services.locks import RECIPES, ObserveStream
from kvorum.node.front.services.snapshots import SnapshotService
from kvorum.node.front.v2_index import InitialV2Index
from kvorum.node.links.frames import (
    DEFRAGMENTING,
    HEADER_BYTES,
    LEADERSHIP,
    SERVING,
    STATE_REQUEST,
    Frame,
    Kind,
    Process,
)
from kvorum.node.links.link import Streams
from kvorum.node.links.state import StateQueries, States, state_response
from kvorum.node.processes.child import ChildContext
from kvorum.node.slow_log import SlowLog
from kvorum.pb.internal_pb2 import MembershipState, Publish
from kvorum.server.clients.renewals import Renewals

_INLETS: Final = (
    (Process.RAFT, Kind.REPLIES),
    (Process.APPLY, Kind.REPLIES),
    (Process.APPLY, Kind.PIECES),
    (Process.WATCH, Kind.DELIVERIES),
)
_REPLIES: Final = int(Kind.REPLIES)
_DELIVERIES: Final = int(Kind.DELIVERIES)


class Front:
    """A transport passes calls to `handlers`, and the event loop calls `on_control`, `on_data` and `tick`.

    Optional features (`features.py`) wrap the handlers, and append to the three lists of hooks.
    """

    def __init__(
        self, child: ChildContext, links: Streams, runtime: FrontRuntime, passwords: PasswordQueue, transport: Transport
    ) -> None:
        config = child.config
        self.child, self.links, self.runtime, self._transport = child, links, runtime, transport
        self.metric_sources: list[Callable[[], MetricValues]] = [self._metrics]
        self.membership_hooks: list[Callable[[MembershipState], None]] = []
        self.auth_enabled_hooks: list[Callable[[], None]] = []
        self.rejection_hooks: list[Callable[[], None]] = []
        """They run when the default keyspace begins to reject clients."""
        self.on_client_query: Callable[[bytes, Callable[[dict[str, Any]], None]], None]
        """Set by `ClientsService`, which also sends these queries."""
        self._leader_history = LeaderHistory(child.member_id, config.election_timeout_s)
        self._leader_change_term = 0
        self._outages = Outages(runtime.now)
        self._health = health.Health()
        self._is_defragmenting = False
        self._members = MembershipState()
        self._start_step: RevisionRaise | InitialV2Index | InitialRetention | AuthEnabler | None = None
        self.pool = MemoryPool(runtime.call_later, runtime.now)
        self.calls = self._new_calls()
        self.member = self._new_member()
        """The default keyspace's view of the member."""
        self.shared = SharedServices(
            config,
            runtime,
            StateQueries(links.send_control, runtime.call_later),
            passwords,
            SnapshotService(partial(links.send_control, Process.APPLY, Kind.BACKUP_REQUEST), runtime.run_in_thread),
            token_providers(config.auth_tokens, runtime),
            TimeSlices(runtime.call_soon, runtime.now),
            self.pool,
        )
        self.scopes = Scopes(self.shared, self.member, self.calls, links.send, self._on_rejection_change)
        self.operators = OperatorAuth(self.member, runtime.call_later)
        self.handlers = self._new_handlers()
        self._publisher = self._new_publisher()
        for sender, kind in _INLETS:
            links.open_inlet(sender, kind)
        runtime.call_later(config.election_timeout_s, self._check_leader)

    def _new_calls(self) -> PendingCalls:
        child, runtime = self.child, self.runtime
        slow_log = SlowLog(runtime.logger.warn, child.config.warning_unary_request_duration_s, runtime.unix_s)
        return PendingCalls(
            origin=Process.FRONT + child.index,
            member=child.member_id,
            incarnation=child.incarnation,
            send=self.links.send,
            indexes=child.indexes,
            call_soon=runtime.call_soon,
            call_later=runtime.call_later,
            now=runtime.now,
            timeout_s=child.config.request_timeout_s,
            timeout_error=self._leader_history.timeout_error,
            slow_calls=SlowCallLog(slow_log),
            flush=self._transport.flush,
            yield_cpu=runtime.yield_cpu,
            is_cpu_short=runtime.is_cpu_short,
            output=self.pool.output,
            blob_files=runtime.blob_files,
        )

    def _new_member(self) -> Member:
        config = self.child.config
        min_lease_ttl_s = ceil(1.5 * config.election_timeout_s)
        return Member(
            self.child.member_id,
            self.child.cluster_id,
            Limits(config.max_request_bytes, config.max_txn_ops, min_lease_ttl_s, config.request_timeout_s),
            KeyspaceCalls(self.calls),
            client_cert_auth=config.client_tls is not None and config.client_tls.client_cert_auth,
            accepts_proxies=config.client_tls is not None and config.client_tls.client_cert_auth,
            prioritises_revokes=PRIORITY_REQUEST in config.feature_gates,
            renewals=Renewals(self.runtime.now),
            hold_renewal=lease.RenewalBatch(self.runtime.call_later).add,
            had_outage=self._outages.is_recent,
        )

    def _new_handlers(self) -> Handlers:
        """The default keyspace's services, those of the cluster, and the router for named keyspaces."""
        config, member, runtime = self.child.config, self.member, self.runtime
        unary, streams = table.all_handlers(self.scopes.default)
        unary |= cluster.unary_handlers(
            member, max_learners=config.max_learners, unix_s=runtime.unix_s, has_join=config.join is not None
        )
        unary |= health.unary_handlers(self._health)
        streams[methods.HEALTH_WATCH] = health.HealthWatch.opener(member, self._health)
        multi_step = {path: unary[path] for path in (methods.AUTHENTICATE, *RECIPES)}
        unary |= with_slow_log(self.calls.slow_calls, runtime.now, multi_step)
        operator_log = OperatorLog(self.operators, runtime.logger)
        unary |= operator_log.wrap_creation(unary)
        self.scopes.wrappers.append(operator_log.wrap_scoped)
        named = router.KeyspaceRouter(member, self.scopes, self.operators)
        self.calls.notices.on_lost_root = named.on_lost_root
        self.auth_enabled_hooks.append(named.on_auth_enabled)
        self.scopes.on_auth_enabled = self._on_auth_enabled
        named_unary = dict.fromkeys(router.UNARY, named.handle_unary)
        return Handlers(unary, streams, named_unary, dict.fromkeys(router.STREAMS, named.open_stream))

    def _new_publisher(self) -> Publisher:
        child = self.child
        attributes = Publish(
            member_id=child.member_id,
            name=child.config.name,
            client_urls=[str(url) for url in child.config.advertise_client_urls],
            version=API_VERSION,
            origin_id=self.runtime.secure_random.getrandbits(64),
        )
        log = partial(
            self.runtime.logger.info,
            "published local member to cluster through raft",
            local_member_id=f"{child.member_id:x}",
            cluster_id=f"{child.cluster_id:x}",
        )
        own = attributes if child.index == 0 else None
        release = THIS_RELEASE
        if child.config.enable_auth:
            release = release._replace(capabilities=release.capabilities | {ENABLES_AUTH})
        return Publisher(
            self.member, self.member.calls, own, release=release, on_published=log, on_ready=self._on_joined
        )

    def on_data(self, frames: Sequence[Frame]) -> None:
        """Handles replies and watch deliveries, then flushes each connection once."""
        for frame in frames:
            if frame.kind == _REPLIES:
                self.calls.on_replies(frame.data)
            elif frame.kind == _DELIVERIES:
                self.scopes.on_deliveries(frame.data, is_only_frame=len(frames) == 1)
            else:
                assert frame.kind == Kind.PIECES, f"a front got a frame of kind {frame.kind}"
                self.calls.on_piece(frame.data)
        self._transport.flush()
        if not self.calls.table:  # A client that waits may have been woken on this core: see `Batcher`.
            self.runtime.yield_cpu()
        for frame in frames:
            self.links.consume(frame.sender, frame.kind, frame.end - frame.start)

    def on_control(self, frames: Sequence[Frame]) -> None:
        for frame in frames:
            match frame.kind:
                case Kind.STATE:
                    self.shared.states.on_state(frame)
                case Kind.STATE_REQUEST if len(frame.data) > HEADER_BYTES + STATE_REQUEST.size:
                    respond = partial(self._respond_to_state_request, frame)
                    self.on_client_query(frame.data[HEADER_BYTES + STATE_REQUEST.size :], respond)
                case Kind.STATE_REQUEST:
                    self._respond_to_state_request(frame, self._state_report())
                case Kind.LEADERSHIP:
                    self._on_leadership(frame)
                case Kind.MEMBERS:
                    self._on_members(MembershipState.FromString(frame.data[HEADER_BYTES:]))
                case Kind.DEFRAGMENTING:
                    (self._is_defragmenting,) = DEFRAGMENTING.unpack_from(frame.data, HEADER_BYTES)
                    self._update_health()
                case Kind.BACKUP:
                    self.shared.snapshots.on_backup_result(frame.data, HEADER_BYTES)
                case kind:
                    assert kind == Kind.SERVING, f"a front got a control frame of kind {kind}"
                    self.calls.notices.on_serving(Access(*SERVING.unpack_from(frame.data, HEADER_BYTES)[1:]))
                    self._publisher.on_caught_up()
        self._transport.flush()

    def _respond_to_state_request(self, frame: Frame, state: dict[str, Any]) -> None:
        self.links.send_control(frame.sender, Kind.STATE, state_response(frame, state))

    def tick(self) -> None:
        """Call it twice a second."""
        self._outages.update(has_leader=bool(self.member.leader))
        oldest_at = self.calls.proposals.oldest_at
        if oldest_at is not None and self.runtime.now() - oldest_at > self.calls.timeout_s / 2:
            self.shared.states.query({Process.RAFT}, self._on_raft_state)  # It decides the error of a timeout.
        self.calls.tick()
        self.pool.tick()
        if self.calls.windows.has_tenants and self.member.time_share is None:
            self.member.time_share = TimeShare(self.shared.time_slices)
            self._transport.share_input(self.shared.time_slices, self.scopes.has_tenants)
        self._publisher.advance()
        if self._start_step is not None:
            self._start_step.advance()
        self._transport.flush()

    def close_streams(self) -> None:
        """At shutdown, clients resume their streams at another member. Waiting for them would only delay it."""
        for scope in self.scopes.by_number.values():
            scope.watches.retire_all(errors.STOPPED, self.runtime.call_later)
            scope.close_streams(errors.STOPPED)
        self._transport.flush()

    def fail_calls(self) -> None:
        self.calls.fail_all()
        self._transport.flush()

    def _on_joined(self) -> None:
        if self.child.index == 0:  # Start scripts written for etcd 3.4 and earlier wait for this line.
            version = self.member.cluster_version.rpartition(".")[0]
            self.runtime.logger.info("enabled capabilities for version", cluster_version=version)
        wait_s = self.child.config.election_timeout_s
        self._start_step = RevisionRaise(
            self.member.calls, self.runtime, lambda: self._members, wait_s, self._start_v2_index
        )
        self._start_step.advance()

    def _start_v2_index(self) -> None:
        if self.child.config.enable_v2:
            self._start_step = InitialV2Index(self.member.calls, self.runtime.logger, self._store_retention)
            self._start_step.advance()
        else:
            self._store_retention()

    def _store_retention(self) -> None:
        retention_s = self.child.config.initial_retention_s
        if retention_s and self.child.bootstrap_entry:
            self._start_step = InitialRetention(self.member.calls, retention_s, self.runtime.logger, self._open)
            self._start_step.advance()
        else:
            self._open()

    def _open(self) -> None:
        """Accepts clients, with --enable-auth only once authentication is enabled."""
        if self.child.config.enable_auth:
            self._start_step = AuthEnabler(self.member.calls, self.runtime.logger, self._transport.start_serving)
            self._start_step.advance()
        else:
            self._transport.start_serving()

    def _on_members(self, state: MembershipState) -> None:
        self._members = state
        self._publisher.on_members(state)
        self._leader_history.voters = self.member.voters
        self.scopes.sync_cluster_state()
        for hook in self.membership_hooks:
            hook(state)

    def _on_raft_state(self, states: States) -> None:
        connected = states.get(Process.RAFT, {}).get("connected_since")
        self._leader_history.connected_since = None if connected is None else dict(connected)

    def _on_leadership(self, frame: Frame) -> None:
        member = self.member
        term, leader, _, single_voter = LEADERSHIP.unpack_from(frame.data, HEADER_BYTES)
        if leader:
            member.is_changing_leader = False
        elif member.leader and term > member.term:  # With pre-vote, a timeout does not raise the term.
            member.is_changing_leader = True
            self._leader_change_term = term
            self.runtime.call_later(self.child.config.election_timeout_s, partial(self._end_leader_change, term))
        member.term, member.leader = term, leader
        self._outages.update(has_leader=bool(leader))
        self.scopes.sync_cluster_state()
        self._leader_history.on_leadership(leader, self.runtime.now())
        self.calls.leader_reads.on_leader(leader)
        self.calls.on_leadership(single_voter=single_voter)
        self._publisher.advance()

    def _end_leader_change(self, term: int) -> None:
        if term == self._leader_change_term:
            self.member.is_changing_leader = False
            self.scopes.sync_cluster_state()

    def _check_leader(self) -> None:
        """Closes `hasleader` streams after too long without a leader (WP11)."""
        if self._leader_history.check_leaderless():
            for scope in self.scopes.by_number.values():
                scope.watches.close_leaderless()
            for stream in list(self.member.leader_streams):
                stream.stop(errors.NO_LEADER)
            self._transport.flush()
        self.runtime.call_later(self.child.config.election_timeout_s, self._check_leader)

    def _update_health(self) -> None:
        self._health.set_serving(not self._is_defragmenting and self.member.calls.rejection is None)

    def _on_auth_enabled(self) -> None:
        for hook in self.auth_enabled_hooks:
            hook()

    def _on_rejection_change(self) -> None:
        """The default keyspace's scope outlasts its retirement, because it also has the streams of the cluster."""
        rejection = self.member.calls.rejection
        self._update_health()
        if rejection is None:
            if self.child.index == 0:
                self.runtime.logger.info("the keyspace is active")
            return
        if self.child.index == 0:
            self.runtime.logger.info("rejecting client requests", reason=rejection.message)
        for hook in self.rejection_hooks:
            hook()
        if rejection == errors.IS_RETIRED:
            self.scopes.default.watches.retire_all(rejection, self.runtime.call_later)
            self.scopes.default.watches.close_all(rejection)
            for stream in list(self.member.streams):
                if isinstance(stream, lease.KeepAliveStream | ObserveStream):
                    stream.stop(rejection)

    def _state_report(self) -> dict[str, MetricValues]:
        metrics: MetricValues = {}
        for source in self.metric_sources:
            for name, value in source().items():
                metrics[name] = add_metric_values(metrics[name], value) if name in metrics else value
        return {"metrics": metrics}

    def _metrics(self) -> MetricValues:
        deliveries = [scope.deliveries for scope in self.scopes.by_number.values()]
        return {
            **self.calls.windows.metrics(),
            **self.calls.values.metrics(),
            **self.pool.metrics(),
            "etcd_server_client_requests_total": labelled(self.member.requests_by_version),
            "etcd_network_server_stream_failures_total": labelled(self.member.stream_failures),
            "etcd_server_request_duration_seconds": self.calls.proposals.request_s.snapshot(),
            "etcd_server_proposals_pending": self.calls.proposals.pending,
            "etcd_server_proposals_failed_total": self.calls.proposals.failed,
            "etcd_debugging_mvcc_watch_stream_total": sum(len(item.streams) for item in deliveries),
            "etcd_debugging_mvcc_watcher_total": sum(item.watches for item in deliveries),
            "etcd_debugging_mvcc_events_total": sum(item.events for item in deliveries) + self.scopes.past_events,
        }
