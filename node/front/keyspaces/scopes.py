"""The life cycle of a front's scopes, and their shared link to the watch process."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any, Final

from kvorum import errors
from kvorum.base.protocol.keyspaces import ANY_EPOCH
from kvorum.base.runtime.memory import shares
from kvorum.base.tenancy.time_slices import TimeShare
from kvorum.errors import Status
from kvorum.node.check import MAX_TENANT_KEY_BYTES
from kvorum.node.front.auth.tokens import read_with_retry
from kvorum.node.front.dispatch.calls import PendingCalls
from kvorum.node.front.dispatch.notices import Access
from kvorum.node.front.dispatch.table import Send
from kvorum.node.front.keyspaces.calls import KeyspaceCalls
from kvorum.node.front.keyspaces.scope import Scope, SharedServices
from kvorum.node.front.member import Member
from kvorum.node.front.services.table import build_handler
from kvorum.node.links.frames import PAUSE, RESUME, SECTION, Kind, Process, pause_bytes, split_sections
from kvorum.node.links.requests import ACCESS, DEFAULT_KEYSPACE_ID, DELETED, LINEARIZABLE, REJECTIONS, Op

IDLE_TIMEOUT_S: Final = 30.0

OPERATOR_SCOPES_PER_SWEEP: Final = 512
"""A command that visits every keyspace would otherwise hold a scope for each, and the heap would not shrink again."""

Address = tuple[int, int]
ScopeCallback = Callable[[Scope | Status], None]


class Scopes:
    """The default keyspace always has a scope, with `member`. A named one gets one when apply has confirmed it."""

    def __init__(
        self,
        shared: SharedServices,
        member: Member,
        calls: PendingCalls,
        send: Send,
        on_default_state: Callable[[], None],
    ) -> None:
        self._shared = shared
        self._calls = calls
        self._send = send
        self._on_default_state = on_default_state
        self._call_soon, self._call_later = shared.runtime.call_soon, shared.runtime.call_later
        self.default = Scope(shared, member, 0, partial(self._send_to_watch, 0, DEFAULT_KEYSPACE_ID.to_bytes(8)))
        self.by_number = {self.default.number: self.default}
        self.wrappers: list[Callable[[Scope, str, Callable[..., Any]], Callable[..., Any]]] = []
        """Each takes a named keyspace's scope, a method and its handler, and returns a handler that logs the call."""
        self.handlers: dict[str, tuple[Scope, Callable[..., Any]]] = {}
        """By request path."""
        self.past_events = 0
        self.on_auth_enabled: Callable[[], None] = lambda: None
        """Called when authentication is enabled in the default keyspace."""
        self._tenant_scopes = 0
        self._by_address: dict[Address, Scope] = {}
        self._by_keyspace: dict[int, list[Scope]] = {self.default.keyspace_id: [self.default]}
        self._paths: dict[Scope, list[str]] = {}
        self._opening: dict[Address, list[ScopeCallback]] = {}
        self._notices: dict[Address, Access] = {}  # received while opening
        self._sections: list[bytes] = []
        self._last_number = 0
        self._new_operator_scopes = 0
        self._has_timer = False
        calls.notices.on_access = self._on_access_notice

    @property
    def named(self) -> list[Scope]:
        return list(self._by_address.values())

    def has_tenants(self) -> bool:
        """Returns whether a named keyspace has had clients at this front recently. Its operators do not count."""
        return self._tenant_scopes > 0

    def open(self, address: Address, on_done: ScopeCallback) -> None:
        """Gives `on_done` the scope or an error, possibly synchronously."""
        assert address[0] != self.default.keyspace_id, "the default keyspace has no address"
        if address in self._by_address:
            on_done(self._by_address[address])
        elif address in self._opening:
            self._opening[address].append(on_done)
        else:
            self._opening[address] = [on_done]
            self._look_up(address, 0)

    def _look_up(self, address: Address, flags: int) -> None:
        """The first read is local, so that serializable reads need no quorum. A rejection is confirmed linearizably."""
        calls = KeyspaceCalls(self._calls, *address)
        read_with_retry(calls, Op.ACCESS, b"", flags, partial(self._on_access, address, flags))

    def name_of(self, keyspace_id: int, epoch: int) -> str:
        """Empty unless the keyspace is in use at that address."""
        scope = self._by_address.get((keyspace_id, epoch))
        return "" if scope is None else scope.name

    def handler(self, scope: Scope, path: str, method: str) -> Callable[..., Any]:
        if path not in self.handlers:
            handler = build_handler(scope, method)
            for wrap in self.wrappers:
                handler = wrap(scope, method, handler)
            self.handlers[path] = scope, handler
            self._paths[scope].append(path)
        scope.was_used = True
        return self.handlers[path][1]

    def _on_access(self, address: Address, flags: int, reply: bytes | Status) -> None:
        # A notice may overtake the reply. If it is the older one, another follows.
        notice = self._notices.pop(address, None)
        result: Scope | Status
        if isinstance(reply, Status):
            result = reply
        else:
            name, *revoked = reply[ACCESS.size :].split(b"\n")
            access = notice or Access(*ACCESS.unpack_from(reply))._replace(revoked_names=frozenset(revoked))
            result = _closing_error(address[1], access.state) or self._add(address, access)
            if isinstance(result, Scope):
                result.name = name.decode()
        if isinstance(result, Status) and not flags:
            self._look_up(address, LINEARIZABLE)
            return
        for on_done in self._opening.pop(address):
            on_done(result)

    def _add(self, address: Address, access: Access) -> Scope:
        if address[1] == ANY_EPOCH:
            self._count_operator_scope()
        number = self._last_number = self._last_number + 1
        calls = KeyspaceCalls(self._calls, *address)
        member = replace(self.default.member, calls=calls, client_cert_auth=False, streams={}, metadata_cache={})
        member.time_share = TimeShare(self._shared.time_slices, keyspace_id=address[0])
        member.limits = replace(member.limits, max_key_bytes=MAX_TENANT_KEY_BYTES)
        scope = Scope(self._shared, member, number, partial(self._send_to_watch, number, address[0].to_bytes(8)))
        scope.set_access(access)
        self._calls.windows.has_tenants = True
        self._tenant_scopes += not scope.is_operator
        self.by_number[number] = self._by_address[address] = scope
        self._by_keyspace.setdefault(scope.keyspace_id, []).append(scope)
        self._paths[scope] = []
        scope.deliveries.max_retained_bytes = shares.events // len(self._by_address)
        if not self._has_timer:
            self._has_timer = True
            self._call_later(IDLE_TIMEOUT_S, self._drop_idle)
        return scope

    def _on_access_notice(self, notice: Access) -> None:
        _, state, keyspace_id, epoch, _ = notice
        for address in ((keyspace_id, epoch), (keyspace_id, ANY_EPOCH)):
            if address in self._opening:
                self._notices[address] = notice
        for scope in list(self._by_keyspace.get(keyspace_id, ())):
            rejection, was_enabled = scope.member.calls.rejection, scope.member.calls.auth_enabled
            scope.set_access(notice)
            if scope is self.default:
                if notice.auth_enabled and not was_enabled:
                    self.on_auth_enabled()
                if rejection != scope.member.calls.rejection:
                    self._on_default_state()
            elif status := _closing_error(scope.epoch, state if scope.epoch in (epoch, ANY_EPOCH) else DELETED):
                self._drop(scope, status)
            elif rejection is None and scope.member.calls.rejection == errors.IS_FROZEN:
                for stream in scope.deliveries.streams:
                    stream.on_frozen()

    def _drop(self, scope: Scope, status: Status) -> None:
        scope.member.calls.rejection = status  # for a lock that is between two steps
        scope.close_streams(status)
        scope.deliveries.close()
        self._tenant_scopes -= not scope.is_operator
        self.past_events += scope.deliveries.events
        self._send_to_watch(scope.number, b"", b"")
        del self.by_number[scope.number], self._by_address[scope.keyspace_id, scope.epoch]
        self._by_keyspace[scope.keyspace_id].remove(scope)
        if not self._by_keyspace[scope.keyspace_id]:
            del self._by_keyspace[scope.keyspace_id]
        for path in self._paths.pop(scope):
            del self.handlers[path]

    def _count_operator_scope(self) -> None:
        self._new_operator_scopes += 1
        if self._new_operator_scopes >= OPERATOR_SCOPES_PER_SWEEP:
            self._sweep([scope for scope in self._by_address.values() if scope.is_operator])

    def _drop_idle(self) -> None:
        self._sweep(self.named)
        self._call_later(IDLE_TIMEOUT_S, self._drop_idle)

    def _sweep(self, scopes: list[Scope]) -> None:
        """Drops those of the scopes that have had no call or stream since their last sweep."""
        self._new_operator_scopes = 0
        for scope in scopes:
            was_used, scope.was_used = scope.was_used, bool(scope.member.streams or scope.deliveries.streams)
            scope.deliveries.max_retained_bytes = shares.events // len(self._by_address)
            if not was_used and not scope.was_used:
                self._drop(scope, errors.STOPPED)

    def sync_cluster_state(self) -> None:
        """Call it after a change of the leader or the membership."""
        for scope in self.by_number.values():
            scope.sync_cluster_state(self.default.member)

    def on_deliveries(self, frame: bytes, *, is_only_frame: bool) -> None:
        """The frame's credit returns at once, so a scope with too many waiting deliveries pauses (invariant 8)."""
        sections = split_sections(frame)
        is_only = is_only_frame and len(sections) == 1
        for number, data, offset in sections:
            scope = self.by_number.get(number)
            if scope is not None and not scope.deliveries.try_deliver(data, offset, is_only):
                scope.undelivered_bytes += len(data) - offset
                if scope.undelivered_bytes >= pause_bytes() and not scope.is_paused:
                    scope.is_paused = True
                    self._send_to_watch(number, b"", PAUSE)
                scope.deliveries.deliver_in_steps(data, offset, partial(self._on_delivered, scope, len(data) - offset))

    def _on_delivered(self, scope: Scope, size_bytes: int) -> None:
        scope.undelivered_bytes -= size_bytes
        if scope.is_paused and scope.undelivered_bytes < pause_bytes() // 2:
            scope.is_paused = False
            self._send_to_watch(scope.number, b"", RESUME)

    def _send_to_watch(self, number: int, keyspace_id: bytes, payload: bytes) -> None:
        if not self._sections:
            self._call_soon(self._flush)
        self._sections += (SECTION.pack(number, len(keyspace_id) + len(payload)), keyspace_id, payload)

    def _flush(self) -> None:
        payload, self._sections = b"".join(self._sections), []
        self._send(Process.WATCH, Kind.WATCHES, payload)


def _closing_error(epoch: int, state: int) -> Status | None:
    status = REJECTIONS.get(state)
    return status if state == DELETED or (epoch != ANY_EPOCH and status != errors.IS_FROZEN) else None
