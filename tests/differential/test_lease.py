"""Rules L: leases."""

import time

import pytest

from kvorum import errors
from kvorum.errors import Code
from kvorum.pb.mvcc_pb2 import Event
from kvorum.pb.rpc_pb2 import (
    LeaseGrantRequest,
    LeaseKeepAliveRequest,
    LeaseLeasesRequest,
    LeaseRevokeRequest,
    LeaseTimeToLiveRequest,
    TxnRequest,
)
from tests.calls import OK, KeepAliveStream
from tests.differential.side import Side, put_op, wait_events

pytestmark = pytest.mark.live

UNKNOWN = 4711
MAX_TTL_S = 9_000_000_000


def renew(stream: KeepAliveStream, *leases: int) -> list[int]:
    """Sends keep-alives for `leases` without waiting, and returns the TTLs of the responses."""
    seen = len(stream.replies)
    for lease in leases:
        stream.send(LeaseKeepAliveRequest(ID=lease))
    replies = stream.wait(lambda replies: replies[seen:] if len(replies) >= seen + len(leases) else [])
    assert [reply.ID for reply in replies] == list(leases)
    assert all(reply.header.member_id and reply.header.revision for reply in replies)
    return [reply.TTL for reply in replies]


@pytest.mark.parametrize(("requested", "granted"), [(0, 2), (-5, 2), (1, 2), (2, 2), (3, 3), (MAX_TTL_S, MAX_TTL_S)])
def test_L1_L5_ttl_below_minimum_is_raised_to_the_minimum(api: Side, requested: int, granted: int) -> None:
    started_at = time.monotonic()
    reply = api(LeaseGrantRequest(TTL=requested))
    assert (reply.TTL, reply.error) == (granted, "")
    status = api.status(LeaseRevokeRequest(ID=reply.ID))
    assert not status.code or (status == errors.LEASE_NOT_FOUND and time.monotonic() - started_at >= granted)


def test_L2_ttl_too_large_error_takes_precedence_over_existing_id(api: Side) -> None:
    lease = api.grant()
    assert api.status(LeaseGrantRequest(TTL=MAX_TTL_S + 1)) == errors.LEASE_TTL_TOO_LARGE
    assert api.status(LeaseGrantRequest(TTL=MAX_TTL_S + 1, ID=lease)) == errors.LEASE_TTL_TOO_LARGE


def test_L3_grant_with_id_0_gets_a_server_chosen_id(api: Side) -> None:
    ids = {api.grant() for _ in range(20)}
    assert len(ids) == 20 and min(ids) > 0


@pytest.mark.parametrize("lease", [123_456, -77, (1 << 63) - 1])
def test_L4_grant_uses_client_chosen_id_and_rejects_existing_id(api: Side, lease: int) -> None:
    lease = api.unique_lease_id(lease)
    assert api(LeaseGrantRequest(TTL=600, ID=lease)).ID == lease
    assert api.status(LeaseGrantRequest(TTL=600, ID=lease)) == errors.LEASE_EXIST
    api(LeaseRevokeRequest(ID=lease))
    assert api(LeaseGrantRequest(TTL=600, ID=lease)).ID == lease
    api(LeaseRevokeRequest(ID=lease))


def test_L7_L8_keep_alive_responses_are_in_order_with_ttl_0_for_unknown_leases(api: Side) -> None:
    one, two = api.grant(600), api.grant(700)
    with api.keep_alive() as stream:
        assert renew(stream, one, UNKNOWN, two, 0, one) == [600, 0, 700, 0, 600]


@pytest.mark.timed
def test_L7_keep_alive_renews_to_the_full_ttl(api: Side) -> None:
    lease = api.grant(3)
    granted = time.monotonic()
    with api.keep_alive() as stream:
        while time.monotonic() < granted + 4:
            time.sleep(0.02)
            assert renew(stream, lease) == [3]
    assert api(LeaseTimeToLiveRequest(ID=lease)).TTL > 0


def test_L10_half_close_ends_keep_alive_stream_with_ok(api: Side) -> None:
    lease = api.grant()
    with api.keep_alive() as stream:
        renew(stream, lease)
        stream.half_close()
        assert stream.wait_closed() == OK


def test_L11_keep_alive_header_has_the_current_revision(api: Side) -> None:
    lease = api.grant()
    at = api.put("a").header.revision
    with api.keep_alive() as stream:
        renew(stream, lease)
        assert at <= stream.replies[0].header.revision <= api.revision


@pytest.mark.parametrize("lease", [UNKNOWN, 0])
def test_L14_time_to_live_of_unknown_lease_returns_minus_1(api: Side, lease: int) -> None:
    reply = api(LeaseTimeToLiveRequest(ID=lease, keys=True))
    assert (reply.ID, reply.TTL, reply.grantedTTL, list(reply.keys)) == (lease, -1, 0, [])


def test_L15_L16_time_to_live_returns_remaining_ttl_and_keys_on_request(api: Side) -> None:
    lease = api.grant(500)
    api.put("a", lease=lease)
    api.put("b", lease=lease)
    reply = api(LeaseTimeToLiveRequest(ID=lease))
    assert (reply.ID, reply.grantedTTL, list(reply.keys)) == (lease, 500, [])
    assert reply.TTL in range(490, 500)  # truncated, so always below the granted TTL
    keys = api(LeaseTimeToLiveRequest(ID=lease, keys=True)).keys
    assert sorted(keys) == [api.key("a"), api.key("b")]


def test_L18_lease_list_is_ordered_by_remaining_ttl(fresh: Side) -> None:
    for lease, ttl_s in ((1, 900), (2, 300), (3, 600)):
        fresh.grant(ttl_s, lease)
    assert [lease.ID for lease in fresh(LeaseLeasesRequest()).leases] == [2, 3, 1]


def test_L20_revoke_deletes_the_keys_in_one_revision(api: Side) -> None:
    lease = api.grant()
    api.put("a", lease=lease)
    at = api.put("b", lease=lease).header.revision
    assert api(LeaseRevokeRequest(ID=api.grant())).header.revision == at
    assert api(LeaseRevokeRequest(ID=lease)).header.revision == at + 1
    assert api.get_all().count == 0


@pytest.mark.parametrize("lease", [UNKNOWN, 0])
def test_L21_revoke_of_unknown_lease_returns_not_found(api: Side, lease: int) -> None:
    assert api.status(LeaseRevokeRequest(ID=lease)) == errors.LEASE_NOT_FOUND
    assert errors.LEASE_NOT_FOUND.code == Code.NOT_FOUND


@pytest.mark.timed
def test_L22_WE12_leases_never_expire_early_and_each_gets_its_own_revision(api: Side) -> None:
    before = time.monotonic()
    one, two = api.grant(2), api.grant(2)
    for name, lease in (("a", one), ("b", two), ("c", one)):
        api.put(name, lease=lease)
    with api.watch() as stream:
        api.create_watch(stream)
        first = wait_events(stream, 1)
        assert time.monotonic() - before >= 2
        found = wait_events(stream, 3)
    assert {event.type for event in first + found} == {Event.DELETE}
    at = {api.key_names([event.kv]): event.kv.mod_revision for event in found}
    assert at["a"] == at["c"] != at["b"]
    assert [api(LeaseTimeToLiveRequest(ID=lease)).TTL for lease in (one, two)] == [-1, -1]


@pytest.mark.slow
def test_L26_restart_resets_lease_to_its_full_ttl(restartable: Side) -> None:
    lease = restartable.grant(100)
    restartable.put("a", lease=lease)
    restartable.server.restart()
    with Side(restartable.kind, restartable.server) as restarted:
        reply = restarted(LeaseTimeToLiveRequest(ID=lease, keys=True))
    assert reply.TTL >= 95 and reply.grantedTTL == 100
    assert list(reply.keys) == [restartable.key("a")]


def test_L29_txn_putting_one_key_with_and_without_lease_is_a_duplicate(api: Side) -> None:
    lease = api.grant()
    ops = [put_op(api.key("a"), lease=lease), put_op(api.key("a"))]
    assert api.status(TxnRequest(success=ops)) == errors.DUPLICATE_KEY


def test_L30_txn_put_with_revoked_lease_fails(api: Side) -> None:
    lease = api.grant()
    api(LeaseRevokeRequest(ID=lease))
    assert api.status(TxnRequest(success=[put_op(api.key("a"), lease=lease)])) == errors.LEASE_NOT_FOUND
