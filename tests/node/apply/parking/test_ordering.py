"""Which requests wait for parked ones: keep-alives, logins, the operator's requests, quotas and snapshots."""

import random
from contextlib import closing

import pytest

from kvorum import errors
from kvorum.base.protocol.ranges import HEALTH_PROBES, SERIALIZABLE_PROBE
from kvorum.base.runtime import memory
from kvorum.node.apply.machine import ordering
from kvorum.node.apply.maintenance.lease_expiry import MAX_GRACE_S
from kvorum.node.apply.status import build_state_report
from kvorum.node.links import ops
from kvorum.node.links.frames import BACKUP_REQUEST, Kind, Process
from kvorum.node.links.requests import INTERNAL_USER, AuthMethod, Op, pack_user
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.internal_pb2 import Login
from kvorum.pb.operator_pb2 import ChangeRequest, CreateRequest, ReplicateRequest
from tests.node.apply.entries import MEMBER
from tests.node.apply.parking.member import KEYS, PUT, ParkingMember, keyspace_at, long_txn, operator
from tests.seeds import rounds

pytestmark = pytest.mark.rounds

ROOT, GUEST = (pack_user(name, 99, AuthMethod.LOGIN) for name in ("root", "guest"))
LOGIN = Login(name="root", hash=b"h", prefix="p")
ARM, DISARM = (rpc.AlarmRequest(action=action, alarm="NOSPACE", memberID=7) for action in ("ACTIVATE", "DEACTIVATE"))


def keep_alive(member, address, lease_id):
    return member.query(address, Op.LEASE_KEEP_ALIVE, rpc.LeaseKeepAliveRequest(ID=lease_id))


def test_table_declares_at_most_one_part_with_a_subject():
    for op in Op:
        for parts in (op.spec.holds, op.spec.waits_for):
            assert sum(bool(parts & part) for part in ordering._PARTS_BY_SUBJECT) <= 1
    assert {op for op in Op if op < Op.RANGE and not op.spec.waits_for & ops.QUEUE} - ops.having(ops.SHARED) == {
        Op.AUTHENTICATE
    }, "a request that overtakes others must store nothing"


@pytest.mark.parametrize("body", HEALTH_PROBES)
def test_health_probe_of_a_client_passes_a_long_write_but_the_same_get_waits(member, noisy, body):
    get = rpc.RangeRequest.FromString(body)
    get.DiscardUnknownFields()
    assert get == rpc.RangeRequest(key=b"health", limit=1, keys_only=True, serializable=body == SERIALIZABLE_PROBE)
    member.submit(noisy, long_txn(5))
    probe, read = member.query(noisy, Op.RANGE, body), member.query(noisy, Op.RANGE, get)
    assert isinstance(member.responses[probe], bytes) and read not in member.responses


def test_keep_alive_for_an_unknown_lease_passes_a_long_write(member, noisy):
    member.submit(noisy, long_txn(5), rpc.LeaseGrantRequest(ID=2, TTL=9))
    unknown = keep_alive(member, noisy, 1)
    assert rpc.LeaseKeepAliveResponse.FromString(member.responses[unknown]).TTL == 0


@pytest.mark.slow
@pytest.mark.parametrize("is_renewed", [True, False])
def test_lease_expires_only_after_a_long_write_and_its_grace_period(member, noisy, is_renewed):
    member.call(noisy, rpc.LeaseGrantRequest(ID=1, TTL=1))
    member.submit(noisy, long_txn(10))
    while keyspace_at(member, noisy).queue:
        member.advance(0.05)
    member.advance(MAX_GRACE_S / 2)
    if is_renewed:
        assert rpc.LeaseKeepAliveResponse.FromString(member.responses[keep_alive(member, noisy, 1)]).TTL == 1
    member.advance(0.5 if is_renewed else MAX_GRACE_S)
    assert keyspace_at(member, noisy).lessor.exists(1) == is_renewed


@pytest.mark.slow
def test_lease_expires_although_its_keyspace_always_has_parked_requests(member, noisy):
    member.call(noisy, rpc.LeaseGrantRequest(ID=1, TTL=1))
    keyspace = keyspace_at(member, noisy)
    member.submit(noisy, long_txn(1))
    for _ in range(200):
        if len(keyspace.queue.requests) < 2:
            member.submit(noisy, long_txn(1))
        member.advance(0.05)
    assert not keyspace.lessor.exists(1)


@pytest.fixture
def secured(member):
    """A member with authentication, whose default keyspace has begun a long write."""
    member.load(b"")
    users = [rpc.AuthUserAddRequest(name=name, hashedPassword="aA==") for name in ("root", "guest")]
    member.call(b"", *users, rpc.AuthUserGrantRoleRequest(user="root", role="root"), rpc.AuthEnableRequest())
    member.submit(b"", long_txn(10))
    return member


def operator_requests(member):
    """What a proxy and `kvorumctl` send for tenants."""
    return [
        *(member.query(b"", op, user=ROOT) for op in (Op.IS_ROOT, Op.KEYSPACE_LIST, Op.SHARE_RATES, Op.MEMBER_LIST)),
        member.query(b"", Op.PASSWORD, b"root", user=b""),
        member.submit(b"", LOGIN, user=b""),
        member.submit(b"", CreateRequest(name="a", nonce=1, lineage=1), user=ROOT),
    ]


@pytest.mark.parametrize(
    ("change", "user"),
    [
        (rpc.AuthRoleAddRequest(name="role"), ROOT),
        (rpc.AuthRoleDeleteRequest(role="role"), ROOT),
        (rpc.AuthUserAddRequest(name="other", hashedPassword="aA=="), ROOT),
        (rpc.AuthUserChangePasswordRequest(name="guest", hashedPassword="aQ=="), ROOT),
        (rpc.AuthUserGrantRoleRequest(user="root", role="role"), ROOT),
        (rpc.AuthEnableRequest(), ROOT),
        (rpc.AuthUserAddRequest(name="root", hashedPassword="aQ=="), ROOT),
        (rpc.AuthUserGrantRoleRequest(user="root", role="root"), ROOT),
        (ReplicateRequest(), GUEST),
        (ChangeRequest(action="FREEZE"), b""),
        (rpc.AuthDisableRequest(), GUEST),
        (rpc.AuthUserChangePasswordRequest(name="root", hashedPassword="aQ=="), GUEST),
    ],
)
def test_parked_change_that_cannot_affect_the_operator_does_not_delay_it(secured, change, user):
    parked = secured.submit(b"", change, user=user)
    requests = operator_requests(secured)
    token = rpc.AuthenticateResponse.FromString(secured.responses[requests[-2]]).token
    requests.append(secured.query(b"", Op.TOKEN, token.encode(), user=b""))
    assert [type(secured.responses.get(sequence)) for sequence in requests] == [bytes] * len(requests)
    invalid = secured.query(b"", Op.TOKEN, b"expired.3", user=b"")
    assert secured.responses[invalid] == errors.INVALID_AUTH_TOKEN
    assert parked not in secured.responses


@pytest.mark.parametrize(
    "shared", [rpc.AlarmRequest(action="ACTIVATE", alarm="CORRUPT"), ChangeRequest(action="RETIRE")]
)
def test_denied_shared_request_does_not_stop_the_log(secured, shared):
    denied = secured.submit(b"", shared, user=GUEST)
    create = secured.submit(b"", CreateRequest(name="a", nonce=1, lineage=1), user=ROOT)
    assert secured.responses.get(denied) == errors.PERMISSION_DENIED
    assert create in secured.responses and secured.machine.default.queue


@pytest.mark.slow
def test_shared_request_is_allowed_by_a_parked_grant_of_the_root_role(secured):
    secured.submit(b"", rpc.AuthUserGrantRoleRequest(user="guest", role="root"), user=ROOT)
    alarm = secured.submit(b"", rpc.AlarmRequest(action="ACTIVATE", alarm="CORRUPT"), user=GUEST)
    secured.settle()
    assert len(rpc.AlarmResponse.FromString(secured.responses[alarm]).alarms) == 1


def test_user_that_is_deleted_and_added_again_logs_in_after_both(secured):
    add = rpc.AuthUserAddRequest(name="guest", hashedPassword="aQ==")
    delete = secured.submit(b"", rpc.AuthUserDeleteRequest(name="guest"), long_txn(10), add)
    while delete not in secured.responses:
        secured.run_once()
    login = secured.submit(b"", Login(name="guest", hash=b"i", prefix="p"), user=b"")
    secured.settle()
    assert isinstance(secured.responses[login], bytes)


def test_disabling_disabled_authentication_does_not_delay_the_operator(member):
    member.load(b"")
    member.submit(b"", long_txn(10), rpc.AuthDisableRequest())
    assert member.query(b"", Op.IS_ROOT, user=b"") in member.responses


def test_parked_change_of_a_password_applies_to_the_next_request(secured):
    old = pack_user("root", secured.machine.default.users.revision, AuthMethod.LOGIN)
    secured.submit(b"", rpc.AuthUserChangePasswordRequest(name="root", hashedPassword="aQ=="), user=old)
    check, password = secured.query(b"", Op.IS_ROOT, user=old), secured.query(b"", Op.PASSWORD, b"root", user=b"")
    stale_login, login = (
        secured.submit(b"", Login(name="root", hash=one, prefix="p"), user=b"") for one in (b"h", b"i")
    )
    token = secured.query(b"", Op.TOKEN, b"p.%d" % secured.shell.sent_entries, user=b"")
    create = secured.submit(b"", CreateRequest(name="a", nonce=1, lineage=1), user=old)
    secured.settle()
    responses = secured.responses
    assert responses[check] == responses[create] == errors.INVALID_AUTH_TOKEN
    assert (responses[password][8:], responses[stale_login]) == (b"i", errors.AUTH_FAILED)
    assert isinstance(responses[login], bytes) and responses[token].endswith(b"root")


def test_parked_grant_of_the_root_role_decides_whether_later_changes_are_effective(secured):
    secured.submit(b"", rpc.AuthUserGrantRoleRequest(user="guest", role="root"), user=ROOT)
    secured.submit(b"", rpc.AuthDisableRequest(), user=GUEST)
    check = secured.query(b"", Op.IS_ROOT, user=b"")
    secured.settle()
    assert secured.responses[check] == (1).to_bytes(8), "the check passes, at the access version of AuthEnable"


def update_quota(member, address, quota_bytes):
    entry = keyspace_at(member, address).replica.entry
    request = ChangeRequest(action="UPDATE", id=entry.id, version=entry.version, settings={"quota_bytes": quota_bytes})
    return member.submit(operator(address), request)


@pytest.mark.slow
@pytest.mark.parametrize("crashes", [False, True])
@pytest.mark.parametrize("is_alarm_parked", [False, True])
def test_higher_quota_applies_at_once_and_disarms_in_log_order(tmp_path, is_alarm_parked, crashes):
    with closing(ParkingMember(tmp_path / "a")) as member, closing(ParkingMember(tmp_path / "b", parks=False)) as plain:
        for one in (plain, member):
            noisy = one.create("noisy", settings={"quota_bytes": 1 << 20})
            one.load(noisy)
            one.submit(noisy, *([long_txn(5), ARM] if is_alarm_parked else [ARM, long_txn(5)]))
            before = one.submit(noisy, PUT, rpc.AlarmRequest(action="GET"))
            update = update_quota(one, noisy, 2 << 20)
            after = one.submit(noisy, PUT)
        assert update in member.responses and before not in member.responses
        if crashes:
            member.crash()
            plain.elect()
        for one in (member, plain):
            one.publish(parks=True)
            one.settle()
        assert member.rows() == plain.rows()
        assert keyspace_at(member, noisy).store.revision == KEYS + 2
        assert (plain.responses[before], type(plain.responses[after])) == (errors.NO_SPACE, bytes)


def fill_quota(member, address):
    member.call(address, *[rpc.PutRequest(key=b"large", value=bytes(10_000))] * 3)


def test_follower_raises_the_alarm_of_a_quota_that_the_leader_has_not_reached(member):
    noisy = member.create("noisy", settings={"quota_bytes": 25_000})
    member.elect(leader=MEMBER + 1)
    fill_quota(member, noisy)
    member.advance(0.2)
    assert [alarm.memberID for alarm in keyspace_at(member, noisy).alarms.active()] == [MEMBER + 1]
    assert member.call(noisy, PUT) == [errors.NO_SPACE]


def test_lagging_follower_raises_no_alarm_for_a_quota_that_was_raised_since(member):
    noisy = member.create("noisy", settings={"quota_bytes": 25_000})
    member.elect(leader=MEMBER + 1)
    fill_quota(member, noisy)
    update_quota(member, noisy, 1 << 20)  # it precedes the follower's proposals in the log
    member.advance(2)
    assert not keyspace_at(member, noisy).alarms.active()
    assert not member.shell.links.take(Process.RAFT, Kind.PROPOSALS)


@pytest.mark.slow
@pytest.mark.parametrize("crashes", [False, True])
def test_large_parked_requests_leave_the_memory_and_do_not_stop_the_log(member, noisy, monkeypatch, crashes):
    quiet = member.create("quiet")
    monkeypatch.setattr(memory.shares, "parked", 1 << 20)
    member.submit(noisy, long_txn(20))
    for number in range(10):
        member.submit(noisy, rpc.PutRequest(key=b"large%d" % number, value=b"%d" % number * 300_000))
        assert member.submit(quiet, PUT) in member.responses
    if crashes:
        member.crash()
    queue = keyspace_at(member, noisy).queue
    assert len(queue.requests) == 11 and sum(len(request.body) for request in queue.requests) < 300_000
    member.settle()
    kvs = [rpc.RangeResponse.FromString(keyspace_at(member, noisy).store.get(b"large%d" % n)).kvs[0] for n in range(10)]
    assert [kv.value for kv in kvs] == [b"%d" % number * 300_000 for number in range(10)]
    assert (member.machine.parking._size_bytes, member.machine.parking._unloaded_bytes) == (0, 0)


@pytest.mark.slow
@pytest.mark.parametrize("is_behind_alarm", [False, True])
def test_snapshot_waits_for_the_writes_that_the_member_has_received(member, noisy, is_behind_alarm):
    exported = []
    backups = member.shell.components.backups
    backups._export = lambda *_: exported.append(keyspace_at(member, noisy).store.mvcc.committed_revision)
    member.submit(noisy, long_txn(20))
    if is_behind_alarm:
        member.submit(b"", rpc.AlarmRequest(action="DEACTIVATE", alarm="CORRUPT"))
    member.submit(noisy, *[PUT] * 10)
    member.shell.send_control(Kind.BACKUP_REQUEST, BACKUP_REQUEST.pack(1, 0))
    while not backups._job:
        member.run_once()
    backups._job.join()
    assert exported == [KEYS + 11]


def test_status_reports_parked_requests_as_not_applied(member, noisy):
    applied = member.shell.sent_entries
    member.submit(noisy, long_txn(5))
    member.submit(noisy, PUT)
    report = build_state_report(member.shell.components, member.time)
    assert report["applied"] == report["metrics"]["etcd_server_proposals_applied_total"] == applied
    member.settle()
    assert build_state_report(member.shell.components, member.time)["applied"] == applied + 2


def random_change(rng):
    """A request of either keyspace that holds a part of its state, or depends on one."""
    name, role = rng.choice(("root", "guest")), rng.choice(("root", "root", "role"))
    password = rng.choice(("aA==", "aQ=="))
    return rng.choice(
        (
            *[long_txn(1), PUT, ARM, DISARM, rpc.AuthEnableRequest(), rpc.AuthEnableRequest()],
            *[Login(name=name, hash=one, prefix="p") for one in (b"h", b"i")],
            *[rpc.AuthUserAddRequest(name=name, hashedPassword=password)] * 2,
            *[rpc.AuthUserGrantRoleRequest(user=name, role=role)] * 2,
            rpc.AuthUserRevokeRoleRequest(name=name, role=role),
            rpc.AuthUserChangePasswordRequest(name=name, hashedPassword=password),
            rpc.AuthUserDeleteRequest(name=name),
            rpc.AuthRoleAddRequest(name=role),
            rpc.AuthRoleDeleteRequest(role=role),
            rpc.AuthDisableRequest(),
        )
    )


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(rounds(24, in_make_test=1)))
def test_requests_that_overtake_parked_ones_have_the_results_of_strict_log_order(tmp_path, seed):
    rng = random.Random(seed)
    with closing(ParkingMember(tmp_path / "a")) as member, closing(ParkingMember(tmp_path / "b", parks=False)) as plain:
        for one in (plain, member):
            named = one.create("noisy")
            one.load(b"")
            one.load(named)
        for number in range(1, 150):
            revision = rng.choice((999, plain.machine.default.users.revision))
            user = rng.choice([pack_user(name, revision, AuthMethod.LOGIN) for name in ("root", "root", "guest")])
            address, request, draw = rng.choice((b"", b"", named)), random_change(rng), rng.random()
            if draw < 0.1:
                address, request = b"", CreateRequest(name=f"k{number}", nonce=number, lineage=1)
            elif draw < 0.13:
                address, request = b"", rpc.AlarmRequest(action=rng.choice(("ACTIVATE", "DEACTIVATE")), alarm="NOSPACE")
            elif draw < 0.2:
                entry, settings = keyspace_at(plain, named).replica.entry, {"quota_bytes": rng.randint(1, 9) << 20}
                request = ChangeRequest(action="UPDATE", id=entry.id, version=entry.version, settings=settings)
                address, user = operator(named), INTERNAL_USER
            elif draw < 0.4:
                request, user = long_txn(1), INTERNAL_USER
            for one in (plain, member):
                one.submit(address, request, user=user)
                while one.shell.apply._writes.has_entries:
                    one.run_once()
            if rng.random() < 0.03:
                member.crash()
                plain.elect()
        for one in (member, plain):
            one.publish(parks=True)
            one.settle()
        assert member.rows() == plain.rows()
        errors_of = [{n: isinstance(r, bytes) or r for n, r in one.responses.items()} for one in (member, plain)]
        assert errors_of[0].items() <= errors_of[1].items()
