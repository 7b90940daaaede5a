"""Logs the operator's requests that read out, replace or delete a tenant's data, or change a tenant's password."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from google.protobuf.message import DecodeError

from kvorum import methods
from kvorum.errors import Status
from kvorum.node.front.auth.tokens import read_with_retry
from kvorum.node.front.dispatch.interfaces import Calls
from kvorum.node.front.keyspaces.operators import GrpcPeer, OperatorAuth, credential_of
from kvorum.node.links.requests import MAX_NAME_BYTES, Op
from kvorum.pb.operator_pb2 import ChangeRequest, Description
from kvorum.pb.rpc_pb2 import AuthUserChangePasswordRequest
from kvorum.telemetry.log import Logger
from kvorum.wire.head import Head
from kvorum.wire.server_calls import ServerStream
from kvorum.wire.server_connection import ServerConnection

_ACTIONS: Final = {ChangeRequest.DELETE: "delete", ChangeRequest.REPLACE: "restore", ChangeRequest.FORCE: "promote"}


class AuditLog:
    """A request is logged after the operator's login was checked and before it executes, so it may still fail."""

    def __init__(self, operators: OperatorAuth, logger: Logger) -> None:
        self._operators = operators
        self._logger = logger

    def wrap(self, calls: Calls, keyspace_id: int, method: str, handler: Callable[..., Any]) -> Callable[..., Any]:

        def log(sink: GrpcPeer, head: Head, fields: dict[str, str], proceed: Callable[[], None] = lambda: None) -> None:
            operator = self._operators.name_of(credential_of(sink, head, is_operator=True))

            def on_described(reply: bytes | Status) -> None:
                name = "" if isinstance(reply, Status) else Description.FromString(reply).entry.name
                self._logger.info(
                    "operator request for a keyspace", keyspace=name, id=f"{keyspace_id:x}", operator=operator, **fields
                )
                proceed()

            read_with_retry(calls, Op.DESCRIBE, b"", 0, on_described)

        def stream(stream: ServerStream, head: Head) -> Any:
            log(stream, head, {"request": "snapshot"})
            return handler(stream, head)

        def unary(sink: ServerConnection, token: int, head: Head, message: bytes) -> None:
            if fields := _audit_fields(method, message):
                log(sink, head, fields, partial(handler, sink, token, head, message))
            else:
                handler(sink, token, head, message)

        if method == methods.OPERATOR_SNAPSHOT:
            return stream
        return unary if method in (methods.OPERATOR_CHANGE, methods.USER_CHANGE_PASSWORD) else handler


def _audit_fields(method: str, message: bytes) -> dict[str, str]:
    """Empty for a request that is not logged."""
    try:
        if method == methods.USER_CHANGE_PASSWORD:
            user = AuthUserChangePasswordRequest.FromString(message).name
            return {"request": "change password", "user": user[:MAX_NAME_BYTES]}
        action = _ACTIONS.get(ChangeRequest.FromString(message).action)
    except DecodeError:
        return {}  # the handler rejects it
    return {"request": action} if action else {}
