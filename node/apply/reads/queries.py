"""Short reads about one keyspace's leases, users and roles."""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice
from typing import Final

import orjson
from google.protobuf.message import Message

from kvorum.node.apply.machine.keyspace_machine import KeyspaceMachine
from kvorum.node.apply.mvcc import steps
from kvorum.node.links.requests import ACCESS, Op
from kvorum.pb.rpc_pb2 import (
    AuthRoleGetRequest,
    AuthStatusResponse,
    AuthUserGetRequest,
    LeaseLeasesResponse,
    LeaseStatus,
)

Query = Callable[[KeyspaceMachine, bytes], bytes]
"""Takes the body of an authorized request, and returns the reply. Raises ApiError and DecodeError."""


def _with_header(query: Callable[[KeyspaceMachine, bytes], Message]) -> Query:
    return lambda keyspace, body: keyspace.store.header() + query(keyspace, body).SerializeToString()


def list_leases(keyspace: KeyspaceMachine) -> steps.Steps[list[bytes]]:
    """The IDs of all leases known to this member (L18)."""
    pieces = [keyspace.store.header()]
    ids = yield from keyspace.lessor.list_in_steps()
    while True:
        chunk = [LeaseStatus(ID=lease_id) for lease_id in islice(ids, steps.STEP_ROWS)]
        pieces.append(LeaseLeasesResponse(leases=chunk).SerializeToString())
        if len(chunk) < steps.STEP_ROWS:
            return pieces
        yield


def _auth_status(keyspace: KeyspaceMachine, _body: bytes) -> Message:
    return AuthStatusResponse(enabled=keyspace.users.enabled, authRevision=keyspace.users.revision)


def _get_user(keyspace: KeyspaceMachine, body: bytes) -> Message:
    return keyspace.users.roles_of(AuthUserGetRequest.FromString(body).name)


def _get_role(keyspace: KeyspaceMachine, body: bytes) -> Message:
    return keyspace.users.role_permissions(AuthRoleGetRequest.FromString(body).role)


def _get_password_hash(keyspace: KeyspaceMachine, body: bytes) -> bytes:
    return keyspace.users.revision.to_bytes(8, "little") + keyspace.users.password_hash(body.decode())


QUERIES: Final[dict[int, Query]] = {
    Op.AUTH_STATUS: _with_header(_auth_status),
    Op.USER_GET: _with_header(_get_user),
    Op.USER_LIST: _with_header(lambda keyspace, _body: keyspace.users.user_names()),
    Op.ROLE_GET: _with_header(_get_role),
    Op.ROLE_LIST: _with_header(lambda keyspace, _body: keyspace.users.role_names()),
    Op.PASSWORD: _get_password_hash,
    Op.COMPACTION_HASHES: lambda keyspace, _body: orjson.dumps(list(map(tuple, keyspace.store.compaction.hashes))),
    Op.ACCESS: lambda keyspace, _body: ACCESS.pack(*keyspace.access) + keyspace.replica.entry.name.encode(),
    **{op: lambda _keyspace, _body: b"" for op in (Op.MAY_READ, Op.IS_ROOT, Op.IS_USER)},
}
