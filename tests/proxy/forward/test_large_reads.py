"""Which of a tenant's calls wait for the reply budget."""

import asyncio
from unittest.mock import Mock

import pytest
from google.protobuf.message import Message

from kvorum.base.protocol import methods
from kvorum.base.protocol.methods import DELETE_RANGE, RANGE_STREAM, TXN
from kvorum.base.wire.grpc.reply_budget import CLIENT_BYTES, ReplyBudget
from kvorum.base.wire.http2 import frames
from kvorum.pb.rpc_pb2 import DeleteRangeRequest, RangeRequest, TxnRequest, TxnResponse
from kvorum.proxy.callers.resolver import Caller
from kvorum.proxy.forward.calls import RANGE_STREAM_BYTES, Relays, pass_through
from kvorum.proxy.forward.large_reads import LargeReads
from kvorum.proxy.settings.namespaces_file import Limits, TenantEntry
from kvorum.proxy.tenants.prefix.tenant import PrefixTenant
from tests.fakes import Clock, pool_on
from tests.kvorum.base.wire.peer import ServerPeer, data, message, request_fields

ALL = {"key": b"k", "range_end": b"l"}
PUT = {"request_put": {"key": b"a"}}
PUT_AND_LIST = TxnRequest(success=[PUT, {"request_range": ALL}])
CALLS = 8


def burst(path: str, request: Message) -> tuple[Mock, PrefixTenant]:
    """Makes CALLS calls; returns the upstream, which has responded to none."""
    clock, upstream = Clock(), Mock()
    entry = TenantEntry(name="a", namespace=b"a/", default=True, limits=Limits(read_bytes_per_second=1000))
    tenant = PrefixTenant(entry, clock.time)
    callers = Mock(resolve_or_wait=lambda *_: Caller("", False, (), tenant.namespace, tenant))
    budget = ReplyBudget(clock.call_later, pool_on(clock).output)
    peer = ServerPeer(
        unary=LargeReads(upstream.call, callers, budget).unary(),
        streams=Relays(upstream, callers, budget).handlers_for([RANGE_STREAM]),
    ).started()
    peer.feed(*(peer.request(2 * number + 1, request.SerializeToString(), path) for number in range(CALLS)))
    return upstream, tenant


@pytest.mark.parametrize(
    ("path", "message", "in_flight"),
    [
        (TXN, PUT_AND_LIST, 1),
        (TXN, TxnRequest(success=[{"request_range": ALL}]), 1),
        (TXN, TxnRequest(failure=[{"request_txn": {"success": [{"request_range": ALL}]}}]), 1),
        (TXN, TxnRequest(success=[{"request_delete_range": {**ALL, "prev_kv": True}}]), 1),
        (TXN, TxnRequest(success=[PUT, {"request_range": {**ALL, "limit": 1}}]), CALLS),
        (DELETE_RANGE, DeleteRangeRequest(**ALL, prev_kv=True), 1),
        (DELETE_RANGE, DeleteRangeRequest(key=b"k", prev_kv=True), CALLS),
        (DELETE_RANGE, DeleteRangeRequest(**ALL), CALLS),
    ],
)
def test_calls_that_may_return_many_keys_are_sent_one_at_a_time(path: str, message: Message, in_flight: int) -> None:
    upstream, _ = burst(path, message)
    assert upstream.call.call_count == in_flight
    for number in range(CALLS):
        upstream.call.call_args_list[number].args[2](0, "", b"")
    assert upstream.call.call_count == CALLS


def test_queued_calls_are_subject_to_read_rate_limit() -> None:
    upstream, tenant = burst(TXN, PUT_AND_LIST)
    reply = TxnResponse(responses=[{"response_range": {"kvs": [{"key": b"a/k", "value": bytes(10_000)}]}}])
    upstream.call.call_args.args[2](0, "", reply.SerializeToString())
    assert (upstream.call.call_count, tenant.rejections["read_bytes_per_second"]) == (1, CALLS - 1)


def test_range_streams_wait_for_reply_budget() -> None:
    async def opened() -> int:
        return burst(RANGE_STREAM, RangeRequest(**ALL))[0].open.call_count

    assert asyncio.run(opened()) == CLIENT_BYTES // RANGE_STREAM_BYTES < CALLS


@pytest.mark.parametrize(("operation", "is_cancelled"), [({"request_range": ALL}, True), (PUT, False)])
def test_only_a_read_is_cancelled_upstream_when_its_client_leaves(operation: dict, is_cancelled: bool) -> None:
    upstream = Mock()
    callers = Mock(resolve_or_wait=lambda *_: Caller("", False, (), None, None))
    peer = ServerPeer(unary=LargeReads(upstream.call, callers, Mock()).unary()).started()
    peer.feed(peer.request(1, TxnRequest(success=[operation]).SerializeToString(), TXN))
    peer.feed(frames.rst_stream(1, frames.ErrorCode.CANCEL))
    assert upstream.call.return_value.abandon.called == is_cancelled


@pytest.mark.parametrize("leaves", ["never", "reset", "disconnect"])
@pytest.mark.parametrize("code", [0, 14])
@pytest.mark.parametrize("path", [methods.PUT, TXN, DELETE_RANGE])
def test_forwarded_write_stays_charged_until_the_member_responds(path: str, code: int, leaves: str) -> None:
    upstream, clock, key = Mock(), Clock(), bytes(40_000)
    callers = Mock(resolve_or_wait=lambda *_: Caller("", False, (), None, None))
    handlers = LargeReads(upstream.call, callers, ReplyBudget(clock.call_later, pool_on(clock).output)).unary()
    peer = ServerPeer(unary=handlers | pass_through(upstream.call, callers, [methods.PUT])).started()
    request = TxnRequest(success=[{"request_put": {"key": key}}]) if path == TXN else DeleteRangeRequest(key=key)
    body = message(request.SerializeToString())
    pieces = [data(1, body[at : at + 16_000], end=at + 16_000 >= len(body)) for at in range(0, len(body), 16_000)]
    peer.feed(peer.headers(1, request_fields(path)), *pieces)
    if leaves == "reset":
        peer.feed(frames.rst_stream(1, frames.ErrorCode.CANCEL))
    elif leaves == "disconnect":
        peer.core.on_connection_lost("closed")
    peer.calls.clear()
    assert peer.account.size_bytes >= request.ByteSize()
    upstream.call.call_args.args[2](code, "", b"")
    assert peer.account.size_bytes == 0
