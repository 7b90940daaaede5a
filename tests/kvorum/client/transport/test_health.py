"""Whether a member serves, and what those hear whose connection is left for another."""

import asyncio

import pytest

from kvorum import errors
from kvorum.client.transport.health import is_healthy_status
from kvorum.errors import Code
from kvorum.methods import WATCH
from kvorum.pb.rpc_pb2 import WatchCreateRequest, WatchRequest
from kvorum.wire.client import Channel, RpcError


@pytest.mark.parametrize(
    ("answer", "good"),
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
def test_what_an_answer_to_a_probe_says(answer, good):
    assert is_healthy_status(*answer) is good


def test_streams_hear_why_their_connection_is_left(server):
    async def scenario():
        channel = Channel(server.address)
        watch = channel.stream(WATCH)
        await watch.send(WatchRequest(create_request=WatchCreateRequest(key=b"a")).SerializeToString())
        await watch.read()
        channel.drop("the endpoint is unhealthy")
        with pytest.raises(RpcError) as ended:
            await watch.read()
        assert (ended.value.code, ended.value.text) == (Code.UNAVAILABLE, "the endpoint is unhealthy")
        await channel.close()

    asyncio.run(scenario())
