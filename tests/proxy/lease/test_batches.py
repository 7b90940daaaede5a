"""Batches of renewals on the proxy's upstream stream: negotiation, limits, and what clients see."""

import pytest

from kvorum import errors
from kvorum.base.protocol.relayed_renewals import (
    ACCEPTS_BATCHES,
    MAX_BATCH_RENEWALS,
    MAX_TOKEN_BYTES,
    check_batch,
    encode_error,
    with_number,
)
from kvorum.base.wire.grpc import codec
from kvorum.errors import Code
from kvorum.pb.relay_pb2 import RelayedRenewalRequest, RelayedRenewalResponse
from kvorum.pb.rpc_pb2 import LeaseKeepAliveResponse, ResponseHeader
from kvorum.proxy.lease.encoding import RenewalEncoder
from kvorum.proxy.settings.namespaces_file import Limits, TenantEntry
from kvorum.proxy.tenants.prefix.tenant import PrefixTenant
from tests.proxy.lease.harness import Proxy, send_keep_alive

HEADER = ResponseHeader(cluster_id=1, member_id=2, revision=3, raft_term=4)


def negotiated(proxy, **metadata):
    """The upstream stream of such a client, after it has accepted batches and served renewal 1."""
    send_keep_alive(proxy.open_client_stream(**metadata)[0], 99)
    proxy.run_once()
    proxy.upstream.handler.on_message(ACCEPTS_BATCHES)
    proxy.upstream.respond((99, 600))
    proxy.upstream.requests.clear()
    return proxy.upstream


def request_each(proxy, *leases, **metadata):
    """Opens a client for each lease, and returns their streams."""
    clients = [proxy.open_client_stream(**metadata) for _ in leases]
    for (handler, _), lease in zip(clients, leases, strict=True):
        send_keep_alive(handler, lease)
    proxy.run_once()
    return [stream for _, stream in clients]


def batch_response(numbers, ttls_s):
    return RelayedRenewalResponse(header=HEADER, batch_numbers=numbers, batch_ttls=ttls_s).SerializeToString()


def single_response(lease, ttl_s):
    return LeaseKeepAliveResponse(header=HEADER, ID=lease, TTL=ttl_s).SerializeToString()


def test_server_that_does_not_accept_gets_one_offer_and_single_renewals():
    proxy = Proxy()
    request_each(proxy, 1, 2)
    proxy.upstream.respond((1, 9), (2, 9))
    request_each(proxy, 3, 4)
    assert proxy.upstream.requests == [
        RelayedRenewalRequest(ID=n, number=n, offers_batches=n == 1) for n in range(1, 5)
    ]


def test_new_stream_negotiates_again_and_repeats_a_lost_batch_singly():
    proxy = Proxy()
    upstream = negotiated(proxy)
    streams = request_each(proxy, 1, 2)
    assert upstream.requests == [RelayedRenewalRequest(number=2, batch_ids=[1, 2])]
    upstream.end(Code.UNAVAILABLE, "connection lost")
    proxy.advance(0.1)
    assert [(request.ID, request.offers_batches) for request in proxy.upstream.requests] == [(1, True), (2, False)]
    proxy.upstream.respond((1, 9), (2, 8))
    assert [stream.responses for stream in streams] == [[(1, 9)], [(2, 8)]]


def test_clients_get_the_bytes_of_single_responses_and_wait_only_for_their_own():
    proxy = Proxy()
    upstream = negotiated(proxy)
    first, waiting, third = request_each(proxy, 1, 2, -3)
    upstream.handler.on_message(batch_response([4, 2], [30, 10]))
    assert (first.sent, waiting.sent, third.sent) == ([single_response(1, 10)], [], [single_response(-3, 30)])
    upstream.handler.on_message(with_number(single_response(2, 0), 3))
    assert (waiting.sent, proxy.service.waiting) == ([single_response(2, 0)], 0)


def test_each_renewal_of_a_batch_has_its_token_and_its_error():
    proxy = Proxy()
    upstream = negotiated(proxy, token="t")
    clients = [proxy.open_client_stream(token=token) for token in ("owner", "other")]
    for handler, _ in clients:
        send_keep_alive(handler, 1)
    proxy.run_once()
    assert upstream.requests == [RelayedRenewalRequest(number=2, batch_ids=[1, 1], batch_tokens=[b"owner", b"other"])]
    upstream.handler.on_message(batch_response([2], [9]))
    upstream.handler.on_message(with_number(encode_error(1, *errors.PERMISSION_DENIED), 3))
    assert [(one.responses, one.end_status) for _, one in clients] == [([(1, 9)], None), ([], errors.PERMISSION_DENIED)]


def test_prefix_tenants_share_no_batch():
    proxy = Proxy()
    tenants = [
        PrefixTenant(TenantEntry(name=name, namespace=name.encode(), limits=Limits()), proxy.clock.time)
        for name in "ab"
    ]
    for tenant in tenants:
        proxy.tenant = tenant
        negotiated(proxy)
    for lease in range(4):
        proxy.tenant = tenants[lease % 2]
        send_keep_alive(proxy.open_client_stream()[0], lease)
    proxy.run_once()
    assert [[one.batch_ids for one in upstream.requests] for upstream in proxy.upstreams] == [[[0, 2]], [[1, 3]]]


@pytest.mark.parametrize(
    ("numbers", "ttls_s"),
    [([2, 3], [9]), ([2], [9, 9]), ([4], [9]), ([0], [9]), ([2, 2], [9, 9])],
    ids=["too few TTLs", "too many TTLs", "unknown number", "number 0", "repeated number"],
)
def test_batch_response_that_matches_no_renewals_replaces_the_stream(numbers, ttls_s):
    proxy = Proxy()
    upstream = negotiated(proxy)
    _, second = request_each(proxy, 1, 2)
    upstream.handler.on_message(batch_response(numbers, ttls_s))
    proxy.advance(0.1)
    assert upstream.cancelled and 2 in proxy.upstream.requested_leases
    assert (second.sent, second.end_status) == ([], None)


@pytest.mark.parametrize(
    ("count", "token_bytes", "sizes"),
    [
        (0, 0, []),
        (1, 0, [0]),
        (MAX_BATCH_RENEWALS, 0, [MAX_BATCH_RENEWALS]),
        (2 * MAX_BATCH_RENEWALS + 1, 0, [MAX_BATCH_RENEWALS, MAX_BATCH_RENEWALS, 0]),
        (MAX_BATCH_RENEWALS + 2, 22, [MAX_BATCH_RENEWALS, 2]),
        (100, 300, [52, 48]),
        (8, 4080, [4, 4]),
        (8, MAX_TOKEN_BYTES, [3, 3, 2]),
    ],
)
def test_encoder_keeps_every_renewal_within_a_members_limits(count, token_bytes, sizes):
    keys = [(lease, str(lease).rjust(token_bytes, "t")) if token_bytes else lease for lease in range(-count, 0)]
    encoder, reader, first_number = RenewalEncoder(), codec.MessageReader(1 << 20, gzip=False), 1 << 63
    encoder.on_accepted()
    reader.feed(encoder.encode(keys, first_number))
    messages = list(iter(reader.next, None))
    requests = [RelayedRenewalRequest.FromString(message) for message in messages]
    assert [len(request.batch_ids) for request in requests] == sizes
    decoded = []
    for request, message in zip(requests, messages, strict=True):
        check_batch(request, len(message), is_relaying=bool(token_bytes))
        assert request.number == first_number + len(decoded)
        tokens = [token.decode() for token in request.batch_tokens]
        decoded += zip(request.batch_ids, tokens, strict=True) if tokens else request.batch_ids or [request.ID]
    assert decoded == keys
