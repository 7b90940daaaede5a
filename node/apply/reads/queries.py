"""Short reads about one keyspace's leases, users and roles."""

from __future__ import annotations

from itertools import islice

import orjson
from google.protobuf.message import Message

from kvorum.node.apply.machine.keyspace_machine import KeyspaceMachine
from kvorum.node.apply.mvcc import steps
from kvorum.node.apply.reads.sliced import ReadRequest
from kvorum.node.links.requests import ACCESS
from kvorum.node.links.watch_checks import decode_checks
from kvorum.pb.relay_pb2 import WatchVerdict
from kvorum.pb.rpc_pb2 import (
    AlarmRequest,
    AlarmResponse,
    AuthRoleGetRequest,
    AuthStatusResponse,
    AuthUserGetRequest,
    LeaseLeasesResponse,
    LeaseStatus,
)


def with_header(read: ReadRequest, response: Message) -> bytes:
    return read.keyspace.store.header() + response.SerializeToString()


def list_leases(keyspace: KeyspaceMachine, caller: bytes) -> steps.Steps[list[bytes]]:
    """The IDs of all leases known to this member (L18). Raises ApiError unless `caller` may read all their keys."""
    pieces = [keyspace.store.header()]
    ids = yield from keyspace.lessor.list_in_steps()
    while True:
        chunk = list(islice(ids, steps.STEP_ROWS))
        yield from keyspace.users.merge_in_steps(caller)
        if caller and keyspace.users.enabled:
            keyspace.authorizer.check_lease_keys_readable(caller, chunk)
        pieces.append(LeaseLeasesResponse(leases=[LeaseStatus(ID=lease_id) for lease_id in chunk]).SerializeToString())
        if len(chunk) < steps.STEP_ROWS:
            return pieces
        yield


def renew_pin(read: ReadRequest) -> bytes:
    """The pin is one revision lower, for the previous values."""
    for pin in read.keyspace.store.mvcc.pins:
        pin.is_renewed |= pin.revision + 1 == int.from_bytes(read.body)
    return b""


def access_version(read: ReadRequest) -> bytes:
    """The reply to a permission check that has passed."""
    return read.keyspace.users.losses.version.to_bytes(8)


def check_watches(keyspace: KeyspaceMachine, body: bytes) -> steps.Steps[list[bytes]]:
    """One verdict per watch. The users of many watches may each need a merge of their roles."""
    verdicts = bytearray()
    work = steps.Work()
    users = keyspace.users
    for check in decode_checks(body):
        rows = users.rows_to_merge(check.user)
        yield from users.merge_in_steps(check.user)
        verdicts.append(keyspace.authorizer.verdict_on(check) if users.enabled else WatchVerdict.ALLOWED)
        if work.spend(rows):
            yield
    return [bytes(verdicts)]


def list_alarms(read: ReadRequest) -> bytes:
    alarms = read.keyspace.alarms.active(AlarmRequest.FromString(read.body).alarm)
    return with_header(read, AlarmResponse(alarms=alarms))


def auth_status(read: ReadRequest) -> bytes:
    users = read.keyspace.users
    return with_header(read, AuthStatusResponse(enabled=users.enabled, authRevision=users.revision))


def get_user(read: ReadRequest) -> bytes:
    return with_header(read, read.keyspace.users.roles_of(AuthUserGetRequest.FromString(read.body).name))


def get_role(read: ReadRequest) -> bytes:
    role = AuthRoleGetRequest.FromString(read.body).role
    return read.keyspace.store.header() + read.keyspace.users.encode_permissions(role)


def get_password_hash(read: ReadRequest) -> bytes:
    users = read.keyspace.users
    return users.revision.to_bytes(8, "little") + users.password_hash(read.body.decode())


def compaction_hashes(read: ReadRequest) -> bytes:
    return orjson.dumps(list(map(tuple, read.keyspace.store.compaction.hashes)))


def access(read: ReadRequest) -> bytes:
    keyspace = read.keyspace
    return ACCESS.pack(*keyspace.access) + keyspace.replica.entry.name.encode() + keyspace.packed_revoked_names
