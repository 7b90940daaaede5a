"""Retired connections, whose clients must move their streams, and quiet ones, which are rarely ticked."""

import socket
import time

import pytest

from kvorum.base.protocol.methods import SNAPSHOT, WATCH
from kvorum.base.wire.grpc.server_connection import RETIRE_GRACE_S
from kvorum.base.wire.http2 import frames
from kvorum.base.wire.http2.keepalive import QUIET_TICK_S
from kvorum.base.wire.limits import ServerLimits
from kvorum.errors import Code
from tests.kvorum.base.wire.peer import Frame, ServerPeer, request_fields
from tests.kvorum.base.wire.serving import Echo, Serving
from tests.waiting import DEADLINE_S


def watching(limits: ServerLimits | None = None) -> ServerPeer:
    """A client with a watch on stream 1. Its unary calls get no response by themselves."""
    unary = {"/t.S/Echo": lambda *_: None}
    peer = ServerPeer(unary=unary, streams={WATCH: Echo, SNAPSHOT: Echo}, limits=limits).started()
    peer.feed(peer.headers(1, request_fields(WATCH)))
    return peer


def tick(peer: ServerPeer, after_s: float = 1.0) -> list[Frame]:
    peer.now += after_s
    peer.core.tick(peer.now)
    return peer.drain()


def retire(peer: ServerPeer) -> list[Frame]:
    """Returns the frames that follow the final GOAWAY."""
    peer.core.keepalive.retire_at = peer.now + 1
    first, ping = tick(peer)
    final, *others = peer.feed(frames.ping(ping.payload, ack=True))
    assert first.kind == final.kind == frames.GOAWAY
    return others


def test_watch_of_a_retired_connection_fails_with_unavailable_after_the_goaway() -> None:
    peer = watching()
    trailers, _ = retire(peer)
    assert peer.status(trailers) == (Code.UNAVAILABLE, "the server is closing this connection")
    assert peer.core.drained


def test_watch_of_a_retired_connection_is_closed_after_its_unary_calls() -> None:
    peer = watching()
    peer.feed(peer.request(3))
    assert retire(peer) == tick(peer) == []
    peer.calls[3].reply(b"done")
    assert [frame.stream_id for frame in tick(peer) if frame.flags & frames.END_STREAM] == [3, 1]
    assert peer.core.drained


def test_snapshot_outlives_the_grace_period_of_a_retired_connection() -> None:
    peer = watching()
    peer.feed(peer.headers(3, request_fields(SNAPSHOT)))
    assert retire(peer) == []
    assert {frame.stream_id for frame in tick(peer, RETIRE_GRACE_S)} == {1}
    assert list(peer.core.streams) == [3]


def test_slow_client_of_a_retired_connection_gets_all_of_its_last_response() -> None:
    reply = bytes(900_000) + b"end"
    unary = {"/t.S/Echo": lambda call, *_: call.reply(reply)}
    with Serving(unary=unary) as serving, socket.create_connection(("127.0.0.1", serving.port), DEADLINE_S) as sock:
        sock.sendall(frames.PREFACE + frames.frame(frames.SETTINGS, 0, 0, b"\0\4" + (1 << 30).to_bytes(4)))
        serving.wait(lambda: bool(serving.server._grpc_protocols()))
        (protocol,) = serving.call(serving.server._grpc_protocols)
        protocol._transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 16)
        sock.sendall(frames.window_update(0, 1 << 30) + ServerPeer().request(1))
        serving.wait(lambda: serving.server.bytes_sent > len(reply))

        def retire_and_wait() -> None:
            protocol.retire()
            for after_s in (1, 10):
                protocol.tick(time.monotonic() + after_s)

        serving.call(retire_and_wait)
        received = b"".join(iter(lambda: sock.recv(1 << 20), b""))
        assert len(received) > len(reply)
        assert b"\0end" in received


@pytest.mark.parametrize(
    ("limits", "age_s", "quiet_s"),
    [
        (ServerLimits(), 1000, QUIET_TICK_S),
        (ServerLimits(), 12, 10),
        (ServerLimits(keepalive_interval_s=7), 1000, 5),
        (ServerLimits(idle_timeout_s=60), 1000, 0),
    ],
)
def test_connection_without_new_calls_is_quiet_until_its_next_timeout(
    limits: ServerLimits, age_s: float, quiet_s: float
) -> None:
    peer = watching(limits)
    peer.core.keepalive.retire_at = peer.now + age_s
    tick(peer)
    assert peer.core.quiet_until(peer.now) == peer.now
    tick(peer)
    assert peer.core.quiet_until(peer.now) == peer.now + quiet_s
    peer.feed(peer.request(3))
    tick(peer)
    assert peer.core.quiet_until(peer.now) == peer.now
