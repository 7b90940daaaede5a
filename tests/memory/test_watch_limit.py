"""A watch that exceeds a member's share for connections."""

import pytest

from kvorum import errors
from kvorum.base.protocol import methods
from kvorum.base.runtime.memory import shares
from kvorum.base.wire.grpc import codec
from kvorum.base.wire.grpc.interceptors import ObservedStream
from kvorum.base.wire.http2 import frames
from kvorum.pb.rpc_pb2 import WatchRequest, WatchResponse
from tests.kvorum.base.wire.peer import ServerPeer, data, message, request_fields
from tests.node.watch.assembly import World


@pytest.mark.parametrize("is_traced", [False, True])
@pytest.mark.parametrize("is_proxy", [False, True])
def test_rejected_watch_closes_a_clients_stream_but_not_the_shared_one_of_a_proxy(is_proxy, is_traced, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(shares, "connections", 0)
        world = World()

    def open_stream(stream, head):
        return world.fronts[0].service.open(ObservedStream(stream, lambda *_: None) if is_traced else stream, head)

    peer = ServerPeer(streams={methods.WATCH: open_stream}).started({frames.IS_RELAY: int(is_proxy)})
    create = WatchRequest(create_request={"key": b"k", "start_revision": 1}).SerializeToString()
    output = peer.feed(peer.headers(1, request_fields(methods.WATCH)), data(1, message(create)))
    world.run()
    output += peer.drain()
    if is_proxy:
        assert 1 in peer.core.streams
        response = WatchResponse.FromString(output[-1].payload[codec.PREFIX_SIZE :])
        assert response.canceled and response.cancel_reason == errors.NO_MEMORY_FOR_STREAM.message
    else:
        assert peer.status(next(f for f in output if f.kind == frames.HEADERS)) == errors.NO_MEMORY_FOR_STREAM
