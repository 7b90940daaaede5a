"""Locks and elections: the rows of behaviour.md, section 17."""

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
from tests.calls import OK, Pending
from tests.differential.side import Side

SESSION_EXPIRED = Status(Code.UNKNOWN, "mutex: session is expired")
NO_LEADER = Status(Code.UNKNOWN, "election: no leader")
NOT_LEADER = Status(Code.UNKNOWN, "election: not leader")
LEADER_MISSING = Status(Code.UNKNOWN, '"leader" field must be provided')

Ask = Callable[[bytes, int], LockRequest | CampaignRequest]


def ask_lock(name: bytes, lease: int) -> LockRequest:
    return LockRequest(name=name, lease=lease)


def ask_campaign(name: bytes, lease: int) -> CampaignRequest:
    return CampaignRequest(name=name, lease=lease, value=b"me")


both = pytest.mark.parametrize("ask", [ask_lock, ask_campaign], ids=["lock", "campaign"])


def unknown(status: Status) -> Status:
    """An error of keys and leases as these services pass it on (LE10)."""
    return Status(Code.UNKNOWN, status.message)


def key_of(name: bytes, lease: int) -> bytes:
    return name + f"/{lease:x}".encode()


def is_there(api: Side, name: bytes, lease: int) -> bool:
    return bool(api(RangeRequest(key=key_of(name, lease))).count)


def queue_up(api: Side, request: LockRequest | CampaignRequest, timeout_s: float = 30) -> Pending:
    """A call that has its place in the queue."""
    pending = api.begin(request, timeout_s=timeout_s)
    wait_until(lambda: is_there(api, request.name, request.lease), "the caller's key", 15)
    return pending


def lead(api: Side, name: bytes, value: bytes = b"me", lease: int = 0) -> CampaignResponse:
    reply: CampaignResponse = api(CampaignRequest(name=name, lease=lease or api.grant(), value=value))
    return reply


@both
def test_LE1_the_key_is_the_name_and_the_lease_in_hexadecimal(api: Side, ask: Ask) -> None:
    name = api.key("lock")
    lease = api.grant()
    api(ask(name, lease))
    assert is_there(api, name, lease)
    assert api.all(keys_only=True).count == 1


@pytest.mark.parametrize("chosen", [0x5EED, -0x5EED])
def test_LE1_ids_without_padding_and_an_empty_name(api: Side, chosen: int) -> None:
    lease = api.grant(lease=api.lease_id(chosen))
    try:
        assert api(LockRequest(lease=lease)).key == f"/{lease:x}".encode()
    finally:
        api(LeaseRevokeRequest(ID=lease))


def test_LE2_a_caller_without_a_lease_gets_one_of_a_minute(api: Side) -> None:
    key = api(LockRequest(name=api.key("lock"))).key
    (held,) = api(RangeRequest(key=key)).kvs
    assert key == key_of(api.key("lock"), held.lease)
    assert api(LeaseTimeToLiveRequest(ID=held.lease)).grantedTTL == 60


def test_LE3_LE6_LE12_a_free_lock_is_one_transaction(api: Side) -> None:
    lease = api.grant()
    before = api.revision
    reply = api(LockRequest(name=api.key("lock"), lease=lease))
    (held,) = api(RangeRequest(key=reply.key)).kvs
    assert reply.header.revision == held.create_revision == before + 1
    assert (held.value, held.lease, held.version) == (b"", lease, 1)


@both
def test_LE4_the_next_is_who_has_waited_longest(api: Side, ask: Ask) -> None:
    name = api.key("lock")
    leases = [api.grant() for _ in range(4)]
    api(ask(name, leases[0]))
    _, *waiting = [None, *(queue_up(api, ask(name, lease)) for lease in leases[1:])]
    api(UnlockRequest(key=key_of(name, leases[2])))  # whoever waited for that one now waits for the one before it
    assert [one.done for one in waiting if one is not waiting[1]] == [False, False]
    api(UnlockRequest(key=key_of(name, leases[0])))
    assert not isinstance(waiting[0].outcome(), Status)
    assert not waiting[2].done
    api(UnlockRequest(key=key_of(name, leases[1])))
    assert not isinstance(waiting[2].outcome(), Status)


def test_LE5_the_same_lease_again(api: Side) -> None:
    request = LockRequest(name=api.key("lock"), lease=api.grant())
    first = api(request)
    at = api.revision
    assert api(request).key == first.key
    assert api.revision == at


def test_LE6_after_a_wait_the_header_is_that_of_the_last_read(api: Side) -> None:
    name = api.key("lock")
    held = api(LockRequest(name=name, lease=api.grant())).key
    waiting = queue_up(api, LockRequest(name=name, lease=api.grant()))
    released = api(UnlockRequest(key=held)).header.revision
    reply = waiting.outcome()
    assert isinstance(reply, LockResponse) and reply.header.revision == released


@both
@pytest.mark.parametrize("way", ["cancel", "deadline"])
def test_LE7_LE15_who_leaves_loses_its_place(api: Side, ask: Ask, way: str) -> None:
    name = api.key("lock")
    one, two, three = api.grant(), api.grant(), api.grant()
    api(ask(name, one))
    leaving = queue_up(api, ask(name, two), timeout_s=1 if way == "deadline" else 30)
    staying = queue_up(api, ask(name, three))
    if way == "cancel":
        leaving.cancel()
    else:
        codes = {Code.DEADLINE_EXCEEDED}
        if api.kind is Kind.ETCD:  # whose own recipe may see the deadline first
            codes.add(Code.UNKNOWN)
        assert leaving.outcome().code in codes
    wait_until(lambda: not is_there(api, name, two), "the end of its key", 15)
    assert is_there(api, name, one) and is_there(api, name, three) and not staying.done
    api(UnlockRequest(key=key_of(name, one)))
    assert not isinstance(staying.outcome(), Status)


def test_LE8_the_lease_ends_while_its_caller_waits(api: Side) -> None:
    name = api.key("lock")
    held = api(LockRequest(name=name, lease=api.grant())).key
    lease = api.grant()
    waiting = queue_up(api, LockRequest(name=name, lease=lease))
    api(LeaseRevokeRequest(ID=lease))
    api(UnlockRequest(key=held))
    assert waiting.outcome() == SESSION_EXPIRED


@both
def test_LE9_an_unknown_lease(api: Side, ask: Ask) -> None:
    assert api.status(ask(api.key("lock"), 0x7E57)) == unknown(errors.LEASE_NOT_FOUND)


def test_LE10_errors_have_the_code_unknown(api: Side) -> None:
    request = CampaignRequest(name=api.key("vote"), lease=api.grant(), value=bytes(1_600_000))
    assert api.status(request) == unknown(errors.REQUEST_TOO_LARGE)


def test_LE11_unlock_is_a_plain_delete(api: Side) -> None:
    api.put("a")
    at = api.revision
    assert api(UnlockRequest(key=api.key("a"))).header.revision == at + 1
    assert api.get("a").count == 0
    assert api(UnlockRequest(key=api.key("a"))).header.revision == at + 1
    assert api.status(UnlockRequest()) == unknown(errors.EMPTY_KEY)


def test_LE13_the_reply_names_the_leader(api: Side) -> None:
    name, lease = api.key("vote"), api.grant()
    reply = lead(api, name, b"me", lease)
    (leader,) = api(RangeRequest(key=key_of(name, lease))).kvs
    assert reply.leader == LeaderKey(name=name, key=leader.key, rev=leader.create_revision, lease=lease)
    assert (leader.value, leader.lease) == (b"me", lease)
    assert reply.header.revision == leader.create_revision


def test_LE13_after_a_wait_the_header_is_that_of_the_first_transaction(api: Side) -> None:
    name = api.key("vote")
    first = lead(api, name)
    waiting = queue_up(api, CampaignRequest(name=name, lease=api.grant(), value=b"you"))
    api(ResignRequest(leader=first.leader))
    reply = waiting.outcome()
    assert isinstance(reply, CampaignResponse) and reply.header.revision == reply.leader.rev


def test_LE14_campaigning_again_proclaims(api: Side) -> None:
    name, lease = api.key("vote"), api.grant()
    first = lead(api, name, b"one", lease)
    at = api.revision
    assert lead(api, name, b"one", lease).leader == first.leader
    assert api.revision == at
    assert lead(api, name, b"two", lease).leader == first.leader
    assert api(LeaderRequest(name=name)).kv.value == b"two"
    assert api.revision == at + 1


def test_LE16_leader(api: Side) -> None:
    name = api.key("vote")
    assert api.status(LeaderRequest(name=name)) == NO_LEADER
    leader = lead(api, name).leader
    waiting = queue_up(api, CampaignRequest(name=name, lease=api.grant(), value=b"you"))
    reply = api(LeaderRequest(name=name))
    assert (reply.kv.key, reply.kv.value, reply.header.revision) == (leader.key, b"me", api.revision)
    waiting.cancel()


def test_LE17_proclaim(api: Side) -> None:
    name = api.key("vote")
    leader = lead(api, name).leader
    reply = api(ProclaimRequest(leader=leader, value=b"news"))
    told = api(LeaderRequest(name=name)).kv
    assert (told.value, told.lease, told.mod_revision) == (b"news", leader.lease, reply.header.revision)
    other = LeaderKey(name=name, key=leader.key, lease=leader.lease, rev=leader.rev - 1)
    assert api.status(ProclaimRequest(leader=other, value=b"x")) == NOT_LEADER
    api(ResignRequest(leader=leader))
    assert api.status(ProclaimRequest(leader=leader, value=b"x")) == NOT_LEADER


def test_LE17_a_leader_named_without_its_lease_gets_one(api: Side) -> None:
    name = api.key("vote")
    leader = lead(api, name).leader
    api(ProclaimRequest(leader=LeaderKey(name=name, key=leader.key, rev=leader.rev), value=b"x"))
    lease = api(LeaderRequest(name=name)).kv.lease
    assert lease not in (0, leader.lease)
    assert api(LeaseTimeToLiveRequest(ID=lease)).grantedTTL == 60


def test_LE18_resign(api: Side) -> None:
    name = api.key("vote")
    leader = lead(api, name).leader
    other = LeaderKey(name=name, key=leader.key, lease=leader.lease, rev=leader.rev - 1)
    assert api.status(ResignRequest(leader=other)) == OK
    assert api(LeaderRequest(name=name)).kv.key == leader.key
    api(ResignRequest(leader=leader))
    assert api.status(LeaderRequest(name=name)) == NO_LEADER


@pytest.mark.parametrize("request_type", [ProclaimRequest, ResignRequest])
def test_LE19_without_a_leader(api: Side, request_type: type[ProclaimRequest | ResignRequest]) -> None:
    assert api.status(request_type()) == LEADER_MISSING


def test_LE20_observe(api: Side) -> None:
    name = api.key("vote")
    seen = api.stream(LeaderRequest(name=name))
    first = lead(api, name, b"one").leader
    told = [next(seen)]
    api(ProclaimRequest(leader=first, value=b"two"))
    told.append(next(seen))
    waiting = queue_up(api, CampaignRequest(name=name, lease=api.grant(), value=b"three"))
    api(ResignRequest(leader=first))
    told.append(next(seen))
    assert [reply.kv.value for reply in told] == [b"one", b"two", b"three"]
    revisions = [reply.header.revision for reply in told]
    assert revisions == sorted(set(revisions))
    second = waiting.outcome().leader
    assert told[2].kv.key == second.key
    api(ResignRequest(leader=second))
    lead(api, name, b"four")
    assert next(seen).kv.value == b"four"
    seen.close()


def test_LE21_the_names_of_the_services(api: Side) -> None:
    for path in ("/etcdserverpb.Lock/Lock", "/etcdserverpb.Election/Leader"):
        assert api.raw(path, b"")[0].code == Code.UNIMPLEMENTED
    assert api.raw("/v3lockpb.Lock/Lock", LockRequest(name=api.key("lock")).SerializeToString())[0] == OK
