"""The replicated state machine: applies Raft log entries, in order within each keyspace, and produces the responses.

It is deterministic: the same entries give the same bytes on every member and every replay. The clock decides only which
requests are parked (`parking.py`), and no result depends on that (`ordering.py`). Requests are validated before they
are proposed, and can fail only with an API error before their first write. Any other exception stops the member and
names the entry and the request within it.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator
from functools import partial
from math import inf
from typing import Final, Protocol

from kvorum.errors import ApiError, Code, Status
from kvorum.node.apply.machine.alarms import Alarms
from kvorum.node.apply.machine.auth.authorizer import Authorizer
from kvorum.node.apply.machine.auth.users import AuthStore
from kvorum.node.apply.machine.cluster_state import ClusterState
from kvorum.node.apply.machine.keyspace_machine import Handler, Handlers, KeyspaceMachine
from kvorum.node.apply.machine.lessor import Lessor
from kvorum.node.apply.machine.named import NamedKeyspace
from kvorum.node.apply.machine.ordering import blocking_keyspace, holds_of, waits_in_queue
from kvorum.node.apply.machine.parking import NO_CLIENT, LoggedRequest
from kvorum.node.apply.mvcc.database import Cursor
from kvorum.node.apply.mvcc.sliced_read import LARGE_REPLY_BYTES
from kvorum.node.apply.mvcc.steps import Reply, advance
from kvorum.node.apply.mvcc.store import Store
from kvorum.node.apply.mvcc.txn import UnfinishedResponse
from kvorum.node.apply.shares import WeightedScheduler
from kvorum.node.check import has_put
from kvorum.node.links import ops
from kvorum.node.links.frames import ENTRY_HEADER, HEADER_BYTES, Process
from kvorum.node.links.requests import (
    AUTHENTICATED,
    IN_KEYSPACE,
    INTERNAL_USER,
    MORE,
    RECORD,
    REPLY,
    Batch,
    Op,
    iter_batches,
)
from kvorum.node.membership import Membership
from kvorum.node.raft.core.change import decode_change
from kvorum.node.raft.core.messages import EntryType
from kvorum.pb.rpc_pb2 import (
    CompactionRequest,
    TxnRequest,
)

COMPACT: Final = int(Op.COMPACT)
NORMAL: Final = int(EntryType.NORMAL)
APPLY: Final = int(Process.APPLY)
"""Plain ints, because they are compared for every request or batch."""

WRITES_V2: Final = ops.having(ops.WRITES_V2)
GENERAL_OPS: Final = ops.having(ops.CHANGES_CHECKS | ops.CHANGES_CATALOG) | {Op.COMPACT, Op.PUBLISH}
"""These need more than the fast path does."""

SLICE_BYTES: Final = 24 << 10
REQUEST_BYTES: Final = 100
"""Slice size limit (1 to 5 ms of work), and the overhead charged per request on top of its body."""

DELETED_WHILE_PARKED: Final = Status(Code.UNAVAILABLE, "kvorum: the keyspace was deleted during the request")
"""The outcome is unknown: other members may have executed it."""

_FINAL: Final = (bytes, Status)


class BrokenInvariant(Exception):
    """A committed request could not be applied. The member stops, because skipping it would cause divergence."""


class CompactionWaiters(Protocol):
    """Holds the responses to physical compactions until their rows are deleted (C7)."""

    def add_waiter(self, origin: int, sequence: int, reply: bytes) -> None:
        """Sends `reply` to request `sequence` of `origin` when the current compaction finishes."""


class StateMachine(ClusterState):
    """Executes the log. Only `step` and `step_parked` modify the replicated state.

    `load_frame` takes a frame of entries and `step` applies a slice of it. `cursor` can be committed between any two
    steps, even within an entry.
    """

    def __init__(
        self,
        *,
        member_id: int,
        incarnation: int,
        store: Store,
        lessor: Lessor,
        membership: Membership,
        alarms: Alarms,
        users: AuthStore,
        compaction_waiters: CompactionWaiters,
        on_login: Callable[[str, bytes, bytes], None] = lambda _token, _user, _keyspace: None,
        timed: Callable[[int, Handler], Handler] = lambda _op, handler: handler,
        fronts: Iterable[int] = (),
        authorizer: Authorizer | None = None,
        may_grow: Callable[[TxnRequest], bool] = has_put,
        now: Callable[[], float] = lambda: 0.0,
    ) -> None:
        """See ClusterState. A replay of etcd's WAL replaces `authorizer` (permissions) and `may_grow` (NOSPACE)."""
        super().__init__(store, lessor, membership, alarms, users, on_login, timed, fronts)
        if authorizer is not None:
            self.authorizer = authorizer
        self._may_grow = may_grow
        self.long_replies: list[tuple[KeyspaceMachine, int, int, list[bytes]]] = []
        """Keyspace, front, sequence and pieces of the responses that are large or unfinished, in the order of their
        requests. The consumer clears it."""
        self.executed_requests = 0
        self.failures_by_op: dict[int, int] = {}
        """Failed requests by op; the consumer clears it."""
        self._requests_done = 0  # of the entry after dispatched_index
        self._requests_to_skip = store.cursor.requests_done
        self._frame: Iterator[None] | None = None
        self._own_generation = (member_id, incarnation)
        self._compaction_waiters = compaction_waiters
        self._now = now
        self.shares = WeightedScheduler()
        for request in self.parking.stored_requests():
            keyspace = self._keyspace_of(request)
            assert keyspace is not None, f"a parked request of entry {request.index} has no keyspace"
            request.holds = holds_of(request, keyspace)
            self.parking.add(keyspace, request)

    @property
    def cursor(self) -> Cursor:
        """The position in the log, to be committed together with the changes.

        After a start within an entry, parked requests may commit before that entry is delivered again.
        """
        return Cursor(self.dispatched_index, self._requests_done + self._requests_to_skip, self.dispatched_term)

    @property
    def has_frame(self) -> bool:
        return self._frame is not None

    def load_frame(self, frame: bytes) -> None:
        assert self._frame is None, "the frame before is not executed"
        self._frame = self._execute_frame(frame)

    def step(self) -> bool:
        """Applies a slice of the frame; returns True after the last one.

        Replies to this generation's requests accumulate in `replies`. Raises BrokenInvariant.
        """
        assert self._frame is not None, "no frame was loaded"
        done = next(self._frame, self) is self
        if done:
            self._frame = None
        self._add_rows(self.lessor.drain_rows())
        return done

    def _execute_frame(self, frame: bytes) -> Iterator[None]:
        slice_cost = 0
        offset = HEADER_BYTES
        while offset < len(frame):
            index, term, type_, length = ENTRY_HEADER.unpack_from(frame, offset)
            offset += ENTRY_HEADER.size
            assert index == self.dispatched_index + 1, f"entry {index} came after {self.dispatched_index}"
            if type_ == NORMAL:
                for batch in iter_batches(frame, offset, offset + length):
                    slice_cost = yield from self._execute_batch(frame, index, batch, self._handlers, slice_cost)
            elif type_ == EntryType.BOOTSTRAP:
                self._add_rows(self.membership.bootstrap(frame[offset : offset + length]))
            else:  # Raft's internal changes, such as leaving a joint configuration, have no context
                try:
                    change = decode_change(frame[offset : offset + length])
                except ValueError as error:
                    raise BrokenInvariant(f"entry {index}: {error}") from error
                assert not self._requests_to_skip, "raft was told of members that had changed within an entry"
                for batch in iter_batches(change.context):
                    slice_cost = yield from self._execute_batch(
                        change.context, index, batch, self._change_handlers, slice_cost
                    )
            offset += length
            assert not self._requests_to_skip, f"entry {index} has fewer requests than were executed of it before"
            self.dispatched_index = index
            self.dispatched_term = term
            self._requests_done = 0

    def _execute_batch(
        self, data: bytes, index: int, batch: Batch, handlers: Handlers, slice_cost: int
    ) -> Generator[None, None, int]:
        """Applies one batch, yielding between slices. Takes and returns the cost of the current slice so far."""
        is_ours = (batch.member, batch.incarnation) == self._own_generation
        origin = self._batch_origin = batch.origin if is_ours else NO_CLIENT
        replies = self.replies.setdefault(origin, []) if is_ours else []
        unpack = RECORD.unpack_from
        pack_reply = REPLY.pack
        record_bytes = RECORD.size
        sequence = batch.first_sequence
        entry_first_sequence = sequence - self._requests_done  # the sequence minus the request's position in the entry
        offset = batch.records_at
        internal_caller = INTERNAL_USER if batch.origin == APPLY else b""
        # The fast path needs no clock: there is one keyspace, and nothing is parked.
        is_fast = handlers is self._handlers and not self.named.by_id and self.queue is None
        checked = self._select_checks()
        while offset < batch.end:
            length, op, flags, user_bytes = unpack(data, offset)
            offset += record_bytes
            if self._requests_to_skip:  # applied and committed before this process started
                self._requests_to_skip -= 1
                offset += length
                sequence += 1
                continue
            if slice_cost > SLICE_BYTES:
                slice_cost = 0
                self._requests_done = sequence - entry_first_sequence
                yield
                replies = self.replies.setdefault(origin, []) if is_ours else []
            slice_cost += length + REQUEST_BYTES
            caller = data[offset : offset + user_bytes] if user_bytes else b""
            body = data[offset + user_bytes : offset + length]
            offset += length
            outcome: Reply | Status | None = None
            if is_fast and flags <= AUTHENTICATED and op not in GENERAL_OPS:
                try:
                    handler = handlers[op]
                    outcome = (
                        handler(body) if checked is None else checked(internal_caller or caller, op, body, handler)
                    )
                except Exception as error:
                    outcome = _status_of(error, index, sequence - entry_first_sequence, op, length)
                if type(outcome) is bytes:
                    if is_ours:
                        replies.append(pack_reply(sequence, len(outcome), 0) + outcome)
                    if op in WRITES_V2 and self.v2 is not None:
                        slice_cost += self.v2.cost_bytes
                    sequence += 1
                    self.executed_requests += 1
                    continue
            if not flags & IN_KEYSPACE:
                caller = internal_caller or caller
            position = self._requests_done = sequence - entry_first_sequence
            request = LoggedRequest(index, position, op, flags, caller, body, origin, sequence)
            if outcome is not None:
                self._on_begun(self, request, outcome)
            else:
                while self.parking.queues and (blocking := self._blocking_keyspace(request)) is not None:
                    self.step_parked(blocking)
                    yield
                slice_cost += self._submit(request, handlers)
            if is_fast or not self.named.by_id:
                is_fast = handlers is self._handlers and not self.named.by_id and self.queue is None
                checked = self._select_checks()
                replies = self.replies.setdefault(origin, []) if is_ours else []
            sequence += 1
        self._requests_done = sequence - entry_first_sequence
        return slice_cost

    # the general path

    def _keyspace_of(self, request: LoggedRequest) -> KeyspaceMachine | None:
        return self.named.with_id_of(request.caller) if request.flags & IN_KEYSPACE else self

    def _blocking_keyspace(self, request: LoggedRequest) -> KeyspaceMachine | None:
        """A keyspace whose queue must advance before the request is executed or parked."""
        queues = self.parking.queues
        if self.parking.is_full or not self._may_park:
            return max(queues, key=lambda keyspace: queues[keyspace].size_bytes)
        return blocking_keyspace(request, self.named, queues)

    def _submit(self, request: LoggedRequest, handlers: Handlers) -> int:
        """Executes or parks a request. Returns its extra cost to the slice."""
        keyspace = self._keyspace_of(request)
        if keyspace is None:  # the request fails
            self._on_begun(self, request, self._begin(self, request, handlers))
            return 0
        is_shared = bool(self.named.by_id)
        is_spent = is_shared and self._may_park and self.shares.is_spent(keyspace)
        if waits_in_queue(request, keyspace.queue, is_spent=is_spent):
            self._park(keyspace, request)
            return 0
        started = self._now() if is_shared else 0.0
        self._on_begun(keyspace, request, self._begin(keyspace, request, handlers))
        if is_shared:
            self.shares.charge(keyspace, self._now() - started)
        while keyspace.is_deleted and keyspace.queue is not None:
            self._complete(keyspace, keyspace.queue.requests[0], DELETED_WHILE_PARKED)
            self.parking.remove_first(keyspace)
        return self.v2.cost_bytes if self.v2 is not None and request.op in WRITES_V2 else 0

    def _begin(self, keyspace: KeyspaceMachine, request: LoggedRequest, handlers: Handlers) -> Reply | Status:
        op, flags, body = request.op, request.flags, request.body
        self._current = request
        try:
            if request.progress:
                return self.timed(op, partial(keyspace.resume, op, progress=request.progress))(body)
            if flags > AUTHENTICATED:
                assert flags & ~AUTHENTICATED == IN_KEYSPACE, (
                    f"a record has flags {flags}, which this release does not know"
                )
                return self.named.execute(request.caller, op, body)
            checked = self._select_checks()
            return handlers[op](body) if checked is None else checked(request.caller, op, body, handlers[op])
        except Exception as error:
            return _status_of(error, request.index, request.position, op, len(request.caller) + len(body))
        finally:
            self._current = None

    def _on_begun(self, keyspace: KeyspaceMachine, request: LoggedRequest, outcome: Reply | Status) -> None:
        if isinstance(outcome, _FINAL):
            self._complete(keyspace, request, outcome)
            return
        request.steps = outcome
        if self._may_park:
            self._park(keyspace, request)
        else:
            while not self._advance(keyspace, request):
                pass

    def _park(self, keyspace: KeyspaceMachine, request: LoggedRequest) -> None:
        request.holds, request.parked_at = holds_of(request, keyspace), self._now()
        self.parking.add(keyspace, request)
        keyspace.parked_requests += 1
        if isinstance(keyspace, NamedKeyspace):
            self.named.touch(keyspace)
        self._notify_accepted(request)

    def _notify_accepted(self, request: LoggedRequest) -> None:
        """The request is committed, so the front's request timeout no longer applies."""
        if request.origin >= Process.FRONT:
            self.replies.setdefault(request.origin, []).append(REPLY.pack(request.sequence, 0, MORE))

    def step_parked(self, keyspace: KeyspaceMachine) -> None:
        """Runs one step of the keyspace's first parked request. Raises BrokenInvariant."""
        started = self._now()
        request = self.parking.load_first(keyspace)
        if isinstance(keyspace, NamedKeyspace):
            self.named.touch(keyspace)
        if request.steps is not None:
            is_done = self._advance(keyspace, request)
        elif isinstance(outcome := self._begin(keyspace, request, self._handlers), _FINAL):
            self._complete(keyspace, request, outcome)
            is_done = True
        else:
            request.steps, is_done = outcome, False
        if is_done:
            self.parking.remove_first(keyspace)
        self._add_rows(self.lessor.drain_rows())
        self.shares.charge(keyspace, self._now() - started)

    def finish_parked(self, deadline: float = inf) -> None:
        while self.parking.queues and self._now() < deadline:
            self.step_parked(next(iter(self.parking.queues)))

    def _advance(self, keyspace: KeyspaceMachine, request: LoggedRequest) -> bool:
        """Returns whether the request is complete."""
        assert request.steps is not None
        self._current = request
        outcome: list[bytes] | bytes | Status | None
        try:
            outcome = advance(request.steps)
        except Exception as error:
            size_bytes = len(request.caller) + len(request.body)
            outcome = _status_of(error, request.index, request.position, request.op, size_bytes)
        self._current = None
        if outcome is None:
            return False
        if isinstance(outcome, list):
            is_long = isinstance(outcome, UnfinishedResponse) or sum(map(len, outcome)) > LARGE_REPLY_BYTES
            if is_long and request.origin >= Process.FRONT:
                self.executed_requests += 1
                if not request.number:  # it was never parked
                    self._notify_accepted(request)
                self.long_replies.append((keyspace, request.origin, request.sequence, outcome))
                return True
            outcome = b"".join(outcome)
        self._complete(keyspace, request, outcome)
        return True

    def _complete(self, keyspace: KeyspaceMachine, request: LoggedRequest, outcome: bytes | Status) -> None:
        op, origin, sequence = request.op, request.origin, request.sequence
        self.executed_requests += 1
        if isinstance(outcome, bytes):
            code, reply = 0, outcome
        else:
            self.failures_by_op[op] = self.failures_by_op.get(op, 0) + 1
            code, reply = outcome.code, outcome.message.encode()
        if origin == NO_CLIENT:
            return
        if op == COMPACT and not code and CompactionRequest.FromString(request.body).physical:
            waiters = keyspace if isinstance(keyspace, NamedKeyspace) else self._compaction_waiters
            waiters.add_waiter(origin, sequence, reply)
        else:
            self.replies.setdefault(origin, []).append(REPLY.pack(sequence, len(reply), code) + reply)

    def commit(self) -> None:
        """Writes all keyspaces, their queues and the cursor atomically. Raises the database's error; nothing is lost
        then."""
        self.parking.before_commit()
        self.named.before_commit()
        self.store.commit(self.cursor)
        self.named.after_commit()


def _status_of(error: Exception, index: int, position: int, op: int, size_bytes: int) -> Status:
    """Raises BrokenInvariant unless it is an API error."""
    if isinstance(error, ApiError):
        return error.status
    raise BrokenInvariant(f"entry {index}, request {position} (op {op}, {size_bytes} bytes): {error!r}") from error
