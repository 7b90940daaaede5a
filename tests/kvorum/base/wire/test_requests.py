"""Requests that the server rejects before any handler runs, with grpc-go's error texts, and the accepted sizes and
encodings."""

import gzip

import pytest

from kvorum.base.wire.grpc import codec
from kvorum.base.wire.http2 import frames
from kvorum.base.wire.http2.frames import ErrorCode
from kvorum.base.wire.limits import ServerLimits
from tests.kvorum.base.wire.peer import Fields, ServerPeer, data, message, request_fields
from tests.kvorum.base.wire.serving import echo


def rejection_for(fields: Fields, *, end: bool = False) -> dict[bytes, bytes]:
    """Sends request headers that get rejected, and returns the trailers-only response."""
    peer = ServerPeer(unary={"/t.S/Echo": echo}).started()
    response = peer.feed(peer.headers(1, fields, end=end))
    if not end and len(response) == 1 and (b"content-type", b"application/grpc") not in fields:
        peer.core.tick(peer.now)  # until then, the rest of a plain HTTP request is read
        response += peer.drain()
    expected = [frames.HEADERS] if end else [frames.HEADERS, frames.RST_STREAM]
    assert [frame.kind for frame in response] == expected
    assert response[0].flags & frames.END_STREAM
    if not end:
        assert response[1].number == ErrorCode.NO_ERROR
        # The body that follows is ignored without an error.
        assert peer.feed(data(1, message(b"x")), data(1, b"", end=True)) == []
    assert peer.echo(3) == b"hello"
    return peer.fields(response[0])


def fields_with(name: bytes, value: bytes | None) -> Fields:
    fields = [field for field in request_fields() if field[0] != name]
    if value is None:
        return fields
    return [(name, value), *fields] if name.startswith(b":") else [*fields, (name, value)]


@pytest.mark.parametrize("end", [False, True])
@pytest.mark.parametrize(
    ("fields", "status", "code", "text"),
    [
        (fields_with(b"content-type", None), 415, 3, 'invalid gRPC request content-type ""'),
        (
            fields_with(b"content-type", b"application/json"),
            415,
            3,
            'invalid gRPC request content-type "application/json"',
        ),
        (
            fields_with(b"content-type", b"application/grpcx"),
            415,
            3,
            'invalid gRPC request content-type "application/grpcx"',
        ),
        (fields_with(b":method", b"GET"), 405, 13, 'Received a HEADERS frame with :method "GET" which should be POST'),
        (fields_with(b"grpc-timeout", b"1x"), 400, 13, 'malformed grpc-timeout: "1x"'),
        (fields_with(b"a-bin", b"?"), 400, 13, "malformed binary metadata in header 'a-bin'"),
        (
            fields_with(b"grpc-encoding", b"zstd"),
            200,
            12,
            'grpc: Decompressor is not installed for grpc-encoding "zstd"',
        ),
        (fields_with(b":path", b"/t.S/None"), 200, 12, "unknown method None for service t.S"),
        (fields_with(b":path", b"/t.X/Echo"), 200, 12, "unknown service t.X"),
        (
            fields_with(b":path", b"/grpc.reflection.v1.ServerReflection/X"),
            200,
            12,
            "unknown service grpc.reflection.v1.ServerReflection",
        ),
        (fields_with(b":path", b"/none"), 200, 12, 'malformed method name: "/none"'),
    ],
)
def test_invalid_request_headers_are_rejected_with_grpc_go_status_and_text(
    fields: Fields, status: int, code: int, text: str, end: bool
) -> None:
    response = rejection_for(fields, end=end)
    assert response[b":status"] == b"%d" % status
    assert response[b"grpc-status"] == b"%d" % code
    assert response[b"grpc-message"].decode() == text
    assert response[b"content-type"] == b"application/grpc"
    assert (b"grpc-accept-encoding" in response) == ("Decompressor" in text)


@pytest.mark.parametrize("content_type", [b"application/grpc", b"application/grpc+proto", b"application/grpc;x=y"])
def test_grpc_content_type_variants_are_accepted(content_type: bytes) -> None:
    peer = ServerPeer().started()
    fields = fields_with(b"content-type", content_type)
    assert len(peer.feed(peer.headers(1, fields), data(1, message(b""), end=True))) == 3


@pytest.mark.parametrize(
    ("body", "code", "text"),
    [
        (b"", 13, "grpc: no message in a unary request"),
        (b"\0\0\0", 13, "unexpected EOF"),
        (message(b"abc")[:-1], 13, "unexpected EOF"),
        (message(b"a") + message(b"b"), 13, "grpc: more than one message in a unary request"),
        (message(b"a") + b"\0", 13, "grpc: more than one message in a unary request"),
        (b"\1\0\0\0\1x", 13, "grpc: compressed flag set with identity or empty encoding"),
        (b"\2\0\0\0\1x", 13, "grpc: received unexpected payload format 2"),
        (b"\0\x7f\xff\xff\xff", 8, "grpc: received message larger than max (2147483647 vs. 1000)"),
    ],
)
@pytest.mark.parametrize("separate_end", [False, True])
def test_unary_body_that_is_not_exactly_one_valid_message_is_rejected(
    body: bytes, code: int, text: str, separate_end: bool
) -> None:
    peer = ServerPeer(limits=ServerLimits(message_bytes=1_000)).started()
    body_frames = [data(1, body), data(1, b"", end=True)] if separate_end else [data(1, body, end=True)]
    response = peer.feed(peer.headers(1, request_fields()), *body_frames)
    assert peer.status(response[0]) == (code, text)
    assert peer.shared.routes["/t.S/Echo"].failed == {code: 1}
    assert peer.core.windows.unfinished_bytes == 0
    assert peer.echo(3) == b"hello"


def test_oversized_request_is_rejected_as_soon_as_its_length_prefix_arrives() -> None:
    peer = ServerPeer(limits=ServerLimits(message_bytes=1_000)).started()
    response = peer.feed(peer.headers(1, request_fields()), data(1, b"\0\0\0\x03\xe9"))
    assert peer.status(response[0]) == (8, "grpc: received message larger than max (1001 vs. 1000)")
    assert (response[1].kind, response[1].number) == (frames.RST_STREAM, ErrorCode.NO_ERROR)


def test_request_of_exactly_the_size_limit_is_accepted() -> None:
    peer = ServerPeer(limits=ServerLimits(message_bytes=1_000)).started()
    assert peer.echo(1, b"x" * 1_000) == b"x" * 1_000


def test_gzip_request_gets_a_gzip_response() -> None:
    peer = ServerPeer().started()
    fields = request_fields(extra=[(b"grpc-encoding", b"gzip")])
    response = peer.feed(peer.headers(1, fields), data(1, codec.frame_gzip(b"x" * 1_000), end=True))
    assert peer.fields(response[0])[b"grpc-encoding"] == b"gzip"
    assert response[1].payload[0] == 1
    assert gzip.decompress(response[1].payload[5:]) == b"x" * 1_000
    # A message of such a request need not be compressed.
    response = peer.feed(peer.headers(3, fields), data(3, message(b"plain"), end=True))
    assert gzip.decompress(response[1].payload[5:]) == b"plain"
