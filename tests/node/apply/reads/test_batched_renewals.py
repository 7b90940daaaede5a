"""A batch renews exactly the leases that single requests would renew immediately."""

from contextlib import closing

import pytest

from kvorum import errors
from kvorum.node.apply.reads import leases
from kvorum.node.links.requests import (
    BATCHED,
    FIRST_READ_SEQUENCE,
    INTERNAL_USER,
    NOT_LEADER,
    AuthMethod,
    Op,
    pack_read,
    pack_rejected_user,
    pack_user,
)
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.relay_pb2 import BatchedRenewals, RelayedRenewalResponse
from tests.node.apply.entries import MEMBER, batch, normal_entry
from tests.node.apply.voter import OTHER, MemberUnderTest, grant, keep_alive, local_reads

ANN = pack_user("ann", 99, AuthMethod.LOGIN)
USERS = {
    "root": (pack_user("root", 99, AuthMethod.LOGIN), [10, 20, 30, 0]),
    "owner": (ANN, [10, 0, 30, 0]),
    "forwarded owner": (pack_user("ann", 0, AuthMethod.FORWARDED), [10, 0, 30, 0]),
    "forwarded root": (pack_user("root", 0, AuthMethod.FORWARDED), [0, 0, 30, 0]),
    "outdated token": (pack_user("ann", 1, AuthMethod.LOGIN), [0] * 4),
    "invalid token": (pack_rejected_user(*errors.INVALID_AUTH_TOKEN), [0] * 4),
    "anonymous": (b"", [0] * 4),
}
"""With the TTLs of Ann's lease, another user's, one without keys, and an unknown one."""
LEASES = [1, 2, 3, 4]


@pytest.fixture
def member(tmp_path):
    with closing(MemberUnderTest(tmp_path)) as member:
        member.set_leader(MEMBER)
        member.confirm()
        for lease in LEASES[:3]:
            grant(member, lease, 10 * lease)
        yield member


@pytest.fixture
def secured(member):
    requests = (
        rpc.PutRequest(key=b"ann", lease=1),
        rpc.PutRequest(key=b"bob", lease=2),
        *(rpc.AuthRoleAddRequest(name=name) for name in ("root", "ann")),
        *(rpc.AuthUserAddRequest(name=name) for name in ("root", "ann")),
        *(rpc.AuthUserGrantRoleRequest(user=name, role=name) for name in ("root", "ann")),
        rpc.AuthRoleGrantPermissionRequest(name="ann", perm={"permType": "WRITE", "key": b"ann"}),
        rpc.AuthEnableRequest(),
    )
    member.run_once(member.entries(normal_entry(batch(*requests, member=OTHER))))
    member.clear_sent()
    return member


def query_batch(member, ids, users=()):
    """Returns the code and body of the immediate reply."""
    body = BatchedRenewals(ids=ids, users=users).SerializeToString()
    member.run_once(local_reads(pack_read(Op.LEASE_KEEP_ALIVE, FIRST_READ_SEQUENCE, body, BATCHED, INTERNAL_USER)))
    ((_, code, reply),) = member.take_replies()
    return code, reply


def renew_batch(member, ids, users=()):
    code, reply = query_batch(member, ids, users)
    assert not code
    return RelayedRenewalResponse.FromString(reply).batch_ttls


def renew_singly(member, lease, user):
    """The TTL of an immediate, successful reply, or 0."""
    member.run_once(local_reads(keep_alive(0, lease, user)))
    return sum(rpc.LeaseKeepAliveResponse.FromString(body).TTL for _, code, body in member.take_replies() if not code)


def test_each_renewal_of_a_batch_is_authorized_for_its_own_user_like_a_single_one(secured):
    users = [user for user, _ in USERS.values() for _ in LEASES]
    expected = [ttl_s for _, ttls_s in USERS.values() for ttl_s in ttls_s]
    ids = LEASES * len(USERS)
    assert renew_batch(secured, ids, users) == expected
    assert [renew_singly(secured, lease, user) for lease, user in zip(ids, users, strict=True)] == expected


@pytest.mark.parametrize("users", [[], [b"\x01"], [ANN + b"\xff"]], ids=["none", "truncated", "invalid name"])
def test_batch_without_a_valid_user_does_not_inherit_the_members_access(secured, users):
    assert renew_batch(secured, [3], users) == [0]


def test_slow_permission_checks_leave_the_rest_of_a_batch_to_single_requests(secured, monkeypatch):
    def may_renew_slowly(*_arguments):
        secured.clock.now_s += 0.6 * leases.BATCH_BUDGET_S
        return True

    monkeypatch.setattr(leases, "_may_renew", may_renew_slowly)
    assert renew_batch(secured, [1, 2, 3], [ANN] * 3) == [10, 20, 0]


def test_L33_leader_without_confirmation_renews_no_lease_of_a_batch(member):
    assert renew_batch(member, LEASES) == [10, 20, 30, 0]
    member.clock.now_s += 2
    assert renew_batch(member, LEASES) == [0] * 4


def test_L9_batch_skips_a_lease_whose_revocation_is_in_flight(member):
    for _ in range(30):
        member.clock.now_s += 0.4
        member.confirm()
    assert renew_batch(member, LEASES) == [0, 20, 30, 0]


def test_follower_redirects_a_batch(member):
    member.notify_leadership(OTHER, 3)
    assert query_batch(member, LEASES) == (NOT_LEADER, b"")
