"""Routes calls under /ks/ to their scopes, after the allow-list and the operator check."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from kvorum import errors
from kvorum.base.protocol import keyspaces, methods
from kvorum.base.wire.call import ServerCall
from kvorum.base.wire.grpc.head import Head
from kvorum.base.wire.grpc.held_stream import HeldStream
from kvorum.base.wire.grpc.server_calls import ServerStream
from kvorum.base.wire.peer import Peer
from kvorum.errors import Code, Status
from kvorum.node.front.keyspaces.operators import OperatorAuth, credential_of
from kvorum.node.front.keyspaces.scope import OPERATOR_STREAMS, OPERATOR_UNARY, Scope
from kvorum.node.front.keyspaces.scopes import Scopes
from kvorum.node.front.member import Member, is_proxy
from kvorum.server.json_api.call import JsonHead

UNARY: Final = tuple(dict.fromkeys((*methods.UNARY, methods.CHECK_WATCHES, *OPERATOR_UNARY)))
STREAMS: Final = (*methods.STREAMING, *OPERATOR_STREAMS)

HandlerCallback = Callable[[Callable[..., Any] | Status], None]


class KeyspaceRouter:
    """`member` is that of the default keyspace."""

    def __init__(self, member: Member, scopes: Scopes, operator_auth: OperatorAuth) -> None:
        self._member = member
        self._scopes = scopes
        self._operator_auth = operator_auth

    def handle_unary(self, call: ServerCall, head: Head, message: bytes) -> None:
        handler = self._cached_handler(call.peer, head)
        if handler is not None:
            if call.connection is not None:  # the console's calls have none
                call.connection.trust()
            handler(call, head, message)
            return

        def resume(resolved: Callable[..., Any] | Status) -> None:
            if isinstance(resolved, Status):
                call.fail(*resolved)
            elif not call.is_closed:
                resolved(call, head, message)

        self._resolve(call.peer, head, resume)

    def open_stream(self, stream: ServerStream, head: Head) -> Any:
        handler = self._cached_handler(stream.peer, head)
        if handler is not None:
            if not isinstance(head, JsonHead):
                stream.connection.trust()
            self._note_operator(stream.peer, head)
            return handler(stream, head)
        held = HeldStream(stream, head)
        self._resolve(stream.peer, head, partial(self._release, held, stream.peer, head))
        return held

    def _release(self, held: HeldStream, peer: Peer, head: Head, resolved: Callable[..., Any] | Status) -> None:
        """Opens a stream that has waited, unless its operator's check is out of date by now."""
        if isinstance(resolved, Status):
            held.release(resolved)
        elif self._is_admitted(peer, head, _is_for_operator(head)):
            self._note_operator(peer, head)
            held.release(resolved)
        else:
            self._resolve(peer, head, partial(self._release, held, peer, head))

    def _note_operator(self, peer: Peer, head: Head) -> None:
        name = self._operator_auth.cached_name(credential_of(peer, head, _is_for_operator(head)))
        if name and name not in peer.session.operators:
            peer.session.operators += (name,)

    def on_lost_root(self, name: str) -> None:
        """Closes the streams in named keyspaces on all connections that this operator has used (W24)."""
        self._operator_auth.forget(name)
        for scope in self._scopes.named:
            scope.close_streams_of(lambda peer: name in peer.session.operators, errors.OPERATOR_CHANGED)

    def on_auth_enabled(self) -> None:
        """Closes the streams in named keyspaces that would now need an operator."""
        for scope in self._scopes.named:
            needs_operator = partial(self._needs_operator, is_operator=scope.is_operator)
            scope.close_streams_of(needs_operator, errors.AUTH_NOW_ENABLED)

    def _needs_operator(self, peer: Peer, *, is_operator: bool) -> bool:
        """A proxy may relay tenants' calls, but is no operator."""
        return is_operator or not is_proxy(self._member, peer)

    def _cached_handler(self, peer: Peer, head: Head) -> Callable[..., Any] | None:
        cached = self._scopes.handlers.get(head.path)
        if cached is None:
            return None
        scope, handler = cached
        if not self._is_admitted(peer, head, scope.is_operator):
            return None
        scope.was_used, peer.session.keyspace = True, scope.name
        return handler

    def _is_admitted(self, peer: Peer, head: Head, is_operator: bool) -> bool:
        """Whether the caller needs no check now."""
        if not self._member.calls.auth_enabled or not self._needs_operator(peer, is_operator=is_operator):
            return True
        return self._operator_auth.is_cached_valid(credential_of(peer, head, is_operator))

    def _resolve(self, peer: Peer, head: Head, on_done: HandlerCallback) -> None:
        keyspace_id, epoch, method = keyspaces.split_path(head.path) or (0, 0, "")
        is_operator = epoch == keyspaces.ANY_EPOCH

        def on_scope(scope: Scope | Status) -> None:
            if isinstance(scope, Scope):
                peer.session.keyspace = scope.name
            on_done(scope if isinstance(scope, Status) else self._scopes.handler(scope, head.path, method))

        def on_checked(result: str | Status) -> None:
            if isinstance(result, str):
                self._scopes.open((keyspace_id, epoch), on_scope)
            else:  # a tenant's client must not take it for an error of its own token
                passes_through = is_operator or result.code in (Code.UNAVAILABLE, Code.RESOURCE_EXHAUSTED)
                on_done(result if passes_through else errors.OPERATOR_REQUIRED)

        if method not in ((*OPERATOR_UNARY, *OPERATOR_STREAMS) if is_operator else keyspaces.METHODS):
            on_done(errors.NOT_IN_KEYSPACE)
        elif self._is_admitted(peer, head, is_operator):
            self._scopes.open((keyspace_id, epoch), on_scope)
        else:
            self._operator_auth.check(credential_of(peer, head, is_operator), on_checked)


def _is_for_operator(head: Head) -> bool:
    parts = keyspaces.split_path(head.path)
    return parts is not None and parts[1] == keyspaces.ANY_EPOCH
