"""When a proxy or client leaves a member, and when it stays."""

import asyncio
import contextlib
import gc
import itertools
import socket

import pytest

from kvorum import errors
from kvorum.base.protocol.methods import PUT, RANGE, WATCH
from kvorum.base.upstream import health, prober
from kvorum.base.upstream.endpoints import Endpoint
from kvorum.base.wire.client import Channel
from kvorum.errors import Code
from kvorum.pb.rpc_pb2 import RangeRequest
from tests.gateway.backends import dropping_syns
from tests.proxy.fake_member import StreamResult, UnaryResult, call_upstream, with_members
from tests.waiting import poll_until

READ = RangeRequest(key=b"k", serializable=True).SerializeToString()
TICK_S = 0.02
NAME = Endpoint("members:2379", None)


@pytest.fixture(autouse=True)
def fast_probes(monkeypatch):
    monkeypatch.setattr(prober, "TICK_S", TICK_S)
    monkeypatch.setattr(prober, "TIMEOUT_S", 16 * TICK_S)
    for name, value in {
        "FAST_PROBE_TIMEOUT_S": 0.3,
        "UNRESPONSIVE_AFTER_S": 0,
        "CHECK_INTERVAL_S": 0.02,
    }.items():
        monkeypatch.setattr(health, name, value)


def script_member(member, *, quorum=True, rejection=None):
    def on_call(call, path, message):
        if not quorum and not RangeRequest.FromString(message).serializable:
            member.hold(call, path, message)
        elif rejection is not None:
            call.fail(*rejection)
        else:
            member.reply(call, path, message)

    member.on_call = on_call


def detector(upstream):
    detector = health.FailureDetector(upstream)
    detector.__enter__()
    return detector


for_proxy_and_client = pytest.mark.parametrize("start", [prober.HealthProber, detector], ids=["proxy", "client"])


@for_proxy_and_client
@pytest.mark.parametrize("rejection", [errors.IS_RETIRED, errors.IS_REPLICA], ids=["retired", "replica"])
@pytest.mark.parametrize("is_hung", [True, False], ids=["hung", "partitioned"])
def test_failed_member_is_left_although_the_default_keyspace_is_inactive(start, rejection, is_hung):
    @with_members(2)
    async def check(upstream, first, second):
        script_member(first, quorum=False, rejection=rejection)
        script_member(second, rejection=rejection)
        if is_hung:
            first.on_call = first.hold
        probes = start(upstream)
        await poll_until(lambda: upstream.endpoints.current == second.endpoint)
        probes.close()

    check()


@for_proxy_and_client
def test_serializable_read_moves_to_the_only_member_that_responds(start):
    @with_members(3)
    async def check(upstream, first, second, third):
        first.on_call, second.on_call = first.hold, second.hold
        script_member(third, quorum=False)
        result, probes = UnaryResult(), start(upstream)
        upstream.call(RANGE, READ, result, None, 10)
        assert await result.future == (0, "", third.address.encode() + b" " + READ)
        probes.close()

    check()


@for_proxy_and_client
def test_member_without_quorum_is_preferred_to_a_standby(start):
    @with_members(3)
    async def check(upstream, first, standby, third):
        first.on_call = first.hold
        script_member(standby, rejection=errors.IS_REPLICA)
        script_member(third, quorum=False)
        probes = start(upstream)
        await poll_until(lambda: upstream.endpoints.current == third.endpoint)
        probes.close()

    check()


def address_of(member):
    return "127.0.0.1", int(member.address.rpartition(":")[2])


def use_name(monkeypatch, upstream, results):
    async def resolve(_channel, _host, _port):
        return list(next(results))

    monkeypatch.setattr(Channel, "_resolve", resolve)
    upstream.replace([NAME])


def fail(member, fault):
    if fault == "without quorum":
        script_member(member, quorum=False)
    else:
        member.on_call = member.hold if fault == "hung" else member.no_leader


@contextlib.asynccontextmanager
async def probing(monkeypatch, upstream, first, second, layout):
    """The proxy uses the first member, and has a stream open there."""
    a, b = address_of(first), address_of(second)
    if layout != "endpoints":
        use_name(monkeypatch, upstream, itertools.cycle([[a, b]] if layout == "name" else [[a], [a], [b]]))
    stream = StreamResult()
    upstream.open(WATCH, stream).send(b"create")
    await poll_until(lambda: first.streams)
    with contextlib.closing(prober.HealthProber(upstream)) as probes:
        await asyncio.sleep(10 * TICK_S)
        yield probes, stream


for_layouts = pytest.mark.parametrize("layout", ["endpoints", "name", "load balancer"])
for_faults = pytest.mark.parametrize("fault", ["hung", "without quorum", "no leader"])


@for_layouts
@for_faults
def test_idle_proxy_leaves_a_failed_member_and_replays_no_write(monkeypatch, layout, fault):
    @with_members(2)
    async def check(upstream, first, second):
        async with probing(monkeypatch, upstream, first, second, layout) as (probes, stream):
            fail(first, fault)
            failed_at, write = upstream.now(), UnaryResult()
            upstream.call(PUT, b"", write)
            await poll_until(lambda: upstream.open_elsewhere(WATCH, StreamResult(), (), 1))
            assert not stream.end.done()
            assert (await stream.end)[0] == (await write.future)[0] == Code.UNAVAILABLE
            assert upstream.now() - failed_at < 11 * TICK_S
            assert second.streams and PUT not in second.calls
            assert await call_upstream(upstream, PUT) == (0, second.address.encode() + b" x")
            assert probes.is_ready and upstream.serving
            await poll_until(lambda: second._server.connections_open == 1)

    check()


@for_layouts
@pytest.mark.parametrize("load", ["late responses", "only events"])
def test_proxy_stays_with_a_busy_member(monkeypatch, layout, load):
    @with_members(2)
    async def check(upstream, first, second):
        async with probing(monkeypatch, upstream, first, second, layout) as (probes, stream):
            for step in range(12):
                if load == "only events":
                    first.on_call = first.hold
                    first.streams[0].send(b"event")
                else:
                    first.on_call = lambda *call, s=step: upstream.loop.call_later(s * TICK_S, first.reply, *call)
                await asyncio.sleep(3 * TICK_S)
                assert probes.is_ready
            assert not stream.end.done()

    check()


@pytest.mark.slow
@for_layouts
@for_faults
def test_proxy_stays_through_an_election_although_its_member_resumes_last(monkeypatch, layout, fault):
    @with_members(2)
    async def check(upstream, first, second):
        async with probing(monkeypatch, upstream, first, second, layout) as (probes, stream):
            fail(first, fault)
            fail(second, fault)
            await poll_until(lambda: not probes.is_ready)
            await asyncio.sleep(8 * TICK_S)
            second.on_call = second.reply
            await asyncio.sleep(TICK_S / 2)
            first.on_call = first.reply
            await asyncio.sleep(24 * TICK_S)
            assert probes.is_ready and not stream.end.done()

    check()


@pytest.mark.parametrize("fault", ["drops packets", "hung", "refuses"])
def test_second_address_of_a_name_is_reached(monkeypatch, fault):
    @with_members(1)
    async def check(upstream, member):
        with dropping_syns() as dropping, socket.create_server(("127.0.0.1", 0)) as hung, socket.socket() as closed:
            closed.bind(("127.0.0.1", 0))
            port = {"drops packets": dropping, "hung": hung.getsockname()[1], "refuses": closed.getsockname()[1]}[fault]
            use_name(monkeypatch, upstream, itertools.repeat([("127.0.0.1", port), address_of(member)]))
            assert (await call_upstream(upstream, PUT, timeout_s=0.1 if fault == "refuses" else 0.4))[0] == 0

    check()


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["no leader", "hung", "stopped", "hung process"])
def test_redialing_in_an_outage_leaves_no_reference_cycles(monkeypatch, fault):
    @with_members(2)
    async def check(upstream, first, second):
        async with probing(monkeypatch, upstream, first, second, "name"):
            with socket.create_server(("127.0.0.1", 0)) as hung:
                for member in (first, second):
                    await member.stop() if fault == "stopped" else fail(member, fault)
                if fault == "hung process":
                    use_name(monkeypatch, upstream, itertools.repeat([hung.getsockname()] * 2))
                gc.collect()
                gc.set_debug(gc.DEBUG_SAVEALL)
                try:
                    await asyncio.sleep(30 * TICK_S)
                    gc.collect()
                    assert not {type(item).__name__ for item in gc.garbage}
                finally:
                    gc.set_debug(0)
                    gc.garbage.clear()

    check()


@for_layouts
@pytest.mark.parametrize("load", ["slow upload", "stream limit"])
def test_proxy_stays_while_its_heartbeats_wait_for_its_own_calls_and_leaves_once_the_member_hangs(
    monkeypatch, layout, load
):
    @with_members(2)
    async def check(upstream, first, second):
        async with probing(monkeypatch, upstream, first, second, layout) as (probes, stream):
            channel = upstream.channel(upstream.endpoints.current)
            if load == "slow upload":
                first.on_call, channel.upload_state = first.hold, lambda: (upstream.now(), 1)
            else:
                channel._protocol.connection._max_calls = 1
            await asyncio.sleep(30 * TICK_S)
            assert probes.is_ready and not stream.end.done()
            first.on_call, channel.upload_state = first.hold, lambda: (0, 1)
            assert (await stream.end)[0] == Code.UNAVAILABLE

    check()


@with_members(1)
async def test_upload_state_counts_acknowledged_bytes(upstream, member):
    await call_upstream(upstream, PUT, bytes(100_000))
    acked_bytes, unsent_bytes = upstream.channel(member.endpoint).upload_state()
    assert (acked_bytes // 1000, unsent_bytes) == (100, 0)


@with_members(1)
async def test_proxy_that_reaches_only_a_standby_is_not_ready(upstream, standby):
    script_member(standby, rejection=errors.IS_REPLICA)
    with contextlib.closing(prober.HealthProber(upstream)) as probes:
        await poll_until(lambda: len(standby.calls) > 8)
        assert not probes.is_ready
        script_member(standby)
        await poll_until(lambda: probes.is_ready)
