"""Routes calls under /ks/ to their scopes, after the allow-list and the operator check."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from kvorum import errors, keyspaces, methods
from kvorum.errors import Code, Status
from kvorum.node.front.keyspaces.operators import Operators, credential_of
from kvorum.node.front.keyspaces.scope import OPERATOR_STREAMS, OPERATOR_UNARY, Scope
from kvorum.node.front.keyspaces.scopes import Scopes
from kvorum.node.front.member import Member
from kvorum.wire.held_stream import HeldStream

UNARY: Final = tuple(dict.fromkeys((*methods.UNARY, *OPERATOR_UNARY)))
STREAMS: Final = (*methods.STREAMING, *OPERATOR_STREAMS)

HELD_BYTES: Final = 64 << 20
CALL_BYTES: Final = 2048
"""Limit on calls that wait for those checks, each counted as its request plus this overhead."""

Resolved = Callable[[Callable[..., Any] | Status], None]


class KeyspaceRouter:
    """`member` is that of the default keyspace."""

    def __init__(self, member: Member, scopes: Scopes, operators: Operators) -> None:
        self._member = member
        self._scopes = scopes
        self._operators = operators
        self._held_bytes = 0

    def unary(self, sink: Any, token: int, head: Any, message: bytes) -> None:
        """The handler of all UNARY methods."""
        handler = self._find(sink, head)
        if handler is not None:
            handler(sink, token, head, message)
            return
        gone: list[bool] = []

        def resume(found: Callable[..., Any] | Status) -> None:
            if isinstance(found, Status):
                sink.fail(token, *found)
            elif not gone:
                found(sink, token, head, message)

        sink.when_gone(token, partial(gone.append, True))
        self._resolve(sink, head, len(message), resume)

    def stream(self, stream: Any, head: Any) -> Any:
        """Opens all STREAMS."""
        handler = self._find(stream, head)
        if handler is not None:
            return handler(stream, head)
        held = HeldStream(stream, head)
        self._resolve(stream, head, 0, held.release)
        return held

    def _find(self, sink: Any, head: Any) -> Callable[..., Any] | None:
        found = self._scopes.handlers.get(head.path)
        if found is None:
            return None
        scope, handler = found
        if self._member.calls.with_users and not self._operators.knows(credential_of(sink, head, scope.is_operator)):
            return None
        scope.was_used = True
        return handler

    def _resolve(self, sink: Any, head: Any, size_bytes: int, done: Resolved) -> None:
        keyspace_id, epoch, method = keyspaces.split_path(head.path) or (0, 0, "")
        is_operator = epoch == keyspaces.ANY_EPOCH
        size_bytes += CALL_BYTES

        def on_scope(scope: Scope | Status) -> None:
            self._held_bytes -= size_bytes
            done(scope if isinstance(scope, Status) else self._scopes.handler(scope, head.path, method))

        def on_checked(status: Status | None) -> None:
            if status is None:
                self._scopes.open((keyspace_id, epoch), on_scope)
            else:  # a tenant's client must not take it for an error of its own token
                is_kept = is_operator or status.code in (Code.UNAVAILABLE, Code.RESOURCE_EXHAUSTED)
                on_scope(status if is_kept else errors.OPERATOR_REQUIRED)

        if method not in ((*OPERATOR_UNARY, *OPERATOR_STREAMS) if is_operator else keyspaces.METHODS):
            done(errors.NOT_IN_KEYSPACE)
        elif self._held_bytes + size_bytes > HELD_BYTES:
            done(errors.REQUEST_TOO_MANY_REQUESTS)
        else:
            self._held_bytes += size_bytes
            credential = credential_of(sink, head, is_operator)
            if self._member.calls.with_users and not self._operators.knows(credential):
                self._operators.check(credential, on_checked)
            else:
                on_checked(None)
