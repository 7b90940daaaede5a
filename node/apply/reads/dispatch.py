"""Dispatches the apply process's requests that bypass the Raft log: ranges, lease queries, hashes, member lists.

Every read of every keyspace takes one path, `_serve_read`: it is authorized, and goes to its row in `_handler_table`.
Short reads are served immediately and long ones in slices (`sliced.py`). `_serve_gets` is a shortcut for single-key
gets that succeed, and leaves everything else to that path. `queues.py` decides the order of a backlog.
"""

from __future__ import annotations

from array import array
from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Mapping
from functools import partial
from itertools import islice
from math import inf
from typing import Final

from google.protobuf.message import DecodeError

from kvorum import errors
from kvorum.base.protocol.keyspaces import ANY_EPOCH
from kvorum.base.telemetry.long_steps import MIN_CAUSE_S
from kvorum.errors import ApiError, Status
from kvorum.node.apply.host.host import Job
from kvorum.node.apply.keyspaces.rate_shares import RateShares
from kvorum.node.apply.leadership import Leadership
from kvorum.node.apply.machine.auth.tokens import SimpleTokens, index_of_token
from kvorum.node.apply.machine.catalog import IMPORTING
from kvorum.node.apply.machine.downgrade import validate_downgrade
from kvorum.node.apply.machine.keyspace_machine import KeyspaceMachine
from kvorum.node.apply.machine.ordering import is_blocked
from kvorum.node.apply.machine.state_machine import StateMachine
from kvorum.node.apply.metrics import ApplyMetrics
from kvorum.node.apply.mvcc import steps
from kvorum.node.apply.mvcc.errors import ReadFailed
from kvorum.node.apply.mvcc.references import read_values
from kvorum.node.apply.mvcc.sliced_read import LARGE_REPLY_BYTES, SlicedRead
from kvorum.node.apply.mvcc.store import decode_single_key
from kvorum.node.apply.outbox import Outbox, Requester
from kvorum.node.apply.read_index import PendingReads, ReadIndex
from kvorum.node.apply.reads import queries
from kvorum.node.apply.reads.backup_age import BackupAge
from kvorum.node.apply.reads.events import EventsRead, SharedEvents
from kvorum.node.apply.reads.leases import LeaseReads
from kvorum.node.apply.reads.linearizable import RANGE, split_linearizable
from kvorum.node.apply.reads.queues import FrameQueue, QueuedFrame, ReadQueues
from kvorum.node.apply.reads.records import ReplyBatch, is_valid_forward, iter_reads, range_error, status_of
from kvorum.node.apply.reads.shared_lists import MAX_FRONT_COPY_BYTES, MIN_BYTES
from kvorum.node.apply.reads.sliced import ReadRequest, SlicedReads
from kvorum.node.apply.reads.usage import read_usage
from kvorum.node.apply.timing import ApplyTimer, attribute_step_to
from kvorum.node.links import ops
from kvorum.node.links.frames import FORWARD, HEADER_BYTES, Frame, Process
from kvorum.node.links.requests import (
    ADDRESS,
    DEFERRABLE,
    DEFERRED,
    IN_KEYSPACE,
    INTERNAL_USER,
    NOT_LEADER,
    READ,
    REPLY,
    Op,
    pack_read,
    read_waits_for,
)
from kvorum.node.slow_log import MAX_LINES_PER_S
from kvorum.pb.operator_pb2 import DescribeRequest, ShareRequest
from kvorum.pb.rpc_pb2 import (
    DowngradeRequest,
    MemberListResponse,
)

TIME_BUDGET_S: Final = 0.004
"""Time budget per front and loop iteration; remaining reads wait for the next."""

REPLY_BUDGET_BYTES: Final = LARGE_REPLY_BYTES

MAX_GETS: Final = 16
"""Gets between two checks of the clock; checking each time would add 5 % to a get."""

CLUSTER_ONLY_OPS: Final = ops.having(ops.CLUSTER_ONLY)
UNCOUNTED_OPS: Final = ops.having(ops.MONITORING)
RAFT: Final = int(Process.RAFT)

_READ_BYTES: Final = READ.size
_unpack_read: Final = READ.unpack_from
_pack_reply: Final = REPLY.pack

MAX_FORWARDS: Final = 10_000

ReadHandler = Callable[[ReadRequest], bytes | None]
"""Takes an authorized read. Returns the reply, or None if it sends that itself, now or later. Raises ApiError,
ReadFailed and DecodeError."""


def _caller_of(user: bytes, flags: int) -> bytes:
    return user[ADDRESS.size :] if flags & IN_KEYSPACE else user


class ReadDispatcher(SlicedReads):
    """The dispatcher that serves READS frames into the outbox; `backlog` continues long and waiting reads.

    `now` and `run_in_thread` come from `Host`. Reads that depend on other members fail after `request_timeout_s`.
    """

    def __init__(
        self,
        machine: StateMachine,
        outbox: Outbox,
        metrics: ApplyMetrics,
        leadership: Leadership,
        now: Callable[[], float],
        run_in_thread: Callable[[str, Callable[[], None]], Job],
        *,
        max_request_bytes: int,
        request_timeout_s: float,
        timer: ApplyTimer,
        tokens: SimpleTokens,
        quota_bytes: Callable[[], int] = lambda: 0,
        free_bytes: Callable[[], int] = lambda: 0,
        on_defragment: Callable[[bool], None] = lambda _is_in_progress: None,
        must_delay_defragment: Callable[[], bool] = lambda: False,
        member_settings: Mapping[str, str] = {},
    ) -> None:
        super().__init__(
            machine, outbox, metrics, now, run_in_thread, timer, max_request_bytes, on_defragment, must_delay_defragment
        )
        self._leadership = leadership
        self._tokens = tokens
        self._events = SharedEvents()
        self._request_timeout_s = request_timeout_s
        self.read_index = ReadIndex(request_timeout_s)
        self.leases = LeaseReads(outbox, metrics, now, leadership, self.read_index, request_timeout_s)
        self._queues: defaultdict[int, ReadQueues] = defaultdict(ReadQueues)  # by front
        self._abandoned: dict[Requester, frozenset[int]] = {}
        self._forwards = ReadQueues()
        self._reply_bytes = 0
        self._quota_bytes = quota_bytes
        self._member_settings = member_settings
        self._rate_shares = RateShares(machine.keyspaces.settings_of)
        self.backup_age = BackupAge(now)
        machine.cluster.backup.on_forgotten = self.backup_age.forget
        self._handlers = self._handler_table(free_bytes)

    def _handler_table(self, free_bytes: Callable[[], int]) -> dict[int, ReadHandler]:
        """One row per read operation, for all keyspaces."""
        return {
            Op.RANGE: self._range,
            Op.RANGE_STREAM: self._start_stream,
            Op.STREAM_CREDIT: self._credit_stream,
            Op.TXN_READ: self._read_txn,
            Op.REVISION_EVENTS: self._revision_events,
            Op.VALUES: lambda read: read_values(read.keyspace.store.database, read.body),
            Op.RENEW_PIN: queries.renew_pin,
            Op.USAGE: self._usage,
            Op.HASH_KV: self._hash_kv,
            Op.HASH: lambda read: self._queue_long_read(read, read.keyspace.store.begin_hash, self._metrics.hash_s),
            Op.COMPACTION_HASHES: queries.compaction_hashes,
            Op.DEFRAGMENT: self._request_defragment,
            Op.LEASE_KEEP_ALIVE: self.leases.keep_alive,
            Op.LEASE_TIME_TO_LIVE: self.leases.time_to_live,
            Op.LEASE_LEASES: self._list_leases,
            Op.ALARM_LIST: queries.list_alarms,
            Op.AUTH_STATUS: queries.auth_status,
            Op.USER_GET: queries.get_user,
            Op.USER_LIST: lambda read: queries.with_header(read, read.keyspace.users.user_names()),
            Op.ROLE_GET: queries.get_role,
            Op.ROLE_LIST: lambda read: queries.with_header(read, read.keyspace.users.role_names()),
            Op.PASSWORD: queries.get_password_hash,
            Op.TOKEN: self._find_token,
            Op.ACCESS: queries.access,
            **dict.fromkeys((Op.MAY_READ, Op.IS_ROOT, Op.IS_USER), queries.access_version),
            Op.CHECK_WATCHES: self._check_watches,
            Op.MEMBER_LIST: self._member_list,
            Op.DOWNGRADE_VALIDATE: self._downgrade_validate,
            Op.DESCRIBE: self._describe,
            Op.LEADER_BARRIER: self._leader_barrier,
            Op.SHARE_RATES: self._share_rates,
            Op.REPORT_BACKUP: lambda read: self.backup_age.record(
                read.body, begins_expectation=self._machine.cluster.backup.may_begin
            ),
            Op.KEYSPACE_LIST: lambda read: self._machine.keyspaces.list_page(read.body, free_bytes()),
            Op.V2_READ: self._read_v2,
        }

    def on_frame(self, frame: Frame) -> None:
        """Queues a front's reads: linearizable ones for a read index, the others for `serve`."""
        if self._leadership.has_read_grant:
            self._enqueue(frame.sender, frame.data, HEADER_BYTES, True, self._now())
        else:
            self._enqueue_by_consistency(frame.sender, frame.data, HEADER_BYTES)

    def on_abandoned_reads(self, frame: Frame) -> None:
        self._abandoned[frame.sender] = frozenset(array("Q", frame.data[HEADER_BYTES:]))

    def on_forwards(self, frame: Frame) -> bool:
        """Queues requests forwarded by other members' fronts, which retry if they get no response.

        Returns False if the frame is dropped because it is malformed or the queue is full.
        """
        data = frame.data
        offset = HEADER_BYTES + FORWARD.size
        if len(self._forwards) >= MAX_FORWARDS or not is_valid_forward(data, offset):
            return False
        requester = data[HEADER_BYTES:offset]
        if self._leadership.has_read_grant:
            self._enqueue(requester, data, offset, True, self._now())
        else:
            self._enqueue_by_consistency(requester, data, offset)
        return True

    def _enqueue_by_consistency(self, requester: Requester, data: bytes, offset: int) -> None:
        linearizable, others = split_linearizable(data, offset)
        now = self._now()
        if linearizable is not None:
            self._enqueue_linearizable(requester, linearizable, offset, now)
        if others is not None:
            self._enqueue(requester, others, offset, False, now)

    def _enqueue_linearizable(self, requester: Requester, data: bytes, offset: int, arrived_at: float) -> None:
        if not self._leadership.leader:
            data = self._reject_invalid(requester, data, offset)
        if len(data) > offset and not self.read_index.add(requester, data, offset, arrived_at):
            self.fail([PendingReads(requester, data, offset, arrived_at)], errors.REQUEST_TOO_MANY_REQUESTS)

    def _enqueue(self, requester: Requester, data: bytes, offset: int, is_current: bool, arrived_at: float) -> None:
        queues = self._forwards if isinstance(requester, bytes) else self._queues[requester]
        queues.arrived.append((requester, (data, offset, is_current, arrived_at)))

    def enqueue_ready(self, ready: Iterable[PendingReads]) -> None:
        for requester, data, offset, deadline in ready:
            self._enqueue(requester, data, offset, True, deadline - self._request_timeout_s)

    def fail(self, failed_reads: Iterable[PendingReads], status: Status) -> None:
        """Fails reads that got no read index. An invalid range gets its validation error instead (P1)."""
        for requester, data, offset, _ in failed_reads:
            data = self._reject_invalid(requester, data, offset)
            for sequence, _, _, _ in iter_reads(data, offset):
                self._outbox.fail(requester, sequence, *status)

    def _reject_invalid(self, requester: Requester, data: bytes, offset: int) -> bytes:
        """Rejects invalid ranges and returns the other records, prefixed with `data[:offset]`."""
        valid = [data[:offset]]
        for sequence, op, body, record in iter_reads(data, offset):
            status = range_error(body) if op == Op.RANGE else None
            if status is None:
                valid.append(record)
            else:
                self._outbox.fail(requester, sequence, *status)
        return b"".join(valid)

    @property
    def is_idle(self) -> bool:
        return not (self.read_index.waiting or self.leases.has_waiting or self.backlog.reads)

    def serve(self) -> bool:
        """Serves each front's queued reads, within its reply credit and time budget.

        Returns whether more can be served immediately.
        """
        more = False
        for front, queues in self._queues.items():
            if (queues.arrived or queues.has_backlog) and self._outbox.has_credit(front):
                more = self._serve_queues(queues, self._abandoned.get(front, ())) or more
        if self._forwards.arrived or self._forwards.has_backlog:
            more = self._serve_queues(self._forwards, ()) or more
        return more

    def _serve_queues(self, queues: ReadQueues, abandoned: Container[int]) -> bool:
        """Returns whether reads remain."""
        if not queues.has_backlog:
            self._serve_in_order(queues.arrived)
            queues.has_backlog = bool(queues.arrived)
            return queues.has_backlog
        queues.sort_arrived()
        self._serve_in_order(queues.urgent)
        queues.is_turn_of_lists = bool(queues.lists) and not (queues.is_turn_of_lists and queues.others)
        if queues.is_turn_of_lists:
            self._serve_lists(queues, abandoned)
        else:
            self._serve_in_order(queues.others)
        queues.has_backlog = len(queues) > 0
        return queues.has_backlog

    def _reset_budget(self) -> float:
        """Returns the deadline."""
        self._reply_bytes = 0
        return self._now() + TIME_BUDGET_S

    def _serve_in_order(self, queue: FrameQueue) -> None:
        deadline = self._reset_budget()
        while queue:
            requester, frame = queue.popleft()
            offset = self._serve_frame(requester, frame, deadline)
            if offset < len(frame[0]):
                queue.appendleft((requester, (frame[0], offset, *frame[2:])))
                return

    def _serve_lists(self, queues: ReadQueues, abandoned: Container[int]) -> None:
        deadline = self._reset_budget()
        while self._now() < deadline and self._reply_bytes < REPLY_BUDGET_BYTES:
            for dropped in queues.drop_abandoned_lists(abandoned):
                self._outbox.fail(dropped.requester, dropped.sequence, *errors.CANCELED)
            if not queues.lists:
                return
            requester, _, record = queues.lists.take()
            self._serve_frame(requester, record, inf)

    def _serve_frame(self, front: Requester, queued: QueuedFrame, deadline: float, has_turn: bool = False) -> int:
        """Serves the rest of a frame until the deadline; returns the offset of the first unserved read.

        Unless it is their keyspace's turn, reads wait for its parked requests and its share of time.
        """
        data, offset, _, arrived_at = queued
        keyspaces, shares = self._machine.keyspaces, self._machine.shares
        may_wait = not has_turn and bool(keyspaces.named or keyspaces.default.queue)
        batch, abandoned = ReplyBatch(), self._abandoned.get(front, ())
        started = now = self._now()
        while offset < len(data) and now < deadline and self._reply_bytes < REPLY_BUDGET_BYTES:
            length, op, flags, user_bytes, sequence = _unpack_read(data, offset)
            user_at = offset + _READ_BYTES
            end = user_at + length
            user, body = data[user_at : user_at + user_bytes], data[user_at + user_bytes : end]
            keyspace = keyspaces.with_id_of(user) if flags & IN_KEYSPACE else keyspaces.default
            if keyspace is None:  # the read fails
                self._serve_read(front, queued, sequence, op, flags, user, body, batch)
                offset, now = end, self._now()
                continue
            is_busy = may_wait and (keyspace.queue is not None or keyspace.has_long_reads or shares.is_spent(keyspace))
            if is_busy and self._must_wait(keyspace, op, flags, user, body):
                record = (data[offset:end], 0, *queued[2:])
                self._wait(keyspace, front, sequence, partial(self._serve_in_turn, front, record))
            elif not is_busy and decode_single_key(body) and (after := self._serve_gets(keyspace, data, offset, batch)):
                end = after
            elif sequence in abandoned:
                self._outbox.fail(front, sequence, *errors.CANCELED)
            elif user and not keyspace.users.advance_merge(caller := _caller_of(user, flags)):
                record = (data[offset:end], 0, *queued[2:])
                passes_writes = not read_waits_for(op, flags, body) & ops.QUEUE
                serve = partial(self._serve_as_new if passes_writes else self._serve_in_turn, front, record)
                self._wait_for_merge(keyspace, caller, front, sequence, serve, passes_writes=passes_writes)
            else:
                self._serve_read(front, queued, sequence, op, flags, user, body, batch)
            offset = end
            before, now = now, self._now()
            if now - before > MIN_CAUSE_S:
                attribute_step_to(op)
            if may_wait:
                shares.charge(keyspace, now - before)
                if now - before >= TIME_BUDGET_S:
                    keyspace.has_long_reads = True
            elif has_turn:
                keyspace.has_long_reads = now - before >= TIME_BUDGET_S
        if batch.reads and self._timer.observe_read_batch(arrived_at, started, batch.reads, batch.txns, batch.failed):
            self._timer.log_slow(arrived_at, islice(batch.completed_reads(data, queued[1]), MAX_LINES_PER_S))
        self._outbox.add(front, batch.parts)
        return offset

    def _serve_gets(self, keyspace: KeyspaceMachine, data: bytes, offset: int, batch: ReplyBatch) -> int:
        """The fast path: serves the keyspace's consecutive single-key gets, and returns the offset after them.

        It stops before any read that might be denied, fails, has a shared reply or is the first of its caller. Returns
        0 if that is the first.
        """
        if keyspace.replica.rejection is not None:
            return 0
        store, users, address, parts = keyspace.store, keyspace.users, keyspace.address, batch.parts
        lists = self.lists.by_key
        keyspace_flag = IN_KEYSPACE if address else 0
        end, count, last_user = len(data), 0, None
        try:
            while offset < end and count < MAX_GETS:
                length, op, flags, user_bytes, sequence = _unpack_read(data, offset)
                user_at = offset + _READ_BYTES
                body = data[user_at + user_bytes : user_at + length]
                key = decode_single_key(body)
                if key is None or op != RANGE or flags & IN_KEYSPACE != keyspace_flag:
                    break
                if address and not data.startswith(address, user_at):
                    break
                if users.enabled:
                    if (user := data[user_at : user_at + user_bytes]) != last_user:
                        if (permissions := users.cached_permissions(user[len(address) :])) is None:
                            break
                        last_user, read_parity = user, permissions.read_parity
                    if not read_parity(key) & 1:
                        break
                if (lists and (store, body) in lists) or (
                    size_bytes := len(reply := store.get(key))
                ) > LARGE_REPLY_BYTES:
                    break
                parts += (_pack_reply(sequence, size_bytes, 0), reply)
                self._reply_bytes += size_bytes
                offset = user_at + length
                count += 1
                if size_bytes >= MIN_BYTES:
                    self.lists.add(keyspace, body, [reply], store.revision, self._now())
                    break
        except ApiError, ReadFailed:
            pass  # the general path repeats this read, and reports its error
        batch.reads += count
        keyspace.reads += count
        self._metrics.ranges += count
        return offset if count else 0

    def _serve_read(
        self,
        front: Requester,
        queued: QueuedFrame,
        sequence: int,
        op: int,
        flags: int,
        user: bytes,
        body: bytes,
        batch: ReplyBatch,
    ) -> None:
        """The general path: authorizes one read of the `queued` frame, and calls its handler."""
        _, _, is_current, arrived_at = queued
        keyspace, caller = self._machine.default, user
        self._metrics.ranges += op == RANGE
        try:
            if flags & IN_KEYSPACE:
                keyspace, caller = self._addressed_keyspace(user, op), user[ADDRESS.size :]
            if not keyspace.users.enabled:
                caller = b""
            elif front == RAFT:
                caller = INTERNAL_USER
            keyspace.check_read(op, caller, body)
            fields = (front, sequence, op, body, arrived_at, caller, flags, keyspace, is_current)
            reply = self._handlers[op](tuple.__new__(ReadRequest, fields))  # skips the constructor written in Python
        except (ApiError, ReadFailed, DecodeError) as error:
            batch.fail(sequence, op, status_of(error))
            return
        if reply is not None:
            self._reply_bytes += len(reply)
            if len(reply) > LARGE_REPLY_BYTES and flags & DEFERRABLE:  # larger than its first rows suggested
                self._outbox.fail(front, sequence, DEFERRED, "")
            else:
                batch.add(sequence, op, reply)

    def _addressed_keyspace(self, user: bytes, op: int) -> KeyspaceMachine:
        """Finds a named keyspace and counts its read. Raises ApiError."""
        if op in CLUSTER_ONLY_OPS:
            raise ApiError(errors.NOT_IN_KEYSPACE)
        keyspace = self._machine.keyspaces.find(user, op)
        keyspace.reads += op not in UNCOUNTED_OPS or ADDRESS.unpack_from(user)[1] != ANY_EPOCH
        return keyspace

    def _must_wait(self, keyspace: KeyspaceMachine, op: int, flags: int, user: bytes, body: bytes) -> bool:
        """Whether a read waits in a keyspace that has parked requests or has used its share of time. A read that does
        not depend on keys is cheap, so it does not wait for that share."""
        parts = read_waits_for(op, flags, body)
        return bool(parts & ops.QUEUE) or is_blocked(keyspace.queue, parts, op, user[len(keyspace.address) :], body)

    def _serve_in_turn(self, front: Requester, record: QueuedFrame) -> None:
        self._reply_bytes = 0
        self._serve_frame(front, record, inf, has_turn=True)

    def _serve_as_new(self, front: Requester, record: QueuedFrame) -> None:
        """Serves a read outside its keyspace's turn, so it still waits for the parked requests that it depends on."""
        self._reply_bytes = 0
        self._serve_frame(front, record, inf)

    # handlers

    def _range(self, read: ReadRequest) -> bytes | None:
        keyspace, body = read.keyspace, read.body
        store = keyspace.store
        shared = self.lists.find(keyspace, body, store.revision, self._now()) if self.lists.by_key else None
        if shared is None:
            if type(reply := self._begin_range(read)) is bytes:  # isinstance on an abstract class costs 0.2 us
                if len(reply) >= MIN_BYTES:
                    self.lists.add(keyspace, body, [reply], store.revision, self._now())
                return reply
        elif shared.size_bytes <= MAX_FRONT_COPY_BYTES:
            self._reply_bytes += shared.size_bytes
            self._reply_shared(read, shared)
            return None
        # It begins again when it is scheduled, because a view from now would be stale by then.
        self._queue_long_read(read, partial(self._begin_range, read))
        return None

    def _begin_range(self, read: ReadRequest) -> bytes | SlicedRead:
        """A replica sends no references, because its rows can change without a new revision."""
        keyspace, front = read.keyspace, read.requester
        may_refer = type(front) is int and front != RAFT and keyspace.replica.rejection is None
        is_popular = bool(self.lists.referred) and self.lists.is_popular(keyspace, read.body)
        return keyspace.store.begin_range(read.body, may_refer=may_refer and not is_popular)

    def _revision_events(self, read: ReadRequest) -> None:
        store = read.keyspace.store
        self._queue_long_read(read, lambda: EventsRead(self._events, store.mvcc, read.body, store.header()))

    def _usage(self, read: ReadRequest) -> None:
        usage = read_usage(read.keyspace, read.caller, read.body, self._machine.cluster.settings.name)
        self._queue_long_read(read, lambda: steps.ReadInSteps(usage))

    def _hash_kv(self, read: ReadRequest) -> None:
        if read.requester == RAFT and read.keyspace.replica.entry.state == IMPORTING:
            raise ApiError(errors.FUTURE_REV)  # a lagging member may have only part of a revision
        self._queue_long_read(read, partial(read.keyspace.store.begin_hash_kv, read.body), self._metrics.hash_rev_s)

    def _list_leases(self, read: ReadRequest) -> bytes | None:
        if len(read.keyspace.lessor) < steps.STEP_ROWS:
            return steps.finish(queries.list_leases(read.keyspace, read.caller))
        self._queue_long_read(read, lambda: steps.ReadInSteps(queries.list_leases(read.keyspace, read.caller)))
        return None

    def _check_watches(self, read: ReadRequest) -> bytes | None:
        checks = queries.check_watches(read.keyspace, read.body)
        if (verdicts := steps.advance(checks)) is not None:
            return b"".join(verdicts)
        self._queue_long_read(read, lambda: steps.ReadInSteps(checks))
        return None

    def _read_v2(self, read: ReadRequest) -> bytes | None:
        machine = self._machine
        result = machine.cluster.load_v2().read(read.body, machine.dispatched_index, read.requester, self._outbox)
        if isinstance(result, bytes):
            return result
        self._queue_long_read(read, result)
        return None

    def _find_token(self, read: ReadRequest) -> bytes | None:
        """Looks up a token's user. If its entry may not be applied yet, retries after a read index (A12)."""
        token = read.body.decode()
        if (user := self._tokens.find(read.keyspace.token_key(token), self._now())) is not None:
            return user
        if read.is_current or index_of_token(token) <= self._machine.applied_index:
            raise ApiError(errors.INVALID_AUTH_TOKEN)
        retry = pack_read(Op.TOKEN, read.sequence, read.body, address=read.keyspace.address)
        if not self.read_index.add(read.requester, retry, 0, self._now()):
            raise ApiError(errors.REQUEST_TOO_MANY_REQUESTS)
        return None

    def _describe(self, read: ReadRequest) -> bytes:
        keyspace, body = read.keyspace, read.body
        response = keyspace.usage(self._quota_bytes())
        response.max_request_bytes = self._max_request_bytes
        if keyspace is self._machine.default:
            response.origin.CopyFrom(self._machine.cluster.read_origin())
            response.cluster_settings.MergeFrom(self._machine.cluster.settings)
            response.released_version = self._machine.keyspaces.released.list.version
            response.members_enabling_auth.extend(self._machine.cluster.members_enabling_auth())
            response.member_settings.update(self._member_settings)
            if DescribeRequest.FromString(body).v2:
                response.v2.CopyFrom(self._machine.cluster.v2_summary())
        return keyspace.replica.describe(body, response)

    def _leader_barrier(self, _read: ReadRequest) -> bytes:
        if not self._leadership.is_leader:
            raise ApiError(Status(NOT_LEADER, ""))
        return b""

    def _share_rates(self, read: ReadRequest) -> bytes:
        self._leader_barrier(read)
        return self._rate_shares.exchange(ShareRequest.FromString(read.body), self._now()).SerializeToString()

    def _member_list(self, _read: ReadRequest) -> bytes:
        members = self._machine.cluster.membership.members()
        return self._machine.default.store.header(0) + MemberListResponse(members=members).SerializeToString()

    def _downgrade_validate(self, read: ReadRequest) -> bytes:
        reply = validate_downgrade(self._machine.cluster.membership, DowngradeRequest.FromString(read.body))
        return self._machine.default.store.header() + reply
