"""Calls and connections leave no reference cycles."""

import gc
from collections.abc import Iterator

import pytest

from kvorum.base.wire.grpc.calls import ClientStream, UnaryClientCall
from kvorum.base.wire.http2 import frames
from kvorum.base.wire.http2.hpack import encode_stateless
from tests.fakes import Replies, pool_on
from tests.kvorum.base.wire.peer import ClientPeer, ServerPeer, data, message, request_fields
from tests.kvorum.base.wire.serving import Echo


@pytest.fixture
def collector() -> Iterator[None]:
    gc.collect()
    gc.disable()
    gc.set_debug(gc.DEBUG_SAVEALL)
    yield
    gc.set_debug(0)
    gc.garbage.clear()
    gc.enable()


def garbage() -> list[str]:
    """The type names of the objects that only the cyclic collector could free."""
    gc.collect()
    return [type(leaked).__name__ for leaked in gc.garbage]


@pytest.mark.slow
@pytest.mark.usefixtures("collector")
def test_server_calls_and_connections_leave_no_reference_cycles() -> None:
    pool = pool_on()  # it lives as long as its process
    for _ in range(3):
        peer = ServerPeer(streams={"/t.S/Chat": Echo}, pool=pool).started()
        for number in range(50):
            at = 8 * number + 1
            peer.echo(at)
            fields = request_fields("/t.S/Chat", [(b"grpc-timeout", b"1S")])
            peer.feed(peer.headers(at + 2, fields), data(at + 2, message(b"x")), data(at + 2, b"", end=True))
            peer.feed(peer.headers(at + 4, fields), data(at + 4, message(b"x")[:3]), frames.rst_stream(at + 4, 8))
            peer.feed(peer.headers(at + 6, request_fields("/t.S/None")))
        peer.feed(peer.headers(1001, request_fields("/t.S/Chat")))
        peer.core.on_connection_lost("gone")
        peer.feed(b"more")
        peer.calls.clear()
    assert garbage() == []


@pytest.mark.usefixtures("collector")
def test_client_calls_and_connections_leave_no_reference_cycles() -> None:
    headers = encode_stateless([(b":status", b"200"), (b"content-type", b"application/grpc")])
    ok = encode_stateless([(b"grpc-status", b"0")])
    for _ in range(3):
        peer = ClientPeer().started()
        for number in range(50):
            at = 4 * number + 1
            done = UnaryClientCall("/t.S/Echo", (), None, b"?", lambda code, text, reply: None)
            peer.core.start(done, peer.now)
            peer.core.start(ClientStream("/t.S/Chat", (), None, Replies()), peer.now)
            for stream_id in (at, at + 2):
                peer.feed(
                    frames.frame(frames.HEADERS, 4, stream_id, headers),
                    data(stream_id, message(b"x")),
                    frames.frame(frames.HEADERS, 5, stream_id, ok),
                )
            assert not peer.core.streams
        peer.core.start(ClientStream("/t.S/Chat", (), None, Replies()), peer.now)
        peer.core.on_connection_lost("gone")
    assert garbage() == []
