"""The requests in `--keyspace` that the operator may send without a login in that keyspace. Members log them."""

from __future__ import annotations

from typing import Any

from google.protobuf.message import Message

from kvorum import AsyncClient, Client, EtcdError, errors
from kvorum.base.protocol import methods
from kvorum.base.protocol.keyspaces import ANY_EPOCH, UNSUPPORTED, path_prefix
from kvorum.client import api
from kvorum.client.keyspace import LIST
from kvorum.ctl.session import Session, create_client, to_command_error
from kvorum.pb.operator_pb2 import Catalog, CatalogEntry, DescribeRequest, Description, ListRequest, Users
from kvorum.pb.rpc_pb2 import AuthUserChangePasswordRequest, SnapshotRequest, SnapshotResponse


def _path_prefix_of(catalog: Catalog, name: str) -> str:
    for entry in (keyspace.entry for keyspace in catalog.keyspaces):
        if entry.state in (CatalogEntry.ACTIVE, CatalogEntry.FROZEN):
            return path_prefix(entry.id, ANY_EPOCH)
    problem = "is not active here" if catalog.keyspaces else "does not exist"
    raise EtcdError(f'kvorum: keyspace "{name}" {problem}', errors.Code.FAILED_PRECONDITION)


async def operator_method[Q: Message, R: Message](
    client: AsyncClient, name: str, method: api.Method[Q, R]
) -> api.Method[Q, R]:
    """The method in this keyspace, for a client of the default keyspace. Raises EtcdError."""
    prefix = _path_prefix_of(await client.call(LIST, ListRequest(names=[name])), name)
    return api.Method(prefix + method.path, method.request, method.reply)


async def snapshot_method(
    client: AsyncClient, name: str, timeout_s: float
) -> api.StreamingMethod[SnapshotRequest, SnapshotResponse]:
    """The method that saves this keyspace, for a client of the default keyspace. Raises EtcdError."""
    try:
        catalog = await client.call(LIST, ListRequest(names=[name]), timeout=timeout_s)
    except EtcdError as error:
        raise EtcdError(UNSUPPORTED, error.code) if error.code == errors.Code.UNIMPLEMENTED else error from None
    return api.StreamingMethod(
        _path_prefix_of(catalog, name) + methods.OPERATOR_SNAPSHOT, SnapshotRequest, SnapshotResponse
    )


def read_users(session: Session) -> Users:
    """Returns the users of the session's keyspace, with their options. Raises EtcdError."""
    with create_client(Client, session.cluster_client_kwargs) as client:
        name = session.keyspace
        prefix = _path_prefix_of(client.call(LIST, ListRequest(names=[name])), name) if name else ""
        method = api.Method(prefix + methods.OPERATOR_DESCRIBE, DescribeRequest, Description)
        return client.call(method, DescribeRequest(users=True)).users


def change_password(session: Session, name: str, request: AuthUserChangePasswordRequest) -> Any:
    """Returns the response. Raises CommandFailed."""
    method = api.USER_CHANGE_PASSWORD
    try:
        with create_client(Client, session.cluster_client_kwargs) as client:
            prefix = _path_prefix_of(client.call(LIST, ListRequest(names=[name])), name)
            return client.call(api.Method(prefix + method.path, method.request, method.reply), request)
    except EtcdError as error:
        raise to_command_error(error) from None
