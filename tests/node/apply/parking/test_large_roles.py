"""Roles with very many permissions are changed and merged in steps, with the results of a single step."""

from contextlib import closing
from random import Random

import pytest

from kvorum import errors
from kvorum.node.apply.machine.auth import role_sets
from kvorum.node.apply.machine.auth import users as users_module
from kvorum.node.apply.mvcc import steps
from kvorum.node.links.requests import INTERNAL_USER, AuthMethod, Op, pack_user
from kvorum.node.links.watch_checks import Check, encode_checks
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.auth_pb2 import Permission
from kvorum.pb.identity_pb2 import GrantPerUserRequest, RevokePerUserRequest, StoredRole
from kvorum.pb.relay_pb2 import WatchVerdict
from tests.node.apply.entries import OPS
from tests.node.apply.machine.auth.roles import permissions_of
from tests.node.apply.parking.member import keyspace_at, long_txn
from tests.worst_step import actions
from tests.worst_step.member import MeasuredMember

PERMISSIONS = 120
STEP_ROWS = 2
ANN = pack_user("ann", 0, AuthMethod.CERTIFICATE)
LEASE = 7


def grant(key, role="large", access=Permission.READWRITE):
    return rpc.AuthRoleGrantPermissionRequest(name=role, perm={"key": key, "permType": access})


def grant_per_user(key):
    return GrantPerUserRequest(name="large", perm={"key": key, "permType": Permission.READWRITE})


@pytest.fixture(params=["default", "named"])
def address(request, member, monkeypatch):
    """A keyspace in which `ann` has two large roles, whose permissions are not merged yet."""
    address = member.create("noisy") if request.param == "named" else b""
    numbers = Random(1).sample(range(PERMISSIONS), PERMISSIONS)
    monkeypatch.setattr(steps, "STEP_ROWS", 500)
    responses = member.call(
        address,
        rpc.LeaseGrantRequest(ID=LEASE, TTL=1000),
        rpc.PutRequest(key=b"k0", lease=LEASE),
        *(rpc.AuthRoleAddRequest(name=role) for role in ("large", "second")),
        *(grant(b"k%d" % number, "large" if number % 3 else "second") for number in numbers),
        *(rpc.AuthUserAddRequest(name=name, options={"no_password": True}) for name in ("root", "ann")),
        *(rpc.AuthUserGrantRoleRequest(user="ann", role=role) for role in ("large", "second")),
        rpc.AuthUserGrantRoleRequest(user="root", role="root"),
        rpc.AuthEnableRequest(),
    )
    assert all(isinstance(response, bytes) for response in responses)
    monkeypatch.setattr(steps, "STEP_ROWS", STEP_ROWS)
    return address


@pytest.fixture
def merged_per_iteration(member, monkeypatch):
    """How many permissions each iteration of the member's loop has merged."""
    counts = [0]
    by_access = role_sets._by_access
    run_once = member.run_once

    def count(granted):
        counts[-1] += len(granted)
        return by_access(granted)

    def begin_iteration(*frames):
        counts.append(0)
        run_once(*frames)

    monkeypatch.setattr(role_sets, "_by_access", count)
    monkeypatch.setattr(member, "run_once", begin_iteration)
    return counts


def get(member, address, key):
    return member.query(address, Op.RANGE, rpc.RangeRequest(key=key), user=ANN)


def write(request):
    return lambda member, address, key: member.submit(address, request(key), user=ANN)


def read(op, request):
    return lambda member, address, key: member.query(address, op, request(key), user=ANN)


CALLS = {
    "put": write(lambda key: rpc.PutRequest(key=key)),
    "delete": write(lambda key: rpc.DeleteRangeRequest(key=key)),
    "txn": write(lambda key: rpc.TxnRequest(success=[{"request_put": {"key": key}}])),
    "get": get,
    "read-only txn": read(Op.TXN_READ, lambda key: rpc.TxnRequest(success=[{"request_range": {"key": key}}])),
    "watch": read(Op.MAY_READ, lambda key: rpc.RangeRequest(key=key)),
}


@pytest.mark.parametrize("key", [b"k0", b"k1", b"other"])
@pytest.mark.parametrize("call", CALLS)
def test_first_call_merges_in_steps_and_gets_its_verdict(member, address, merged_per_iteration, call, key):
    sequence = CALLS[call](member, address, key)
    member.settle()

    assert (member.responses[sequence] == errors.PERMISSION_DENIED) == (key == b"other")
    assert isinstance(member.responses[sequence], bytes) == (key != b"other")
    assert sum(merged_per_iteration) == PERMISSIONS
    assert max(merged_per_iteration) <= PERMISSIONS // 2


LEASE_CALLS = {
    "revoke": write(lambda _: rpc.LeaseRevokeRequest(ID=LEASE)),
    "keep-alive": read(Op.LEASE_KEEP_ALIVE, lambda _: rpc.LeaseKeepAliveRequest(ID=LEASE)),
    "time to live": read(Op.LEASE_TIME_TO_LIVE, lambda _: rpc.LeaseTimeToLiveRequest(ID=LEASE, keys=True)),
    "list": read(Op.LEASE_LEASES, lambda _: rpc.LeaseLeasesRequest()),
}


@pytest.mark.parametrize("call", LEASE_CALLS)
def test_first_call_on_a_lease_merges_in_steps(member, address, merged_per_iteration, call):
    sequence = LEASE_CALLS[call](member, address, b"")
    member.settle()

    assert isinstance(member.responses[sequence], bytes)
    assert max(merged_per_iteration) <= PERMISSIONS // 2


def test_review_of_watches_merges_in_steps(member, address, merged_per_iteration):
    watcher = pack_user("ann", keyspace_at(member, address).users.revision, AuthMethod.WATCHER)
    checks = [Check(watcher, key, b"", False) for key in (b"k1", b"other", b"k0")]

    sequence = member.query(address, Op.CHECK_WATCHES, encode_checks(checks))
    member.settle()

    assert list(member.responses[sequence]) == [WatchVerdict.ALLOWED, WatchVerdict.DENIED, WatchVerdict.ALLOWED]
    assert max(merged_per_iteration) <= PERMISSIONS // 2


def test_many_per_user_permissions_are_expanded_in_steps(member, address, merged_per_iteration, monkeypatch):
    monkeypatch.setattr(role_sets, "MAX_SHARED_TEMPLATES", 4)
    member.call(address, *(grant_per_user(b"/{user}/%d" % number) for number in range(PERMISSIONS)))

    own, foreign = (get(member, address, key) for key in (b"/ann/5", b"/bob/5"))
    member.settle()

    assert isinstance(member.responses[own], bytes) and member.responses[foreign] == errors.PERMISSION_DENIED
    assert sum(merged_per_iteration) == 2 * PERMISSIONS
    assert max(merged_per_iteration) <= PERMISSIONS // 2


def test_waiting_read_is_denied_after_a_revocation_that_interrupts_its_merge(member, address):
    sequence = get(member, address, b"k1")
    assert sequence not in member.responses
    revoke = rpc.AuthRoleRevokePermissionRequest(role="large", key=b"k1")
    steps.finish(keyspace_at(member, address).execute(INTERNAL_USER, OPS[type(revoke)], revoke.SerializeToString()))
    member.settle()

    assert member.responses[sequence] == errors.PERMISSION_DENIED


@pytest.mark.parametrize(
    "change",
    [
        lambda number: grant(b"new%d" % number),
        lambda number: rpc.AuthRoleAddRequest(name=f"new{number}"),
        lambda number: rpc.AuthUserAddRequest(name=f"new{number}", options={"no_password": True}),
    ],
    ids=["own role", "other role", "user"],
)
def test_series_of_changes_does_not_starve_a_waiting_read(member, address, change):
    sequence = get(member, address, b"k1")
    for number in range(200):
        member.submit(address, change(number))
        if sequence in member.responses:
            break

    assert isinstance(member.responses.get(sequence), bytes)


EDITS = {
    "grant": grant(b"k55x"),
    "replace": grant(b"k1", access=Permission.WRITE),
    "revoke": rpc.AuthRoleRevokePermissionRequest(role="large", key=b"k1"),
    "grant per user": grant_per_user(b"/{user}/55x"),
    "revoke per user": RevokePerUserRequest(role="large", key=b"/{user}/1"),
}


@pytest.mark.parametrize("edit", EDITS)
def test_interrupted_edit_of_a_role_takes_effect_once(member, address, edit):
    member.call(address, *(grant_per_user(b"/{user}/%d" % number) for number in range(PERMISSIONS)))
    users = keyspace_at(member, address).users
    revision = users.revision
    before = permissions_of(users, "large")

    member.tick_s = 1.0  # a turn has one step
    member.submit(address, EDITS[edit])
    assert keyspace_at(member, address).queue.has_begun
    assert (users.revision, permissions_of(users, "large")) == (revision, before)
    member.tick_s = 0.0002
    member.crash()
    member.settle()

    users = keyspace_at(member, address).users
    after = permissions_of(users, "large")
    assert users.revision == revision + 1
    assert after != before
    for held in (after.perm, after.per_user):
        assert [permission.key for permission in held] == sorted({permission.key for permission in held})


def test_keep_alive_that_needs_a_merge_does_not_wait_for_a_long_write(member, address):
    member.load(address)
    member.submit(address, long_txn(100))
    keyspace = keyspace_at(member, address)

    sequence = LEASE_CALLS["keep-alive"](member, address, b"")
    while sequence not in member.responses and keyspace.queue is not None:
        member.run_once()

    assert keyspace.queue is not None
    assert rpc.LeaseKeepAliveResponse.FromString(member.responses[sequence]).TTL == 1000


def test_role_sets_of_deleted_users_are_freed(member, address):
    for number in range(20):
        name = f"job{number}"
        member.call(
            address,
            rpc.AuthRoleAddRequest(name=name),
            rpc.AuthUserAddRequest(name=name, options={"no_password": True}),
            *(rpc.AuthUserGrantRoleRequest(user=name, role=role) for role in ("large", name)),
        )
        for user in (ANN, pack_user(name, 0, AuthMethod.CERTIFICATE)):
            sequence = member.query(address, Op.RANGE, rpc.RangeRequest(key=b"k1"), user=user)
            member.settle()
            assert isinstance(member.responses[sequence], bytes)
        member.call(address, rpc.AuthUserDeleteRequest(name=name), rpc.AuthRoleDeleteRequest(role=name))

    kept = keyspace_at(member, address).users._role_sets._merges
    assert [role_set.roles for role_set in kept] == [("large", "second"), ("job19", "large")]


def test_role_is_returned_without_parsing_or_copying_it(tmp_path, monkeypatch):
    with closing(MeasuredMember(tmp_path)) as member:
        actions.large_roles(member, roles=1, permissions=1000, per_user=False)
        users = member.tenant.users
        built = []
        monkeypatch.setattr(users_module, "StoredRole", lambda **fields: built.append(fields) or StoredRole(**fields))
        assert len(permissions_of(users, "role0").perm) > 1000
    assert built == [{"name": b"role0"}]
