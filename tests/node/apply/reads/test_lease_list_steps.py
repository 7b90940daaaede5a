"""With authentication, a list of many leases checks their keys in steps."""

import pytest

from kvorum import errors
from kvorum.node.apply.machine.lessor import Lessor
from kvorum.node.apply.mvcc.steps import STEP_ROWS
from kvorum.node.links.requests import AuthMethod, Op, pack_user
from kvorum.pb import rpc_pb2 as rpc
from tests.node.apply.parking.member import ParkingMember

LEASES = 6 * STEP_ROWS
USER = pack_user("user", 0, AuthMethod.CERTIFICATE)


def member_with_leases(path, last_key):
    """The user may read the keys that start with k."""
    member = ParkingMember(path)
    keys = [*(b"k%d" % number for number in range(LEASES - 1)), last_key]
    member.call(b"", *(rpc.LeaseGrantRequest(ID=lease, TTL=1000 + lease) for lease in range(1, LEASES + 1)))
    member.call(b"", *(rpc.PutRequest(key=key, lease=lease) for lease, key in enumerate(keys, 1)))
    member.call(
        b"",
        *(rpc.AuthUserAddRequest(name=name, options={"no_password": True}) for name in ("root", "user")),
        rpc.AuthRoleAddRequest(name="reader"),
        rpc.AuthRoleGrantPermissionRequest(name="reader", perm={"key": b"k", "range_end": b"l"}),
        rpc.AuthUserGrantRoleRequest(user="user", role="reader"),
        rpc.AuthUserGrantRoleRequest(user="root", role="root"),
        rpc.AuthEnableRequest(),
    )
    return member


@pytest.mark.slow
@pytest.mark.parametrize("last_key", [b"k", b"secret"])
def test_every_lease_is_checked_but_few_in_one_step(tmp_path, monkeypatch, last_key):
    member = member_with_leases(tmp_path, last_key)
    member.tick_s = 0.001  # a turn has one slice
    checked, has_keys_within = [], Lessor.has_keys_within
    monkeypatch.setattr(Lessor, "has_keys_within", lambda *args: checked.append(args[1]) or has_keys_within(*args))
    sequence = member.query(b"", Op.LEASE_LEASES, user=USER)
    per_step = [len(checked)]
    while sequence not in member.responses:
        member.run_once()
        per_step.append(len(checked) - sum(per_step))
    member.close()
    assert len(set(checked)) == LEASES
    assert max(per_step) <= 3 * STEP_ROWS
    if last_key == b"secret":
        assert member.responses[sequence] == errors.PERMISSION_DENIED
    else:
        assert len(rpc.LeaseLeasesResponse.FromString(member.responses[sequence]).leases) == LEASES
