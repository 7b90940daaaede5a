"""A front without its transport: the real services, calls and watch streams, with clients in place of connections."""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from math import ceil
from random import Random
from typing import Any, Protocol

from kvorum import API_VERSION, errors
from kvorum.base.protocol import methods
from kvorum.base.protocol.keyspaces import ANY_EPOCH
from kvorum.base.tenancy.time_slices import TimeSlices
from kvorum.errors import Status
from kvorum.node.config import Config
from kvorum.node.front.auth.tokens import SimpleTokenProvider
from kvorum.node.front.dispatch.calls import PendingCalls
from kvorum.node.front.keyspaces.scope import Scope, SharedServices
from kvorum.node.front.keyspaces.scopes import Scopes
from kvorum.node.front.leader_history import LeaderHistory
from kvorum.node.front.member import Limits, Member, with_admission
from kvorum.node.front.publish import Publisher
from kvorum.node.front.services import auth, cluster, kv, lease, maintenance, operator
from kvorum.node.front.services.auth import Authenticator
from kvorum.node.front.v2.routes import V2Routes
from kvorum.node.front.watch.deliveries import Deliveries
from kvorum.node.front.watch.service import WatchService
from kvorum.node.links.frames import BACKUP, BACKUP_REQUEST, HEADER_BYTES, LEADERSHIP, SERVING, Kind, Process
from kvorum.node.links.shared_indexes import SharedIndexes
from kvorum.node.links.state import StateQueries, States, state_response
from kvorum.pb.internal_pb2 import MembershipState, Publish
from tests.fakes import Head
from tests.sim.bcrypt import SimulatedBcrypt
from tests.sim.clock import Scheduler
from tests.sim.links import SimulatedLinks
from tests.sim.worker import Worker

TICK_S = 0.5
STREAMS = {"Watch": methods.WATCH, "LeaseKeepAlive": methods.KEEP_ALIVE, "RangeStream": methods.RANGE_STREAM}
FRAMED = struct.Struct(">BI")


NO_HEAD = Head()
HIGH_WATER_BYTES = 4096
"""A stream is unwritable while this much is in flight to its client."""


class StreamClient(Protocol):
    """The client's end of a stream."""

    def on_response(self, message: bytes) -> None:
        """A message of the server."""

    def on_end(self, code: int, text: str) -> None:
        """The server has ended the stream."""

    def read_delay_s(self) -> float:
        """The delay until the client reads the buffered messages."""


class SimulatedStream:
    """The server's side of a stream: sent messages are buffered until the client has read them."""

    peer_common_name = "root"

    def __init__(self, client: StreamClient, scheduler: Scheduler, worker: Worker) -> None:
        self.handler: Any = None
        self._client = client
        self._scheduler = scheduler
        self._worker = worker
        self._buffer: deque[bytes] = deque()
        self._buffered_bytes = 0
        self._writable_notified = True
        self._in_flight = False
        self._status: tuple[int, str] | None = None
        self._cancelled = False
        self._reading = True
        self._unread: deque[bytes] = deque()

    # the service's side

    def open(self, opener: Callable[[Any, Any], Any]) -> None:
        """Messages that have arrived earlier wait for this."""
        if not self._cancelled:
            self.handler = opener(self, NO_HEAD)
            self._read()

    @property
    def writable(self) -> bool:
        if self._buffered_bytes >= HIGH_WATER_BYTES:
            self._writable_notified = False
            return False
        return True

    def send(self, message: bytes) -> None:
        self.send_framed(FRAMED.pack(0, len(message)) + message, 1)

    def send_framed(self, framed: bytes, _messages: int) -> None:
        offset = 0
        while offset < len(framed):
            _, size = FRAMED.unpack_from(framed, offset)
            offset += FRAMED.size
            self._buffer.append(framed[offset : offset + size])
            offset += size
        self._buffered_bytes += len(framed)
        self._schedule_delivery()

    def end(self, code: int, text: str) -> None:
        self._status = (code, text)
        self._schedule_delivery()

    def pause_reading(self) -> None:
        self._reading = False

    def resume_reading(self) -> None:
        self._reading = True
        self._worker.post(self._read)

    # the client's side

    def receive(self, message: bytes) -> None:
        self._unread.append(message)
        self._read()

    def cancel(self) -> None:
        """The client has disconnected."""
        if not self._cancelled and self._status is None:
            self._cancelled = True
            if self.handler is not None:
                self.handler.on_cancel(None)

    # delivery

    def _read(self) -> None:
        while self.handler and self._reading and self._unread and self._status is None and not self._cancelled:
            self.handler.on_message(self._unread.popleft())

    def _schedule_delivery(self) -> None:
        if not self._in_flight:
            self._in_flight = True
            self._scheduler.call_after(self._client.read_delay_s(), self._deliver)

    def _deliver(self) -> None:
        if not self._worker.alive or self._cancelled:
            return
        self._in_flight = False
        while self._buffer:
            self._client.on_response(self._buffer.popleft())
        self._buffered_bytes = 0
        if self._status is not None:
            self._client.on_end(*self._status)
        elif not self._writable_notified:
            self._writable_notified = True
            self._worker.post(self._on_writable)

    def _on_writable(self) -> None:
        if self._status is None and not self._cancelled:
            self.handler.on_writable()


class SimulatedFront:
    """Stands in for `kvorum.node.front.process.Front` between its links and its services."""

    def __init__(
        self,
        *,
        number: int,
        config: Config,
        member_id: int,
        cluster_id: int,
        incarnation: int,
        links: SimulatedLinks,
        indexes: SharedIndexes,
        worker: Worker,
        scheduler: Scheduler,
        random: Random,
        senders: Iterable[tuple[int, int]],
        on_leader: Callable[[int, int], None],
    ) -> None:
        self._links = links
        self.worker = worker
        self._scheduler = scheduler
        self._config = config
        self._on_leader = on_leader
        self._soon: deque[Callable[[], None]] = deque()
        limits = Limits(
            max_request_bytes=config.max_request_bytes,
            max_txn_ops=config.max_txn_ops,
            min_lease_ttl_s=ceil(1.5 * config.election_timeout_s),
            request_timeout_s=config.request_timeout_s,
        )
        self._leaders = LeaderHistory(member_id, config.election_timeout_s)
        self.calls = PendingCalls(
            origin=Process.FRONT + number,
            member=member_id,
            incarnation=incarnation,
            send=links.send,
            indexes=indexes,
            call_soon=self._soon.append,
            call_later=worker.call_later,
            now=worker.now,
            timeout_s=limits.request_timeout_s,
            timeout_error=self._leaders.timeout_error,
        )
        states = self._states = StateQueries(links.send_control, worker.call_later)
        self.member = Member(member_id, cluster_id, limits, self.calls)
        self.member.client_cert_auth = True

        def new_tokens(calls: Any, _keyspace: str) -> SimpleTokenProvider:
            return SimpleTokenProvider(calls, worker.call_later, config.auth_tokens.ttl_s, random.randrange)

        tokens = self.member.tokens = new_tokens(self.calls, "")
        passwords = SimulatedBcrypt(worker, random).passwords
        logins = Authenticator(self.calls, tokens, passwords)
        new_lease_id = partial(random.getrandbits, 63)
        self.unary = {
            **auth.unary_handlers(self.member, passwords),
            methods.AUTHENTICATE: with_admission(self.member, logins.authenticate),
            **kv.unary_handlers(self.member),
            **lease.unary_handlers(self.member, new_lease_id),
            **maintenance.unary_handlers(self.member, states),
            **operator.unary_handlers(self.member),
            **cluster.unary_handlers(
                self.member, max_learners=config.max_learners, unix_s=lambda: 1.7e9 + scheduler.now_s
            ),
        }
        self.v2 = V2Routes(config, self.member, passwords, self.unary, states, lambda: int(scheduler.now_s * 1e9))
        self.calls.on_v2_event = self.v2.watches.on_event
        new_deliveries = partial(
            Deliveries,
            call_soon=self._soon.append,
            call_later=worker.call_later,
            now=worker.now,
            random=random.random,
            progress_interval_s=config.watch_progress_notify_interval_s,
        )
        self.deliveries = new_deliveries(self.member, send=links.send)
        self.watches = WatchService(self.deliveries)
        self._openers: dict[str, Callable[[Any, Any], Any]] = {
            "Watch": self.watches.open,
            "LeaseKeepAlive": lease.keep_alive_opener(self.member),
            "RangeStream": kv.range_stream_opener(self.member),
        }
        slices = TimeSlices(self._soon.append, worker.now)
        shared = SharedServices(
            self.member, self.calls, states, passwords, None, new_tokens, new_deliveries, new_lease_id, slices
        )
        self._scopes = Scopes(shared, links.send, self._soon.append, worker.call_later)
        self._snapshot_requests = 0
        self._snapshots: dict[int, Callable[[str | None], None]] = {}
        self.serving = False
        publish = Publish(
            member_id=member_id,
            name=config.name,
            client_urls=[str(url) for url in config.advertise_client_urls],
            version=API_VERSION,
        )
        self._publisher = Publisher(
            self.member,
            self.calls,
            publish if number == 0 else None,
            on_published=lambda: None,
            on_ready=self._start_serving,
        )
        for sender, kind in senders:
            links.open_inlet(sender, kind)
        worker.run_once = self._run_once
        self._tick()
        worker.call_later(config.election_timeout_s, self._check_leader)

    def _start_serving(self) -> None:
        self.serving = True

    # clients

    @property
    def has_leader(self) -> bool:
        return self.member.leader != 0

    def call(self, path: str, message: bytes, sink: Any, head: Head, keyspace_id: int = 0) -> None:
        if keyspace_id:
            self._in_keyspace(keyspace_id, path, lambda handler: handler(sink, 0, head, message), partial(sink.fail, 0))
        else:
            self.unary[path](sink, 0, head, message)

    def _in_keyspace(self, keyspace_id: int, path: str, run: Callable[[Any], None], fail: Callable[..., None]) -> None:
        """Stands in for the router, without its check of the operator."""

        def on_scope(scope: Scope | Status) -> None:
            if isinstance(scope, Status):
                fail(*scope)
            else:
                run(self._scopes.handler(scope, f"{scope.number}{path}", path))

        self._scopes.open((keyspace_id, ANY_EPOCH if ".Operator/" in path else 1), on_scope)

    def take_snapshot(self, done: Callable[[str | None], None]) -> None:
        """Gives `done` the file's path on the member's disk, or None."""
        self._snapshot_requests += 1
        self._snapshots[self._snapshot_requests] = done
        self._links.send_control(Process.APPLY, Kind.BACKUP_REQUEST, BACKUP_REQUEST.pack(self._snapshot_requests, 0))

    def open_stream(self, name: str, client: StreamClient, keyspace_id: int = 0) -> SimulatedStream:
        stream = SimulatedStream(client, self._scheduler, self.worker)
        if keyspace_id:
            self._in_keyspace(keyspace_id, STREAMS[name], stream.open, stream.end)
        else:
            stream.open(self._openers[name])
        return stream

    # incoming frames

    def _run_once(self) -> float:
        links = self._links
        for frame in links.receive_control():
            kind = frame.kind
            if kind == Kind.STATE:
                self._states.on_state(frame)
            elif kind == Kind.STATE_REQUEST:
                links.send_control(frame.sender, Kind.STATE, state_response(frame, {}))
            elif kind == Kind.LEADERSHIP:
                term, leader, _, single_voter = LEADERSHIP.unpack_from(frame.data, HEADER_BYTES)
                self.calls.on_leadership(single_voter=single_voter)
                self._on_leadership(term, leader)
            elif kind == Kind.BACKUP:
                number, succeeded = BACKUP.unpack_from(frame.data, HEADER_BYTES)
                text = frame.data[HEADER_BYTES + BACKUP.size :].decode()
                self._snapshots.pop(number)(text if succeeded else None)
            elif kind == Kind.MEMBERS:
                state = MembershipState.FromString(frame.data[HEADER_BYTES:])
                self._leaders.voters = [member.ID for member in state.members if not member.isLearner]
                self._publisher.on_members(state)
                self._scopes.sync_cluster_state()
            else:
                assert kind == Kind.SERVING, f"a front got a control frame of kind {kind}"
                self.calls.on_serving(*SERVING.unpack_from(frame.data, HEADER_BYTES)[1:])
                self._publisher.on_caught_up()
        for frame in links.receive():
            if frame.kind == Kind.REPLIES:
                self.calls.on_replies(frame.data)
            elif frame.kind == Kind.KEYSPACE_DELIVERIES:
                self._scopes.on_deliveries(frame.data, is_only_frame=True)
            else:
                assert frame.kind == Kind.DELIVERIES, f"a front got a frame of kind {frame.kind}"
                self.deliveries.on_deliveries(frame.data, is_only_frame=True)
            links.consume(frame.sender, frame.kind, frame.end - frame.start)
        while self._soon:
            self._soon.popleft()()
        return 0.0 if links.has_more_data or links.waiting else float("inf")

    def _on_leadership(self, term: int, leader: int) -> None:
        self._on_leader(term, leader)
        self.member.term = term
        self.member.leader = leader
        self._scopes.sync_cluster_state()
        self._leaders.on_leadership(leader, self.worker.now())
        self.calls.leader_reads.on_leader(leader)
        self._publisher.advance()

    def _tick(self) -> None:
        self.worker.call_later(TICK_S, self._tick)
        oldest_s = self.calls.oldest_proposal_s
        if oldest_s is not None and self.worker.now() - oldest_s > self.member.limits.request_timeout_s / 2:
            self._states.query({Process.RAFT}, self._on_raft_state)
        self.calls.expire()
        self._publisher.advance()

    def _on_raft_state(self, states: States) -> None:
        connected = states.get(Process.RAFT, {}).get("connected_since")
        self._leaders.connected_since = None if connected is None else dict(connected)

    def _check_leader(self) -> None:
        if self._leaders.check_leaderless():
            self.watches.close_leaderless()
            for stream in list(self.member.leader_streams):
                stream.stop(errors.NO_LEADER)
        self.worker.call_later(self._config.election_timeout_s, self._check_leader)
