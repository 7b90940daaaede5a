"""Calls that the proxy forwards: metadata, errors, flow control, cancellation and retries."""

import asyncio
import gc
import time

import pytest

from kvorum import errors
from kvorum.base.protocol.methods import LOCK, OBSERVE, PUT, RANGE, RANGE_STREAM
from kvorum.base.upstream.upstream import Upstream
from kvorum.base.wire.client import RpcError
from kvorum.errors import Code
from tests.proxy.fake_member import FakeMember, StreamResult, with_members
from tests.proxy.harness import ProxyFront, running_front
from tests.virtual_time import Uvloop
from tests.waiting import poll_until

CHUNK = b"x" * 64 * 1024
CHUNK_COUNT = 400


def remaining_s(timeout_s, started_at):
    """Rounded to microseconds: on virtual time a correct timeout equals this value, but for floating-point error."""
    return round(timeout_s - (time.monotonic() - started_at), 6)


@with_members(1)
async def test_known_metadata_and_deadline_are_forwarded_to_member(upstream: Upstream, member: FakeMember) -> None:
    async with running_front(upstream) as front:
        metadata = {
            "token": "t",
            "hasleader": "true",
            "client-api-version": "3.6.0",
            "x-other": "y",
            "authorization": "z",
        }
        started_at = time.monotonic()
        await front.channel.unary(RANGE, b"q", metadata, 20.0)
        earliest_s = remaining_s(20.0, started_at)
        forwarded = {name: (value,) for name, value in metadata.items() if name != "x-other"}
        assert member.heads[-1].metadata == forwarded
        assert earliest_s <= member.heads[-1].timeout_s <= 20.0, "neither an earlier deadline nor more time"
        await front.channel.unary(RANGE, b"q")
        assert member.heads[-1].metadata == {}, "the next caller on the connection is another"
        assert member.heads[-1].timeout_s is None


@pytest.mark.parametrize("lag_s", [-5.0, 5.0])
def test_forwarded_deadline_does_not_depend_on_the_event_loop_clock(monkeypatch, lag_s) -> None:
    """uvloop's clock lags by up to an iteration. The first call also waits for the connection to the member."""

    @with_members(1)
    async def forward(upstream: Upstream, member: FakeMember) -> None:
        async with running_front(upstream) as front:
            started_at = time.monotonic()
            await front.channel.unary(PUT, b"q", None, 20.0)
            assert remaining_s(20.0, started_at) <= member.heads[-1].timeout_s <= 20.0

    monkeypatch.setattr(Uvloop, "time", lambda _: time.monotonic() - lag_s)
    forward()


@with_members(1)
async def test_member_error_is_forwarded_unchanged(upstream: Upstream, member: FakeMember) -> None:
    member.on_call = lambda call, path, message: ignore(call.fail(99, "a text: \u00e4%"))
    async with running_front(upstream) as front:
        try:
            await front.channel.unary(PUT, b"q")
        except RpcError as error:
            assert (error.code, error.text) == (99, "a text: \u00e4%")
        else:
            raise AssertionError("no error")


@pytest.mark.slow
@with_members(1)
async def test_slow_stream_reader_does_not_block_other_calls(upstream: Upstream, member: FakeMember) -> None:
    async with running_front(upstream) as front:
        slow = StreamResult()
        call = front.channel.open(RANGE_STREAM, slow)
        call.pause_reading()
        call.send(b"all")
        call.half_close()
        await poll_until(lambda: bool(member.streams) and bool(member.recorders[0].messages))
        stream = member.streams[0]
        sent = 0

        def send_more() -> None:
            nonlocal sent
            while sent < CHUNK_COUNT and stream.writable:
                stream.send(CHUNK)
                sent += 1
            if sent == CHUNK_COUNT:
                stream.end()

        member.recorders[0].writable_hook = send_more
        send_more()
        for _ in range(20):
            assert await front.channel.unary(PUT, b"q") == member.address.encode() + b" q"
        assert sent < CHUNK_COUNT / 10, "unread data stays at the member"
        call.resume_reading()
        assert await slow.end == (0, "")
        assert slow.messages == [CHUNK] * CHUNK_COUNT


@with_members(1)
async def test_client_cancellation_is_propagated_to_member(upstream: Upstream, member: FakeMember) -> None:
    async with running_front(upstream) as front:
        waiting = StreamResult()
        call = front.channel.open(LOCK, waiting)
        call.send(b"name")
        call.half_close()
        await poll_until(lambda: bool(member.recorders) and member.recorders[0].messages == [b"name"])
        call.cancel()
        assert (await waiting.end)[0] == Code.CANCELLED
        await poll_until(lambda: member.recorders[0].cancelled is not None)
        assert not front.relays.open


@with_members(2)
async def test_unsent_stream_call_fails_over_to_next_member(
    upstream: Upstream, member: FakeMember, other_member: FakeMember
) -> None:
    async with running_front(upstream) as front:
        await member.stop()
        result = StreamResult()
        call = front.channel.open(LOCK, result)
        call.send(b"name")
        call.half_close()
        await poll_until(lambda: bool(other_member.recorders) and other_member.recorders[0].messages == [b"name"])
        other_member.streams[0].send(b"locked")
        other_member.streams[0].end()
        assert await result.end == (0, "")
        assert result.messages == [b"locked"]


@with_members(2)
async def test_stream_with_delivered_response_fails_when_its_member_stops(
    upstream: Upstream, member: FakeMember, other_member: FakeMember
) -> None:
    async with running_front(upstream) as front:
        result = StreamResult()
        call = front.channel.open(OBSERVE, result)
        call.send(b"name")
        call.half_close()
        await poll_until(lambda: bool(member.streams) and bool(member.recorders[0].messages))
        member.streams[0].send(b"leader")
        await poll_until(lambda: result.messages == [b"leader"])
        await member.stop()
        assert (await result.end)[0] == Code.UNAVAILABLE
        assert not other_member.streams


@with_members(2)
async def test_range_stream_is_retried_on_next_member_before_first_response(
    upstream: Upstream, member: FakeMember, other_member: FakeMember
) -> None:
    async with running_front(upstream) as front:
        result = StreamResult()
        call = front.channel.open(RANGE_STREAM, result)
        call.send(b"all")
        call.half_close()
        await poll_until(lambda: bool(member.streams) and bool(member.recorders[0].messages))
        await member.stop()
        await poll_until(lambda: bool(other_member.streams) and other_member.recorders[0].messages == [b"all"])
        other_member.streams[0].end()
        assert await result.end == (0, "")


@with_members(1)
async def test_relayed_call_requires_exactly_one_request_message(upstream: Upstream, member: FakeMember) -> None:
    async with running_front(upstream) as front:
        without_message = StreamResult()
        front.channel.open(LOCK, without_message).half_close()
        assert await without_message.end == (Code.INTERNAL, "grpc: no message in a unary request")
        with_two_messages = StreamResult()
        call = front.channel.open(LOCK, with_two_messages)
        call.send(b"1")
        call.send(b"2")
        assert await with_two_messages.end == (Code.INTERNAL, "grpc: more than one message in a unary request")
        assert not front.relays.open


@with_members(1)
async def test_shutdown_ends_observe_but_lets_range_stream_finish(upstream: Upstream, member: FakeMember) -> None:
    async with running_front(upstream) as front:
        endless, finite = StreamResult(), StreamResult()
        for path, result in ((OBSERVE, endless), (RANGE_STREAM, finite)):
            call = front.channel.open(path, result)
            call.send(b"q")
            call.half_close()
        await poll_until(lambda: len(member.streams) == 2)
        front.relays.stop(errors.STOPPED)
        assert await endless.end == tuple(errors.STOPPED)
        next(stream for stream in member.streams if stream.head.path == RANGE_STREAM).end()
        assert await finite.end == (0, "")


def ignore(_value: object) -> None:
    """Discards a value."""


@with_members(2)
async def test_forwarded_calls_create_no_cyclic_garbage(
    upstream: Upstream, member: FakeMember, other_member: FakeMember
) -> None:
    async def make_calls(front: ProxyFront) -> None:
        for path in (RANGE, PUT):
            await front.channel.unary(path, b"q", {"token": "t"}, 20.0)
        result = StreamResult()
        call = front.channel.open(RANGE_STREAM, result)
        call.send(b"all")
        call.half_close()
        await poll_until(lambda: bool(member.streams))
        member.streams.pop().end()
        await result.end
        cancelled = StreamResult()
        call = front.channel.open(LOCK, cancelled)
        call.send(b"name")
        await poll_until(lambda: bool(member.streams))
        member.streams.pop()
        call.cancel()
        await cancelled.end
        member.on_call = member.no_leader
        await front.channel.unary(RANGE, b"q")
        member.on_call = member.reply
        member.recorders.clear()

    async with running_front(upstream) as front:
        await make_calls(front)
        gc.collect()
        gc.disable()
        try:
            for _ in range(5):
                await make_calls(front)
            await asyncio.sleep(0.05)
            assert gc.collect() == 0
        finally:
            gc.enable()


@pytest.mark.slow
@with_members(1)
async def test_burst_of_abandoned_reads_is_cancelled_without_losing_the_connection(
    upstream: Upstream, member: FakeMember
) -> None:
    member.on_call = member.hold
    calls = [upstream.call(RANGE, b"", lambda *_: None) for _ in range(3000)]
    await poll_until(lambda: len(member.held_calls) == len(calls))
    connection = member.held_calls[0].connection
    for call in calls:
        call.abandon()
    await poll_until(lambda: not connection.streams)
    assert not connection.closed


@pytest.mark.parametrize("path", [LOCK, OBSERVE, RANGE_STREAM])
@pytest.mark.parametrize(
    "rejection", [(Code.UNAVAILABLE, f"{errors.MEMBER_WAITING}it has no data"), errors.NOT_SUPPORTED_FOR_LEARNER]
)
def test_relayed_call_that_a_member_cannot_serve_goes_to_another_one(path, rejection) -> None:
    @with_members(2)
    async def relay(upstream: Upstream, first: FakeMember, second: FakeMember) -> None:
        async with running_front(upstream) as front:
            result = StreamResult()
            call = front.channel.open(path, result)
            call.send(b"")
            call.half_close()
            await poll_until(lambda: first.streams)
            first.streams[0].end(*rejection)
            await poll_until(lambda: second.streams)
            second.streams[0].send(b"served")
            second.streams[0].end()
            assert await result.end == (0, "") and result.messages == [b"served"]

    relay()
