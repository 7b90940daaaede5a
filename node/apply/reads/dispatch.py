"""Dispatches the apply process's requests that bypass the Raft log: ranges, lease queries, hashes, member lists.

Short reads are served immediately and long ones in slices (`sliced.py`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import islice
from math import inf
from typing import Final

from google.protobuf.message import DecodeError

from kvorum import errors
from kvorum.base.protocol.keyspaces import ANY_EPOCH
from kvorum.base.tenancy.tenant_settings import UNSUPPORTED
from kvorum.errors import ApiError, Code, Status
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
from kvorum.node.apply.mvcc.sliced_read import LARGE_REPLY_BYTES
from kvorum.node.apply.mvcc.store import decode_single_key
from kvorum.node.apply.outbox import Outbox, Requester
from kvorum.node.apply.read_index import PendingReads, ReadIndex
from kvorum.node.apply.reads.backup_age import BackupAge
from kvorum.node.apply.reads.leases import LeaseReads
from kvorum.node.apply.reads.queries import QUERIES, Query, list_leases
from kvorum.node.apply.reads.shared_lists import MAX_FRONT_COPY_BYTES, MIN_BYTES, SharedList
from kvorum.node.apply.reads.sliced import ReadRequest, SlicedReads
from kvorum.node.apply.reads.usage import read_usage
from kvorum.node.apply.timing import ApplyTimer, CompletedRead
from kvorum.node.capabilities import TENANTS, release_of
from kvorum.node.check import check_range
from kvorum.node.links import ops
from kvorum.node.links.frames import FORWARD, HEADER_BYTES, HELD_READS, Frame, Process
from kvorum.node.links.linearizable import RANGE, RETRY_S, split_linearizable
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
    is_valid_user,
    pack_read,
    read_waits_for,
)
from kvorum.node.slow_log import MAX_LINES_PER_S
from kvorum.pb.operator_pb2 import DescribeRequest, ShareRequest
from kvorum.pb.rpc_pb2 import (
    DowngradeRequest,
    MemberListResponse,
    RangeRequest,
)

TIME_BUDGET_S: Final = 0.004
"""Time budget per front and loop iteration; remaining reads wait for the next."""

REPLY_BUDGET_BYTES: Final = LARGE_REPLY_BYTES

CLOCK_CHECK_MASK: Final = 15
"""Check the clock before every 16th range; checking each time would add 5 % to a get."""

FORWARDABLE_OPS: Final = ops.having(ops.FORWARDABLE)
CLUSTER_ONLY_OPS: Final = ops.having(ops.CLUSTER_ONLY)
UNCOUNTED_OPS: Final = ops.having(ops.MONITORING)
TXN_READ: Final = int(Op.TXN_READ)
V2_READ: Final = int(Op.V2_READ)

MAX_FORWARDS: Final = 10_000

QueuedFrame = tuple[bytes, int, bool, float]
"""A frame, the offset served so far, whether the store has all writes acknowledged before it, and its arrival time."""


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
        quota_bytes: int = 0,
        free_bytes: Callable[[], int] = lambda: 0,
        on_defragment: Callable[[bool], None] = lambda _is_in_progress: None,
    ) -> None:
        super().__init__(machine, outbox, metrics, now, run_in_thread, timer, max_request_bytes, on_defragment)
        self._leadership = leadership
        self._tokens = tokens
        self._request_timeout_s = request_timeout_s
        self.read_index = ReadIndex(request_timeout_s)
        self.leases = LeaseReads(outbox, metrics, now, leadership, self.read_index, request_timeout_s)
        self._queued_frames: dict[int, deque[QueuedFrame]] = {}  # by front
        self._forwards: deque[tuple[bytes, QueuedFrame]] = deque()
        self._reply_bytes = 0
        self._quota_bytes = quota_bytes
        self._rate_shares = RateShares(machine.named.settings_of)
        self.backup_age = BackupAge(now)
        self._handlers: dict[int, Query] = {
            **QUERIES,
            Op.MEMBER_LIST: self._member_list,
            Op.DOWNGRADE_VALIDATE: self._downgrade_validate,
            Op.DESCRIBE: self._describe,
            Op.LEADER_BARRIER: self._leader_barrier,
            Op.SHARE_RATES: self._share_rates,
            Op.REPORT_BACKUP: lambda _keyspace, body: self.backup_age.record(body),
            Op.KEYSPACE_LIST: lambda _keyspace, body: machine.named.list_page(body, free_bytes()),
        }

    def on_frame(self, frame: Frame) -> None:
        """Queues a front's reads: linearizable ones for a read index, the others for `serve`."""
        if self._leadership.has_read_grant:
            self._enqueue(frame.sender, frame.data, HEADER_BYTES, True, self._now())
        else:
            self._enqueue_by_consistency(frame.sender, frame.data, HEADER_BYTES)

    def on_held_reads(self, frame: Frame) -> None:
        """Queues a front's linearizable reads that came through raft. If raft got no read index, apply requests one."""
        front, index, arrived_at = HELD_READS.unpack_from(frame.data, HEADER_BYTES)
        offset = HEADER_BYTES + HELD_READS.size
        if self._leadership.has_read_grant:
            self._enqueue(front, frame.data, offset, True, arrived_at)
            return
        if not index and self._now() - arrived_at >= RETRY_S:
            self.read_index.slow += 1
        self._enqueue_linearizable(front, frame.data, offset, arrived_at, index)

    def on_forwards(self, frame: Frame) -> bool:
        """Queues requests forwarded by other members' fronts, which retry if they get no response.

        Returns False if the frame is dropped because it is malformed or the queue is full.
        """
        data = frame.data
        offset = HEADER_BYTES + FORWARD.size
        if len(self._forwards) >= MAX_FORWARDS or not _is_valid_forward(data, offset):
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
            self._enqueue_linearizable(requester, linearizable, offset, now, 0)
        if others is not None:
            self._enqueue(requester, others, offset, False, now)

    def _enqueue_linearizable(
        self, requester: Requester, data: bytes, offset: int, arrived_at: float, index: int
    ) -> None:
        if not (index or self._leadership.leader):
            data = self._reject_invalid(requester, data, offset)
        if len(data) > offset and not self.read_index.add(requester, data, offset, arrived_at, index):
            self.fail([PendingReads(requester, data, offset, arrived_at)], errors.REQUEST_TOO_MANY_REQUESTS)

    def _enqueue(self, requester: Requester, data: bytes, offset: int, is_current: bool, arrived_at: float) -> None:
        if isinstance(requester, bytes):
            self._forwards.append((requester, (data, offset, is_current, arrived_at)))
            return
        queued = self._queued_frames.get(requester)
        if queued is None:
            queued = self._queued_frames[requester] = deque()
        queued.append((data, offset, is_current, arrived_at))

    def enqueue_ready(self, ready: Iterable[PendingReads]) -> None:
        for requester, data, offset, deadline in ready:
            self._enqueue(requester, data, offset, True, deadline - self._request_timeout_s)

    def fail(self, failed_reads: Iterable[PendingReads], status: Status) -> None:
        """Fails reads that got no read index. An invalid range gets its validation error instead (P1)."""
        for requester, data, offset, _ in failed_reads:
            data = self._reject_invalid(requester, data, offset)
            for sequence, _, _, _ in _records(data, offset):
                self._outbox.fail(requester, sequence, *status)

    def _reject_invalid(self, requester: Requester, data: bytes, offset: int) -> bytes:
        """Rejects invalid ranges and returns the other records, prefixed with `data[:offset]`."""
        valid = [data[:offset]]
        for sequence, op, body, record in _records(data, offset):
            status = _range_error(body) if op == Op.RANGE else None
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
        for front, queued in self._queued_frames.items():
            if not queued or not self._outbox.has_credit(front):
                continue
            deadline = self._reset_budget()
            while queued:
                frame = queued.popleft()
                offset = self._serve_frame(front, frame, deadline)
                if offset < len(frame[0]):
                    queued.appendleft((frame[0], offset, *frame[2:]))
                    more = True
                    break
        if self._forwards:
            more = self._serve_forwards() or more
        return more

    def _reset_budget(self) -> float:
        """Returns the deadline."""
        self._reply_bytes = 0
        return self._now() + TIME_BUDGET_S

    def _serve_forwards(self) -> bool:
        deadline = self._reset_budget()
        while self._forwards:
            requester, frame = self._forwards.popleft()
            offset = self._serve_frame(requester, frame, deadline)
            if offset < len(frame[0]):
                self._forwards.appendleft((requester, (frame[0], offset, *frame[2:])))
                return True
        return False

    def _serve_frame(self, front: Requester, queued: QueuedFrame, deadline: float, has_turn: bool = False) -> int:
        """Serves the rest of a frame until the deadline; returns the offset of the first unserved read.

        Unless it is their keyspace's turn, reads wait for its parked requests and its share of time.
        """
        data, offset, is_current, arrived_at = queued
        replies: list[bytes] = []  # header and body in turn, so that a body is copied only into the frame
        machine = self._machine
        begin_range = machine.store.begin_range
        handlers = self._handlers
        unpack = READ.unpack_from
        pack_reply = REPLY.pack
        now = self._now
        started = now()
        if started >= deadline:
            return offset
        start_offset = offset
        end = len(data)
        ranges = deferred = txns = 0
        failed: dict[int, int] = {}
        caller = b""
        users = self._machine.users
        auth_enabled = users.enabled
        cached_caller = None
        authorizer = self._machine.authorizer
        get = self._machine.store.get
        reply_bytes = self._reply_bytes
        rejection = self._machine.replica.rejection
        lists = self.lists.by_key
        may_wait = not has_turn and (bool(machine.named.by_id) or machine.queue is not None)
        keyspace: KeyspaceMachine | None = None  # of the last read, which began at `charged_at`
        charged_at = started
        while offset < end and reply_bytes < REPLY_BUDGET_BYTES:
            if not ranges & CLOCK_CHECK_MASK and offset != start_offset and now() >= deadline:
                break
            length, op, flags, user_bytes, sequence = unpack(data, offset)
            offset += READ.size
            body = data[offset + user_bytes : offset + length]
            if auth_enabled:
                caller = data[offset : offset + user_bytes]
            offset += length
            if may_wait:
                if keyspace is not None:
                    charged_at = self._charge(keyspace, charged_at)
                user_at = offset - length
                address = data[user_at : user_at + ADDRESS.size] if flags & IN_KEYSPACE else b""
                keyspace = machine.named.with_id_of(address) if address else machine
                user = data[user_at + len(address) : user_at + user_bytes]
                if keyspace is not None and self._must_wait(keyspace, op, flags, user, body):
                    record = (data[user_at - READ.size : offset], 0, is_current, arrived_at)
                    self._wait(keyspace, front, sequence, partial(self._serve_in_turn, front, record))
                    continue
            try:
                if flags >= IN_KEYSPACE or ((rejection is not None or (lists and body in lists)) and op != V2_READ):
                    ranges += op == RANGE
                    user = data[offset - length : offset - length + user_bytes]
                    outcome = self._serve_in_keyspace(front, sequence, op, flags, user, body, queued)
                    if type(outcome) is not bytes:
                        deferred += op == RANGE
                        reply_bytes += outcome.size_bytes if isinstance(outcome, SharedList) else 0
                        continue
                    txns += op == TXN_READ
                    reply = outcome
                elif op == RANGE:
                    ranges += 1
                    if not auth_enabled:
                        read = begin_range(body)
                    else:
                        key = decode_single_key(body)
                        if key is not None and caller != cached_caller:  # consecutive reads usually share a user
                            read_parity = users.permissions_for(caller).read_parity
                            cached_caller = caller
                        if key is not None and read_parity(key) & 1:
                            read = get(key)  # the hot path: decoded only once
                        else:
                            authorizer.check(RANGE, caller, body)
                            read = begin_range(body)
                    if type(read) is not bytes:  # isinstance on an abstract class costs 0.2 us
                        # Restart it when it is scheduled; this view would be stale by then.
                        self._queue_long_read(
                            ReadRequest(front, sequence, op, body, arrived_at, caller, flags, machine),
                            partial(begin_range, body),
                        )
                        deferred += 1
                        continue
                    reply = read
                    if len(reply) >= MIN_BYTES:
                        self.lists.add(machine, body, [reply], machine.store.revision, started)
                elif op == V2_READ:
                    v2_result = machine.load_v2().read(body, machine.dispatched_index, front, self._outbox)
                    if not isinstance(v2_result, bytes):
                        self._queue_long_read(
                            ReadRequest(front, sequence, op, body, arrived_at, b"", flags, machine), v2_result
                        )
                        continue
                    reply = v2_result
                else:
                    if auth_enabled:
                        if front == Process.RAFT:
                            caller = INTERNAL_USER
                        authorizer.check(op, caller, body)
                    if op in handlers:
                        reply = handlers[op](machine, body)
                    else:
                        result = self._start_read(
                            ReadRequest(front, sequence, op, body, arrived_at, caller, flags, machine), is_current
                        )
                        if result is None:
                            continue
                        txns += 1
                        reply = result
            except (ApiError, ReadFailed) as error:
                failed[op] = failed.get(op, 0) + 1
                code, text = error.status
                message = text.encode()
                replies += (pack_reply(sequence, len(message), code), message)
            except DecodeError as error:
                failed[op] = failed.get(op, 0) + 1
                message = f"grpc: error unmarshalling request: {error}".encode()
                replies += (pack_reply(sequence, len(message), Code.INTERNAL), message)
            else:
                size_bytes = len(reply)
                reply_bytes += size_bytes
                if size_bytes > LARGE_REPLY_BYTES and flags & DEFERRABLE:  # larger than its first rows suggested
                    self._outbox.fail(front, sequence, DEFERRED, "")
                    deferred += 1
                else:
                    replies += (pack_reply(sequence, size_bytes, 0), reply)
        if keyspace is not None:
            self._charge(keyspace, charged_at)
        self._reply_bytes = reply_bytes
        self._metrics.ranges += ranges
        txns += failed.get(Op.TXN_READ, 0)
        served = ranges - deferred + txns
        if served and self._timer.observe_read_batch(arrived_at, started, served, txns, failed):
            self._timer.log_slow(arrived_at, islice(_completed_reads(data, start_offset, replies), MAX_LINES_PER_S))
        self._outbox.add(front, replies)
        return offset

    def _charge(self, keyspace: KeyspaceMachine, since: float) -> float:
        now = self._now()
        self._machine.shares.charge(keyspace, now - since)
        return now

    def _must_wait(self, keyspace: KeyspaceMachine, op: int, flags: int, caller: bytes, body: bytes) -> bool:
        """A read that does not depend on keys is cheap, so it does not wait for the keyspace's share of time either."""
        parts = read_waits_for(op, flags, body)
        if parts & ops.QUEUE:
            return keyspace.queue is not None or self._machine.shares.is_spent(keyspace)
        return is_blocked(keyspace.queue, parts, op, caller, body)

    def _serve_in_turn(self, front: Requester, record: QueuedFrame) -> None:
        self._reply_bytes = 0
        self._serve_frame(front, record, inf, has_turn=True)

    def _serve_in_keyspace(
        self, front: Requester, sequence: int, op: int, flags: int, user: bytes, body: bytes, queued: QueuedFrame
    ) -> bytes | SharedList | None:
        """The general path: for a keyspace that is named or not active, and for a repeated list. Returns the reply, or
        the list that it has replied with, or None if the reply follows later."""
        keyspace: KeyspaceMachine = self._machine
        if flags & IN_KEYSPACE:
            if op in CLUSTER_ONLY_OPS:
                raise ApiError(errors.NOT_IN_KEYSPACE)
            keyspace = named = self._machine.named.find(user, op)
            named.reads += op not in UNCOUNTED_OPS or ADDRESS.unpack_from(user)[1] != ANY_EPOCH
            user = user[ADDRESS.size :]
        if not keyspace.users.enabled:
            user = b""
        elif front == Process.RAFT:
            user = INTERNAL_USER
        keyspace.check_read(op, user, body)
        if op == RANGE:
            store = keyspace.store
            shared = self.lists.find(keyspace, body, store.revision, self._now()) if self.lists.by_key else None
            if shared is None:
                if type(reply := store.begin_range(body)) is bytes:
                    if len(reply) >= MIN_BYTES:
                        self.lists.add(keyspace, body, [reply], store.revision, self._now())
                    return reply
            elif shared.size_bytes <= MAX_FRONT_COPY_BYTES:
                self._reply_shared(ReadRequest(front, sequence, op, body, queued[3], user, flags, keyspace), shared)
                return shared
        if op in self._handlers:
            return self._handlers[op](keyspace, body)
        return self._start_read(ReadRequest(front, sequence, op, body, queued[3], user, flags, keyspace), queued[2])

    def _start_read(self, request: ReadRequest, is_current: bool) -> bytes | None:
        """Starts a read that may take several slices or have to wait; returns None in that case."""
        front, sequence, op, body, _, _, _, keyspace = request
        store = keyspace.store
        match op:
            case Op.TXN_READ:
                self._metrics.read_txns += 1
                return self._read_txn(request)
            case Op.LEASE_KEEP_ALIVE:
                self.leases.keep_alive(request, is_current=is_current)
            case Op.LEASE_TIME_TO_LIVE:
                self.leases.time_to_live(request)
            case Op.LEASE_LEASES if len(keyspace.lessor) < steps.STEP_ROWS:
                self._outbox.reply(front, sequence, steps.finish(list_leases(keyspace)))
            case Op.LEASE_LEASES:
                self._queue_long_read(request, lambda: steps.ReadInSteps(list_leases(keyspace)))
            case Op.USAGE:
                self._queue_long_read(request, lambda: steps.ReadInSteps(read_usage(keyspace, request.caller, body)))
            case Op.TOKEN:
                self._find_token(keyspace, front, sequence, body, is_current)
            case Op.RANGE:
                self._queue_long_read(request, partial(store.begin_range, body))
            case Op.STREAM_CREDIT:
                self._credit_stream(request)
            case Op.HASH_KV:
                if front == Process.RAFT and keyspace.replica.entry.state == IMPORTING:
                    raise ApiError(errors.FUTURE_REV)  # a lagging member may have only part of a revision
                self._queue_long_read(request, partial(store.begin_hash_kv, body), self._metrics.hash_rev_s)
            case Op.HASH:
                self._queue_long_read(request, store.begin_hash, self._metrics.hash_s)
            case Op.DEFRAGMENT:
                self._request_defragment(front, sequence)
            case _:
                assert op == Op.RANGE_STREAM, f"apply got a read of kind {op}"
                self._start_stream(request)
        return None

    def _find_token(
        self, keyspace: KeyspaceMachine, front: Requester, sequence: int, body: bytes, is_current: bool
    ) -> None:
        """Looks up a token's user. If its entry may not be applied yet, retries after a read index (A12)."""
        token = body.decode()
        user = self._tokens.find(keyspace.token_key(token), self._now())
        if user is not None:
            self._outbox.reply(front, sequence, user)
        elif is_current or index_of_token(token) <= self._machine.applied_index:
            self._outbox.fail(front, sequence, *errors.INVALID_AUTH_TOKEN)
        elif not self.read_index.add(
            front, pack_read(Op.TOKEN, sequence, body, address=keyspace.address), 0, self._now()
        ):
            self._outbox.fail(front, sequence, *errors.REQUEST_TOO_MANY_REQUESTS)

    def _describe(self, keyspace: KeyspaceMachine, body: bytes) -> bytes:
        response = keyspace.usage(self._quota_bytes)
        response.max_request_bytes = self._max_request_bytes
        if keyspace is self._machine:
            response.origin.CopyFrom(self._machine.read_origin())
            if DescribeRequest.FromString(body).v2:
                response.v2.CopyFrom(self._machine.v2_summary())
        return keyspace.replica.describe(body, response)

    def _leader_barrier(self, _keyspace: KeyspaceMachine, _body: bytes) -> bytes:
        if not self._leadership.is_leader:
            raise ApiError(Status(NOT_LEADER, ""))
        return b""

    def _share_rates(self, keyspace: KeyspaceMachine, body: bytes) -> bytes:
        leader = release_of(self._machine.membership.version_of(self._leadership.leader))
        if leader is not None and TENANTS.name not in leader.capabilities:
            raise ApiError(Status(Code.FAILED_PRECONDITION, UNSUPPORTED))
        self._leader_barrier(keyspace, body)
        return self._rate_shares.exchange(ShareRequest.FromString(body), self._now()).SerializeToString()

    def _member_list(self, _keyspace: KeyspaceMachine, _body: bytes) -> bytes:
        members = self._machine.membership.members()
        return self._machine.store.header(0) + MemberListResponse(members=members).SerializeToString()

    def _downgrade_validate(self, _keyspace: KeyspaceMachine, body: bytes) -> bytes:
        reply = validate_downgrade(self._machine.membership, DowngradeRequest.FromString(body))
        return self._machine.store.header() + reply


def _records(data: bytes, offset: int) -> Iterator[tuple[int, int, bytes, bytes]]:
    while offset < len(data):
        length, op, _, user_bytes, sequence = READ.unpack_from(data, offset)
        body_at = offset + READ.size
        record_end = body_at + length
        yield sequence, op, data[body_at + user_bytes : record_end], data[offset:record_end]
        offset = record_end


def _completed_reads(data: bytes, offset: int, replies: list[bytes]) -> Iterator[CompletedRead]:
    replies_by_sequence = {}
    for header, reply in zip(replies[::2], replies[1::2], strict=True):
        sequence, _, code = REPLY.unpack(header)
        replies_by_sequence[sequence] = code, reply
    for sequence, op, body, _ in _records(data, offset):
        if sequence in replies_by_sequence and op in (Op.RANGE, Op.TXN_READ):
            code, reply = replies_by_sequence[sequence]
            yield CompletedRead(op, body, b"", reply.decode()) if code else CompletedRead(op, body, reply)


def _is_valid_forward(data: bytes, offset: int) -> bool:
    """Validates a peer's frame: `data[offset:]` must be a sequence of READ records with forwardable ops."""
    while offset + READ.size <= len(data):
        length, op, flags, user_bytes, _ = READ.unpack_from(data, offset)
        offset += READ.size
        address_bytes = ADDRESS.size if flags & IN_KEYSPACE else 0
        if (
            op not in FORWARDABLE_OPS
            or not address_bytes <= user_bytes <= length
            or not is_valid_user(data[offset + address_bytes : offset + user_bytes])
        ):
            return False
        offset += length
    return offset == len(data)


def _range_error(body: bytes) -> Status | None:
    try:
        check_range(RangeRequest.FromString(body))
    except ApiError as error:
        return error.status
    except DecodeError as error:
        return Status(Code.INTERNAL, f"grpc: error unmarshalling request: {error}")
    return None
