"""A keyspace's share of the proxy's connection to a cluster."""

import asyncio
from types import SimpleNamespace

import pytest

from kvorum import errors
from kvorum.base.protocol import keyspaces, methods
from kvorum.base.protocol.ranges import LINEARIZABLE_PROBE
from kvorum.base.tenancy.time_slices import SLICE_S, TimeSlices
from kvorum.client.recipes import protocol
from kvorum.errors import Code
from kvorum.pb.rpc_pb2 import RangeRequest, TxnRequest
from kvorum.proxy.forward import upstream_share
from kvorum.proxy.forward.upstream_share import UpstreamShare


class World:
    def __init__(self):
        self.time, self.sent, self.abandoned, self.results, self.rejections, self.soon = 0.0, {}, [], {}, [], []
        slices = TimeSlices(self.soon.append, lambda: self.time)
        self.share = UpstreamShare(self, slices, lambda: self.rejections.append(1))

    def call(self, _path, message, done, _metadata, timeout_s):
        self.sent[message] = (done, timeout_s)
        return SimpleNamespace(abandon=lambda: self.abandoned.append(message))

    def start(self, message, timeout_s=None, path="/p"):
        return self.share.call(path, message, lambda code, *_: self.results.update({message: code}), (), timeout_s)


@pytest.fixture
def run(monkeypatch):
    monkeypatch.setattr(upstream_share, "WINDOW_CALLS", 1)

    async def start(scenario):
        world = World()
        monkeypatch.setattr(upstream_share, "time", SimpleNamespace(monotonic=lambda: world.time))
        await scenario(world)

    return lambda scenario: asyncio.run(start(scenario))


def test_queued_calls_start_in_order_unless_expired_or_abandoned(run):
    async def scenario(world):
        calls = [world.start(*call) for call in ((b"first",), (b"expired", 1), (b"left",), (b"next", 5))]
        calls[0].abandon()
        calls[2].abandon()
        assert not world.results  # never within the call
        await asyncio.sleep(0)
        world.time = 2
        world.sent[b"first"][0](0, "", b"")
        rejected = errors.REQUEST_TOO_MANY_REQUESTS.code
        assert world.results == {b"first": 0, b"expired": rejected, b"left": Code.CANCELLED}
        assert (list(world.sent), world.sent[b"next"][1]) == ([b"first", b"next"], 3)
        assert (world.abandoned, len(world.rejections)) == ([b"first"], 1)

    run(scenario)


@pytest.mark.parametrize(("path", "expected"), [(methods.RANGE, b"newest"), (methods.PUT, b"oldest")])
def test_newest_read_starts_first_after_a_client_has_given_up(run, path, expected):
    async def scenario(world):
        calls = [world.start(message, path=path) for message in (b"first", b"left", b"oldest", b"newest")]
        calls[1].abandon()
        world.sent[b"first"][0](0, "", b"")
        assert list(world.sent) == [b"first", expected]

    run(scenario)


READ_ONLY = TxnRequest(success=[{"request_range": {"key": b"k"}}]).SerializeToString()
WRITING = TxnRequest(failure=[{"request_put": {"key": b"k"}}]).SerializeToString()


@pytest.mark.parametrize("busy", [methods.PUT, methods.RANGE])
@pytest.mark.parametrize(
    ("method", "message", "waits_behind"),
    [
        (methods.RANGE, b"r", methods.RANGE),
        (methods.AUTHENTICATE, b"a", None),
        (methods.HEALTH_CHECK, b"h", None),
        (methods.RANGE, LINEARIZABLE_PROBE, None),
        (methods.RANGE, RangeRequest(key=b"health").SerializeToString(), None),
        (methods.STATUS, b"", None),
        (methods.ALARM, b"", None),
        (methods.TXN, READ_ONLY, None),
        (methods.TXN, WRITING, methods.PUT),
        (methods.TXN, b"\xff", methods.PUT),
        (methods.LEASE_GRANT, b"g", methods.PUT),
    ],
)
def test_reads_and_writes_do_not_wait_for_each_other(run, busy, method, message, waits_behind):
    async def scenario(world):
        prefix = keyspaces.path_prefix(1, 1)
        world.start(b"first", path=prefix + busy)
        world.start(message, path=prefix + method)
        assert (message in world.sent) == (busy != waits_behind)
        world.sent[b"first"][0](0, "", b"")
        assert message in world.sent

    run(scenario)


def test_stream_pauses_after_a_slice_until_its_turn(run):
    async def scenario(world):
        log = []
        stream = SimpleNamespace(pause_reading=lambda: log.append("pause"), resume_reading=lambda: log.append("resume"))

        def on_message(message):
            world.time += 0.6 * SLICE_S
            log.append(message)

        for message in (b"1", b"2"):
            world.share.deliver(stream, on_message, message)
        assert log == [b"1", b"2", "pause"]
        world.soon.pop()()
        assert log[3:] == ["resume"]

    run(scenario)


@pytest.mark.parametrize(
    ("turns_s", "is_lock", "is_sent"),
    [
        ((0.2, 0.4), True, True),
        ((0.2, 0.4, 0.6), True, False),
        ((0.2, 0.4, 0.6), False, True),
        ((0.6,), True, True),  # a pause
    ],
)
def test_lock_attempt_that_has_waited_for_half_of_its_timeout_is_rejected(run, turns_s, is_lock, is_sent):
    txn = next(protocol.lock(b"name", 1)) if is_lock else TxnRequest(success=[{"request_put": {"key": b"k"}}])
    message = txn.SerializeToString()

    async def scenario(world):
        for _ in range(1 + len(turns_s)):
            world.start(message, 1, methods.TXN)
        for turn_s in turns_s:
            world.time = turn_s
            world.sent.pop(message)[0](0, "", b"")
        assert (message in world.sent, len(world.rejections)) == (is_sent, not is_sent)

    run(scenario)
