"""Failover when no endpoint passes a linearizable read of the default keyspace."""

import pytest

from kvorum import errors
from kvorum.base.protocol.methods import RANGE
from kvorum.base.upstream import health
from kvorum.pb.rpc_pb2 import RangeRequest
from tests.proxy.fake_member import UnaryResult, with_members
from tests.waiting import poll_until

READ = RangeRequest(key=b"k", serializable=True).SerializeToString()


@pytest.fixture(autouse=True)
def fast_probes(monkeypatch):
    for name, value in {
        "INTERVAL_S": 0.02,
        "TIMEOUT_S": 0.3,
        "FAST_PROBE_TIMEOUT_S": 0.3,
        "UNRESPONSIVE_AFTER_S": 0,
        "CHECK_INTERVAL_S": 0.02,
    }.items():
        monkeypatch.setattr(health, name, value)


def script_member(member, *, quorum=True, rejection=None):
    def on_call(connection, stream_id, path, message):
        if not quorum and not RangeRequest.FromString(message).serializable:
            member.hold(connection, stream_id, path, message)
        elif rejection is not None:
            connection.fail(stream_id, *rejection)
        else:
            member.reply(connection, stream_id, path, message)

    member.on_call = on_call


def detector(upstream):
    detector = health.FailureDetector(upstream)
    detector.__enter__()
    return detector


for_proxy_and_client = pytest.mark.parametrize("start", [health.HealthProber, detector], ids=["proxy", "client"])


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
