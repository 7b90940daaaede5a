"""Lists that wait for memory, through the Range handlers of a member and of a proxy."""

from unittest.mock import Mock

import pytest

from kvorum import errors
from kvorum.base.protocol.methods import RANGE
from kvorum.base.runtime.memory import shares
from kvorum.base.wire.grpc.reply_budget import POLL_S, ReplyBudget
from kvorum.base.wire.http2 import frames
from kvorum.node.apply.reads.records import iter_reads
from kvorum.node.links.frames import Kind, Process, pack_frame
from kvorum.node.links.requests import ADDRESS, DEFERRABLE, DEFERRED, READ, REPLY, Op
from kvorum.pb.rpc_pb2 import RangeRequest, RangeResponse
from kvorum.proxy.cache.invalidation import Invalidator
from kvorum.proxy.cache.range_cache import RangeCache
from kvorum.proxy.cache.reads import CachedReads
from kvorum.proxy.callers.resolver import Caller
from kvorum.proxy.forward.large_reads import LargeReads
from tests.fakes import Clock, pool_on
from tests.kvorum.base.wire.peer import ServerPeer
from tests.node.front.calls import make_calls

RESPONSE = RangeResponse(header={"revision": 2}, kvs=[{"key": b"a", "value": bytes(300_000)}]).SerializeToString()


class Server:
    """`executing` has a function for each read in progress, which delivers its response."""

    def __init__(self, kind):
        self.clock, self.executing, self.executions, self.stream_id = Clock(), [], 0, -1
        self.pool = pool_on(self.clock)
        self.output = self.pool.output
        handler = self._proxy() if kind == "proxy" else self._member(ADDRESS.pack(7, 1) if kind == "keyspace" else b"")
        self.peer = ServerPeer(unary={RANGE: handler}, pool=self.pool).started({frames.INITIAL_WINDOW_SIZE: 1 << 20})
        self.peer.feed(frames.window_update(0, 1 << 30))
        self.route = self.peer.shared.routes[RANGE]

    def _member(self, address):
        def send(_process, _kind, payload):
            for sequence, *_ in iter_reads(payload, 0):
                frame = pack_frame(Process.APPLY, Kind.REPLIES, 0, REPLY.pack(sequence, len(RESPONSE), 0) + RESPONSE)
                self.executing.append(lambda frame=frame: calls.on_replies(frame))

        later = self.clock.call_later
        calls = self.calls = make_calls(
            send=send, call_soon=lambda f: later(0, f), call_later=later, output=self.output
        )
        return lambda call, _, body: calls.reads.read(call, Op.RANGE, body, DEFERRABLE, b"user", address)

    def _proxy(self):
        callers = Mock(resolve_or_wait=lambda *_: Caller("", False, (), None, None))
        large = LargeReads(
            lambda _path, _request, done, *_: self.executing.append(lambda: done(0, "", RESPONSE)),
            callers,
            ReplyBudget(self.clock.call_later, self.output),
        )
        lists = Mock(add=lambda call, *_: call.forward())
        return CachedReads(large, callers, Invalidator(RangeCache()), lists, ordered=False).unary()[RANGE]

    def list(self, count):
        for _ in range(count):
            self.stream_id += 2
            request = RangeRequest(key=b"a", range_end=b"z").SerializeToString()
            self.peer.feed(self.peer.request(self.stream_id, request, RANGE))
        self.clock.advance(POLL_S)  # A member batches its reads.

    def respond(self):
        executing, self.executing = self.executing, []
        self.executions += len(executing)
        for deliver in executing:
            deliver()

    def drop_responses(self, count):
        self.list(count)
        self.output.charge(self.pool.account, int(0.88 * shares.clients))
        self.respond()

    def run(self, rounds):
        for _ in range(rounds):
            self.clock.advance(2 * POLL_S)
            self.respond()
            while self.peer.drain():
                self.peer.core.refill_output()


@pytest.mark.parametrize("kind", ["member", "keyspace", "proxy"])
def test_dropped_lists_wait_until_the_pressure_ends_and_are_executed_once_more(kind):
    server = Server(kind)
    server.drop_responses(6)
    assert (server.route.ok, server.executions) == (0, 6)
    server.run(2)  # They run together, or a distant member would serve one per round trip.
    assert (server.route.ok, server.executions) == (6, 12)
    server.list(20)
    assert len(server.executing) == 20


def test_medium_read_that_apply_has_deferred_cannot_be_deferred_again():
    server = Server("member")
    server.list(1)
    (sequence,) = server.calls.table
    server.calls.on_replies(pack_frame(Process.APPLY, Kind.REPLIES, 0, REPLY.pack(sequence, 6, DEFERRED) + b"300000"))
    (resent,) = server.calls.table.values()
    assert not READ.unpack_from(resent.record)[2] & DEFERRABLE
    server.run(2)
    assert server.route.ok == 1


def test_member_that_stops_fails_the_lists_that_wait():
    server = Server("member")
    server.drop_responses(6)
    server.calls.fail_all()
    server.run(2)
    assert (server.route.failed, server.executions) == ({errors.STOPPED.code: 6}, 6)
