"""Failover when no endpoint passes a linearizable read of the default keyspace."""

import asyncio

import pytest

from kvorum import errors
from kvorum.client.transport import health
from kvorum.methods import RANGE
from kvorum.pb.rpc_pb2 import RangeRequest
from tests.proxy.fake_member import Told, until, with_members

READ = RangeRequest(key=b"k", serializable=True).SerializeToString()


@pytest.fixture(autouse=True)
def fast_probes(monkeypatch):
    for name, value in {"INTERVAL_S": 0.02, "TIMEOUT_S": 0.3, "ANSWER_S": 0.3, "SILENCE_S": 0, "LOOK_S": 0.02}.items():
        monkeypatch.setattr(health, name, value)


def behave(member, *, quorum=True, rejection=None):
    def act(connection, stream_id, path, message):
        if not quorum and not RangeRequest.FromString(message).serializable:
            member.hold(connection, stream_id, path, message)
        elif rejection is not None:
            connection.fail(stream_id, *rejection)
        else:
            member.reply(connection, stream_id, path, message)

    member.act = act


def detector(upstream):
    detector = health.FailureDetector(upstream)
    detector.__enter__()
    return detector


both = pytest.mark.parametrize("start", [health.HealthProber, detector], ids=["proxy", "client"])


@both
@pytest.mark.parametrize("rejection", [errors.IS_RETIRED, errors.IS_REPLICA], ids=["retired", "replica"])
@pytest.mark.parametrize("is_hung", [True, False], ids=["hung", "partitioned"])
def test_failed_member_is_left_although_the_default_keyspace_is_inactive(start, rejection, is_hung):
    @with_members(2)
    async def check(upstream, one, other):
        behave(one, quorum=False, rejection=rejection)
        behave(other, rejection=rejection)
        if is_hung:
            one.act = one.hold
        probes = start(upstream)
        async with asyncio.timeout(10):
            await until(lambda: upstream.endpoints.current == other.endpoint)
        probes.close()

    check()


@both
def test_serializable_read_moves_to_the_only_member_that_responds(start):
    @with_members(3)
    async def check(upstream, one, other, third):
        one.act, other.act = one.hold, other.hold
        behave(third, quorum=False)
        told, probes = Told(), start(upstream)
        upstream.call(RANGE, READ, told, None, 10)
        assert await told.answer == (0, "", third.address.encode() + b" " + READ)
        probes.close()

    check()


@both
def test_member_without_quorum_is_preferred_to_a_standby(start):
    @with_members(3)
    async def check(upstream, one, standby, third):
        one.act = one.hold
        behave(standby, rejection=errors.IS_REPLICA)
        behave(third, quorum=False)
        probes = start(upstream)
        async with asyncio.timeout(10):
            await until(lambda: upstream.endpoints.current == third.endpoint)
        probes.close()

    check()
