"""The replicated state machine: applies Raft log entries, in order within each keyspace, and produces the responses.

It is deterministic: the same entries give the same bytes on every member and every replay. The clock decides only which
requests are parked (`parking.py`), and no result depends on that (`ordering.py`). Requests are validated before they
are proposed, and can fail only with an API error before their first write. Any other exception stops the member and
names the entry and the request within it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from math import inf
from typing import Final

from kvorum.errors import ApiError, Code, Status
from kvorum.node.apply.machine.cluster_state import ClusterState
from kvorum.node.apply.machine.context import ExecutionContext, Handler
from kvorum.node.apply.machine.keyspace_machine import KeyspaceMachine
from kvorum.node.apply.machine.lessor import Lessor
from kvorum.node.apply.machine.named import Keyspaces
from kvorum.node.apply.machine.ordering import blocking_keyspace, holds_of, waits_in_queue
from kvorum.node.apply.machine.parking import NO_CLIENT, LoggedRequest, Parking
from kvorum.node.apply.mvcc.database import Cursor
from kvorum.node.apply.mvcc.spans import is_small, join
from kvorum.node.apply.mvcc.steps import Reply, advance
from kvorum.node.apply.mvcc.store import Store
from kvorum.node.apply.mvcc.txn import UnfinishedResponse
from kvorum.node.apply.shares import WeightedScheduler
from kvorum.node.links import ops
from kvorum.node.links.frames import ENTRY_HEADER, HEADER_BYTES, Process
from kvorum.node.links.requests import (
    AUTHENTICATED,
    HAS_FORWARDED_USER,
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
)

COMPACT: Final = int(Op.COMPACT)
NORMAL: Final = int(EntryType.NORMAL)
APPLY: Final = int(Process.APPLY)
"""Plain ints, because they are compared for every request or batch."""

WRITES_V2: Final = ops.having(ops.WRITES_V2)
_FORWARDED_FLAGS: Final = AUTHENTICATED | HAS_FORWARDED_USER

GENERAL_OPS: Final = ops.having(ops.CHANGES_CHECKS | ops.CHANGES_CATALOG) | {
    Op.COMPACT,
    Op.PUBLISH,
    Op.BUMP_REVISION,
    Op.RAISE_REVISION,
}
"""These need more than the fast path does."""

SLICE_BYTES: Final = 24 << 10
REQUEST_BYTES: Final = 100
"""Slice size limit (1 to 5 ms of work), and the overhead charged per request on top of its body."""

DELETED_WHILE_PARKED: Final = Status(Code.UNAVAILABLE, "kvorum: the keyspace was deleted during the request")
"""The outcome is unknown: other members may have executed it."""

_FINAL: Final = (bytes, Status)
_RECORD_BYTES: Final = RECORD.size
_unpack_record: Final = RECORD.unpack_from
_pack_reply: Final = REPLY.pack


class BrokenInvariant(Exception):
    """A committed request could not be applied. The member stops, because skipping it would cause divergence."""


class StateMachine:
    """Executes the log on `keyspaces` and `cluster`. Only `step` and `step_parked_requests` modify these.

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
        on_login: Callable[[str, bytes, bytes], None] = lambda _token, _user, _keyspace: None,
        timed: Callable[[int, Handler], Handler] = lambda _op, handler: handler,
        fronts: Iterable[int] = (),
        now: Callable[[], float] = lambda: 0.0,
    ) -> None:
        """Loads the state from the default keyspace's `store`, whose `lessor` is still empty.

        `on_login` receives each new token's key, packed user and keyspace address. `timed` can wrap all handlers
        except put's to time them. `fronts` are notified when a keyspace's `access` changes.
        """
        membership = Membership.load(store.database.scan_table)
        self.context = ExecutionContext(store, membership, on_login, timed, fronts)
        self.default = KeyspaceMachine(self.context, store, lessor)
        self.keyspaces = Keyspaces(self.context, self.default)
        self.cluster = ClusterState(self.context, membership, self.keyspaces)
        self.parking: Parking[KeyspaceMachine] = self.context.parking
        self.dispatched_term = store.cursor.term
        self.compaction_replies: list[tuple[KeyspaceMachine, int, int, bytes]] = []
        """Keyspace, origin, sequence and response of the physical compactions, whose clients wait until the rows are
        deleted (C7). The consumer clears it."""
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
        self._slice_cost = 0
        self._now = now
        self.shares = WeightedScheduler()
        for request in self.parking.stored_requests():
            keyspace = self._keyspace_of(request)
            assert keyspace is not None, f"a parked request of entry {request.index} has no keyspace"
            request.holds = holds_of(request, keyspace)
            self.parking.add(keyspace, request)

    @property
    def dispatched_index(self) -> int:
        """Every request up to this entry is executed or parked."""
        return self.context.dispatched_index

    @property
    def applied_index(self) -> int:
        """Every request up to this entry is executed."""
        return min([self.dispatched_index, *(queue.requests[0].index - 1 for queue in self.parking.queues.values())])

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

        Replies to this generation's requests accumulate in `context.replies`. Raises BrokenInvariant.
        """
        assert self._frame is not None, "no frame was loaded"
        self._slice_cost = 0
        done = next(self._frame, self) is self
        if done:
            self._frame = None
        self.default.add_rows(self.default.lessor.drain_rows())
        return done

    def _execute_frame(self, frame: bytes) -> Iterator[None]:
        context = self.context
        offset = HEADER_BYTES
        while offset < len(frame):
            index, term, type_, length = ENTRY_HEADER.unpack_from(frame, offset)
            offset += ENTRY_HEADER.size
            assert index == context.dispatched_index + 1, f"entry {index} came after {self.dispatched_index}"
            if type_ == NORMAL:
                for batch in iter_batches(frame, offset, offset + length):
                    yield from self._execute_batch(frame, index, batch, is_change=False)
            elif type_ == EntryType.BOOTSTRAP:
                self.default.add_rows(self.cluster.membership.bootstrap(frame[offset : offset + length]))
            else:  # Raft's internal changes, such as leaving a joint configuration, have no context
                try:
                    change = decode_change(frame[offset : offset + length])
                except ValueError as error:
                    raise BrokenInvariant(f"entry {index}: {error}") from error
                assert not self._requests_to_skip, "raft was told of members that had changed within an entry"
                for batch in iter_batches(change.context):
                    yield from self._execute_batch(change.context, index, batch, is_change=True)
            offset += length
            assert not self._requests_to_skip, f"entry {index} has fewer requests than were executed of it before"
            context.dispatched_index = index
            self.dispatched_term = term
            self._requests_done = 0

    def _execute_batch(self, data: bytes, index: int, batch: Batch, *, is_change: bool) -> Iterator[None]:
        """Applies one batch, yielding between slices. `is_change`: it is the context of a configuration change."""
        origin = batch.origin if (batch.member, batch.incarnation) == self._own_generation else NO_CLIENT
        is_internal = batch.origin == APPLY
        base_sequence = batch.first_sequence - self._requests_done  # a sequence minus its position in the entry
        offset, end = batch.records_at, batch.end
        while self._requests_to_skip and offset < end:  # applied and committed before this process started
            offset += RECORD.size + RECORD.unpack_from(data, offset)[0]
            self._requests_to_skip -= 1
            self._requests_done += 1
        while offset < end:
            if self._slice_cost > SLICE_BYTES:
                yield
            position = self._requests_done
            if not (self.keyspaces.named or self.parking.queues or is_change):
                offset = self._execute_unshared(data, offset, end, index, origin, base_sequence, is_internal)
                if self._requests_done != position:
                    continue
            length, op, flags, user_bytes = RECORD.unpack_from(data, offset)
            offset += RECORD.size
            caller = INTERNAL_USER if is_internal and not flags & IN_KEYSPACE else data[offset : offset + user_bytes]
            body = data[offset + user_bytes : offset + length]
            offset += length
            request = LoggedRequest(index, position, op, flags, caller, body, origin, base_sequence + position)
            while self.parking.queues and (blocking := self._blocking_keyspace(request)) is not None:
                self.step_parked_requests(blocking)
                yield
            self._submit(request, is_change)
            self._slice_cost += length + REQUEST_BYTES + (self.cluster.v2_cost_bytes if op in WRITES_V2 else 0)
            self._requests_done += 1

    def _execute_unshared(
        self, data: bytes, offset: int, end: int, index: int, origin: int, base_sequence: int, is_internal: bool
    ) -> int:
        """The fast path, for a single keyspace with nothing parked: it needs no clock and no `LoggedRequest`.

        Stops at the end of the slice, before a request that needs the general path, and after one that fails or needs
        more steps. Returns the offset of the next record.
        """
        context, keyspace = self.context, self.default
        context.request_index, context.request_origin = index, origin
        replies = None if origin == NO_CLIENT else context.replies.setdefault(origin, [])
        handlers, checked = keyspace.handlers, keyspace.select_checks()
        position, cost = self._requests_done, self._slice_cost
        outcome: Reply | Status
        while offset < end and cost <= SLICE_BYTES:
            length, op, flags, user_bytes = _unpack_record(data, offset)
            if (flags > AUTHENTICATED and flags != _FORWARDED_FLAGS) or op in GENERAL_OPS:
                break
            offset += _RECORD_BYTES
            caller = INTERNAL_USER if is_internal else data[offset : offset + user_bytes] if user_bytes else b""
            body = data[offset + user_bytes : offset + length]
            offset += length
            cost += length + REQUEST_BYTES
            try:
                outcome = handlers[op](body) if checked is None else checked(caller, op, body, handlers[op])
            except Exception as error:
                outcome = _status_of(error, index, position, op, length)
            if type(outcome) is not bytes:
                request = LoggedRequest(index, position, op, flags, caller, body, origin, base_sequence + position)
                self._on_begun(keyspace, request, outcome)
                position += 1
                break
            if replies is not None:
                replies.append(_pack_reply(base_sequence + position, len(outcome), 0) + outcome)
            if op in WRITES_V2:
                cost += self.cluster.v2_cost_bytes
            position += 1
            self.executed_requests += 1
        self._requests_done, self._slice_cost = position, cost
        return offset

    # the general path

    def _keyspace_of(self, request: LoggedRequest) -> KeyspaceMachine | None:
        return self.keyspaces.with_id_of(request.caller) if request.flags & IN_KEYSPACE else self.default

    def _blocking_keyspace(self, request: LoggedRequest) -> KeyspaceMachine | None:
        """A keyspace whose queue must advance before the request is executed or parked."""
        queues = self.parking.queues
        if self.parking.is_full or not self.cluster.may_park:
            return max(queues, key=lambda keyspace: queues[keyspace].size_bytes)
        return blocking_keyspace(request, self.keyspaces, queues)

    def _submit(self, request: LoggedRequest, is_change: bool) -> None:
        """Executes or parks a request."""
        keyspace = self._keyspace_of(request)
        if keyspace is None:  # the request fails
            self._on_begun(self.default, request, self._begin(self.default, request))
            return
        is_shared = bool(self.keyspaces.named)
        is_spent = is_shared and self.cluster.may_park and self.shares.is_spent(keyspace)
        if waits_in_queue(request, keyspace.queue, is_spent=is_spent):
            self._park(keyspace, request)
            return
        started = self._now() if is_shared else 0.0
        self._on_begun(keyspace, request, self._begin(keyspace, request, is_change))
        if is_shared:
            self.shares.charge(keyspace, self._now() - started)
        while keyspace.is_deleted and keyspace.queue is not None:
            self._complete(keyspace, keyspace.queue.requests[0], DELETED_WHILE_PARKED)
            self.parking.remove_first(keyspace)

    def _begin(self, keyspace: KeyspaceMachine, request: LoggedRequest, is_change: bool = False) -> Reply | Status:
        op, flags, body = request.op, request.flags, request.body
        self.context.request_index, self.context.request_origin = request.index, request.origin
        try:
            if request.progress:
                return self.context.timed(op, partial(keyspace.resume, op, progress=request.progress))(body)
            if flags > AUTHENTICATED and flags != _FORWARDED_FLAGS:
                assert flags & ~AUTHENTICATED == IN_KEYSPACE, (
                    f"a record has flags {flags}, which this release does not know"
                )
                return self.keyspaces.execute(request.caller, op, body)
            return self.cluster.change_handlers[op](body) if is_change else keyspace.execute(request.caller, op, body)
        except Exception as error:
            return _status_of(error, request.index, request.position, op, len(request.caller) + len(body))

    def _on_begun(self, keyspace: KeyspaceMachine, request: LoggedRequest, outcome: Reply | Status) -> None:
        if isinstance(outcome, _FINAL):
            self._complete(keyspace, request, outcome)
            return
        request.steps = outcome
        if self.cluster.may_park:
            self._park(keyspace, request)
        else:
            while not self._advance(keyspace, request):
                pass

    def _park(self, keyspace: KeyspaceMachine, request: LoggedRequest) -> None:
        request.holds, request.parked_at = holds_of(request, keyspace), self._now()
        self.parking.add(keyspace, request)
        keyspace.parked_requests += 1
        self.keyspaces.touch(keyspace)
        self._notify_accepted(request)

    def _notify_accepted(self, request: LoggedRequest) -> None:
        """The request is committed, so the front's request timeout no longer applies."""
        if request.origin >= Process.FRONT:
            self.context.replies.setdefault(request.origin, []).append(REPLY.pack(request.sequence, 0, MORE))

    def step_parked_requests(self, keyspace: KeyspaceMachine) -> None:
        """Runs one step of the keyspace's first parked request. Raises BrokenInvariant."""
        started = self._now()
        request = self.parking.load_first(keyspace)
        self.keyspaces.touch(keyspace)
        if request.steps is not None:
            is_done = self._advance(keyspace, request)
        elif isinstance(outcome := self._begin(keyspace, request), _FINAL):
            self._complete(keyspace, request, outcome)
            is_done = True
        else:
            request.steps, is_done = outcome, False
        if is_done:
            self.parking.remove_first(keyspace)
        self.default.add_rows(self.default.lessor.drain_rows())
        self.shares.charge(keyspace, self._now() - started)

    def finish_parked_requests(self, deadline: float = inf) -> None:
        while self.parking.queues and self._now() < deadline:
            self.step_parked_requests(next(iter(self.parking.queues)))

    def _advance(self, keyspace: KeyspaceMachine, request: LoggedRequest) -> bool:
        """Returns whether the request is complete."""
        assert request.steps is not None
        self.context.request_index, self.context.request_origin = request.index, request.origin
        outcome: list[bytes] | bytes | Status | None
        try:
            outcome = advance(request.steps)
        except Exception as error:
            size_bytes = len(request.caller) + len(request.body)
            outcome = _status_of(error, request.index, request.position, request.op, size_bytes)
        if outcome is None:
            return False
        if isinstance(outcome, list):
            is_long = isinstance(outcome, UnfinishedResponse) or not is_small(outcome)
            if is_long and request.origin >= Process.FRONT:
                self.executed_requests += 1
                if not request.number:  # it was never parked
                    self._notify_accepted(request)
                self.long_replies.append((keyspace, request.origin, request.sequence, outcome))
                return True
            outcome = join(outcome)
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
            self._notify_accepted(request)
            self.compaction_replies.append((keyspace, origin, sequence, reply))
        else:
            self.context.replies.setdefault(origin, []).append(REPLY.pack(sequence, len(reply), code) + reply)

    def commit(self) -> None:
        """Writes all keyspaces, their queues and the cursor atomically. Raises the database's error; nothing is lost
        then."""
        self.parking.before_commit()
        self.keyspaces.commit(self.cursor)


def _status_of(error: Exception, index: int, position: int, op: int, size_bytes: int) -> Status:
    """Raises BrokenInvariant unless it is an API error."""
    if isinstance(error, ApiError):
        return error.status
    raise BrokenInvariant(f"entry {index}, request {position} (op {op}, {size_bytes} bytes): {error!r}") from error
