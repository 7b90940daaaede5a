"""Endpoint health probes, and the error that streams get when their connection is dropped."""

import asyncio

import pytest

from kvorum import errors
from kvorum.base.protocol.methods import WATCH
from kvorum.base.upstream.health import is_healthy_status
from kvorum.base.wire.client import Channel, RpcError
from kvorum.errors import Code
from kvorum.pb.rpc_pb2 import WatchCreateRequest, WatchRequest

pytestmark = [pytest.mark.live, pytest.mark.slow]


@pytest.mark.parametrize(
    ("status", "is_healthy"),
    [
        ((0, ""), True),
        (errors.PERMISSION_DENIED, True),
        (errors.LEADER_CHANGED, True),
        (errors.NO_LEADER, False),
        (errors.NOT_SUPPORTED_FOR_LEARNER, False),
        ((Code.UNAVAILABLE, "connection closed by the server"), False),
        ((Code.DEADLINE_EXCEEDED, "context deadline exceeded"), False),
    ],
)
def test_health_probe_status_is_classified_as_healthy_or_unhealthy(status, is_healthy):
    assert is_healthy_status(*status) is is_healthy


def test_dropped_connection_fails_its_streams_with_the_reason(server):
    async def scenario():
        channel = Channel(server.address)
        watch = channel.stream(WATCH)
        await watch.send(WatchRequest(create_request=WatchCreateRequest(key=b"a")).SerializeToString())
        await watch.read()
        channel.drop("the endpoint is unhealthy")
        with pytest.raises(RpcError) as raised:
            await watch.read()
        assert (raised.value.code, raised.value.text) == (Code.UNAVAILABLE, "the endpoint is unhealthy")
        await channel.close()

    asyncio.run(scenario())
