"""Authorizes and executes v2 requests, and passes the events to the fronts that have had a watch."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvorum.base.protocol.v2_exposure import Exposure
from kvorum.errors import ApiError, Status
from kvorum.node.apply.machine.alarms import Alarms
from kvorum.node.apply.machine.replica import Replica
from kvorum.node.apply.mvcc.sliced_read import SlicedRead
from kvorum.node.apply.mvcc.store import Store, V2Usage
from kvorum.node.apply.outbox import Outbox, Requester
from kvorum.node.apply.v2 import render, rows
from kvorum.node.apply.v2.accounts import READ, WRITE, Accounts, PasswordCheckRequired
from kvorum.node.apply.v2.listing import Listing
from kvorum.node.apply.v2.tree import ACTION_NAMES, SWEEP_COST, Tree
from kvorum.node.links import v2
from kvorum.node.links.requests import V2_EVENTS_SEQUENCE
from kvorum.node.links.v2 import RECURSIVE, REPLY, Action, HttpError, KeysError, Request
from kvorum.pb.operator_pb2 import V2Summary

SMALL_ROWS: Final = 1000
"""A listing of this size is served in one step."""

MAX_SUMMARY_NODES: Final = 2000
MAX_SUMMARY_BYTES: Final = 8 << 20
"""A summary stops counting here, after a few milliseconds."""

UNACKNOWLEDGED: Final = "kvorum: the keyspace stopped being active; the write may have been applied"

_MUST_RESUME: Final = -2
"""A front's index that lies before any event window. It resumes all its watches, which authorizes them again."""

_COUNTER_NAMES: Final = {action: "sets" if name == b"set" else name.decode() for action, name in ACTION_NAMES.items()}
_GET: Final = int(Action.GET)
_REMOVALS: Final = (Action.DELETE, Action.COMPARE_AND_DELETE)


class V2Machine:
    """The v2 part of the state machine. Bodies and replies are those of `node/links/v2.py`."""

    def __init__(self, store: Store, alarms: Alarms, replica: Replica | None = None) -> None:
        self._store = store
        self._replica = replica
        self._alarms = alarms
        self.tree = Tree(store.database)
        self._state = self.tree.state
        self.accounts = Accounts(store.database, self._state)
        self._gets = {"getsSuccess": 0, "getsFail": 0}
        self._sent_indexes: dict[Requester, int] = {}  # by front: the index up to which it has the events
        self._has_served_without_auth = False
        self.cost_bytes = 0
        """The work of the last write, as the size of a v3 request that takes as long."""
        self._usage = store.v2 = V2Usage(self._state.size_bytes, self.tree.window.size_bytes)

    @property
    def counts(self) -> dict[str, int]:
        """The counters of /v2/stats/store. Those of reads are this generation's."""
        return self._gets | self._state.counts

    def exposure(self) -> Exposure:
        if self.accounts.enabled:
            return Exposure.GUEST if self.accounts.has_unrestricted_guest else Exposure.NONE
        is_in_use = self._has_served_without_auth or self.tree.has_nodes()
        return Exposure.IN_USE if is_in_use else Exposure.UNUSED

    def guarded_exposure(self) -> Exposure:
        """As `exposure`, while v3 authentication is enabled.

        Keys that were in use then count as such for this generation, so that the release of the only lock does not
        lock out its clients.
        """
        exposure = self.exposure()
        self._has_served_without_auth = exposure is Exposure.IN_USE
        return exposure

    def summary(self) -> V2Summary:
        summary = V2Summary(accounts=self.accounts.count, auth_enabled=self.accounts.enabled)
        size_bytes = 0
        for node in self.tree.nodes():
            if summary.nodes == MAX_SUMMARY_NODES or size_bytes > MAX_SUMMARY_BYTES:
                summary.more = True
                break
            summary.nodes += 1
            size_bytes += len(node.value)
        return summary

    def write(self, body: bytes, raft_index: int, may_overwrite: bool = False) -> bytes:
        """Executes a logged request. Raises ApiError under an alarm.

        Fronts propose no write for a keyspace that is not active, but one may be in flight when it freezes. That write
        is executed, as members of earlier releases and old logs require, but never acknowledged.
        """
        request, caller = v2.unpack_request(body)
        self.tree.take_read_bytes()
        try:
            status, json = self._write(request, caller, may_overwrite)
            reply = REPLY.pack(status, self._state.index, raft_index) + json
        except (KeysError, HttpError, PasswordCheckRequired) as error:
            status, reply = 0, self._error_reply(error, raft_index)
        self._store.database.pending[rows.STATE] = self._state.pack()
        self._usage.update(self._state.size_bytes, self.tree.window.size_bytes)
        self.cost_bytes = len(reply) + self.tree.take_read_bytes() if request.action in _COUNTER_NAMES else SWEEP_COST
        if self._rejection(request) and request.action in _COUNTER_NAMES:
            return self._error_reply(KeysError(v2.INTERNAL, UNACKNOWLEDGED), raft_index)
        if status and request.flags & v2.NO_VALUE and request.action not in _REMOVALS:
            return reply[: REPLY.size] + b'{"action":"%b"}\n' % ACTION_NAMES[request.action]
        return reply

    def raise_index(self, index: int) -> None:
        self._state.raise_index(index)
        self._store.database.pending[rows.STATE] = self._state.pack()

    def _write(self, request: Request, caller: bytes, may_overwrite: bool) -> tuple[int, bytes]:
        action = request.action
        if action in _COUNTER_NAMES:
            self._authorize(request, caller, WRITE)
            if self._alarms.any_active:
                is_refresh = request.flags & v2.REFRESH and action not in (Action.CREATE, Action.CREATE_IN_ORDER)
                may_grow = action not in _REMOVALS and not is_refresh
                self._check_alarms(grows=may_grow and (not may_overwrite or self.tree.may_grow(request)))
            try:
                status, json = self.tree.write(request)
            except KeysError:
                self._state.counts[_COUNTER_NAMES[action] + "Fail"] += 1
                raise
            self._state.counts[_COUNTER_NAMES[action] + "Success"] += 1
            return status, json
        self._require_root(caller)
        if action == Action.CHANGE_AUTH:
            self._check_alarms(grows=False)  # as in v3; users and roles have a limit of their own
            response = self.accounts.change(request.path, request.value)
            if self.accounts.enabled or request.path == b"enable":
                self._sent_indexes = dict.fromkeys(self._sent_indexes, _MUST_RESUME)
            return response
        if action == Action.SWEEP:
            self.tree.sweep(request.now_ns)
        else:
            assert action == Action.RAISE_INDEX, f"a v2 request has the action {action}, which this release lacks"
            self._state.raise_index(request.number)
        return 200, b""

    def read(
        self, body: bytes, raft_index: int, front: Requester, outbox: Outbox
    ) -> bytes | Callable[[], bytes | SlicedRead]:
        """The reply, or for a long listing a function that starts it."""
        request, caller = v2.unpack_request(body)
        if (rejection := self._rejection(request)) and request.action in (_GET, Action.WATCH):
            raise ApiError(rejection)
        try:
            if request.action == _GET:
                reply = self._get(request, caller, raft_index, is_sliced=False)
                self._gets["getsSuccess"] += 1
                if isinstance(reply, bytes):
                    return reply
                return reply.step(SMALL_ROWS) or (lambda: self._get_sliced(request, caller, raft_index))
            if request.action == Action.WATCH:
                status, json = self._watch(request, caller, front, outbox)
            elif request.action == Action.COUNTS:
                status, json = 200, v2.json_line(self.counts)
            elif request.action == Action.EXPOSURE:
                status, json = 200, self.guarded_exposure().encode()
            elif request.action == Action.IS_PERMITTED:
                self._authorize(request, caller, WRITE if request.number in v2.KEY_WRITES else READ)
                status, json = 200, b""
            else:
                if request.path != b"enable":
                    self._require_root(caller)
                status, json = 200, self.accounts.get(request.path) if request.action == Action.GET_AUTH else b""
        except (KeysError, HttpError, PasswordCheckRequired) as error:
            if request.action == Action.GET and isinstance(error, KeysError) and error.code != v2.UNAUTHORIZED:
                self._gets["getsFail"] += 1
            return self._error_reply(error, raft_index)
        return REPLY.pack(status, self._state.index, raft_index) + json

    def _get(self, request: Request, caller: bytes, raft_index: int, *, is_sliced: bool) -> bytes | SlicedRead:
        self._authorize(request, caller, READ)
        node = self.tree.find(request.path)[1]
        head = REPLY.pack(200, self._state.index, raft_index)
        if not node.directory:
            return b'%b{"action":"get","node":%b}\n' % (head, render.node_json(request.path, node, request.now_ns))
        return Listing(self._store.database, head, request, node, is_sliced=is_sliced, children=self.tree.children)

    def _get_sliced(self, request: Request, caller: bytes, raft_index: int) -> bytes | SlicedRead:
        """The tree and the permissions may have changed while the listing was queued."""
        try:
            return self._get(request, caller, raft_index, is_sliced=True)
        except (KeysError, PasswordCheckRequired) as error:
            return self._error_reply(error, raft_index)

    def _error_reply(self, error: KeysError | HttpError | PasswordCheckRequired, raft_index: int) -> bytes:
        if isinstance(error, PasswordCheckRequired):
            return REPLY.pack(v2.CHECK_PASSWORD, 0, 0) + error.password_hash
        if isinstance(error, HttpError):
            return REPLY.pack(error.status, 0, 0) + error.body
        index = 0 if error.code == v2.UNAUTHORIZED else self._state.index
        return REPLY.pack(error.status, index, raft_index) + error.body(index)

    def sweep_request(self, now_ns: int) -> bytes | None:
        is_due = self.tree.needs_sweep(now_ns)
        return v2.pack_request(Request(Action.SWEEP, now_ns=now_ns), v2.MEMBER) if is_due else None

    # checks

    def _rejection(self, request: Request) -> Status | None:
        """Another cluster may serve the same keys, unless the default keyspace is active."""
        return None if self._replica is None or request.flags & v2.ANY_STATE else self._replica.rejection

    def _authorize(self, request: Request, caller: bytes, access: str) -> None:
        if self.accounts.enabled:
            key = request.path + b"/" if request.flags & v2.FINAL_SLASH else request.path
            if not self.accounts.is_permitted(caller, access, key, recursive=bool(request.flags & RECURSIVE)):
                raise KeysError(v2.UNAUTHORIZED, v2.NO_CREDENTIALS)

    def _require_root(self, caller: bytes) -> None:
        if not self.accounts.is_root(caller):
            raise HttpError(401, v2.NO_CREDENTIALS)

    def _check_alarms(self, *, grows: bool) -> None:
        if (status := self._alarms.rejection(grows)) is not None:
            raise ApiError(status)

    # watches

    def _watch(self, request: Request, caller: bytes, front: Requester, outbox: Outbox) -> tuple[int, bytes]:
        self._authorize(request, caller, READ)
        start, recursive = request.number or self._state.index + 1, bool(request.flags & RECURSIVE)
        if (event := self.tree.window.first_match(request.path, start, recursive=recursive)) is not None:
            return v2.FROM_HISTORY, event
        self._sent_indexes.setdefault(front, self._state.index)
        self._send_events(front, outbox)  # the reply must follow all earlier events
        return v2.WAITING, bytes((self.tree.row_of(request.path) is not None,))

    @property
    def has_unsent_events(self) -> bool:
        return bool(self._sent_indexes) and min(self._sent_indexes.values()) < self._state.index

    def send_events(self, outbox: Outbox) -> None:
        """Call it only when all executed entries are durable. A front without credit catches up from the window."""
        for front, index in self._sent_indexes.items():
            if index < self._state.index and outbox.has_credit(front):
                self._send_events(front, outbox)

    def _send_events(self, front: Requester, outbox: Outbox) -> None:
        window, start = self.tree.window, self._sent_indexes[front] + 1
        for event in window.events_from(start) if start >= window.oldest_index else (b"",):
            outbox.partial_reply(front, V2_EVENTS_SEQUENCE, event)
        self._sent_indexes[front] = self._state.index
