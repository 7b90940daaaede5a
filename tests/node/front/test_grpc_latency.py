"""--metrics=extensive: calls are timed, and nothing else changes for their handlers."""

from typing import Any

from kvorum.base.wire.peer import Peer
from kvorum.node.front.grpc_latency import GrpcLatency
from tests.fakes import Head, Responses


class Client(Responses):
    peer = Peer("192.0.2.1:4711", "alice", is_grpc=True)


def test_timed_call_records_latency_and_preserves_peer_certificate_name() -> None:
    """A15: the certificate may be the user's only identity."""
    now = [10.0]
    seen: list[Any] = []

    def handler(call, _head: object, message: bytes) -> None:
        seen.append((call.peer.address, call.peer.auth_name))
        now[0] += 0.5
        call.reply(message)

    times = GrpcLatency(lambda: now[0])
    client = Client()
    times.timed({"/a.B/C": handler})["/a.B/C"](client(7), Head(), b"m")
    assert seen == [("192.0.2.1:4711", "alice")]
    assert client.responses == [(7, b"m")]
    metrics: Any = times.metrics()["grpc_server_handling_seconds"]
    ((labels, histogram),) = metrics
    assert labels[0] == "C"
    assert (histogram["sum"], histogram["count"]) == (0.5, 1)
