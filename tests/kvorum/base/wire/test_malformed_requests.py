"""RFC 9113, section 8.1.1: a wrong content-length or invalid trailers reset the stream, whatever serves it."""

import pytest

from kvorum.base.wire.http2 import frames
from kvorum.base.wire.http2.frames import ErrorCode
from tests.kvorum.base.wire.peer import ServerPeer, data, message, request_fields, reset

BODY = message(b"hello")
HTTP = [(b":method", b"POST"), (b":scheme", b"https"), (b":path", b"/x"), (b":authority", b"a")]


class Site:
    def __init__(self, responds_early):
        self.responds_early = responds_early
        self.delivered = []

    def handle(self, exchange):
        if self.responds_early:
            exchange.respond(404, [], b"")
        else:
            exchange.stream_body(lambda _: None, lambda: self.delivered.append("end"))


@pytest.fixture(params=["gRPC", "HTTP", "HTTP with an early response", "HTTP without a handler"])
def server(request):
    """(peer, request headers, the requests that reached a handler completely)."""
    site = Site("early" in request.param)
    peer = ServerPeer(unary={"/t.S/Echo": lambda *_: site.delivered.append("end")}).started()
    peer.shared.http = None if "without" in request.param else site
    return peer, request_fields() if request.param == "gRPC" else HTTP, site.delivered


@pytest.mark.parametrize(
    ("length", "rest"),
    [
        (b"9", lambda peer: data(1, BODY, end=True)),
        (b"11", lambda peer: data(1, BODY, end=True)),
        (b"9", lambda peer: data(1, BODY[:5]) + data(1, BODY[5:])),
        (b"11", lambda peer: data(1, BODY) + peer.headers(1, [(b"a", b"b")], end=True)),
        (b"-1", lambda peer: b""),
        (b"10", lambda peer: data(1, BODY) + peer.headers(1, [(b":method", b"POST")], end=True)),
        (b"10", lambda peer: data(1, BODY) + peer.headers(1, [(b"a", b"b")])),
    ],
    ids=["longer", "shorter", "longer in parts", "shorter with trailers", "negative", "pseudo-header", "no END_STREAM"],
)
def test_wrong_content_length_or_bad_trailers_reset_the_stream_undelivered(server, length, rest):
    peer, fields, delivered = server
    output = peer.feed(peer.headers(1, [*fields, (b"content-length", length)]), rest(peer))
    assert reset([frame for frame in output if frame.kind == frames.RST_STREAM], 1) is ErrorCode.PROTOCOL_ERROR
    assert not delivered and not peer.core.streams and not peer.core._bodies.remaining_bytes


def test_content_length_without_a_body_is_reset(server):
    peer, fields, _ = server
    output = peer.feed(peer.headers(1, [*fields, (b"content-length", b"1")], end=True))
    assert reset(output, 1) is ErrorCode.PROTOCOL_ERROR


def test_matching_content_length_is_accepted(server):
    peer, fields, _ = server
    output = peer.feed(peer.headers(1, [*fields, (b"content-length", b"10")]), data(1, BODY, end=True))
    assert frames.RST_STREAM not in [frame.kind for frame in output] and not peer.core._bodies.remaining_bytes


def test_large_request_body_after_an_early_response_is_stopped_by_reset():
    peer = ServerPeer().started()
    peer.feed(peer.headers(1, HTTP))
    assert reset(peer.feed(*[data(1, bytes(16_384))] * 3), 1) is ErrorCode.NO_ERROR
