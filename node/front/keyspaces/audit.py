"""Logs the operator's requests that create, change, move, read out or delete a keyspace, or reset a password."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

from google.protobuf.message import DecodeError

from kvorum.base.protocol import methods
from kvorum.base.telemetry.log import Logger
from kvorum.base.tenancy.tenant_settings import settings_text
from kvorum.base.wire.call import ServerCall
from kvorum.base.wire.grpc.head import Head
from kvorum.base.wire.grpc.server_calls import ServerStream
from kvorum.errors import Status
from kvorum.node.front.auth.tokens import read_with_retry
from kvorum.node.front.keyspaces.operators import OperatorAuth, credential_of
from kvorum.node.front.keyspaces.scope import Scope
from kvorum.node.links.requests import DESCRIBE_IMMEDIATELY, MAX_NAME_BYTES, Op
from kvorum.pb.operator_pb2 import ChangeRequest, CreateRequest, Description
from kvorum.pb.rpc_pb2 import AuthUserChangePasswordRequest

_MESSAGE: Final = "operator request for a keyspace"

_ACTIONS: Final = {
    ChangeRequest.FREEZE: "move out",
    ChangeRequest.PROMOTE: "move in",
    ChangeRequest.THAW: "abort move",
    ChangeRequest.RETIRE: "retire",
    ChangeRequest.DELETE: "delete",
    ChangeRequest.REPLACE: "restore",
    ChangeRequest.FORCE: "promote",
}
_READS: Final = {methods.USAGE: "disk usage", methods.RANGE: "read"}
_AUDITED_UNARY: Final = (methods.OPERATOR_CHANGE, methods.OPERATOR_CONFIGURE, methods.USER_CHANGE_PASSWORD, *_READS)


class OperatorLog:
    """A request is logged after the operator's login was checked and before it executes, so it may still fail."""

    def __init__(self, operators: OperatorAuth, logger: Logger) -> None:
        self._operators = operators
        self._logger = logger

    def wrap_creation(self, handlers: Mapping[str, Callable[..., None]]) -> dict[str, Callable[..., None]]:
        """Wraps the two methods among the default keyspace's that create a keyspace."""

        def create(handler: Callable[..., None], call: ServerCall, head: Head, message: bytes) -> None:
            def log(operator: str) -> None:
                if fields := _creation_fields(message):
                    self._logger.audit(_MESSAGE, operator=operator, **fields)
                handler(call, head, message)

            self._identify(call, head, log)

        return {path: partial(create, handlers[path]) for path in (methods.OPERATOR_CREATE, methods.OPERATOR_PROVISION)}

    def _identify(self, call: ServerCall, head: Head, proceed: Callable[[str], None]) -> None:
        def on_done(operator: str | Status) -> None:
            if isinstance(operator, Status):
                call.fail(*operator)
            else:
                proceed(operator)

        self._operators.identify(credential_of(call.peer, head, is_operator=True), on_done)

    def wrap_scoped(self, scope: Scope, method: str, handler: Callable[..., Any]) -> Callable[..., Any]:
        if not scope.is_operator:
            return handler
        calls, keyspace_id = scope.member.calls, scope.keyspace_id

        def log(fields: dict[str, str], proceed: Callable[[], None], operator: str) -> None:
            def on_described(reply: bytes | Status) -> None:
                name = "" if isinstance(reply, Status) else Description.FromString(reply).entry.name
                self._logger.audit(_MESSAGE, keyspace=name, id=f"{keyspace_id:x}", operator=operator, **fields)
                proceed()

            read_with_retry(calls, Op.DESCRIBE, DESCRIBE_IMMEDIATELY, 0, on_described)

        def stream(stream: ServerStream, head: Head) -> Any:
            def on_identified(operator: str | Status) -> None:  # the router has admitted it in either case
                log({"request": "snapshot"}, lambda: None, "" if isinstance(operator, Status) else operator)

            self._operators.identify(credential_of(stream.peer, head, is_operator=True), on_identified)
            return handler(stream, head)

        def unary(call: ServerCall, head: Head, message: bytes) -> None:
            if fields := _audit_fields(method, message):
                self._identify(call, head, partial(log, fields, partial(handler, call, head, message)))
            else:
                handler(call, head, message)

        if method == methods.OPERATOR_SNAPSHOT:
            return stream
        return unary if method in _AUDITED_UNARY else handler


def _audit_fields(method: str, message: bytes) -> dict[str, str]:
    """Empty for a request that is not logged."""
    if method in _READS:
        return {"request": _READS[method]}
    try:
        if method == methods.USER_CHANGE_PASSWORD:
            user = AuthUserChangePasswordRequest.FromString(message).name
            return {"request": "change password", "user": user[:MAX_NAME_BYTES]}
        change = ChangeRequest.FromString(message)
    except DecodeError:
        return {}  # the handler rejects it
    if change.action == ChangeRequest.UPDATE:
        return {"request": "update", "settings": settings_text(change.settings)}
    return {"request": _ACTIONS[change.action]} if change.action in _ACTIONS else {}


def _creation_fields(message: bytes) -> dict[str, str]:
    try:
        create = CreateRequest.FromString(message)
    except DecodeError:
        return {}
    return {
        "keyspace": create.name[:MAX_NAME_BYTES],
        "request": "import" if create.importing else "create",
        "settings": settings_text(create.settings),
    }
