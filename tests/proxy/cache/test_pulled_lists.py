"""A large list that gets no slot is pulled by its stream window, unless memory is short."""

from unittest.mock import Mock

import pytest

from kvorum.base.protocol.methods import RANGE
from kvorum.base.wire.grpc.codec import MessageError
from kvorum.base.wire.grpc.reply_budget import CLIENT_BYTES, ReplyBudget
from kvorum.pb.rpc_pb2 import RangeRequest, RangeResponse
from kvorum.proxy.cache.invalidation import Invalidator
from kvorum.proxy.cache.range_cache import RangeCache
from kvorum.proxy.cache.reads import CachedReads
from kvorum.proxy.callers.resolver import Caller
from kvorum.proxy.forward.large_reads import LargeReads
from kvorum.proxy.settings.dialing import WINDOW_BYTES
from kvorum.server.json_api.call import JsonHead
from tests.fakes import Clock, pool_on
from tests.kvorum.base.wire.peer import ServerPeer

RESPONSE = RangeResponse(header={"revision": 9}, kvs=[{"key": b"a", "value": bytes(3 << 20)}]).SerializeToString()


class Proxy:
    """Its client's only slot is taken by a list that is being collected."""

    def __init__(self):
        clock, self.sent, self.invalidator = Clock(), [], Invalidator(RangeCache())
        pool, callers = pool_on(clock), Mock(resolve_or_wait=lambda *_: Caller("", False, (), None, None))
        budget = ReplyBudget(clock.call_later, pool.output)
        large = LargeReads(lambda _path, _request, done, *_: self.sent.append(done), callers, budget)
        reads = CachedReads(large, callers, self.invalidator, Mock(add=lambda call, *_: call.forward()), ordered=False)
        self.peer = ServerPeer(unary=reads.unary(), pool=pool).started()
        self.begin_list()

    def begin_list(self):
        request = RangeRequest(key=b"a", range_end=b"b", limit=len(self.sent)).SerializeToString()
        self.peer.feed(self.peer.request(2 * len(self.sent) + 1, request, RANGE))
        self.sent[-1].receive_pieces(Mock(finished=False), len(RESPONSE))(RESPONSE[:100], False)


def test_lists_are_pulled_until_their_windows_fill_the_budget_of_their_client():
    proxy = Proxy()
    for _ in range(CLIENT_BYTES // WINDOW_BYTES):
        proxy.begin_list()
    with pytest.raises(MessageError):
        proxy.begin_list()


def test_json_list_without_a_slot_is_pulled():
    proxy = Proxy()
    route = proxy.peer.shared.routes[RANGE]
    handle = route.handler
    route.handler = lambda call, _head, request: handle(call, JsonHead(RANGE, {}, None, "proxy"), request)
    proxy.begin_list()
    assert proxy.peer.calls[3].response_started


def test_pulled_list_invalidates_only_the_cached_reads_of_its_range():
    proxy, old = Proxy(), RangeResponse(header={"revision": 2}).SerializeToString()
    gets = [RangeRequest(key=key, serializable=True).SerializeToString() for key in (b"a", b"other")]
    for get in gets:
        proxy.invalidator.lookup(b"", get, 0.0)
        proxy.invalidator.on_range(b"", get, get, old, old, 0.0)
    proxy.begin_list()
    assert [proxy.invalidator.lookup(b"", get, 0.0)[0] is not None for get in gets] == [False, True]
