"""A call whose stream the server refuses is retried."""

import pytest

from kvorum.base.wire.client import Channel, RpcError
from kvorum.base.wire.grpc.server_connection import ServerConnection
from kvorum.base.wire.limits import ServerLimits
from kvorum.errors import Code
from tests.kvorum.base.wire.serving import Serving, echo
from tests.virtual_time import run


def call(timeout_s: float) -> bytes:
    async def echo_once(port: int) -> bytes:
        channel = Channel(f"127.0.0.1:{port}")
        try:
            return await channel.unary("/t.S/Echo", b"hello", timeout_s=timeout_s)
        finally:
            await channel.close()

    with Serving(unary={"/t.S/Echo": echo}, limits=ServerLimits(streams_hard_limit=0)) as serving:
        return run(lambda: echo_once(serving.port))


def test_refused_stream_is_retried_until_the_server_has_capacity(monkeypatch: pytest.MonkeyPatch) -> None:
    refuse = ServerConnection._reject_stream

    def refuse_four(connection: ServerConnection, stream_id: int) -> None:
        refuse(connection, stream_id)
        connection.shared.max_streams = int(stream_id >= 7)

    monkeypatch.setattr(ServerConnection, "_reject_stream", refuse_four)
    assert call(20) == b"hello"


def test_refused_stream_is_retried_until_the_call_deadline() -> None:
    with pytest.raises(RpcError) as raised:
        call(0.1)
    assert raised.value.code == Code.DEADLINE_EXCEEDED
