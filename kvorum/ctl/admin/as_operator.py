"""The requests in `--keyspace` that the operator may send without a login in that keyspace. Members log them."""

from __future__ import annotations

from typing import Any

from google.protobuf.message import Message

from kvorum import AsyncClient, Client, EtcdError, errors
from kvorum.base.protocol.keyspaces import UNSUPPORTED
from kvorum.client import api
from kvorum.client.copies import require_serving
from kvorum.client.operator_api import DESCRIBE, LIST, SNAPSHOT, in_keyspace
from kvorum.ctl.session import Session, create_client, to_command_error
from kvorum.pb.operator_pb2 import DescribeRequest, ListRequest, Users
from kvorum.pb.rpc_pb2 import AuthUserChangePasswordRequest, SnapshotRequest, SnapshotResponse


async def operator_method[Q: Message, R: Message](
    client: AsyncClient, name: str, method: api.Method[Q, R]
) -> api.Method[Q, R]:
    """The method in this keyspace, for a client of the default keyspace. Raises EtcdError."""
    catalog = await client.call(LIST, ListRequest(names=[name]))
    return in_keyspace(method, require_serving(catalog, name).id)


async def snapshot_method(
    client: AsyncClient, name: str, timeout_s: float
) -> api.StreamingMethod[SnapshotRequest, SnapshotResponse]:
    """The method that saves this keyspace, for a client of the default keyspace. Raises EtcdError."""
    try:
        catalog = await client.call(LIST, ListRequest(names=[name]), timeout=timeout_s)
    except EtcdError as error:
        raise EtcdError(UNSUPPORTED, error.code) if error.code == errors.Code.UNIMPLEMENTED else error from None
    return in_keyspace(SNAPSHOT, require_serving(catalog, name).id)


def _call[Q: Message, R: Message](session: Session, name: str | None, method: api.Method[Q, R], request: Q) -> R:
    """Makes one call in the keyspace with this name, or else in the default one. Raises EtcdError."""
    with create_client(Client, session.cluster_client_kwargs) as client:
        if name:
            catalog = client.call(LIST, ListRequest(names=[name]))
            method = in_keyspace(method, require_serving(catalog, name).id)
        return client.call(method, request)


def read_users(session: Session) -> Users:
    """Returns the users of the session's keyspace, with their options. Raises EtcdError."""
    return _call(session, session.keyspace, DESCRIBE, DescribeRequest(users=True)).users


def change_password(session: Session, name: str, request: AuthUserChangePasswordRequest) -> Any:
    """Returns the response. Raises CommandFailed."""
    try:
        return _call(session, name, api.USER_CHANGE_PASSWORD, request)
    except EtcdError as error:
        raise to_command_error(error) from None
