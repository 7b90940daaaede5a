"""What a server refuses before any handler has it, in grpc-go's words, and the sizes and encodings it takes."""

import gzip

import pytest

from kvorum.wire import frames, grpc
from kvorum.wire.frames import ErrorCode
from kvorum.wire.limits import ServerLimits
from tests.kvorum.wire.peer import Fields, ServerPeer, data, message, request_fields
from tests.kvorum.wire.serving import echo


def ask(fields: Fields, *, end: bool = False) -> dict[bytes, bytes]:
    """The trailers-only answer."""
    peer = ServerPeer(unary={"/t.S/Echo": echo}).started()
    answer = peer.feed(peer.headers(1, fields, end=end))
    if not end and len(answer) == 1 and (b"content-type", b"application/grpc") not in fields:
        peer.core.tick(peer.now)  # until then, the rest of a plain HTTP request is read
        answer += peer.taken()
    expected = [frames.HEADERS] if end else [frames.HEADERS, frames.RST_STREAM]
    assert [frame.kind for frame in answer] == expected
    assert answer[0].flags & frames.END_STREAM
    if not end:
        assert answer[1].number == ErrorCode.NO_ERROR
        # The body that follows is nobody's fault.
        assert peer.feed(data(1, message(b"x")), data(1, b"", end=True)) == []
    assert peer.echo(3) == b"hello"
    return peer.fields(answer[0])


def changed(name: bytes, value: bytes | None) -> Fields:
    fields = [field for field in request_fields() if field[0] != name]
    if value is None:
        return fields
    return [(name, value), *fields] if name.startswith(b":") else [*fields, (name, value)]


@pytest.mark.parametrize("end", [False, True])
@pytest.mark.parametrize(
    ("fields", "status", "code", "text"),
    [
        (changed(b"content-type", None), 415, 3, 'invalid gRPC request content-type ""'),
        (changed(b"content-type", b"application/json"), 415, 3, 'invalid gRPC request content-type "application/json"'),
        (
            changed(b"content-type", b"application/grpcx"),
            415,
            3,
            'invalid gRPC request content-type "application/grpcx"',
        ),
        (changed(b":method", b"GET"), 405, 13, 'Received a HEADERS frame with :method "GET" which should be POST'),
        (changed(b"grpc-timeout", b"1x"), 400, 13, 'malformed grpc-timeout: "1x"'),
        (changed(b"a-bin", b"?"), 400, 13, "malformed binary metadata in header 'a-bin'"),
        (
            changed(b"grpc-encoding", b"zstd"),
            200,
            12,
            'grpc: Decompressor is not installed for grpc-encoding "zstd"',
        ),
        (changed(b":path", b"/t.S/None"), 200, 12, "unknown method None for service t.S"),
        (changed(b":path", b"/t.X/Echo"), 200, 12, "unknown service t.X"),
        (
            changed(b":path", b"/grpc.reflection.v1.ServerReflection/X"),
            200,
            12,
            "unknown service grpc.reflection.v1.ServerReflection",
        ),
        (changed(b":path", b"/none"), 200, 12, 'malformed method name: "/none"'),
    ],
)
def test_refusals(fields: Fields, status: int, code: int, text: str, end: bool) -> None:
    answer = ask(fields, end=end)
    assert answer[b":status"] == b"%d" % status
    assert answer[b"grpc-status"] == b"%d" % code
    assert answer[b"grpc-message"].decode() == text
    assert answer[b"content-type"] == b"application/grpc"
    assert (b"grpc-accept-encoding" in answer) == ("Decompressor" in text)


@pytest.mark.parametrize("content_type", [b"application/grpc", b"application/grpc+proto", b"application/grpc;x=y"])
def test_content_types_of_grpc(content_type: bytes) -> None:
    peer = ServerPeer().started()
    fields = changed(b"content-type", content_type)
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
def test_unary_bodies_that_are_not_one_message(body: bytes, code: int, text: str, separate_end: bool) -> None:
    peer = ServerPeer(limits=ServerLimits(message_bytes=1_000)).started()
    body_frames = [data(1, body), data(1, b"", end=True)] if separate_end else [data(1, body, end=True)]
    answer = peer.feed(peer.headers(1, request_fields()), *body_frames)
    assert peer.status(answer[0]) == (code, text)
    assert peer.shared.routes["/t.S/Echo"].failed == {code: 1}
    assert peer.core.unfinished_bytes == 0
    assert peer.echo(3) == b"hello"


def test_a_request_that_is_too_large_fails_at_its_first_octets() -> None:
    peer = ServerPeer(limits=ServerLimits(message_bytes=1_000)).started()
    answer = peer.feed(peer.headers(1, request_fields()), data(1, b"\0\0\0\x03\xe9"))
    assert peer.status(answer[0]) == (8, "grpc: received message larger than max (1001 vs. 1000)")
    assert (answer[1].kind, answer[1].number) == (frames.RST_STREAM, ErrorCode.NO_ERROR)


def test_the_limit_itself_fits() -> None:
    peer = ServerPeer(limits=ServerLimits(message_bytes=1_000)).started()
    assert peer.echo(1, b"x" * 1_000) == b"x" * 1_000


def test_a_gzip_request_gets_a_gzip_reply() -> None:
    peer = ServerPeer().started()
    fields = request_fields(more=[(b"grpc-encoding", b"gzip")])
    answer = peer.feed(peer.headers(1, fields), data(1, grpc.frame_gzip(b"x" * 1_000), end=True))
    assert peer.fields(answer[0])[b"grpc-encoding"] == b"gzip"
    assert answer[1].payload[0] == 1
    assert gzip.decompress(answer[1].payload[5:]) == b"x" * 1_000
    # A message of such a request need not be compressed.
    answer = peer.feed(peer.headers(3, fields), data(3, message(b"plain"), end=True))
    assert gzip.decompress(answer[1].payload[5:]) == b"plain"
