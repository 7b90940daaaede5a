"""Calls through an upstream to fake members that start and stop."""

import asyncio

import pytest

from kvorum import errors
from kvorum.base.protocol.methods import PUT, RANGE, WATCH
from kvorum.base.upstream import upstream as upstream_module
from kvorum.base.upstream.endpoints import Endpoint
from kvorum.base.upstream.health import is_healthy_status
from kvorum.base.upstream.prober import HealthProber
from kvorum.base.upstream.upstream import Upstream, encode_metadata
from kvorum.errors import Code
from tests.proxy.fake_member import FakeMember, StreamResult, UnaryResult, abort_connection, call_upstream, with_members
from tests.virtual_time import clock
from tests.waiting import poll_until


@with_members(2)
async def test_all_calls_go_to_current_endpoint(upstream: Upstream, first: FakeMember, second: FakeMember) -> None:
    for _ in range(3):
        assert await call_upstream(upstream, RANGE) == (0, first.address.encode() + b" x")
    assert not second.calls


@with_members(1)
async def test_metadata_and_deadline_reach_the_member(upstream: Upstream, first: FakeMember) -> None:
    result = UnaryResult()
    upstream.call(RANGE, b"", result, encode_metadata({"token": "abc"}), 20.0)
    await result.future
    assert first.heads[-1].metadata == {"token": ("abc",)}
    timeout_s = first.heads[-1].timeout_s
    assert timeout_s is not None and 15.0 < timeout_s < 20.01  # it is rounded up


@with_members(2)
async def test_unsent_reads_and_writes_fail_over_to_next_endpoint(
    upstream: Upstream, first: FakeMember, second: FakeMember
) -> None:
    changes: list[Endpoint] = []
    upstream.add_change_listener(lambda: changes.append(upstream.endpoints.current))
    await first.stop()
    assert (await call_upstream(upstream, PUT))[0] == 0
    assert (await call_upstream(upstream, RANGE))[0] == 0
    assert second.calls == [PUT, RANGE]
    assert changes == [second.endpoint]
    assert upstream.endpoint_changes == 1


@with_members(1)
async def test_single_endpoint_serves_again_after_restart(upstream: Upstream, first: FakeMember) -> None:
    assert await call_upstream(upstream, RANGE) == (0, first.address.encode() + b" x")
    assert upstream.serving
    await first.stop()
    await poll_until(lambda: not upstream.connected)
    assert not upstream.serving
    await first.start()
    assert await call_upstream(upstream, RANGE) == (0, first.address.encode() + b" x")
    assert upstream.serving


@with_members(2)
async def test_in_flight_read_is_retried_when_member_is_lost(
    upstream: Upstream, first: FakeMember, second: FakeMember
) -> None:
    first.on_call = lambda call, path, message: abort_connection(call.connection)
    assert await call_upstream(upstream, RANGE) == (0, second.address.encode() + b" x")
    assert first.calls == [RANGE]


@with_members(2)
async def test_in_flight_write_is_not_retried_when_member_is_lost(
    upstream: Upstream, first: FakeMember, second: FakeMember
) -> None:
    first.on_call = lambda call, path, message: abort_connection(call.connection)
    assert (await call_upstream(upstream, PUT))[0] == Code.UNAVAILABLE
    assert second.calls == []
    assert (await call_upstream(upstream, PUT))[0] == 0
    assert second.calls == [PUT]


@with_members(3)
async def test_read_failing_with_no_leader_tries_each_endpoint_once(
    upstream: Upstream, first: FakeMember, second: FakeMember, third: FakeMember
) -> None:
    for member in (first, second, third):
        member.on_call = member.no_leader
    assert await call_upstream(upstream, RANGE) == (Code.UNAVAILABLE, errors.NO_LEADER.message.encode())
    assert (first.calls, second.calls, third.calls) == ([RANGE], [RANGE], [RANGE])
    third.on_call = third.reply
    assert await call_upstream(upstream, RANGE) == (0, third.address.encode() + b" x")
    assert upstream.endpoints.current == first.endpoint, "a single response does not switch the endpoint"


@with_members(2)
async def test_write_failing_with_no_leader_is_not_retried(
    upstream: Upstream, first: FakeMember, second: FakeMember
) -> None:
    first.on_call = first.no_leader
    assert await call_upstream(upstream, PUT) == (Code.UNAVAILABLE, errors.NO_LEADER.message.encode())
    assert not second.calls


@with_members(2)
async def test_calls_wait_while_no_endpoint_is_reachable(
    upstream: Upstream, first: FakeMember, second: FakeMember
) -> None:
    await first.stop()
    await second.stop()
    waiting = [asyncio.ensure_future(call_upstream(upstream, path)) for path in (PUT, RANGE)]
    await poll_until(lambda: upstream.endpoint_changes >= 4)
    assert not any(call.done() for call in waiting)
    await second.start()
    assert [code for code, _ in await asyncio.gather(*waiting)] == [0, 0]


@with_members(1)
async def test_call_waiting_for_endpoint_fails_at_its_deadline(upstream: Upstream, first: FakeMember) -> None:
    await first.stop()
    assert (await call_upstream(upstream, PUT, timeout_s=0.05))[0] == Code.DEADLINE_EXCEEDED


def test_call_without_deadline_waits_for_endpoint_up_to_default_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(upstream_module, "RETRY_TIMEOUT_S", 0.1)

    @with_members(1)
    async def check(upstream: Upstream, first: FakeMember) -> None:
        await first.stop()
        code, text = await call_upstream(upstream, PUT)
        assert code == Code.UNAVAILABLE
        assert text.startswith(b"connection error")

    check()


@with_members(2)
async def test_stream_fails_with_its_member_and_next_stream_uses_another(
    upstream: Upstream, first: FakeMember, second: FakeMember
) -> None:
    stream_result = StreamResult()
    upstream.open(WATCH, stream_result).send(b"create")
    await poll_until(lambda: bool(first.streams))
    await first.stop()
    assert (await stream_result.end)[0] == Code.UNAVAILABLE
    upstream.open(WATCH, StreamResult()).send(b"create")
    await poll_until(lambda: bool(second.streams))


def test_removed_endpoint_finishes_unary_calls_and_closes_streams() -> None:
    @with_members(2)
    async def check(upstream: Upstream, first: FakeMember, second: FakeMember) -> None:
        first.on_call = first.hold
        stream_result, result = StreamResult(), UnaryResult()
        upstream.open(WATCH, stream_result).send(b"create")
        upstream.call(PUT, b"x", result)
        await poll_until(lambda: bool(first.streams) and bool(first.held_calls))
        upstream.replace([second.endpoint])
        assert await call_upstream(upstream, RANGE) == (0, second.address.encode() + b" x")
        held = first.held_calls[0]
        held.reply(b"done")
        assert await result.future == (0, "", b"done"), "calls in flight may finish"
        clock.advance(upstream_module.RETIRE_GRACE_S)
        assert (await stream_result.end)[0] == Code.UNAVAILABLE, "streams begin again elsewhere"

    check()


def test_health_probe_switches_away_from_leaderless_member(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvorum.base.upstream.prober.TICK_S", 0.02)

    @with_members(2)
    async def check(upstream: Upstream, first: FakeMember, second: FakeMember) -> None:
        first.on_call = first.no_leader
        stream_result = StreamResult()
        upstream.open(WATCH, stream_result).send(b"create")
        await poll_until(lambda: bool(first.streams))
        probes = HealthProber(upstream)
        await poll_until(lambda: upstream.endpoints.current == second.endpoint)
        assert (await stream_result.end)[0] == Code.UNAVAILABLE, "its streams begin again where they are served"
        probes.close()

    check()


@pytest.mark.parametrize(
    ("status", "is_serving"),
    [
        ((0, ""), True),
        (errors.USER_EMPTY, True),
        (errors.PERMISSION_DENIED, True),
        (errors.NO_LEADER, False),
        (errors.NOT_SUPPORTED_FOR_LEARNER, False),
        ((Code.DEADLINE_EXCEEDED, "context deadline exceeded"), False),
    ],
)
def test_probe_status_is_classified_as_serving_or_not(status: tuple[int, str], is_serving: bool) -> None:
    assert is_healthy_status(*status) == is_serving


@pytest.mark.slow
def test_endpoint_is_not_switched_when_no_member_is_healthy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvorum.base.upstream.prober.TICK_S", 0.02)

    @with_members(2)
    async def check(upstream: Upstream, first: FakeMember, second: FakeMember) -> None:
        first.on_call = first.no_leader
        second.on_call = second.no_leader
        probes = HealthProber(upstream)
        await poll_until(lambda: len(second.calls) >= 25)
        assert upstream.endpoints.current == first.endpoint
        probes.close()

    check()


@with_members(2)
async def test_a_write_that_a_learner_rejects_goes_to_a_voter(
    upstream: Upstream, first: FakeMember, second: FakeMember
) -> None:
    first.on_call = lambda call, path, message: call.fail(*errors.NOT_SUPPORTED_FOR_LEARNER)
    assert await call_upstream(upstream, PUT) == (0, second.address.encode() + b" x")
    second.on_call = first.on_call
    assert (await call_upstream(upstream, PUT))[0] == errors.NOT_SUPPORTED_FOR_LEARNER.code


WAITING = (Code.UNAVAILABLE, f"{errors.MEMBER_WAITING}it has no data")


@with_members(2)
async def test_a_write_that_a_waiting_member_rejects_goes_to_another_one(
    upstream: Upstream, first: FakeMember, second: FakeMember
) -> None:
    first.on_call = lambda call, path, message: call.fail(*WAITING)
    for _ in range(2):
        assert await call_upstream(upstream, PUT) == (0, second.address.encode() + b" x")
    assert first.calls == [PUT]
    second.on_call = first.on_call
    assert (await call_upstream(upstream, PUT))[0] == Code.UNAVAILABLE


@with_members(2)
async def test_a_stream_that_a_waiting_member_rejects_changes_the_endpoint(
    upstream: Upstream, first: FakeMember, second: FakeMember
) -> None:
    upstream.open(WATCH, StreamResult())
    await poll_until(lambda: first.streams)
    first.streams[0].end(*WAITING)
    await poll_until(lambda: upstream.endpoints.current == second.endpoint)
