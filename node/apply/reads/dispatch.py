"""Dispatches the apply process's requests that bypass the Raft log: ranges, lease queries, hashes, member lists.

Short reads are served immediately and long ones in slices (`sliced.py`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import islice
from typing import Final

from google.protobuf.message import DecodeError

from kvorum import errors
from kvorum.errors import ApiError, Code, Status
from kvorum.keyspaces import ANY_EPOCH
from kvorum.node.apply.host.host import Job
from kvorum.node.apply.leadership import Leadership
from kvorum.node.apply.machine.auth.tokens import SimpleTokens
from kvorum.node.apply.machine.catalog import IMPORTING
from kvorum.node.apply.machine.downgrade import validate_downgrade
from kvorum.node.apply.machine.keyspace_machine import KeyspaceMachine
from kvorum.node.apply.machine.state_machine import StateMachine
from kvorum.node.apply.metrics import ApplyMetrics
from kvorum.node.apply.mvcc.errors import ReadFailed
from kvorum.node.apply.mvcc.sliced_read import WHOLE_BYTES
from kvorum.node.apply.mvcc.store import lone_key
from kvorum.node.apply.outbox import Outbox, Reader
from kvorum.node.apply.read_index import RANGE, PendingReads, ReadIndex, split
from kvorum.node.apply.reads.leases import LeaseReads
from kvorum.node.apply.reads.queries import QUERIES, Query
from kvorum.node.apply.reads.sliced import ReadRequest, SlicedReads
from kvorum.node.apply.timing import ApplyTimer, CompletedRead
from kvorum.node.check import check_range
from kvorum.node.links.frames import FORWARD, HEADER_BYTES, Frame, Process
from kvorum.node.links.requests import (
    ADDRESS,
    DEFERRABLE,
    DEFERRED,
    ELSEWHERE,
    IN_KEYSPACE,
    OWN,
    READ,
    REPLY,
    Op,
    is_user,
    pack_read,
)
from kvorum.node.slow_log import LINES_PER_S
from kvorum.pb.operator_pb2 import DescribeRequest
from kvorum.pb.rpc_pb2 import (
    DowngradeRequest,
    MemberListResponse,
    RangeRequest,
)

TURN_S: Final = 0.004
"""Time budget per front and loop iteration; remaining reads wait for the next."""

TURN_BYTES: Final = WHOLE_BYTES
"""The corresponding budget in reply bytes."""

CLOCK_CHECK_MASK: Final = 15
"""Check the clock before every 16th range; checking each time would add 5 % to a get."""

FORWARDED: Final = frozenset({Op.LEASE_KEEP_ALIVE, Op.LEASE_TIME_TO_LIVE, Op.LEADER_BARRIER})
"""Operations that other members may forward to the leader."""

CLUSTER_READS: Final = frozenset({Op.HASH, Op.DEFRAGMENT, Op.DOWNGRADE_VALIDATE, Op.KEYSPACE_LIST, Op.V2_READ})
"""Operations that a named keyspace does not have."""

TXN_READ: Final = int(Op.TXN_READ)
V2_READ: Final = int(Op.V2_READ)

UNCOUNTED: Final = frozenset({Op.DESCRIBE, Op.HASH_KV, Op.COMPACTION_HASHES})
"""With ANY_EPOCH these are monitoring and corruption checks, which do not count as a keyspace's reads."""

MAX_FORWARDS: Final = 10_000
"""Limit on queued frames of forwarded requests."""

INDEX_DIGITS: Final = 20
"""Decimal digits in the largest index."""

Parked = tuple[bytes, int, bool, float]
"""A frame, the offset served so far, whether the store has all writes acknowledged before it, and its arrival time."""


class ReadDispatcher(SlicedReads):
    """The dispatcher that serves READS frames into the outbox; `run` continues long reads.

    `now` and `run_in_thread` come from `Host`. Reads that depend on other members fail after `request_timeout_s`.
    """

    def __init__(
        self,
        machine: StateMachine,
        outbox: Outbox,
        figures: ApplyMetrics,
        leadership: Leadership,
        now: Callable[[], float],
        run_in_thread: Callable[[str, Callable[[], None]], Job],
        *,
        max_request_bytes: int,
        request_timeout_s: float,
        times: ApplyTimer,
        tokens: SimpleTokens,
        quota_bytes: int = 0,
        free_bytes: Callable[[], int] = lambda: 0,
        on_defragment: Callable[[bool], None] = lambda _is_in_progress: None,
    ) -> None:
        """`on_defragment` is called when a defragmentation starts and when it finishes."""
        super().__init__(machine, outbox, figures, now, run_in_thread, times, max_request_bytes, on_defragment)
        self._leadership = leadership
        self._tokens = tokens
        self._request_timeout_s = request_timeout_s
        self.read_index = ReadIndex(request_timeout_s)
        self.leases = LeaseReads(outbox, figures, now, leadership, self.read_index, request_timeout_s)
        self._parked: dict[int, deque[Parked]] = {}  # by front
        self._forwards: deque[tuple[bytes, Parked]] = deque()
        self._turn_bytes = 0
        self._quota_bytes = quota_bytes
        self._handlers: dict[int, Query] = {
            **QUERIES,
            Op.MEMBER_LIST: self._member_list,
            Op.DOWNGRADE_VALIDATE: self._downgrade_validate,
            Op.DESCRIBE: self._describe,
            Op.LEADER_BARRIER: self._leader_barrier,
            Op.KEYSPACE_LIST: lambda _keyspace, body: machine.named.page(body, free_bytes()),
        }

    def on_frame(self, frame: Frame) -> None:
        """Queues a front's reads: linearizable ones for a read index, the others for `answer`."""
        if self._leadership.granted:
            self._park(frame.sender, frame.data, HEADER_BYTES, True, self._now())
        else:
            self._sort(frame.sender, frame.data, HEADER_BYTES)

    def on_forwards(self, frame: Frame) -> bool:
        """Queues requests forwarded by other members' fronts, which retry if they get no response.

        Returns False if the frame is dropped because it is malformed or the queue is full.
        """
        data = frame.data
        at = HEADER_BYTES + FORWARD.size
        if len(self._forwards) >= MAX_FORWARDS or not _is_forward(data, at):
            return False
        reader = data[HEADER_BYTES:at]
        if self._leadership.granted:
            self._park(reader, data, at, True, self._now())
        else:
            self._sort(reader, data, at)
        return True

    def _sort(self, reader: Reader, data: bytes, at: int) -> None:
        waits, others = split(data, at)
        now = self._now()
        if waits is not None:
            if not self._leadership.leader:
                waits = self._without_faulty(reader, waits, at)
            if len(waits) > at and not self.read_index.add(reader, waits, at, now):
                self.fail([PendingReads(reader, waits, at, now)], errors.REQUEST_TOO_MANY_REQUESTS)
        if others is not None:
            self._park(reader, others, at, False, now)

    def _park(self, reader: Reader, data: bytes, at: int, is_current: bool, came_s: float) -> None:
        if isinstance(reader, bytes):
            self._forwards.append((reader, (data, at, is_current, came_s)))
            return
        parked = self._parked.get(reader)
        if parked is None:
            parked = self._parked[reader] = deque()
        parked.append((data, at, is_current, came_s))

    def release(self, ready: Iterable[PendingReads]) -> None:
        """Queues reads for `answer` that no longer wait for a read index."""
        for reader, data, at, until in ready:
            self._park(reader, data, at, True, until - self._request_timeout_s)

    def fail(self, given_up: Iterable[PendingReads], status: Status) -> None:
        """Fails reads that got no read index. An invalid range gets its validation error instead (P1)."""
        for reader, data, at, _ in given_up:
            data = self._without_faulty(reader, data, at)
            for sequence, _, _, _ in _records(data, at):
                self._outbox.fail(reader, sequence, *status)

    def _without_faulty(self, reader: Reader, data: bytes, at: int) -> bytes:
        """Rejects invalid ranges and returns the other records, prefixed with `data[:at]`."""
        kept = [data[:at]]
        for sequence, op, body, record in _records(data, at):
            status = _fault(body) if op == Op.RANGE else None
            if status is None:
                kept.append(record)
            else:
                self._outbox.fail(reader, sequence, *status)
        return b"".join(kept)

    @property
    def none_wait(self) -> bool:
        """Whether no read is waiting for a read index, a lease or its next slice."""
        return not (self.read_index.waiting or self.leases.waits or self.long_reads)

    def answer(self) -> bool:
        """Serves each front's queued reads, within its reply credit and time budget.

        Returns whether more can be served immediately.
        """
        more = False
        for front, parked in self._parked.items():
            if not parked or not self._outbox.open(front):
                continue
            until = self._begin_turn()
            while parked:
                frame = parked.popleft()
                at = self._answer(front, frame, until)
                if at < len(frame[0]):
                    parked.appendleft((frame[0], at, *frame[2:]))
                    more = True
                    break
        if self._forwards:
            more = self._answer_forwards() or more
        return more

    def _begin_turn(self) -> float:
        """Returns the deadline."""
        self._turn_bytes = 0
        return self._now() + TURN_S

    def _answer_forwards(self) -> bool:
        until = self._begin_turn()
        while self._forwards:
            reader, frame = self._forwards.popleft()
            at = self._answer(reader, frame, until)
            if at < len(frame[0]):
                self._forwards.appendleft((reader, (frame[0], at, *frame[2:])))
                return True
        return False

    def _answer(self, front: Reader, parked: Parked, until: float) -> int:
        """Serves the rest of a frame until the deadline; returns the offset of the first unserved read."""
        data, at, is_current, came_s = parked
        replies: list[bytes] = []
        machine = self._machine
        begin_range = machine.store.begin_range
        handlers = self._handlers
        unpack = READ.unpack_from
        pack_reply = REPLY.pack
        now = self._now
        began_s = now()
        if began_s >= until:
            return at
        begun_at = at
        end = len(data)
        ranges = later = txns = 0
        failed: dict[int, int] = {}
        asks = b""
        users = self._machine.users
        with_users = users.enabled
        known_caller = None
        guard = self._machine.guard
        get = self._machine.store.get
        turn_bytes = self._turn_bytes
        rejection = self._machine.replica.rejection
        while at < end and turn_bytes < TURN_BYTES:
            if not ranges & CLOCK_CHECK_MASK and at != begun_at and now() >= until:
                break
            length, op, flags, user_bytes, sequence = unpack(data, at)
            at += READ.size
            body = data[at + user_bytes : at + length]
            if with_users:
                asks = data[at : at + user_bytes]
            at += length
            try:
                if flags >= IN_KEYSPACE or (rejection is not None and op != V2_READ):
                    ranges += op == RANGE
                    user = data[at - length : at - length + user_bytes]
                    begun = self._route(front, sequence, op, flags, user, body, parked)
                    if begun is None:
                        later += op == RANGE
                        continue
                    txns += op == TXN_READ
                    reply = begun
                elif op == RANGE:
                    ranges += 1
                    if not with_users:
                        read = begin_range(body)
                    else:
                        key = lone_key(body)
                        if key is not None and asks != known_caller:  # consecutive reads usually share a user
                            for_get = users.rights(asks).for_get
                            known_caller = asks
                        if key is not None and for_get(key) & 1:
                            read = get(key)  # the hot path: decoded only once
                        else:
                            guard.check(RANGE, asks, body)
                            read = begin_range(body)
                    if type(read) is not bytes:  # isinstance on an abstract class costs 0.2 us
                        # Restart it when it is scheduled; this view would be stale by then.
                        self._later(
                            ReadRequest(front, sequence, op, body, came_s, asks, flags, machine),
                            partial(begin_range, body),
                        )
                        later += 1
                        continue
                    reply = read
                elif op == V2_READ:
                    found = machine.load_v2().read(body, machine.applied_index, front, self._outbox)
                    if not isinstance(found, bytes):
                        self._later(ReadRequest(front, sequence, op, body, came_s, b"", flags, machine), found)
                        continue
                    reply = found
                else:
                    if with_users:
                        if front == Process.RAFT:
                            asks = OWN
                        guard.check(op, asks, body)
                    if op in handlers:
                        reply = handlers[op](machine, body)
                    else:
                        begun = self._begin(
                            ReadRequest(front, sequence, op, body, came_s, asks, flags, machine), is_current
                        )
                        if begun is None:
                            continue
                        txns += 1
                        reply = begun
            except (ApiError, ReadFailed) as error:
                failed[op] = failed.get(op, 0) + 1
                code, text = error.status
                message = text.encode()
                replies.append(pack_reply(sequence, len(message), code) + message)
            except DecodeError as error:
                failed[op] = failed.get(op, 0) + 1
                message = f"grpc: error unmarshalling request: {error}".encode()
                replies.append(pack_reply(sequence, len(message), Code.INTERNAL) + message)
            else:
                size_bytes = len(reply)
                turn_bytes += size_bytes
                if size_bytes > WHOLE_BYTES and flags & DEFERRABLE:  # larger than its first rows suggested
                    self._outbox.fail(front, sequence, DEFERRED, "")
                    later += 1
                else:
                    replies.append(pack_reply(sequence, size_bytes, 0) + reply)
        self._turn_bytes = turn_bytes
        self._metrics.ranges += ranges
        txns += failed.get(Op.TXN_READ, 0)
        answered = ranges - later + txns
        if answered and self._times.read_together(came_s, began_s, answered, txns, failed):
            self._times.log_slow(came_s, islice(_answered(data, begun_at, replies), LINES_PER_S))
        self._outbox.add(front, replies)
        return at

    def _route(
        self, front: Reader, sequence: int, op: int, flags: int, user: bytes, body: bytes, parked: Parked
    ) -> bytes | None:
        """The general path, for a keyspace that is named or not active. Returns None if the reply follows later."""
        keyspace: KeyspaceMachine = self._machine
        if flags & IN_KEYSPACE:
            if op in CLUSTER_READS:
                raise ApiError(errors.NOT_IN_KEYSPACE)
            keyspace = named = self._machine.named.find(user, op)
            named.reads += op not in UNCOUNTED or ADDRESS.unpack_from(user)[1] != ANY_EPOCH
            user = user[ADDRESS.size :]
        if not keyspace.users.enabled:
            user = b""
        elif front == Process.RAFT:
            user = OWN
        keyspace.check_read(op, user, body)
        if op == RANGE and type(reply := keyspace.store.begin_range(body)) is bytes:
            return reply
        if op in self._handlers:
            return self._handlers[op](keyspace, body)
        return self._begin(ReadRequest(front, sequence, op, body, parked[3], user, flags, keyspace), parked[2])

    def _begin(self, ask: ReadRequest, is_current: bool) -> bytes | None:
        """Starts a read that may take several slices or have to wait; returns None in that case."""
        front, sequence, op, body, _, _, _, keyspace = ask
        store = keyspace.store
        match op:
            case Op.TXN_READ:
                self._metrics.read_txns += 1
                return self._txn(ask)
            case Op.LEASE_KEEP_ALIVE:
                self.leases.keep_alive(ask, is_current=is_current)
            case Op.LEASE_TIME_TO_LIVE:
                self.leases.time_to_live(ask)
            case Op.TOKEN:
                self._find_token(keyspace, front, sequence, body, is_current)
            case Op.RANGE:
                self._later(ask, partial(store.begin_range, body))
            case Op.STREAM_CREDIT:
                self._credit_stream(ask)
            case Op.HASH_KV:
                if front == Process.RAFT and keyspace.replica.entry.state == IMPORTING:
                    raise ApiError(errors.FUTURE_REV)  # a lagging member may have only part of a revision
                self._later(ask, partial(store.begin_hash_kv, body), self._metrics.hash_rev_s)
            case Op.HASH:
                self._later(ask, store.begin_hash, self._metrics.hash_s)
            case Op.DEFRAGMENT:
                self._defragment(front, sequence)
            case _:
                assert op == Op.RANGE_STREAM, f"apply got a read of kind {op}"
                self._stream(ask)
        return None

    def _find_token(
        self, keyspace: KeyspaceMachine, front: Reader, sequence: int, body: bytes, is_current: bool
    ) -> None:
        """Looks up a token's user. If its entry may not be applied yet, retries after a read index (A12)."""
        text = body.decode()
        user = self._tokens.find(keyspace.token_key(text), self._now())
        if user is not None:
            self._outbox.reply(front, sequence, user)
        elif is_current or not _is_later(text, self._machine.applied_index):
            self._outbox.fail(front, sequence, *errors.INVALID_AUTH_TOKEN)
        elif not self.read_index.add(
            front, pack_read(Op.TOKEN, sequence, body, address=keyspace.address), 0, self._now()
        ):
            self._outbox.fail(front, sequence, *errors.REQUEST_TOO_MANY_REQUESTS)

    def _describe(self, keyspace: KeyspaceMachine, body: bytes) -> bytes:
        response = keyspace.usage(self._quota_bytes)
        response.max_request_bytes = self._max_request_bytes
        if keyspace is self._machine and DescribeRequest.FromString(body).v2:
            response.v2.CopyFrom(self._machine.v2_summary())
        return keyspace.replica.describe(body, response)

    def _leader_barrier(self, _keyspace: KeyspaceMachine, _body: bytes) -> bytes:
        if not self._leadership.leads:
            raise ApiError(Status(ELSEWHERE, ""))
        return b""

    def _member_list(self, _keyspace: KeyspaceMachine, _body: bytes) -> bytes:
        members = self._machine.membership.members()
        return self._machine.store.header(0) + MemberListResponse(members=members).SerializeToString()

    def _downgrade_validate(self, _keyspace: KeyspaceMachine, body: bytes) -> bytes:
        reply = validate_downgrade(self._machine.membership, DowngradeRequest.FromString(body))
        return self._machine.store.header() + reply


def _is_later(token: str, index: int) -> bool:
    """Whether a simple token was issued by an entry after `index`."""
    number = token.rpartition(".")[2]
    return number.isdecimal() and len(number) <= INDEX_DIGITS and int(number) > index


def _records(data: bytes, at: int) -> Iterator[tuple[int, int, bytes, bytes]]:
    """(sequence, op, body, whole record) of each READ record."""
    while at < len(data):
        length, op, _, user_bytes, sequence = READ.unpack_from(data, at)
        body_at = at + READ.size
        after = body_at + length
        yield sequence, op, data[body_at + user_bytes : after], data[at:after]
        at = after


def _answered(data: bytes, at: int, replies: Iterable[bytes]) -> Iterator[CompletedRead]:
    """Matches the ranges and transactions from offset `at` with their packed replies."""
    said = {}
    for packed in replies:
        sequence, _, code = REPLY.unpack_from(packed)
        said[sequence] = code, packed[REPLY.size :]
    for sequence, op, body, _ in _records(data, at):
        if sequence in said and op in (Op.RANGE, Op.TXN_READ):
            code, reply = said[sequence]
            yield CompletedRead(op, body, b"", reply.decode()) if code else CompletedRead(op, body, reply)


def _is_forward(data: bytes, at: int) -> bool:
    """Validates a peer's frame: `data[at:]` must be a sequence of READ records with forwardable ops."""
    while at + READ.size <= len(data):
        length, op, flags, user_bytes, _ = READ.unpack_from(data, at)
        at += READ.size
        skipped = ADDRESS.size if flags & IN_KEYSPACE else 0
        if (
            op not in FORWARDED
            or not skipped <= user_bytes <= length
            or not is_user(data[at + skipped : at + user_bytes])
        ):
            return False
        at += length
    return at == len(data)


def _fault(body: bytes) -> Status | None:
    """The stateless validation error of a RangeRequest, if any."""
    try:
        check_range(RangeRequest.FromString(body))
    except ApiError as error:
        return error.status
    except DecodeError as error:
        return Status(Code.INTERNAL, f"grpc: error unmarshalling request: {error}")
    return None
