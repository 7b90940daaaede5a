"""A watch that does not fit in the pool of a member or proxy."""

import pytest

from kvorum.base.protocol import methods
from kvorum.base.wire.admission.accounts import CONNECTIONS, Charge
from kvorum.base.wire.admission.waiters import MAX_POLL_S
from kvorum.base.wire.grpc import codec
from kvorum.base.wire.grpc.interceptors import ObservedStream
from kvorum.base.wire.http2 import frames
from kvorum.pb.rpc_pb2 import WatchRequest, WatchResponse
from kvorum.proxy.watch.stream import WatchStream
from tests.kvorum.base.wire.peer import ServerPeer, data, message, request_fields
from tests.node.watch.assembly import World
from tests.proxy.watch.assembly import ProxyWorld


class Client:
    def __init__(self, kind):
        self.world = world = ProxyWorld() if kind == "proxy" else World()
        self.clock = world.member.clock if kind == "proxy" else world.clock
        self.pool = world.pools.memory if kind == "proxy" else world.fronts[0].service.deliveries.pool

        def open_stream(stream, head):
            if kind == "proxy":
                return WatchStream(world.hub, stream, (), None, None)
            return world.fronts[0].service.open(
                ObservedStream(stream, lambda *_: None) if kind == "traced" else stream, head
            )

        self.peer = ServerPeer(streams={methods.WATCH: open_stream}, pool=self.pool)
        self.peer.started({frames.IS_RELAY: int(kind == "relayed")})
        self.peer.feed(self.peer.headers(1, request_fields(methods.WATCH)))

    def send(self, **request):
        """Returns the kind and watch ID of each response."""
        output = self.peer.feed(data(1, message(WatchRequest(**request).SerializeToString())))
        self.clock.advance(MAX_POLL_S)
        self.world.run()
        payloads = [frame.payload for frame in output + self.peer.drain() if frame.kind == frames.DATA]
        responses = [WatchResponse.FromString(payload[codec.PREFIX_SIZE :]) for payload in payloads]
        return [("created" * item.created + "canceled" * item.canceled, item.watch_id) for item in responses]


@pytest.mark.parametrize("kind", ["member", "traced", "relayed", "proxy"])
def test_watch_waits_for_memory_while_its_stream_serves_cancellations_and_progress(kind):
    client = Client(kind)
    for watch_id in (1, 2):
        assert client.send(create_request={"key": b"k", "watch_id": watch_id}) == [("created", watch_id)]
    filler = Charge(client.pool.account, CONNECTIONS, int(0.96 * client.pool.ledger.max_bytes))
    assert client.send(create_request={"key": b"k", "watch_id": 3, "start_revision": 1}) == []
    assert client.send(create_request={"key": b"k", "watch_id": 4}) == []
    assert client.send(cancel_request={"watch_id": 4}) == []
    assert client.send(cancel_request={"watch_id": 1}) == [("canceled", 1)]
    assert client.send(progress_request={}) == [("", -1)]
    filler.resize(0)
    assert client.send() == [("created", 3), ("created", 4), ("canceled", 4)]
    filler.resize(client.pool.ledger.max_bytes)
    client.send(create_request={"key": b"k"})
    client.peer.core.on_connection_lost("closed")
    assert client.peer.account.size_bytes == 0 and not client.pool.waiters


def test_leak_on_one_stream_of_a_proxy_does_not_stop_its_other_streams(monkeypatch):
    client = Client("relayed")
    _filler = Charge(client.pool.account, CONNECTIONS, int(0.75 * client.pool.ledger.max_bytes))
    monkeypatch.setattr("kvorum.base.wire.admission.watches.WATCH_BYTES", client.pool.ledger.max_bytes // 100)
    assert 0 < sum(len(client.send(create_request={"key": b"%d" % number})) for number in range(20)) < 10
    request = message(WatchRequest(create_request={"key": b"k"}).SerializeToString())
    output = client.peer.feed(client.peer.headers(3, request_fields(methods.WATCH)), data(3, request))
    client.world.run()
    assert any(frame.kind == frames.DATA and frame.stream_id == 3 for frame in output + client.peer.drain())
