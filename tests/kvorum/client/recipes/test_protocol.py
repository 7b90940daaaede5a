"""The recipes of locks and elections by themselves: what they want, given these answers."""

from collections.abc import Sequence
from typing import Any

import pytest

from kvorum import errors
from kvorum.client.recipes import protocol
from kvorum.client.recipes.protocol import NextEvent, Notify, Recipe
from kvorum.errors import ApiError, Status
from kvorum.pb.election_pb2 import CampaignResponse, LeaderKey, LeaderResponse
from kvorum.pb.lock_pb2 import LockResponse
from kvorum.pb.mvcc_pb2 import Event, KeyValue
from kvorum.pb.rpc_pb2 import (
    Compare,
    LeaseGrantRequest,
    LeaseGrantResponse,
    RangeRequest,
    RangeResponse,
    ResponseHeader,
    ResponseOp,
    TxnRequest,
    TxnResponse,
    WatchCreateRequest,
    WatchResponse,
)

OWN = b"n/1f"
GONE = ApiError(errors.CANCELED)


def at(revision: int) -> ResponseHeader:
    return ResponseHeader(revision=revision)


def kv(key: bytes, created: int, value: bytes = b"") -> KeyValue:
    return KeyValue(key=key, create_revision=created, mod_revision=created, value=value)


def found(*kvs: KeyValue) -> ResponseOp:
    return ResponseOp(response_range=RangeResponse(kvs=kvs))


def entered(revision: int, oldest: KeyValue) -> TxnResponse:
    """The caller's key is new."""
    return TxnResponse(header=at(revision), succeeded=True, responses=[ResponseOp(), found(oldest)])


def found_own(revision: int, own: KeyValue, oldest: KeyValue) -> TxnResponse:
    """The lease had a key already."""
    return TxnResponse(header=at(revision), responses=[found(own), found(oldest)])


def seen(revision: int, own: Sequence[KeyValue], older: Sequence[KeyValue] = ()) -> TxnResponse:
    """A look at the queue."""
    return TxnResponse(header=at(revision), succeeded=True, responses=[found(*own), found(*older)])


def event(revision: int, kind: Any, key: bytes, value: bytes = b"") -> WatchResponse:
    return WatchResponse(header=at(revision), events=[Event(type=kind, kv=kv(key, revision, value))])


COMPACTED = WatchResponse(canceled=True, compact_revision=9)


def run(recipe: Recipe, *answers: Any) -> Any:
    """What the recipe wants after these answers; errors are thrown into it."""
    want: Any = next(recipe)
    for answer in answers:
        want = recipe.throw(answer) if isinstance(answer, ApiError) else recipe.send(answer)
    return want


def ended(recipe: Recipe, answer: Any) -> Status | None:
    """How the recipe ends with that answer."""
    try:
        want = run_on(recipe, answer)
    except StopIteration:
        return None
    except ApiError as error:
        return error.status
    raise AssertionError(f"it goes on and wants {want}")


def run_on(recipe: Recipe, answer: Any) -> Any:
    return recipe.throw(answer) if isinstance(answer, ApiError) else recipe.send(answer)


def watched(want: Any) -> list[tuple[bytes, int]]:
    """The keys whose deletion is awaited, and from which revision on."""
    assert isinstance(want, NextEvent)
    assert all(create.filters == [WatchCreateRequest.NOPUT] for create in want.watches)
    return [(create.key, create.start_revision) for create in want.watches]


def assert_leaves(want: Any, revision: int) -> None:
    """The caller's key goes, if it is still that one."""
    (still,) = want.compare
    (leave,) = want.success
    assert (still.key, still.target, still.create_revision) == (OWN, Compare.CREATE, revision)
    assert leave.request_delete_range.key == OWN and not want.failure


def test_a_free_lock_is_one_request() -> None:
    recipe = protocol.lock(b"n", 0x1F)
    enter = run(recipe)
    assert isinstance(enter, TxnRequest)
    (absent,) = enter.compare
    assert (absent.key, absent.WhichOneof("target_union"), absent.create_revision) == (OWN, "create_revision", 0)
    put = enter.success[0].request_put
    assert (put.key, put.value, put.lease) == (OWN, b"", 0x1F)
    assert enter.failure[0].request_range.key == OWN
    for oldest in (enter.success[1].request_range, enter.failure[1].request_range):
        assert (oldest.key, oldest.range_end, oldest.limit) == (b"n/", b"n0", 1)
        assert (oldest.sort_target, oldest.sort_order) == (RangeRequest.CREATE, RangeRequest.ASCEND)
    assert run_on(recipe, entered(7, kv(OWN, 7))) == Notify(LockResponse(header=at(7), key=OWN))
    assert ended(recipe, None) is None


def test_without_a_lease_one_is_granted_first() -> None:
    recipe = protocol.lock(b"n", 0)
    assert run(recipe) == LeaseGrantRequest(TTL=60)
    assert run_on(recipe, LeaseGrantResponse(ID=0x1F)).success[0].request_put.key == OWN


def test_a_caller_watches_the_one_before_it_and_itself_until_nobody_is_before_it() -> None:
    own = kv(OWN, 7)
    recipe = protocol.lock(b"n", 0x1F)
    look = run(recipe, entered(7, kv(b"n/a", 3)))
    before = look.success[1].request_range
    assert (before.sort_order, before.limit, before.max_create_revision) == (RangeRequest.DESCEND, 1, 6)
    assert watched(run_on(recipe, seen(9, [own], [kv(b"n/b", 5)]))) == [(b"n/b", 10), (OWN, 10)]
    assert run_on(recipe, event(12, Event.DELETE, b"n/b")) == look
    assert watched(run_on(recipe, seen(12, [own], [kv(b"n/a", 3)]))) == [(b"n/a", 13), (OWN, 13)]
    assert run_on(recipe, COMPACTED) == look  # what happened meanwhile shows in the keys
    assert run_on(recipe, seen(15, [own])) == Notify(LockResponse(header=at(15), key=OWN))


@pytest.mark.parametrize("own", [[], [kv(OWN, 8)]], ids=["gone", "made anew"])
@pytest.mark.parametrize(
    ("recipe", "status"),
    [
        (protocol.lock, protocol.SESSION_EXPIRED),
        (lambda name, lease: protocol.campaign(name, lease, b""), protocol.NOT_LEADER),
    ],
    ids=["lock", "campaign"],
)
def test_a_caller_whose_key_is_gone_stops_waiting(recipe: Any, status: Status, own: list[KeyValue]) -> None:
    one = recipe(b"n", 0x1F)
    run(one, entered(7, kv(b"n/a", 3)))
    assert_leaves(run_on(one, seen(9, own, [kv(b"n/a", 3)])), 7)
    assert ended(one, TxnResponse()) == status


def test_who_gives_up_while_it_waits_leaves() -> None:
    recipe = protocol.lock(b"n", 0x1F)
    run(recipe, entered(7, kv(b"n/a", 3)), seen(9, [kv(OWN, 7)], [kv(b"n/a", 3)]))
    assert_leaves(run_on(recipe, GONE), 7)
    assert ended(recipe, TxnResponse()) == errors.CANCELED


def test_a_lock_that_nobody_hears_of_is_released() -> None:
    recipe = protocol.lock(b"n", 0x1F)
    run(recipe, entered(7, kv(OWN, 7)))
    assert_leaves(run_on(recipe, GONE), 7)


def test_a_holder_who_asks_again_and_leaves_keeps_its_lock() -> None:
    recipe = protocol.lock(b"n", 0x1F)
    run(recipe, found_own(9, kv(OWN, 7), kv(OWN, 7)))
    assert ended(recipe, GONE) == errors.CANCELED


def test_a_campaign_with_another_value_proclaims_it() -> None:
    recipe = protocol.campaign(b"n", 0x1F, b"new")
    proclaim = run(recipe, found_own(9, kv(OWN, 7, b"old"), kv(OWN, 7, b"old")))
    assert (proclaim.compare[0].create_revision, proclaim.success[0].request_put.value) == (7, b"new")
    leader = LeaderKey(name=b"n", key=OWN, rev=7, lease=0x1F)
    assert run_on(recipe, TxnResponse(succeeded=True)) == Notify(CampaignResponse(header=at(9), leader=leader))


def test_an_observer_is_told_of_each_leader_and_value() -> None:
    recipe = protocol.observe(b"n")
    oldest = next(recipe)
    (first,) = run_on(recipe, RangeResponse(header=at(4))).watches
    assert (first.key, first.range_end, first.start_revision) == (b"n/", b"n0", 5)
    assert run_on(recipe, event(6, Event.PUT, b"n/a", b"x")) == told(6, kv(b"n/a", 6, b"x"))
    (follow,) = run_on(recipe, None).watches
    assert (follow.key, follow.range_end, follow.start_revision) == (b"n/a", b"", 7)
    assert run_on(recipe, event(8, Event.PUT, b"n/a", b"y")) == told(8, kv(b"n/a", 8, b"y"))
    assert run_on(recipe, None).watches[0].start_revision == 9
    assert run_on(recipe, event(9, Event.DELETE, b"n/a")) == oldest
    assert run_on(recipe, RangeResponse(header=at(11), kvs=[kv(b"n/b", 7)])) == told(11, kv(b"n/b", 7))


def test_an_observer_behind_a_compaction_looks_again() -> None:
    recipe = protocol.observe(b"n")
    oldest = next(recipe)
    run_on(recipe, RangeResponse(header=at(4)))
    assert run_on(recipe, COMPACTED) == oldest
    run_on(recipe, RangeResponse(header=at(9), kvs=[kv(b"n/a", 5)]))
    run_on(recipe, None)
    assert run_on(recipe, COMPACTED) == oldest


def told(revision: int, leader: KeyValue) -> Notify:
    return Notify(LeaderResponse(header=at(revision), kv=leader))
