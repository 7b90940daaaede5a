"""Locks and elections: the rules of behaviour.md, section 17."""

from collections.abc import Callable

import pytest

from kvorum import errors
from kvorum.errors import Code, Status
from kvorum.pb.election_pb2 import (
    CampaignRequest,
    CampaignResponse,
    LeaderKey,
    LeaderRequest,
    ProclaimRequest,
    ResignRequest,
)
from kvorum.pb.lock_pb2 import LockRequest, LockResponse, UnlockRequest
from kvorum.pb.rpc_pb2 import LeaseRevokeRequest, LeaseTimeToLiveRequest, RangeRequest
from loadtest.harness.launcher import Kind, wait_until
from tests.calls import OK, PendingCall
from tests.differential.side import Side
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.live

SESSION_EXPIRED = Status(Code.UNKNOWN, "mutex: session is expired")
NO_LEADER = Status(Code.UNKNOWN, "election: no leader")
NOT_LEADER = Status(Code.UNKNOWN, "election: not leader")
LEADER_MISSING = Status(Code.UNKNOWN, '"leader" field must be provided')

MakeRequest = Callable[[bytes, int], LockRequest | CampaignRequest]


def lock_request(name: bytes, lease: int) -> LockRequest:
    return LockRequest(name=name, lease=lease)


def campaign_request(name: bytes, lease: int) -> CampaignRequest:
    return CampaignRequest(name=name, lease=lease, value=b"me")


lock_and_campaign = pytest.mark.parametrize("make_request", [lock_request, campaign_request], ids=["lock", "campaign"])


def as_unknown(status: Status) -> Status:
    """A KV or lease error as the lock and election services return it (LE10)."""
    return Status(Code.UNKNOWN, status.message)


def key_of(name: bytes, lease: int) -> bytes:
    return name + f"/{lease:x}".encode()


def has_key(api: Side, name: bytes, lease: int) -> bool:
    return bool(api(RangeRequest(key=key_of(name, lease))).count)


def start_waiting(api: Side, request: LockRequest | CampaignRequest, timeout_s: float = 30) -> PendingCall:
    """Starts the call and waits until its key exists."""
    pending = api.start_call(request, timeout_s=timeout_s)
    wait_until(lambda: has_key(api, request.name, request.lease), "the caller's key", DEADLINE_S)
    return pending


def campaign(api: Side, name: bytes, value: bytes = b"me", lease: int = 0) -> CampaignResponse:
    reply: CampaignResponse = api(CampaignRequest(name=name, lease=lease or api.grant(), value=value))
    return reply


@lock_and_campaign
def test_LE1_lock_key_is_name_and_hexadecimal_lease_id(api: Side, make_request: MakeRequest) -> None:
    name = api.key("lock")
    lease = api.grant()
    api(make_request(name, lease))
    assert has_key(api, name, lease)
    assert api.get_all(keys_only=True).count == 1


@pytest.mark.parametrize("chosen", [0x5EED, -0x5EED])
def test_LE1_lock_key_has_unpadded_lease_id_and_allows_empty_name(api: Side, chosen: int) -> None:
    lease = api.grant(lease=api.unique_lease_id(chosen))
    try:
        assert api(LockRequest(lease=lease)).key == f"/{lease:x}".encode()
    finally:
        api(LeaseRevokeRequest(ID=lease))


def test_LE2_lock_without_lease_gets_a_60_second_lease(api: Side) -> None:
    key = api(LockRequest(name=api.key("lock"))).key
    (held,) = api(RangeRequest(key=key)).kvs
    assert key == key_of(api.key("lock"), held.lease)
    assert api(LeaseTimeToLiveRequest(ID=held.lease)).grantedTTL == 60


def test_LE3_LE6_LE12_free_lock_is_acquired_in_one_transaction(api: Side) -> None:
    lease = api.grant()
    before = api.revision
    reply = api(LockRequest(name=api.key("lock"), lease=lease))
    (held,) = api(RangeRequest(key=reply.key)).kvs
    assert reply.header.revision == held.create_revision == before + 1
    assert (held.value, held.lease, held.version) == (b"", lease, 1)


@lock_and_campaign
def test_LE4_waiters_acquire_in_fifo_order(api: Side, make_request: MakeRequest) -> None:
    name = api.key("lock")
    leases = [api.grant() for _ in range(4)]
    api(make_request(name, leases[0]))
    _, *waiting = [None, *(start_waiting(api, make_request(name, lease)) for lease in leases[1:])]
    api(UnlockRequest(key=key_of(name, leases[2])))  # its successor now waits for its predecessor
    assert [one.done for one in waiting if one is not waiting[1]] == [False, False]
    api(UnlockRequest(key=key_of(name, leases[0])))
    assert not isinstance(waiting[0].outcome(), Status)
    assert not waiting[2].done
    api(UnlockRequest(key=key_of(name, leases[1])))
    assert not isinstance(waiting[2].outcome(), Status)


def test_LE5_locking_again_with_same_lease_returns_same_key_without_a_write(api: Side) -> None:
    request = LockRequest(name=api.key("lock"), lease=api.grant())
    first = api(request)
    at = api.revision
    assert api(request).key == first.key
    assert api.revision == at


def test_LE6_lock_header_after_waiting_has_revision_of_the_release(api: Side) -> None:
    name = api.key("lock")
    held = api(LockRequest(name=name, lease=api.grant())).key
    waiting = start_waiting(api, LockRequest(name=name, lease=api.grant()))
    released = api(UnlockRequest(key=held)).header.revision
    reply = waiting.outcome()
    assert isinstance(reply, LockResponse) and reply.header.revision == released


@lock_and_campaign
@pytest.mark.parametrize("cause", ["cancel", pytest.param("deadline", marks=pytest.mark.timed)])
def test_LE7_LE15_canceled_or_timed_out_waiter_is_removed_from_the_queue(
    api: Side, make_request: MakeRequest, cause: str
) -> None:
    name = api.key("lock")
    one, two, three = api.grant(), api.grant(), api.grant()
    api(make_request(name, one))
    leaving = start_waiting(api, make_request(name, two), timeout_s=1 if cause == "deadline" else 600)
    staying = start_waiting(api, make_request(name, three))
    if cause == "cancel":
        leaving.cancel()
    else:
        codes = {Code.DEADLINE_EXCEEDED}
        if api.kind is Kind.ETCD:  # etcd's own recipe may see the deadline first
            codes.add(Code.UNKNOWN)
        assert leaving.outcome().code in codes
    wait_until(lambda: not has_key(api, name, two), "its key to be deleted", DEADLINE_S)
    assert has_key(api, name, one) and has_key(api, name, three) and not staying.done
    api(UnlockRequest(key=key_of(name, one)))
    assert not isinstance(staying.outcome(), Status)


def test_LE8_lock_fails_with_session_expired_if_lease_is_revoked_while_waiting(api: Side) -> None:
    name = api.key("lock")
    held = api(LockRequest(name=name, lease=api.grant())).key
    lease = api.grant()
    waiting = start_waiting(api, LockRequest(name=name, lease=lease))
    api(LeaseRevokeRequest(ID=lease))
    api(UnlockRequest(key=held))
    assert waiting.outcome() == SESSION_EXPIRED


@lock_and_campaign
def test_LE9_lock_and_campaign_with_unknown_lease_fail(api: Side, make_request: MakeRequest) -> None:
    assert api.status(make_request(api.key("lock"), 0x7E57)) == as_unknown(errors.LEASE_NOT_FOUND)


def test_LE10_campaign_errors_have_grpc_code_unknown(api: Side) -> None:
    request = CampaignRequest(name=api.key("vote"), lease=api.grant(), value=bytes(1_600_000))
    assert api.status(request) == as_unknown(errors.REQUEST_TOO_LARGE)


def test_LE11_unlock_deletes_any_key_like_a_plain_delete(api: Side) -> None:
    api.put("a")
    at = api.revision
    assert api(UnlockRequest(key=api.key("a"))).header.revision == at + 1
    assert api.get("a").count == 0
    assert api(UnlockRequest(key=api.key("a"))).header.revision == at + 1
    assert api.status(UnlockRequest()) == as_unknown(errors.EMPTY_KEY)


def test_LE13_campaign_response_has_the_leader_key(api: Side) -> None:
    name, lease = api.key("vote"), api.grant()
    reply = campaign(api, name, b"me", lease)
    (leader,) = api(RangeRequest(key=key_of(name, lease))).kvs
    assert reply.leader == LeaderKey(name=name, key=leader.key, rev=leader.create_revision, lease=lease)
    assert (leader.value, leader.lease) == (b"me", lease)
    assert reply.header.revision == leader.create_revision


def test_LE13_campaign_header_after_waiting_has_revision_of_its_own_key(api: Side) -> None:
    name = api.key("vote")
    first = campaign(api, name)
    waiting = start_waiting(api, CampaignRequest(name=name, lease=api.grant(), value=b"you"))
    api(ResignRequest(leader=first.leader))
    reply = waiting.outcome()
    assert isinstance(reply, CampaignResponse) and reply.header.revision == reply.leader.rev


def test_LE14_repeated_campaign_by_leader_proclaims_the_new_value(api: Side) -> None:
    name, lease = api.key("vote"), api.grant()
    first = campaign(api, name, b"one", lease)
    at = api.revision
    assert campaign(api, name, b"one", lease).leader == first.leader
    assert api.revision == at
    assert campaign(api, name, b"two", lease).leader == first.leader
    assert api(LeaderRequest(name=name)).kv.value == b"two"
    assert api.revision == at + 1


def test_LE16_leader_call_returns_current_leader_or_no_leader_error(api: Side) -> None:
    name = api.key("vote")
    assert api.status(LeaderRequest(name=name)) == NO_LEADER
    leader = campaign(api, name).leader
    waiting = start_waiting(api, CampaignRequest(name=name, lease=api.grant(), value=b"you"))
    reply = api(LeaderRequest(name=name))
    assert (reply.kv.key, reply.kv.value, reply.header.revision) == (leader.key, b"me", api.revision)
    waiting.cancel()


def test_LE17_proclaim_updates_value_only_for_current_leader(api: Side) -> None:
    name = api.key("vote")
    leader = campaign(api, name).leader
    reply = api(ProclaimRequest(leader=leader, value=b"news"))
    leader_kv = api(LeaderRequest(name=name)).kv
    assert (leader_kv.value, leader_kv.lease, leader_kv.mod_revision) == (b"news", leader.lease, reply.header.revision)
    other = LeaderKey(name=name, key=leader.key, lease=leader.lease, rev=leader.rev - 1)
    assert api.status(ProclaimRequest(leader=other, value=b"x")) == NOT_LEADER
    api(ResignRequest(leader=leader))
    assert api.status(ProclaimRequest(leader=leader, value=b"x")) == NOT_LEADER


def test_LE17_proclaim_without_lease_attaches_a_new_60_second_lease(api: Side) -> None:
    name = api.key("vote")
    leader = campaign(api, name).leader
    api(ProclaimRequest(leader=LeaderKey(name=name, key=leader.key, rev=leader.rev), value=b"x"))
    lease = api(LeaderRequest(name=name)).kv.lease
    assert lease not in (0, leader.lease)
    assert api(LeaseTimeToLiveRequest(ID=lease)).grantedTTL == 60


def test_LE18_resign_deletes_leader_key_and_ignores_stale_leader(api: Side) -> None:
    name = api.key("vote")
    leader = campaign(api, name).leader
    other = LeaderKey(name=name, key=leader.key, lease=leader.lease, rev=leader.rev - 1)
    assert api.status(ResignRequest(leader=other)) == OK
    assert api(LeaderRequest(name=name)).kv.key == leader.key
    api(ResignRequest(leader=leader))
    assert api.status(LeaderRequest(name=name)) == NO_LEADER


@pytest.mark.parametrize("request_type", [ProclaimRequest, ResignRequest])
def test_LE19_proclaim_and_resign_without_leader_field_are_rejected(
    api: Side, request_type: type[ProclaimRequest | ResignRequest]
) -> None:
    assert api.status(request_type()) == LEADER_MISSING


def test_LE20_observe_streams_proclaims_and_leader_changes_in_order(api: Side) -> None:
    name = api.key("vote")
    observer = api.stream(LeaderRequest(name=name))
    first = campaign(api, name, b"one").leader
    observed = [next(observer)]
    api(ProclaimRequest(leader=first, value=b"two"))
    observed.append(next(observer))
    waiting = start_waiting(api, CampaignRequest(name=name, lease=api.grant(), value=b"three"))
    api(ResignRequest(leader=first))
    observed.append(next(observer))
    assert [reply.kv.value for reply in observed] == [b"one", b"two", b"three"]
    revisions = [reply.header.revision for reply in observed]
    assert revisions == sorted(set(revisions))
    second = waiting.outcome().leader
    assert observed[2].kv.key == second.key
    api(ResignRequest(leader=second))
    campaign(api, name, b"four")
    assert next(observer).kv.value == b"four"
    observer.close()


def test_LE21_lock_and_election_services_are_not_in_package_etcdserverpb(api: Side) -> None:
    for path in ("/etcdserverpb.Lock/Lock", "/etcdserverpb.Election/Leader"):
        assert api.raw(path, b"")[0].code == Code.UNIMPLEMENTED
    assert api.raw("/v3lockpb.Lock/Lock", LockRequest(name=api.key("lock")).SerializeToString())[0] == OK
