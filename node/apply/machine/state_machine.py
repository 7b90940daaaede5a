"""The replicated state machine: applies Raft log entries in order and produces the responses.

It is deterministic: the same entries give the same bytes on every member and every replay, with no clock, randomness or
other process state involved. Requests are validated before they are proposed, and can fail only with an API error
before their first write. Any other exception stops the member and names the entry and the request within it.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol

from kvorum.errors import ApiError
from kvorum.node.apply.machine.alarms import Alarms
from kvorum.node.apply.machine.auth.authorizer import Authorizer
from kvorum.node.apply.machine.auth.users import AuthStore
from kvorum.node.apply.machine.downgrade import execute_downgrade
from kvorum.node.apply.machine.keyspace_machine import Handler, Handlers, KeyspaceMachine
from kvorum.node.apply.machine.lessor import Lessor
from kvorum.node.apply.machine.named import NamedKeyspaces
from kvorum.node.apply.mvcc.database import POINTERS_FORMAT, V2_FORMAT, Cursor
from kvorum.node.apply.mvcc.store import Store
from kvorum.node.capabilities import V2_STATES, VALUE_POINTERS, Capability, release_of
from kvorum.node.check import has_put
from kvorum.node.links import ops
from kvorum.node.links.frames import ENTRY_HEADER, HEADER_BYTES, Process
from kvorum.node.links.requests import (
    ACCESS_SEQUENCE,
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
from kvorum.node.links.stats import Histogram, histogram
from kvorum.node.membership import Membership
from kvorum.node.raft.core.change import decode_change
from kvorum.node.raft.core.messages import EntryType
from kvorum.pb.internal_pb2 import MemberChange
from kvorum.pb.operator_pb2 import V2Summary
from kvorum.pb.rpc_pb2 import (
    CompactionRequest,
    DowngradeRequest,
    MemberAddResponse,
    MemberListResponse,
    TxnRequest,
)

if TYPE_CHECKING:
    from kvorum.node.apply.v2.machine import V2Machine

COMPACT: Final = int(Op.COMPACT)
NORMAL: Final = int(EntryType.NORMAL)
APPLY: Final = int(Process.APPLY)
"""Plain ints, because they are compared for every request or batch."""

CHANGES_CHECKS: Final = ops.having(ops.CHANGES_CHECKS)
HAS_FOLLOW_UP: Final = ops.having(ops.CHANGES_CHECKS | ops.WRITES_V2)

SLICE_BYTES: Final = 24 << 10
REQUEST_BYTES: Final = 100
"""Slice size limit (1 to 5 ms of work), and the overhead charged per request on top of its body."""

Replies = dict[int, list[bytes]]
"""Packed replies by originating process."""


class BrokenInvariant(Exception):
    """A committed request could not be applied. The member stops, because skipping it would cause divergence."""


class CompactionWaiters(Protocol):
    """Holds the responses to physical compactions until their rows are deleted (C7)."""

    def add_waiter(self, origin: int, sequence: int, reply: bytes) -> None:
        """Sends `reply` to request `sequence` of `origin` when the current compaction finishes."""


class StateMachine(KeyspaceMachine):
    """The replicated state (the default keyspace, members and named keyspaces), modified only by `step`.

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
    ) -> None:
        """`on_login` receives each new token's key, packed user and keyspace address. `timed` can wrap all handlers
        except put's to time them. `fronts` are notified when `access` changes. `authorizer` (permissions) and
        `may_grow` (NOSPACE) can be replaced to replay etcd's WAL."""
        super().__init__(self, store, lessor, alarms, users)
        self.membership = membership
        membership.store_format = store.database.format
        if authorizer is not None:
            self.authorizer = authorizer
        self._may_grow = may_grow
        self.applied_index = store.cursor.index
        self.applied_term = store.cursor.term
        self.replies: Replies = {}
        self.executed_requests = 0
        self.failures_by_op: dict[int, int] = {}
        """Failed requests by op; the consumer clears it."""
        self.leases_granted = 0
        self.granted_ttl_s: Histogram = histogram("etcd_debugging_lease_ttl_total")
        self.leases_revoked = 0
        self.txns = 0
        self._requests_done = 0  # of the entry after applied_index
        self._requests_to_skip = store.cursor.requests_done
        self._frame: Iterator[None] | None = None
        self._own_generation = (member_id, incarnation)
        self._compaction_waiters = compaction_waiters
        self.on_login = on_login
        self.timed = timed
        self._fronts = tuple(fronts)
        self.named = NamedKeyspaces(self, self)
        self.v2: V2Machine | None = None
        """None until the store has v2 data or a client requests some."""
        if store.database.format >= V2_FORMAT:
            self.load_v2()
        self._handlers = self._make_handlers(
            {
                Op.PUBLISH: self._publish,
                Op.CLUSTER_VERSION: self._set_cluster_version,
                Op.DOWNGRADE: self._downgrade,
                Op.RETIRE_ALL: self._retire_all,
                Op.KEYSPACE_CREATE: self.named.create,
                Op.KEYSPACE_STAGE: partial(self.named.create, is_staged=True),
                Op.KEYSPACE_REPLACE: self.named.replace,
                Op.KEYSPACE_PROVISION: self.named.provision,
                Op.KEYSPACE_CONFIGURE: self.named.configure,
                Op.V2_WRITE: self._v2_write,
                Op.V2_OVERWRITE: partial(self._v2_write, may_overwrite=True),
            }
        )
        self._change_handlers: Handlers = {
            op: timed(op, partial(self._change_members, op))
            for op in (Op.MEMBER_ADD, Op.MEMBER_REMOVE, Op.MEMBER_UPDATE, Op.MEMBER_PROMOTE)
        }

    @property
    def cursor(self) -> Cursor:
        """The position in the log, to be committed together with the changes."""
        return Cursor(self.applied_index, self._requests_done, self.applied_term)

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
            assert index == self.applied_index + 1, f"entry {index} came after {self.applied_index}"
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
            self.applied_index = index
            self.applied_term = term
            self._requests_done = 0

    def _execute_batch(
        self, data: bytes, index: int, batch: Batch, handlers: Handlers, slice_cost: int
    ) -> Generator[None, None, int]:
        """Applies one batch, yielding between slices. Takes and returns the cost of the current slice so far."""
        is_ours = (batch.member, batch.incarnation) == self._own_generation
        replies = self.replies.setdefault(batch.origin, []) if is_ours else []
        unpack = RECORD.unpack_from
        pack_reply = REPLY.pack
        record_bytes = RECORD.size
        sequence = batch.first_sequence
        entry_first_sequence = sequence - self._requests_done  # the sequence minus the request's position in the entry
        offset = batch.records_at
        checked = self._select_checks()
        internal_caller = INTERNAL_USER if batch.origin == APPLY else b""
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
                replies = self.replies.setdefault(batch.origin, []) if is_ours else []
            slice_cost += length + REQUEST_BYTES
            caller = data[offset : offset + user_bytes] if user_bytes else b""
            body = data[offset + user_bytes : offset + length]
            offset += length
            try:
                if flags <= AUTHENTICATED:
                    handler = handlers[op]
                    reply = handler(body) if checked is None else checked(internal_caller or caller, op, body, handler)
                else:
                    assert flags & ~AUTHENTICATED == IN_KEYSPACE, (
                        f"a record has flags {flags}, which this release does not know"
                    )
                    reply = self.named.execute(caller, op, body)
            except ApiError as error:
                self.failures_by_op[op] = self.failures_by_op.get(op, 0) + 1
                code, text = error.status
                message = text.encode()
                replies.append(pack_reply(sequence, len(message), code) + message)
            except Exception as error:
                location = f"entry {index}, request {sequence - entry_first_sequence} (op {op}, {length} bytes)"
                raise BrokenInvariant(f"{location}: {error!r}") from error
            else:
                if op == COMPACT and is_ours and CompactionRequest.FromString(body).physical:
                    waiters = self.named.find(caller, op) if flags & IN_KEYSPACE else self._compaction_waiters
                    waiters.add_waiter(batch.origin, sequence, reply)
                elif is_ours:
                    replies.append(pack_reply(sequence, len(reply), 0) + reply)
                if op in HAS_FOLLOW_UP:
                    if op in CHANGES_CHECKS:
                        checked = self._select_checks()
                    else:
                        slice_cost += self.load_v2().cost_bytes
            sequence += 1
            self.executed_requests += 1
        self._requests_done = sequence - entry_first_sequence
        return slice_cost

    def commit(self) -> None:
        """Writes all keyspaces and the cursor atomically. Raises the database's error; nothing is lost then."""
        self.named.before_commit()
        self.store.commit(self.cursor)
        self.named.after_commit()

    def require_format(self, number: int) -> None:
        database = self.store.database
        if database.format < POINTERS_FORMAT <= number:
            self.store.migration.begin(has_keys=self.store.revision > 1)
        database.require_format(number)
        self.membership.set_store_format(database.format)

    def notify_fronts(self, notice: bytes) -> None:
        for front in self._fronts:
            self.replies.setdefault(front, []).append(REPLY.pack(ACCESS_SEQUENCE, len(notice), MORE) + notice)

    def load_v2(self) -> V2Machine:
        if self.v2 is None:
            from kvorum.node.apply.v2.machine import V2Machine  # most members never need it

            self.v2 = V2Machine(self.store, self.alarms, self.replica)
        return self.v2

    def v2_summary(self) -> V2Summary:
        """For the tools that must not leave v2 data behind unnoticed."""
        summary = V2Summary() if self.v2 is None else self.v2.summary()
        summary.all_members_stop = self._all_members_support(V2_STATES)
        return summary

    def _v2_write(self, body: bytes, may_overwrite: bool = False) -> bytes:
        self.require_format(V2_FORMAT)
        return self.load_v2().write(body, self.applied_index + 1, may_overwrite)

    def _retire_all(self, body: bytes) -> bytes:
        self.named.retire_all()
        return self._execute_replication(self.replica.retire, body)

    def _publish(self, body: bytes) -> bytes:
        self._add_rows(self.membership.publish(body))
        self._raise_format_if_supported()
        return b""

    def _raise_format_if_supported(self) -> None:
        """Members send each other their files, so the format rises only when every member has published support."""
        if self._all_members_support(VALUE_POINTERS):
            self.require_format(POINTERS_FORMAT)

    def _all_members_support(self, capability: Capability) -> bool:
        membership = self.membership
        releases = [release_of(membership.version_of(member.ID)) for member in membership.members()]
        return bool(releases) and all(release and capability.name in release.capabilities for release in releases)

    def _set_cluster_version(self, body: bytes) -> bytes:
        self._add_rows(self.membership.set_cluster_version(body))
        return b""

    def _downgrade(self, body: bytes) -> bytes:
        reply, rows = execute_downgrade(self.membership, DowngradeRequest.FromString(body))
        self._add_rows(rows)
        return self.store.header() + reply

    def _change_members(self, op: Op, body: bytes) -> bytes:
        """The four membership changes share a response format (M2); MemberAdd also returns the new member."""
        change = MemberChange.FromString(body)
        status = self.membership.check_change(op, change)
        if status is not None:
            raise ApiError(status)
        self._add_rows(self.membership.apply_change(op, change))
        self._raise_format_if_supported()
        members = self.membership.members()
        if op == Op.MEMBER_ADD:
            reply = MemberAddResponse(member=self.membership.get(change.ID), members=members).SerializeToString()
        else:  # same wire format as MemberListResponse
            reply = MemberListResponse(members=members).SerializeToString()
        return self.store.header(0) + reply
