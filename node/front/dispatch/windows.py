"""Gives each keyspace three windows in the front, each with a queue: for writes, reads, and probes and logins.

Apply decides the keyspaces' shares of its time among the requests in flight. The windows keep one keyspace from filling
the log, the links and the front's limits ahead of the others. A rejected request has not been proposed.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Final

from kvorum.base.protocol.keyspaces import ANY_EPOCH
from kvorum.base.protocol.ranges import HEALTH_GETS
from kvorum.base.wire.admission.call_window import CallWindow
from kvorum.base.wire.admission.wait_queue import ReadWaitQueue
from kvorum.base.wire.call import CallbackCall, ServerCall
from kvorum.errors import Status
from kvorum.node.links import ops
from kvorum.node.links.requests import ADDRESS, DESCRIBE_IMMEDIATELY, INTERNAL_USER, Op, overtakes_queue
from kvorum.node.links.stats import MetricValues
from kvorum.pb.operator_pb2 import Catalog, Description, ListRequest

if TYPE_CHECKING:
    from kvorum.node.front.dispatch.calls import PendingCalls

WINDOW_CALLS: Final = 128
WINDOW_BYTES: Final = 1 << 20
"""In flight per unit of weight: a few milliseconds of each process."""

NARROW_DIVISOR: Final = 4
NARROW_S: Final = 10.0
"""For this long after the front has waited for CPU, keyspaces that have a neighbour get a part of the window. Every
process is slower then, and a neighbour's request passes them all behind a full window."""

MAX_WINDOW_WEIGHT: Final = 4
"""A larger window would delay other keyspaces. Higher weights still count in apply."""

REFRESH_S: Final = 1.0
"""How often a front with calls checks for named keyspaces, and reads the weight of a keyspace whose calls wait."""

MAX_SERIES: Final = 100
"""The keyspaces with the most recent rejections have a series."""

PRIORITY_OPS: Final = frozenset(
    {
        *(Op.LEASE_KEEP_ALIVE, Op.LEASE_TIME_TO_LIVE),  # `LeaseForwarder` bounds them
        *(Op.TOKEN, Op.MAY_READ, Op.IS_ROOT, Op.IS_USER, Op.ACCESS),  # keep-alives and other keyspaces need them
        Op.CHECK_WATCHES,  # paused watches wait for it
        *(Op.PUBLISH, Op.DOWNGRADE, Op.DOWNGRADE_VALIDATE, Op.DEFRAGMENT, Op.LEADER_BARRIER, Op.SHARE_RATES),
        Op.RANGE_STREAM,  # it lasts as long as its client likes
        *(op for op, rpc in ops.UNARY_RPCS.items() if rpc.startswith("/kvorum.Operator/")),
    }
)
"""These bypass the windows, as do the requests of the member and of a named keyspace's operator."""

NO_WINDOW: Final = CallWindow(0, 0)
"""For a request that bypasses the windows."""

_COUNT_KEYSPACES: Final = ListRequest(after_id=(1 << 64) - 1).SerializeToString()
_DEFAULT: Final = 0
_FIND_KEYSPACES: Final = -1


class _Tenant:
    def __init__(self, keyspace_id: int, max_calls: int) -> None:
        self.writes = CallWindow(max_calls, WINDOW_BYTES)
        self.reads = CallWindow(max_calls, WINDOW_BYTES, ReadWaitQueue)
        self.urgent = CallWindow(max_calls, WINDOW_BYTES)
        """For health probes, and for logins, which a client needs to open its keep-alive stream."""
        self.windows = (self.writes, self.reads, self.urgent)
        self.name = "" if keyspace_id == _DEFAULT else None
        self.describe_at = inf if keyspace_id == _DEFAULT else 0.0
        self.unreported_rejections = 0
        self.was_used = True


class KeyspaceWindows:
    """It is enabled once a named keyspace exists."""

    def __init__(self, calls: PendingCalls, is_cpu_short: Callable[[], bool]) -> None:
        self._is_cpu_short = is_cpu_short
        self.has_tenants = False
        """Whether named keyspaces exist. The default keyspace is then a tenant like them."""
        self._narrow_until = -inf
        self._calls = calls
        self._tenants: dict[int, _Tenant] = {}
        self._admitted: dict[int, tuple[CallWindow, int]] = {}  # by sequence, with the request's size
        self._rejections: OrderedDict[str, int] = OrderedDict()
        self._find_at = 0.0
        self._found_after_calls = 0

    def enter(
        self, call: ServerCall, op: int, body: bytes, flags: int | None, user: bytes, address: bytes
    ) -> CallWindow | None:
        """The window in which a request may be sent now; its sender then calls `on_sent`. None: it waits, and is passed
        to the sender again with its window. `flags` is None for a write."""
        if op in PRIORITY_OPS or user == INTERNAL_USER:
            return NO_WINDOW
        # What overtakes the default keyspace's queue also bypasses its windows: a proxy logs in and probes there.
        overtakes = overtakes_queue(op, flags or 0, body)
        if overtakes and not address:
            return NO_WINDOW
        keyspace_id = ADDRESS.unpack(address)[0] if address else _DEFAULT
        tenant = self._tenants.get(keyspace_id)
        if tenant is None:
            tenant = self._tenants[keyspace_id] = _Tenant(keyspace_id, self._max_calls(len(self._tenants)))
        tenant.was_used = True
        if overtakes or (body in HEALTH_GETS and op == Op.RANGE):
            window = tenant.urgent
        else:
            window = tenant.writes if flags is None else tenant.reads
        if not window.queue and window.has_capacity():
            window.enter(len(body))
            return window
        now = self._calls.now()
        resume = partial(self._resume, call, op, body, flags, user, address, window)
        window.queue.add(resume, now + self._calls.timeout_s, call, is_release=ops.is_release_op(op, body))
        if now >= tenant.describe_at:
            tenant.describe_at = inf
            self._query(keyspace_id, Op.DESCRIBE, DESCRIBE_IMMEDIATELY, ADDRESS.pack(keyspace_id, ANY_EPOCH))
        return None

    def _resume(
        self,
        call: ServerCall,
        op: int,
        body: bytes,
        flags: int | None,
        user: bytes,
        address: bytes,
        window: CallWindow,
        error: Status | None,
    ) -> None:
        if error is not None:
            self._calls.proposals.failed += flags is None and not call.is_closed
            call.fail(*error)
            return
        check_wait = None if call.hooks is None else call.hooks.check_wait
        if check_wait is not None and (rejection := check_wait()) is not None:
            call.fail(*rejection)
            return
        window.enter(len(body))
        if flags is None:
            self._calls.proposals.propose(call, op, body, user, address, window)
        else:
            self._calls.reads.read(call, op, body, flags, user, address, window)

    def on_sent(self, sequence: int, window: CallWindow, size_bytes: int) -> None:
        if window is not NO_WINDOW:
            self._admitted[sequence] = (window, size_bytes)

    def release(self, sequences: Iterable[int]) -> None:
        """These requests have finished."""
        waiting: dict[CallWindow, None] = {}
        for sequence in sequences:
            if (admitted := self._admitted.pop(sequence, None)) is not None:
                window, size_bytes = admitted
                window.leave(size_bytes)
                if window.queue:
                    waiting[window] = None
        for window in waiting:
            window.max_calls = self._max_calls(len(self._tenants) - 1)
            window.resume_queued()

    def _max_calls(self, neighbours: int) -> int:
        now = self._calls.now()
        if self._is_cpu_short():
            self._narrow_until = now + NARROW_S
        return WINDOW_CALLS // NARROW_DIVISOR if neighbours and now < self._narrow_until else WINDOW_CALLS

    def expire(self, now: float) -> None:
        for tenant in list(self._tenants.values()):
            for window in tenant.windows:
                tenant.unreported_rejections += window.queue.expire(now)
                window.resume_queued()  # a request that was never sent has left its window without `release`

    def fail_all(self, status: Status) -> None:
        for tenant in list(self._tenants.values()):
            for window in tenant.windows:
                window.queue.resume_all(status)

    def tick(self, calls_so_far: int) -> None:
        """Forgets idle keyspaces, and looks for named ones if `calls_so_far` shows that the front is in use."""
        self._report_rejections()
        for keyspace_id, tenant in list(self._tenants.items()):
            was_used, tenant.was_used = tenant.was_used, any(window.calls for window in tenant.windows)
            if not was_used and not tenant.was_used:
                del self._tenants[keyspace_id]
        now = self._calls.now()
        if not self.has_tenants and calls_so_far > self._found_after_calls and now >= self._find_at:
            self._find_at, self._found_after_calls = inf, calls_so_far + 1
            self._query(_FIND_KEYSPACES, Op.KEYSPACE_LIST, _COUNT_KEYSPACES)

    def metrics(self) -> MetricValues:
        self._report_rejections()
        return {"kvorum_keyspace_rejected_requests_total": [[[name], n] for name, n in self._rejections.items()]}

    def _report_rejections(self) -> None:
        for tenant in self._tenants.values():
            if tenant.unreported_rejections and tenant.name is not None:
                self._rejections[tenant.name] = self._rejections.pop(tenant.name, 0) + tenant.unreported_rejections
                tenant.unreported_rejections = 0
                if len(self._rejections) > MAX_SERIES:
                    self._rejections.popitem(last=False)

    def _query(self, keyspace_id: int, op: Op, body: bytes, address: bytes = b"") -> None:
        self._calls.reads.read(
            CallbackCall(partial(self._on_queried, keyspace_id)), op, body, 0, INTERNAL_USER, address
        )

    def _on_queried(self, keyspace_id: int, message: bytes | Status) -> None:
        if isinstance(message, Status):
            pass  # The keyspace was deleted or apply is overloaded. The last weight stays until the next attempt.
        elif keyspace_id == _FIND_KEYSPACES:
            self.has_tenants |= Catalog.FromString(message).total > 0
        elif (tenant := self._tenants.get(keyspace_id)) is not None:
            entry = Description.FromString(message).entry
            tenant.name = entry.name
            for window in tenant.windows:
                window.weight = min(entry.settings.weight or 1, MAX_WINDOW_WEIGHT)
                window.resume_queued()
        due_at = self._calls.now() + REFRESH_S
        if keyspace_id == _FIND_KEYSPACES:
            self._find_at = due_at
        elif (tenant := self._tenants.get(keyspace_id)) is not None:
            tenant.describe_at = due_at
