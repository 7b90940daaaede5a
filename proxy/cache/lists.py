"""Serves identical lists from one upstream read, with the consistency and permissions of a member.

- A list is forwarded at once unless an identical one is in flight. Lists that arrive meanwhile share the next read,
  which is therefore sent after all of them arrived.
- The member authorizes each caller with a check that has the caller's metadata and the list's consistency. The check
  follows the read, so no caller gets data that was written after its permission was revoked. Callers with the same
  metadata as the read need no check.
- Once several connections have requested a list, its response is retained. It serves a later list, with the check's
  header, if the range's shared watch reaches the check's revision without an event.

A list whose check is denied, or that cannot be shared, is forwarded, so errors are the member's too.
"""

from __future__ import annotations

from collections.abc import Hashable
from functools import partial
from math import inf
from typing import Final, Protocol

from google.protobuf.message import DecodeError

from kvorum.base.protocol.methods import TXN
from kvorum.base.protocol.ranges import FROM_KEY, has_range_end
from kvorum.base.runtime.memory import shares
from kvorum.base.timers import Timer
from kvorum.base.wire.grpc.calls import Fields
from kvorum.errors import NOT_SUPPORTED_FOR_LEARNER, Code, Status
from kvorum.pb.rpc_pb2 import RangeRequest, ResponseHeader
from kvorum.proxy.cache.read_window import ReadWindow
from kvorum.proxy.callers.checks import credentials_of, permission_check_txn
from kvorum.proxy.callers.resolver import Caller
from kvorum.proxy.forward.terms import header_field_of
from kvorum.proxy.watch.hub import WatchHub
from kvorum.proxy.watch.observer import RangeObserver
from kvorum.proxy.watch.spec import Spec

MAX_RESPONSE_BYTES: Final = 16 << 20
MAX_REQUEST_BYTES: Final = 1024
"""Larger lists are not shared."""

MAX_LISTS: Final = 1024
"""Distinct requests that are tracked. Beyond it, the tenant that has the most loses its least recently used one."""

OBSERVER_BYTES: Final = 8 << 10
"""Counted for each retained response, which also bounds the upstream watches that lists need."""

IDLE_S: Final = 10.0
"""A list is forgotten after once to twice this time without a request."""

MAX_MISSES: Final = 2
"""After this many retained responses have turned out stale, a call waits for a read of its own."""

_TRANSIENT_CODES: Final = (Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED, Code.RESOURCE_EXHAUSTED)
"""A check that fails with these fails its calls: forwarding them all would overload the member. After the first
UNAVAILABLE they share a read instead, because the transport retries a read at another endpoint, but no transaction."""


def max_response_bytes() -> int:
    """A larger response is neither collected nor shared."""
    return min(MAX_RESPONSE_BYTES, shares.lists // 2)


def is_shareable(request: bytes) -> bool:
    """Whether a RangeRequest is a list of ordinary size. For one key, a check would cost as much as the read."""
    return len(request) <= MAX_REQUEST_BYTES and has_range_end(request)


class ListCall(Protocol):
    """A client's Range call."""

    min_revision: int
    """A response with a lower revision is stale."""

    @property
    def caller(self) -> Caller: ...

    @property
    def timeout_s(self) -> float | None: ...

    @property
    def is_closed(self) -> bool: ...

    def forward(self, shared: SharedList | None = None) -> None:
        """Sends the call to the member and responds. Calls `shared.on_read` once, with the client's response, or with
        nothing if it fails, has to wait for memory, or is forwarded without being collected."""

    def send_shared(self, header: bytes, body: bytes) -> bool:
        """Responds, unless the reply budget is exhausted."""

    def fail(self, code: int, text: str) -> None: ...


class _Result:
    """A response as clients get it, split after the header."""

    __slots__ = ("body", "cluster_id", "header", "observer", "revision")

    def __init__(self, response: bytes) -> None:
        """Raises DecodeError."""
        self.header = header_field_of(response)
        self.body = response[len(self.header) :]
        header = ResponseHeader.FromString(self.header[2:])
        self.cluster_id, self.revision = header.cluster_id, header.revision
        self.observer: RangeObserver | None = None
        """Set while the response is retained."""

    @property
    def retained_bytes(self) -> int:
        return len(self.body) + OBSERVER_BYTES

    @property
    def unchanged_until(self) -> int:
        return 0 if self.observer is None else self.observer.unchanged_until


class _Waiter:
    __slots__ = ("call", "has_failed", "header", "is_fresh", "is_retried", "misses", "result", "revision")

    result: _Result
    is_fresh: bool
    """Whether the result was read after the call arrived."""
    header: bytes
    revision: int
    """The header and revision from its check."""

    def __init__(self, call: ListCall) -> None:
        self.call = call
        self.misses = 0
        self.is_retried = False
        """Whether a check has failed for it with UNAVAILABLE."""
        self.has_failed = False
        """Whether another caller's read has failed for it."""


class SharedList:
    """The calls of one tenant and namespace with the same request."""

    def __init__(
        self, hub: WatchHub, window: ReadWindow, tenant: Hashable | None, request: bytes, connection: int
    ) -> None:
        self._hub = hub
        self._window = window
        self._pool = hub.pools.lists.share_of(tenant)
        self._request = request
        self._connection = connection
        self._is_popular = False
        """Whether several connections have requested it."""
        self._is_too_large = False
        self._is_closed = False
        self.is_recent = True
        self._queue: list[_Waiter] = []
        self._reading: list[_Waiter] | None = None
        """The calls that share the read in flight, its sender first; empty while the member's version is queried, or
        the read waits for the window."""
        self._sent_at = 0.0
        self._endpoint_changes = 0
        """The hub's count when that read was sent."""
        self._checks: dict[Fields, list[_Waiter]] = {}
        """By the metadata of each check in flight, the calls that wait for the next one."""
        self._retained: _Result | None = None
        self._awaiting_watch: list[_Waiter] = []

    def add(self, call: ListCall, connection: int) -> None:
        self.is_recent = True
        self._is_popular = self._is_popular or connection != self._connection
        if self._is_too_large:
            self.is_recent = False  # it is forgotten, and then measured again
            call.forward()
        else:
            self._admit(_Waiter(call))
            self._read_next()

    @property
    def is_closed(self) -> bool:
        """Whether all calls that wait for the next read have ended, as the window's queue asks."""
        return all(waiter.call.is_closed for waiter in self._queue)

    def close(self) -> None:
        """Waiting calls still complete."""
        self._is_closed = True
        self._release()
        self._read_next()

    def _admit(self, waiter: _Waiter) -> None:
        retained = self._retained
        if retained is not None and retained.unchanged_until and waiter.misses < MAX_MISSES:
            self._check(waiter, retained, is_fresh=False)
        else:
            self._queue.append(waiter)

    # Reads.

    def _read_next(self, accepted: Caller | None = None, *, may_query_version: bool = True) -> None:
        """`accepted` is a caller whose read has just succeeded."""
        if self._reading is not None or not self._queue:
            return
        version = self._hub.version
        if len(self._queue) > 1 and version.has_ordered_progress is None and may_query_version:
            self._reading = []
            version.fetch(credentials_of((accepted or self._queue[0].call.caller).metadata), self._on_version)
            return
        self._queue = _open(self._queue)
        if not self._queue:
            return
        if not self._window.has_capacity():
            self._reading = []
            self._window.queue.add(self._on_turn, inf, self)
            return
        self._window.enter()
        self._sent_at = self._hub.now()
        waiters, self._queue = self._queue, []
        # A caller that has passed a check cannot make the read fail for lack of permission.
        waiters.sort(key=lambda waiter: not waiter.has_failed)
        can_share = version.has_ordered_progress and not self._is_too_large
        self._reading = waiters if can_share else waiters[:1]
        self._endpoint_changes = self._hub.endpoint_changes
        self._hub.pools.upstream_lists += 1
        sender = waiters[0].call
        if self._is_popular and version.has_ordered_progress is None:
            version.fetch(credentials_of(sender.caller.metadata), lambda: None)  # for when the read completes
        sender.forward(self)
        for waiter in () if can_share else waiters[1:]:
            waiter.call.forward()

    def _on_turn(self, _error: Status | None) -> None:
        self._reading = None
        self._read_next()

    def _on_version(self) -> None:
        self._reading = None
        self._read_next(may_query_version=False)

    def on_read(self, pieces: list[bytes], *, is_too_large: bool = False) -> None:
        """The sender has its response, which is these pieces; none after an error, or if it is too large."""
        assert self._reading
        sender, *others = self._reading
        self._window.leave(self._hub.now() - self._sent_at, sender.call.timeout_s, is_complete=bool(pieces))
        self._reading = None
        caller = sender.call.caller
        self._is_too_large = is_too_large or sum(map(len, pieces)) > max_response_bytes()
        result = None
        if pieces and (others or self._is_popular) and not self._is_too_large:
            result = _parse_result(b"".join(pieces))
        if result is not None and self._endpoint_changes == self._hub.endpoint_changes:
            self._retain(result, caller)  # a watch at another endpoint may follow another history
        for waiter in others:
            if result is not None and waiter.call.caller.metadata == caller.metadata:
                self._send(waiter, result, result.header, result.revision)
            elif result is not None:
                self._check(waiter, result, is_fresh=True)
            elif pieces or is_too_large or waiter.has_failed:
                waiter.call.forward()
            else:  # the cause may be the sender's own: its token, deadline or budget
                waiter.has_failed = True
                self._check(waiter, _NO_RESULT, is_fresh=False)
        queue, self._queue = self._queue, []
        for waiter in queue:
            self._admit(waiter)
        self._read_next(caller if pieces else None)

    def _retain(self, result: _Result, caller: Caller) -> None:
        hub, retained = self._hub, self._retained
        if retained is not None and retained.unchanged_until >= result.revision:
            return
        self._release()
        request = RangeRequest.FromString(self._request)  # the member has parsed it
        if (
            self._is_popular
            and not self._is_closed
            and hub.version.has_ordered_progress
            and hub.stop_status is None
            and result.retained_bytes <= self._pool.free_bytes
            and (request.key < request.range_end or request.range_end == FROM_KEY)
        ):
            spec = Spec(request.key, request.range_end, 0, hub.namespace(caller.prefix))
            credentials = credentials_of(caller.metadata)
            result.observer = RangeObserver(hub, spec, caller.tenant, credentials, result.revision, self._on_watch)
            self._pool.count(result.retained_bytes)
            self._retained = result

    def _release(self) -> None:
        result, self._retained = self._retained, None
        if result is None:
            return
        assert result.observer is not None
        result.observer.close()
        result.observer = None
        self._pool.count(-result.retained_bytes)
        if self._awaiting_watch:
            self._hub.call_soon(self._on_watch)

    # Checks.

    def _check(self, waiter: _Waiter, result: _Result, *, is_fresh: bool) -> None:
        waiter.result, waiter.is_fresh = result, is_fresh
        metadata = waiter.call.caller.metadata
        if metadata in self._checks:
            self._checks[metadata].append(waiter)
        else:
            self._send_check(metadata, [waiter])

    def _send_check(self, metadata: Fields, waiters: list[_Waiter]) -> None:
        try:
            request = RangeRequest.FromString(self._request)
        except DecodeError:
            for waiter in waiters:
                waiter.call.forward()
            return
        self._checks[metadata] = []
        ranges = [(request.key, request.range_end)]
        check = permission_check_txn(ranges, serializable=request.serializable, revision=request.revision)
        timeouts = [waiter.call.timeout_s for waiter in waiters]
        timeout_s = None if None in timeouts else max(timeout or 0.0 for timeout in timeouts)
        self._hub.pools.permission_checks += 1
        self._hub.upstream.call(TXN, check, partial(self._on_checked, metadata, waiters), metadata, timeout_s)

    def _on_checked(self, metadata: Fields, waiters: list[_Waiter], code: int, text: str, reply: bytes) -> None:
        following = _open(self._checks.pop(metadata))
        if following:
            self._send_check(metadata, following)
        checked = None if code else _parse_result(reply)
        for waiter in _open(waiters):
            result = waiter.result
            if text == NOT_SUPPORTED_FOR_LEARNER.message:  # it serves serializable lists, but no transaction
                waiter.call.forward()
            elif code == Code.UNAVAILABLE and not waiter.is_retried and result is not _NO_RESULT:
                waiter.is_retried, waiter.misses = True, MAX_MISSES
                self._admit(waiter)
            elif code in _TRANSIENT_CODES:
                waiter.call.fail(code, text)
            elif checked is None:
                waiter.call.forward()
            elif result is _NO_RESULT:
                self._admit(waiter)
            elif checked.cluster_id != result.cluster_id or checked.revision < result.revision:
                waiter.call.forward()
            elif waiter.is_fresh:
                self._send(waiter, result, result.header, result.revision)
            else:
                waiter.header, waiter.revision = checked.header, checked.revision
                self._reuse(waiter)
        self._read_next()

    def _reuse(self, waiter: _Waiter) -> None:
        result = waiter.result
        if waiter.revision <= result.unchanged_until:
            self._send(waiter, result, waiter.header, waiter.revision)
        elif result.observer is None or result.observer.has_ended:
            waiter.misses += 1
            self._admit(waiter)
        else:
            self._awaiting_watch.append(waiter)
            result.observer.reach(waiter.revision)

    def _on_watch(self) -> None:
        waiters, self._awaiting_watch = _open(self._awaiting_watch), []
        if self._retained is not None and not self._retained.unchanged_until:
            self._release()
        for waiter in waiters:
            self._reuse(waiter)
        self._read_next()

    def _send(self, waiter: _Waiter, result: _Result, header: bytes, revision: int) -> None:
        call = waiter.call
        if revision >= call.min_revision and call.send_shared(self._hub.terms.with_latest_term(header), result.body):
            self._hub.pools.shared_lists += 1
        else:
            call.forward()


class SharedLists:
    """The recent lists of one keyspace in a proxy worker."""

    def __init__(self, hub: WatchHub) -> None:
        self._hub = hub
        self._lists: dict[Hashable, dict[tuple[bytes, bool, bytes], SharedList]] = {}
        """By tenant, and then by namespace, require-leader and upstream request, the least recently used first. A call
        that requires a leader must not wait behind one that waits for an election (WP10)."""
        self._windows: dict[Hashable, dict[tuple[bool, bool], ReadWindow]] = {}
        """By tenant, and then by require-leader and consistency, so that no list waits for those that cannot finish."""
        self._count = 0
        self._timer: Timer | None = None

    def add(self, call: ListCall, request: bytes, connection: int) -> None:
        """Serves a call whose upstream request `is_shareable`. `connection` identifies the client's connection."""
        if self._hub.version.has_ordered_progress is False:
            call.forward()
            return
        caller = call.caller
        lists = self._lists.setdefault(caller.tenant, {})
        key = (caller.prefix, caller.hasleader, request)
        self._count += key not in lists
        shared = lists[key] = lists.pop(key) if key in lists else self._new_list(caller, request, connection)
        if self._count > MAX_LISTS:
            tenant, lists = max(self._lists.items(), key=lambda item: len(item[1]))
            self._remove(tenant, next(iter(lists)))
        if self._timer is None:
            self._timer = self._hub.call_later(IDLE_S, self._sweep)
        shared.add(call, connection)

    def _new_list(self, caller: Caller, request: bytes, connection: int) -> SharedList:
        windows = self._windows.setdefault(caller.tenant, {})
        kind = (caller.hasleader, _is_serializable(request))
        if kind not in windows:
            windows[kind] = ReadWindow(self._hub.call_soon, self._hub.call_later)
        return SharedList(self._hub, windows[kind], caller.tenant, request, connection)

    def stop(self) -> None:
        """Releases the retained responses."""
        if self._timer is not None:
            self._timer.cancel()
        by_tenant, self._lists, self._count, self._timer = self._lists, {}, 0, None
        self._windows.clear()
        for lists in by_tenant.values():
            for shared in lists.values():
                shared.close()

    def _remove(self, tenant: Hashable, key: tuple[bytes, bool, bytes]) -> None:
        shared = self._lists[tenant].pop(key)
        self._count -= 1
        if not self._lists[tenant]:
            del self._lists[tenant]
            del self._windows[tenant]
        shared.close()

    def _sweep(self) -> None:
        for tenant, lists in list(self._lists.items()):
            for key, shared in list(lists.items()):
                if not shared.is_recent:
                    self._remove(tenant, key)
                shared.is_recent = False
        self._timer = self._hub.call_later(IDLE_S, self._sweep) if self._lists else None


_NO_RESULT: Final = _Result(b"")


def _parse_result(response: bytes) -> _Result | None:
    try:
        result = _Result(response)
    except DecodeError:
        return None
    return result if result.revision else None


def _is_serializable(request: bytes) -> bool:
    try:
        return RangeRequest.FromString(request).serializable
    except DecodeError:
        return False  # the member reports it


def _open(waiters: list[_Waiter]) -> list[_Waiter]:
    return [waiter for waiter in waiters if not waiter.call.is_closed]
