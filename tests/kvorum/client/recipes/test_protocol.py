"""The I/O-free lock and election recipes: the requests that they yield for scripted responses."""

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

OWN_KEY = b"n/1f"
CANCELED = ApiError(errors.CANCELED)


def header_at(revision: int) -> ResponseHeader:
    return ResponseHeader(revision=revision)


def kv(key: bytes, created: int, value: bytes = b"") -> KeyValue:
    return KeyValue(key=key, create_revision=created, mod_revision=created, value=value)


def range_op_response(*kvs: KeyValue) -> ResponseOp:
    return ResponseOp(response_range=RangeResponse(kvs=kvs))


def created_response(revision: int, oldest: KeyValue) -> TxnResponse:
    """The response when the caller's key was created."""
    return TxnResponse(header=header_at(revision), succeeded=True, responses=[ResponseOp(), range_op_response(oldest)])


def existing_response(revision: int, own: KeyValue, oldest: KeyValue) -> TxnResponse:
    """The response when the lease already had a key."""
    return TxnResponse(header=header_at(revision), responses=[range_op_response(own), range_op_response(oldest)])


def queue_response(revision: int, own: Sequence[KeyValue], older: Sequence[KeyValue] = ()) -> TxnResponse:
    """The response to a query of the waiter queue."""
    return TxnResponse(
        header=header_at(revision), succeeded=True, responses=[range_op_response(*own), range_op_response(*older)]
    )


def event(revision: int, kind: Any, key: bytes, value: bytes = b"") -> WatchResponse:
    return WatchResponse(header=header_at(revision), events=[Event(type=kind, kv=kv(key, revision, value))])


COMPACTED = WatchResponse(canceled=True, compact_revision=9)


def run(recipe: Recipe, *responses: Any) -> Any:
    """The recipe's next request after these responses; errors are thrown into it."""
    request: Any = next(recipe)
    for response in responses:
        request = recipe.throw(response) if isinstance(response, ApiError) else recipe.send(response)
    return request


def final_status(recipe: Recipe, response: Any) -> Status | None:
    """The status with which the recipe ends after this response; None for success."""
    try:
        request = resume(recipe, response)
    except StopIteration:
        return None
    except ApiError as error:
        return error.status
    raise AssertionError(f"the recipe continues with {request}")


def resume(recipe: Recipe, response: Any) -> Any:
    return recipe.throw(response) if isinstance(response, ApiError) else recipe.send(response)


def watched_keys(request: Any) -> list[tuple[bytes, int]]:
    """The keys whose deletion is awaited, and from which revision on."""
    assert isinstance(request, NextEvent)
    assert all(create.filters == [WatchCreateRequest.NOPUT] for create in request.watches)
    return [(create.key, create.start_revision) for create in request.watches]


def assert_deletes_own_key(request: Any, revision: int) -> None:
    """Asserts that the request deletes the caller's key if it still has this create revision."""
    guard, not_taken_over = request.compare
    assert (not_taken_over.target, not_taken_over.result) == (Compare.MOD, Compare.LESS)
    (delete,) = request.success
    assert (guard.key, guard.target, guard.create_revision) == (OWN_KEY, Compare.CREATE, revision)
    assert delete.request_delete_range.key == OWN_KEY and not request.failure


def test_free_lock_is_acquired_with_one_request() -> None:
    recipe = protocol.lock(b"n", 0x1F)
    enter = run(recipe)
    assert isinstance(enter, TxnRequest)
    (absent,) = enter.compare
    assert (absent.key, absent.WhichOneof("target_union"), absent.create_revision) == (OWN_KEY, "create_revision", 0)
    put = enter.success[0].request_put
    assert (put.key, put.value, put.lease) == (OWN_KEY, b"", 0x1F)
    assert enter.failure[0].request_range.key == OWN_KEY
    for oldest in (enter.success[1].request_range, enter.failure[1].request_range):
        assert (oldest.key, oldest.range_end, oldest.limit) == (b"n/", b"n0", 1)
        assert (oldest.sort_target, oldest.sort_order) == (RangeRequest.CREATE, RangeRequest.ASCEND)
    assert resume(recipe, created_response(7, kv(OWN_KEY, 7))) == Notify(LockResponse(header=header_at(7), key=OWN_KEY))
    assert final_status(recipe, None) is None


def test_lock_without_a_lease_grants_one_first() -> None:
    recipe = protocol.lock(b"n", 0)
    assert run(recipe) == LeaseGrantRequest(TTL=60)
    assert resume(recipe, LeaseGrantResponse(ID=0x1F)).success[0].request_put.key == OWN_KEY


def test_lock_waiter_watches_its_predecessor_and_own_key_until_it_is_first() -> None:
    own = kv(OWN_KEY, 7)
    recipe = protocol.lock(b"n", 0x1F)
    queue_query = run(recipe, created_response(7, kv(b"n/a", 3)))
    before = queue_query.success[1].request_range
    assert (before.sort_order, before.limit, before.max_create_revision) == (RangeRequest.DESCEND, 1, 6)
    assert watched_keys(resume(recipe, queue_response(9, [own], [kv(b"n/b", 5)]))) == [(b"n/b", 10), (OWN_KEY, 10)]
    assert resume(recipe, event(12, Event.DELETE, b"n/b")) == queue_query
    assert watched_keys(resume(recipe, queue_response(12, [own], [kv(b"n/a", 3)]))) == [(b"n/a", 13), (OWN_KEY, 13)]
    assert resume(recipe, COMPACTED) == queue_query  # what happened meanwhile shows in the keys
    assert resume(recipe, queue_response(15, [own])) == Notify(LockResponse(header=header_at(15), key=OWN_KEY))


@pytest.mark.parametrize("own", [[], [kv(OWN_KEY, 8)]], ids=["deleted", "recreated"])
@pytest.mark.parametrize(
    ("recipe", "status"),
    [
        (protocol.lock, protocol.SESSION_EXPIRED),
        (lambda name, lease: protocol.campaign(name, lease, b""), protocol.NOT_LEADER),
    ],
    ids=["lock", "campaign"],
)
def test_lock_waiter_fails_when_its_key_is_deleted_or_recreated(
    recipe: Any, status: Status, own: list[KeyValue]
) -> None:
    waiter = recipe(b"n", 0x1F)
    run(waiter, created_response(7, kv(b"n/a", 3)))
    assert_deletes_own_key(resume(waiter, queue_response(9, own, [kv(b"n/a", 3)])), 7)
    assert final_status(waiter, TxnResponse()) == status


def test_canceled_lock_waiter_deletes_its_key() -> None:
    recipe = protocol.lock(b"n", 0x1F)
    run(recipe, created_response(7, kv(b"n/a", 3)), queue_response(9, [kv(OWN_KEY, 7)], [kv(b"n/a", 3)]))
    assert_deletes_own_key(resume(recipe, CANCELED), 7)
    assert final_status(recipe, TxnResponse()) == errors.CANCELED


def test_lock_is_released_if_caller_cancels_before_the_response() -> None:
    recipe = protocol.lock(b"n", 0x1F)
    run(recipe, created_response(7, kv(OWN_KEY, 7)))
    assert_deletes_own_key(resume(recipe, CANCELED), 7)


def test_canceled_relock_by_the_holder_keeps_the_lock() -> None:
    recipe = protocol.lock(b"n", 0x1F)
    run(recipe, existing_response(9, kv(OWN_KEY, 7), kv(OWN_KEY, 7)))
    assert final_status(recipe, CANCELED) == errors.CANCELED


def test_repeated_campaign_with_another_value_proclaims_it() -> None:
    recipe = protocol.campaign(b"n", 0x1F, b"new")
    proclaim = run(recipe, existing_response(9, kv(OWN_KEY, 7, b"old"), kv(OWN_KEY, 7, b"old")))
    assert (proclaim.compare[0].create_revision, proclaim.success[0].request_put.value) == (7, b"new")
    leader = LeaderKey(name=b"n", key=OWN_KEY, rev=7, lease=0x1F)
    assert resume(recipe, TxnResponse(succeeded=True)) == Notify(CampaignResponse(header=header_at(9), leader=leader))


def test_election_observer_is_notified_of_each_leader_and_value() -> None:
    recipe = protocol.observe(b"n")
    oldest = next(recipe)
    (first,) = resume(recipe, RangeResponse(header=header_at(4))).watches
    assert (first.key, first.range_end, first.start_revision) == (b"n/", b"n0", 5)
    assert resume(recipe, event(6, Event.PUT, b"n/a", b"x")) == leader_notification(6, kv(b"n/a", 6, b"x"))
    (follow,) = resume(recipe, None).watches
    assert (follow.key, follow.range_end, follow.start_revision) == (b"n/a", b"", 7)
    assert resume(recipe, event(8, Event.PUT, b"n/a", b"y")) == leader_notification(8, kv(b"n/a", 8, b"y"))
    assert resume(recipe, None).watches[0].start_revision == 9
    assert resume(recipe, event(9, Event.DELETE, b"n/a")) == oldest
    assert resume(recipe, RangeResponse(header=header_at(11), kvs=[kv(b"n/b", 7)])) == leader_notification(
        11, kv(b"n/b", 7)
    )


def test_election_observer_rereads_the_leader_after_a_compaction() -> None:
    recipe = protocol.observe(b"n")
    oldest = next(recipe)
    resume(recipe, RangeResponse(header=header_at(4)))
    assert resume(recipe, COMPACTED) == oldest
    resume(recipe, RangeResponse(header=header_at(9), kvs=[kv(b"n/a", 5)]))
    resume(recipe, None)
    assert resume(recipe, COMPACTED) == oldest


def leader_notification(revision: int, leader: KeyValue) -> Notify:
    return Notify(LeaderResponse(header=header_at(revision), kv=leader))
