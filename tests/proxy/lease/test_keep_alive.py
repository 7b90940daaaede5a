"""LeaseKeepAlive through the proxy: what clients see, and what goes upstream."""

from __future__ import annotations

import pytest

from kvorum import errors
from kvorum.base.protocol.methods import LEASE_REVOKE
from kvorum.base.protocol.relayed_renewals import encode_error, with_number
from kvorum.base.wire.routes import CancelReason
from kvorum.errors import Code
from kvorum.pb.rpc_pb2 import LeaseKeepAliveResponse, LeaseRevokeRequest
from kvorum.proxy.lease import keep_alive
from kvorum.proxy.lease.keep_alive import (
    BACKOFF,
    HOLD_S,
    MAX_PENDING,
    MIN_HOLD_STREAMS,
    STALL_TIMEOUT_S,
)
from kvorum.proxy.settings.namespaces_file import Limits, TenantEntry
from kvorum.proxy.tenants.prefix.tenant import PrefixTenant
from tests.fakes import Responses
from tests.proxy.lease.harness import Proxy, make_head, send_keep_alive
from tests.proxy.watch.assembly import slow_clock


@pytest.fixture
def proxy() -> Proxy:
    return Proxy()


def test_many_clients_share_one_upstream_stream_and_one_write(proxy: Proxy) -> None:
    clients = [proxy.open_client_stream() for _ in range(50)]
    for number, (handler, _) in enumerate(clients):
        send_keep_alive(handler, 7, 100 + number)
    proxy.run_once()
    assert len(proxy.upstreams) == 1 and proxy.upstream.writes == 1
    assert sorted(proxy.upstream.requested_leases) == [7, *range(100, 150)]
    proxy.upstream.respond(*[(lease, 9) for lease in proxy.upstream.requested_leases])
    for number, (_, stream) in enumerate(clients):
        assert stream.responses == [(7, 9), (100 + number, 9)]


def test_renewal_without_a_response_does_not_delay_those_of_another_client(proxy: Proxy) -> None:
    (blocked, blocked_stream), (holder, holder_stream) = proxy.open_client_stream(), proxy.open_client_stream()
    send_keep_alive(blocked, 3)
    response = LeaseKeepAliveResponse(ID=7, TTL=5).SerializeToString()
    for _ in range(20):
        send_keep_alive(holder, 7)
        proxy.run_once()
        proxy.upstream.handler.on_message(with_number(response, proxy.upstream.numbers[-1]))
        proxy.advance(0.5)
    assert proxy.upstream.requested_leases == [3, *[7] * 20]
    assert (holder_stream.sent, blocked_stream.sent) == ([response] * 20, []), "clients do not see the numbers"
    gone = LeaseKeepAliveResponse(ID=3).SerializeToString()
    proxy.upstream.handler.on_message(with_number(gone, proxy.upstream.numbers[0]))
    assert blocked_stream.responses == [(3, 0)]


@pytest.mark.slow
def test_L7_L8_responses_are_in_request_order(proxy: Proxy) -> None:
    handler, stream = proxy.open_client_stream()
    other, other_stream = proxy.open_client_stream()
    send_keep_alive(other, 3)
    send_keep_alive(handler, 1, 4711, 2, 0, 1, 3)
    proxy.run_once()
    assert proxy.upstream.requested_leases == [3, 1, 4711, 2, 0]
    proxy.upstream.respond((3, 9), (1, 600))
    assert stream.responses == [(1, 600)]
    proxy.upstream.respond((4711, 0), (2, 700), (0, 0))
    assert stream.responses == [(1, 600), (4711, 0), (2, 700), (0, 0), (1, 600), (3, 9)]
    assert other_stream.responses == [(3, 9)]


def test_tokens_share_a_stream_but_no_renewal(proxy: Proxy) -> None:
    clients = [
        proxy.open_client_stream(**metadata) for metadata in ({"token": "a"}, {"token": "b"}, {"token": "a"}, {})
    ]
    for handler, _ in clients:
        send_keep_alive(handler, 1)
    proxy.run_once()
    assert [(upstream.metadata, upstream.tokens) for upstream in proxy.upstreams] == [
        (((b"token", b"per-renewal"),), ["a", "b"]),
        ((), [""]),
    ]
    proxy.upstreams[0].respond((1, 9))
    proxy.upstreams[0].handler.on_message(encode_error(1, *errors.PERMISSION_DENIED))
    assert [(stream.responses, stream.end_status) for _, stream in clients[:3]] == [
        ([(1, 9)], None),
        ([], errors.PERMISSION_DENIED),
        ([(1, 9)], None),
    ]
    late, late_stream = proxy.open_client_stream(token="c")
    send_keep_alive(late, 1)
    assert (late_stream.responses, proxy.service.waiting) == ([], 2)


@pytest.mark.parametrize("metadata", [{}, {"token": "t"}])
def test_renewal_does_not_wait_behind_those_of_another_tenant(proxy: Proxy, metadata: dict[str, str]) -> None:
    for lease, name in enumerate("ab"):
        proxy.tenant = PrefixTenant(TenantEntry(name=name, namespace=name.encode(), limits=Limits()), proxy.clock.time)
        handler, stream = proxy.open_client_stream(**metadata)
        send_keep_alive(handler, lease)
    proxy.run_once()
    proxy.upstream.respond((1, 9))
    assert stream.responses == [(1, 9)]


def test_each_token_gets_its_own_stream_if_the_member_rejects_relayed_renewals(proxy: Proxy) -> None:
    clients = [proxy.open_client_stream(token=token) for token in "ab"]
    for handler, _ in clients:
        send_keep_alive(handler, 1, 2)
    proxy.run_once()
    proxy.upstream.end(*errors.INVALID_AUTH_TOKEN)
    clients.append(proxy.open_client_stream(token="c"))
    send_keep_alive(clients[2][0], 1, 2)
    proxy.run_once()
    assert [upstream.metadata for upstream in proxy.upstreams[1:]] == [((b"token", t),) for t in (b"a", b"b", b"c")]
    for upstream in proxy.upstreams[1:]:
        upstream.respond((1, 9), (2, 9))
    assert all(stream.responses == [(1, 9), (2, 9)] for _, stream in clients)
    assert proxy.service.waiting == 0


def test_revoke_discards_the_cached_renewals_of_all_tokens(proxy: Proxy) -> None:
    for token in "ab":
        send_keep_alive(proxy.open_client_stream(token=token)[0], 1)
    proxy.run_once()
    proxy.upstream.respond((1, 9), (1, 9))
    proxy.service.discard_lease(1)
    for token in "ab":
        send_keep_alive(proxy.open_client_stream(token=token)[0], 1)
    proxy.run_once()
    assert proxy.upstream.tokens == ["a", "b", "a", "b"]


@pytest.mark.parametrize(
    ("streams", "ttl_s", "period_s", "is_held"),
    [
        (MIN_HOLD_STREAMS, 30, 10.0, True),
        (MIN_HOLD_STREAMS - 1, 30, 10.0, False),
        (MIN_HOLD_STREAMS, 30, 28.0, False),
        (MIN_HOLD_STREAMS, 3, 1.0, False),
        (MIN_HOLD_STREAMS, 30, 0.5, False),
    ],
)
def test_periodic_renewals_of_many_streams_are_held_if_the_ttl_allows(
    proxy: Proxy, streams: int, ttl_s: int, period_s: float, is_held: bool
) -> None:
    handlers = [proxy.open_client_stream(token=f"t{number}")[0] for number in range(streams)]
    for lease, handler in enumerate(handlers):
        send_keep_alive(handler, lease)
    proxy.run_once()
    proxy.upstream.respond(*[(lease, ttl_s) for lease in range(streams)])
    proxy.advance(period_s + 0.01)
    for lease in range(10):
        send_keep_alive(handlers[lease], lease)
        proxy.advance(0.01)
    assert proxy.upstream.writes == (1 if is_held else 11)
    proxy.advance(HOLD_S)
    assert (proxy.upstream.writes, len(proxy.upstream.tokens)) == (2 if is_held else 11, streams + 10)


def test_worker_that_drains_holds_no_renewal(proxy: Proxy) -> None:
    handlers = [proxy.open_client_stream()[0] for _ in range(MIN_HOLD_STREAMS)]
    proxy.service.pools.is_draining = True
    for writes in (1, 2):
        send_keep_alive(handlers[0], 7)
        proxy.run_once()
        assert proxy.upstream.writes == writes
        proxy.upstream.respond((7, 30))
        proxy.advance(9.01)


def test_caller_without_tenant_is_rejected(proxy: Proxy) -> None:
    proxy.rejection = errors.PERMISSION_DENIED
    _, stream = proxy.open_client_stream()
    assert stream.end_status == errors.PERMISSION_DENIED


def test_g8_unparsable_request_closes_its_stream(proxy: Proxy) -> None:
    handler, stream = proxy.open_client_stream()
    handler.on_message(b"\xff\xff")
    assert stream.end_status is not None and stream.end_status[0] == Code.INTERNAL
    assert stream.end_status[1].startswith("grpc: error unmarshalling request: ")
    send_keep_alive(handler, 1)  # a request that was already in flight
    proxy.run_once()
    assert proxy.upstreams == []


def test_L10_half_closed_stream_ends_ok_after_last_response(proxy: Proxy) -> None:
    handler, stream = proxy.open_client_stream()
    send_keep_alive(handler, 1)
    handler.on_half_close()
    assert stream.end_status is None
    proxy.run_once()
    proxy.upstream.respond((1, 5))
    assert stream.responses == [(1, 5)] and stream.end_status == (0, "")
    handler, stream = proxy.open_client_stream()
    handler.on_half_close()
    assert stream.end_status == (0, "")


def test_keep_alive_served_from_cache_is_renewed_at_end_of_interval(proxy: Proxy) -> None:
    first, _ = proxy.open_client_stream()
    send_keep_alive(first, 1)
    proxy.run_once()
    proxy.upstream.respond((1, 9))
    proxy.advance(1.0)
    second, stream = proxy.open_client_stream()
    send_keep_alive(second, 1)
    assert stream.responses == [(1, 8)]
    second.on_cancel(CancelReason.LOST)
    proxy.advance(1.9)
    assert proxy.upstream.requested_leases == [1]
    proxy.advance(0.2)
    assert proxy.upstream.requested_leases == [1, 1]


@pytest.mark.parametrize("outcome", [(0, "", b"reply"), (*errors.LEASE_NOT_FOUND, b"")])
def test_revoke_discards_cached_renewal(proxy: Proxy, outcome: tuple[int, str, bytes]) -> None:
    first, _ = proxy.open_client_stream()
    send_keep_alive(first, 1)
    proxy.run_once()
    proxy.upstream.respond((1, 9))
    connection = Responses()
    revoke = proxy.service.unary()[LEASE_REVOKE]
    message = LeaseRevokeRequest(ID=1).SerializeToString()
    revoke(connection(5), make_head(), message)
    ((path, sent, done),) = proxy.calls
    assert (path, sent) == (LEASE_REVOKE, message)
    done(*outcome)
    assert connection.responses == [(5, *outcome[:2]) if outcome[0] else (5, b"reply")]
    second, stream = proxy.open_client_stream()
    send_keep_alive(second, 1)
    proxy.run_once()
    proxy.upstream.respond((1, 0))
    assert stream.responses == [(1, 0)]


def test_pending_keep_alives_are_resent_after_upstream_reconnect(proxy: Proxy) -> None:
    handler, stream = proxy.open_client_stream()
    send_keep_alive(handler, 1, 2)
    proxy.run_once()
    proxy.upstream.respond((1, 5))
    proxy.upstream.end(Code.UNAVAILABLE, "connection closed by the server")
    proxy.advance(0.0)
    assert len(proxy.upstreams) == 2 and proxy.upstream.requested_leases == [2]
    for _ in range(8):
        proxy.upstream.end(Code.UNAVAILABLE, "connection error: refused")
        proxy.advance(BACKOFF.max_s)
    assert len(proxy.upstreams) == 10
    proxy.upstream.respond((2, 6))
    assert stream.responses == [(1, 5), (2, 6)] and stream.end_status is None
    assert proxy.service.waiting == 0


def test_reconnect_backoff_grows(proxy: Proxy) -> None:
    handler, _ = proxy.open_client_stream()
    send_keep_alive(handler, 1)
    proxy.run_once()
    pauses: list[float] = []
    for _ in range(8):
        opened = len(proxy.upstreams)
        proxy.upstream.end(Code.UNAVAILABLE, "connection error: refused")
        began = proxy.clock.now
        while len(proxy.upstreams) == opened:
            proxy.advance(0.01)
        pauses.append(round(proxy.clock.now - began, 2))
    assert pauses[0] == 0.01 and pauses[-1] == BACKOFF.max_s and pauses == sorted(pauses)
    assert pauses[1] == pytest.approx(BACKOFF.first_s)


def test_stalled_upstream_stream_is_cancelled_and_reopened(proxy: Proxy) -> None:
    handler, stream = proxy.open_client_stream()
    send_keep_alive(handler, 1)
    proxy.run_once()
    proxy.advance(STALL_TIMEOUT_S - 0.1)
    assert not proxy.upstream.cancelled
    proxy.advance(0.2)
    assert proxy.upstreams[0].cancelled and proxy.upstreams[1].requested_leases == [1]
    proxy.upstreams[1].respond((1, 5))
    assert stream.responses == [(1, 5)]


def test_unexpected_upstream_response_reopens_the_stream(proxy: Proxy) -> None:
    handler, stream = proxy.open_client_stream()
    send_keep_alive(handler, 1)
    proxy.run_once()
    proxy.upstream.respond((2, 5))
    assert proxy.upstream.cancelled
    proxy.advance(0.0)
    proxy.upstream.respond((1, 5))
    assert stream.responses == [(1, 5)]


@pytest.mark.parametrize("status", [errors.LEADER_CHANGED, errors.TIMEOUT, errors.NO_LEADER, errors.INVALID_AUTH_TOKEN])
def test_member_error_closes_only_streams_with_pending_keep_alives(proxy: Proxy, status: errors.Status) -> None:
    waiting = [proxy.open_client_stream() for _ in range(3)]
    idle, idle_stream = proxy.open_client_stream()
    for number, (handler, _) in enumerate(waiting):
        send_keep_alive(handler, number, 7)
    proxy.run_once()
    proxy.upstream.end(*status)
    assert [stream.end_status for _, stream in waiting] == [status] * 3
    assert idle_stream.end_status is None
    assert proxy.service.waiting == 0
    proxy.advance(1.0)
    assert len(proxy.upstreams) == 1
    send_keep_alive(idle, 7)
    proxy.run_once()
    assert proxy.upstream.requested_leases == [7]


def test_member_shutdown_is_hidden_from_clients(proxy: Proxy) -> None:
    handler, stream = proxy.open_client_stream()
    send_keep_alive(handler, 1)
    proxy.run_once()
    proxy.upstream.end(*errors.STOPPED)
    proxy.advance(0.0)
    proxy.upstream.respond((1, 5))
    assert stream.responses == [(1, 5)]


def test_permission_denied_closes_only_the_requesting_stream(proxy: Proxy) -> None:
    good, good_stream = proxy.open_client_stream()
    bad, bad_stream = proxy.open_client_stream()
    send_keep_alive(good, 1)
    send_keep_alive(bad, 2)
    send_keep_alive(good, 3)
    proxy.run_once()
    proxy.upstream.end(*errors.PERMISSION_DENIED)
    proxy.advance(0.0)
    proxy.upstream.respond((1, 5))
    proxy.run_once()
    assert proxy.upstream.requested_leases == [1, 2]
    proxy.upstream.end(*errors.PERMISSION_DENIED)
    assert bad_stream.end_status == errors.PERMISSION_DENIED
    proxy.advance(0.0)
    proxy.upstream.respond((3, 6))
    assert good_stream.responses == [(1, 5), (3, 6)] and good_stream.end_status is None


def test_WP11_idle_require_leader_stream_closes_on_leader_loss(proxy: Proxy) -> None:
    _, require_leader = proxy.open_client_stream(hasleader="true")
    _, other = proxy.open_client_stream()
    proxy.run_once()
    assert len(proxy.upstreams) == 1
    proxy.upstream.end(*errors.NO_LEADER)
    assert require_leader.end_status == errors.NO_LEADER and other.end_status is None


def test_require_leader_stream_survives_member_disconnect(proxy: Proxy) -> None:
    _, stream = proxy.open_client_stream(hasleader="true")
    proxy.run_once()
    proxy.upstream.end(Code.UNAVAILABLE, "connection closed by the server")
    proxy.advance(1.0)
    assert len(proxy.upstreams) == 2 and stream.end_status is None


def test_reading_pauses_on_stream_with_too_many_pending_keep_alives(proxy: Proxy) -> None:
    handler, stream = proxy.open_client_stream()
    send_keep_alive(handler, *range(1, MAX_PENDING))
    assert stream.reading
    send_keep_alive(handler, MAX_PENDING)
    assert not stream.reading
    proxy.run_once()
    proxy.upstream.respond((1, 5))
    assert stream.reading


def test_exceeding_total_pending_limit_closes_the_requesting_stream(
    proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(keep_alive, "MAX_WAITING", 3)
    first, first_stream = proxy.open_client_stream()
    send_keep_alive(first, 1, 2, 3)
    second, second_stream = proxy.open_client_stream()
    send_keep_alive(second, 4)
    assert second_stream.end_status == errors.NO_MEMORY
    proxy.run_once()
    assert proxy.upstream.requested_leases == [1, 2, 3]
    assert first_stream.end_status is None


def test_slow_client_gets_responses_once_writable(proxy: Proxy) -> None:
    slow, stream = proxy.open_client_stream()
    other, other_stream = proxy.open_client_stream()
    stream.writable = False
    send_keep_alive(slow, 1, 2)
    send_keep_alive(other, 1)
    proxy.run_once()
    proxy.upstream.respond((1, 5), (2, 6))
    assert stream.sent == [] and other_stream.responses == [(1, 5)]
    stream.writable = True
    slow.on_writable()
    assert stream.responses == [(1, 5), (2, 6)]


def test_slow_upstream_gets_renewals_once_writable(proxy: Proxy) -> None:
    _, stream = proxy.open_client_stream(hasleader="true")
    proxy.run_once()
    handler, stream = proxy.open_client_stream(hasleader="true")
    proxy.upstream.writable = False
    send_keep_alive(handler, 1)
    proxy.run_once()
    assert proxy.upstream.requested_leases == []
    proxy.upstream.writable = True
    proxy.upstream.handler.on_writable()
    proxy.run_once()
    assert proxy.upstream.requested_leases == [1]
    proxy.upstream.respond((1, 5))
    assert stream.responses == [(1, 5)]


def test_idle_upstream_stream_is_closed(proxy: Proxy) -> None:
    handler, _ = proxy.open_client_stream()
    send_keep_alive(handler, 1)
    proxy.run_once()
    proxy.upstream.respond((1, 6))
    handler.on_cancel(CancelReason.RESET)
    assert not proxy.upstream.cancelled  # the renewal is remembered
    proxy.advance(2.0)
    assert proxy.upstream.cancelled
    assert proxy.clock.running == []


def test_client_disconnect_discards_its_pending_keep_alives(proxy: Proxy) -> None:
    handler, _ = proxy.open_client_stream()
    send_keep_alive(handler, 1, 2)
    proxy.run_once()
    handler.on_cancel(CancelReason.LOST)
    assert proxy.service.waiting == 0
    proxy.upstream.respond((1, 6), (2, 0))
    proxy.advance(2.0)
    assert proxy.upstream.cancelled


def test_revoke_errors_reach_the_client(proxy: Proxy) -> None:
    connection = Responses()
    revoke = proxy.service.unary()[LEASE_REVOKE]
    revoke(connection(5), make_head(), b"\xff\xff")
    ((_, _, done),) = proxy.calls
    done(Code.INTERNAL, "as the member says", b"")
    proxy.rejection = errors.PERMISSION_DENIED
    revoke(connection(7), make_head(), b"")
    assert connection.responses == [(5, Code.INTERNAL, "as the member says"), (7, *errors.PERMISSION_DENIED)]


def test_shutdown_closes_all_streams(proxy: Proxy) -> None:
    handler, stream = proxy.open_client_stream()
    _, other = proxy.open_client_stream(token="t")
    send_keep_alive(handler, 1)
    proxy.run_once()
    proxy.service.stop(errors.STOPPED)
    assert stream.end_status == other.end_status == errors.STOPPED
    assert proxy.upstream.cancelled


@pytest.mark.parametrize(
    ("end_all", "status"),
    [
        (lambda proxy: proxy.service.stop(errors.NO_KEYSPACE), errors.NO_KEYSPACE),
        (lambda proxy: proxy.upstream.end(*errors.NO_LEADER), errors.NO_LEADER),
    ],
    ids=["move", "leader loss"],
)
def test_many_streams_end_in_steps(proxy: Proxy, end_all, status) -> None:
    streams = [proxy.open_client_stream(hasleader="true")[1] for _ in range(10)]
    proxy.run_once()
    proxy.work_time = slow_clock()
    end_all(proxy)
    ended = []
    for _ in streams:
        proxy.run_once()
        ended.append(sum(stream.end_status == status for stream in streams))
    assert ended == list(range(1, 11))
    proxy.run_once()
    assert (proxy.service.client_streams, proxy.service.waiting, proxy.clock.running) == (0, 0, [])


def test_stopped_service_sends_no_renewal_while_its_streams_end(proxy: Proxy) -> None:
    clients = [proxy.open_client_stream() for _ in range(10)]
    send_keep_alive(clients[-2][0], 1)
    proxy.work_time = slow_clock()
    proxy.service.stop(errors.NO_KEYSPACE)
    handler, stream = clients[-1]
    assert stream.end_status is None
    send_keep_alive(handler, 2)
    assert stream.end_status == proxy.open_client_stream()[1].end_status == errors.NO_KEYSPACE
    for _ in clients:
        proxy.advance(1.0)
    assert not proxy.upstreams
    assert {stream.end_status for _, stream in clients} == {errors.NO_KEYSPACE}


@pytest.mark.parametrize("is_writable", [True, False], ids=["sent", "blocked"])
@pytest.mark.parametrize("token", ["", "secret"])
@pytest.mark.parametrize("ending", ["responds", "lost"])
def test_unanswered_renewals_are_served_by_another_member_and_only_once(proxy, is_writable, token, ending):
    handler, stream = proxy.open_client_stream(token=token)
    send_keep_alive(handler, 7)
    proxy.advance(0.4)
    proxy.upstream.respond((7, 5))
    proxy.upstream.writable = is_writable
    for count in range(1, 4):
        proxy.advance(1)
        assert len(proxy.hedges) == count - 1
        send_keep_alive(handler, 7)
        proxy.advance(0.75)
        (hedge,) = proxy.hedges[count - 1 :]
        assert (hedge.requested_leases, hedge.tokens, hedge.metadata) == ([7], [token], proxy.upstream.metadata)
        hedge.respond((7, 5))
        hedge.end(0, "")
        assert stream.responses == [(7, 5)] * (count + 1)
    if ending == "lost":
        proxy.upstream.end(Code.UNAVAILABLE, "the endpoint is unhealthy")
    else:
        proxy.upstream.writable = True
        proxy.upstream.handler.on_writable()
    proxy.advance(0.1)
    proxy.upstream.respond((7, 5))
    assert not proxy.upstream.cancelled
    assert (len(stream.responses), proxy.service.waiting) == (4, 0)


@pytest.mark.parametrize(
    "response",
    [
        LeaseKeepAliveResponse(ID=7, TTL=0).SerializeToString(),
        LeaseKeepAliveResponse(ID=8, TTL=5).SerializeToString(),
        LeaseKeepAliveResponse(ID=7, TTL=5, header={"cluster_id": 2}).SerializeToString(),
        encode_error(7, *errors.PERMISSION_DENIED),
        b"\xff",
    ],
    ids=["unknown lease", "other lease", "other cluster", "error", "malformed"],
)
def test_failed_hedge_is_repeated_and_leaves_the_response_to_the_member_in_use(proxy, response):
    handler, stream = proxy.open_client_stream()
    send_keep_alive(handler, 6, 7)
    proxy.run_once()
    proxy.upstream.respond((6, 5))
    proxy.advance(1)
    (hedge,) = proxy.hedges
    hedge.handler.on_message(response)
    hedge.end(*errors.NO_LEADER)
    proxy.advance(0.25)
    proxy.upstream.respond((7, 4))
    proxy.hedges[1].respond((7, 5))
    assert stream.responses == [(6, 5), (7, 4)]


def test_hedged_response_from_before_a_revocation_serves_no_later_request(proxy):
    handler, stream = proxy.open_client_stream()
    send_keep_alive(handler, 7)
    proxy.advance(0.75)
    proxy.service.discard_lease(7)
    send_keep_alive(handler, 7)
    proxy.run_once()
    proxy.hedges[0].respond((7, 5))
    proxy.upstream.respond((7, 0), (7, 0))
    assert stream.responses == [(7, 0), (7, 0)]
