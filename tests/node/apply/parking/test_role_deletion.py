"""A role is revoked from its users in steps, with the result of one step wherever a member stops or exports."""

from contextlib import closing
from itertools import pairwise

import pytest

from kvorum import errors
from kvorum.node.apply.machine.auth import rows
from kvorum.node.apply.mvcc import steps
from kvorum.node.apply.snapshots.etcd_export import cluster_buckets
from kvorum.node.links.requests import INTERNAL_USER, AuthMethod, Op, pack_user
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.identity_pb2 import AddPatternRequest, StoredRole
from tests.node.apply.parking.member import ParkingMember, keyspace_at

NAMES = [f"user{number}" for number in range(40)]
DELETE = rpc.AuthRoleDeleteRequest(role="staff")
KEYSPACES = pytest.mark.parametrize("is_named", [False, True])


def populate(member, is_named):
    """Returns the address of a keyspace in which a pattern and all users but root and the first have the role."""
    address = member.create("noisy") if is_named else b""
    responses = member.call(
        address,
        *(rpc.AuthRoleAddRequest(name=role) for role in ("staff", "other")),
        rpc.AuthRoleGrantPermissionRequest(name="staff", perm={"key": b"k"}),
        *(rpc.AuthUserAddRequest(name=name, options={"no_password": True}) for name in ("root", *NAMES)),
        AddPatternRequest(name="agent-*"),
        *(rpc.AuthUserGrantRoleRequest(user=name, role="staff") for name in (*NAMES[1:], "agent-*")),
        *(rpc.AuthUserGrantRoleRequest(user=name, role="other") for name in NAMES[::2]),
        rpc.AuthUserGrantRoleRequest(user="root", role="root"),
        rpc.AuthEnableRequest(),
    )
    assert all(isinstance(response, bytes) for response in responses)
    return address


def holders(member, address):
    users = keyspace_at(member, address).users
    return sum("staff" in users.roles_of(name).roles for name in (*NAMES, "agent-*"))


def interrupt_deletion(member, address):
    member.submit(address, DELETE)
    while holders(member, address) == len(NAMES):
        member.run_once()
    assert holders(member, address)
    member.machine.commit()


def backup_of(member):
    member.machine.commit()
    return [(name, list(items)) for name, items in cluster_buckets(member.machine.default.store.database)]


@KEYSPACES
def test_step_rewrites_few_users(member, is_named, monkeypatch):
    address = populate(member, is_named)
    monkeypatch.setattr(steps, "STEP_ROWS", 12)
    remaining = [holders(member, address)]

    deletion = keyspace_at(member, address).execute(INTERNAL_USER, Op.ROLE_DELETE, DELETE.SerializeToString())
    remaining.append(holders(member, address))
    remaining += [holders(member, address) for _ in deletion]
    remaining.append(holders(member, address))
    assert remaining[-1] == 0 and all(before - after <= 4 for before, after in pairwise(remaining))


@KEYSPACES
def test_restart_gives_the_result_of_one_step(member, is_named, tmp_path_factory, monkeypatch):
    address = populate(member, is_named)
    interrupt_deletion(member, address)
    member.crash()
    member.settle()
    monkeypatch.setattr(steps, "STEP_ROWS", 1000)
    with closing(ParkingMember(tmp_path_factory.mktemp("whole"))) as whole:
        whole.submit(populate(whole, is_named), DELETE)
        assert not whole.machine.parking.queues and not holders(whole, address)
        assert member.rows() == whole.rows()
        users, expected = (keyspace_at(each, address).users for each in (member, whole))
        assert (users.export(), users.size_bytes) == (expected.export(), expected.size_bytes)


@KEYSPACES
def test_backup_meanwhile_has_the_whole_deletion(member, is_named):
    address = populate(member, is_named)
    interrupt_deletion(member, address)
    meanwhile = backup_of(member)
    member.settle()
    assert meanwhile == backup_of(member)


@KEYSPACES
def test_later_read_sees_the_whole_deletion(member, is_named):
    address = populate(member, is_named)
    last_user = pack_user(NAMES[-1], keyspace_at(member, address).users.revision, AuthMethod.CERTIFICATE)
    assert isinstance(member.read(address, Op.RANGE, rpc.RangeRequest(key=b"k"), last_user), bytes)
    interrupt_deletion(member, address)
    sequence = member.query(address, Op.RANGE, rpc.RangeRequest(key=b"k"), user=last_user)
    member.settle()
    assert member.responses[sequence] == errors.PERMISSION_DENIED


def test_earlier_release_parses_the_marked_role(member):
    interrupt_deletion(member, populate(member, False))
    stored = member.machine.default.store.database.get(rows.ROLES + b"staff")
    role = StoredRole.FromString(stored)
    assert stored.startswith(rows.BEING_DELETED) and (role.name, len(role.keyPermission)) == (b"staff", 1)
