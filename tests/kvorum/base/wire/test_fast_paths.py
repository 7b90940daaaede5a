"""Each fast path of the transport gives the same result as its general path."""

from unittest.mock import Mock

import pytest

from kvorum.base.wire.grpc.calls import ClientStream, UnaryClientCall, ignore
from kvorum.base.wire.grpc.fan_out import write_each
from kvorum.base.wire.http2 import frames
from kvorum.base.wire.http2.hpack import encode_stateless
from tests.fakes import Replies
from tests.kvorum.base.wire.peer import ClientPeer, ServerPeer, data, message, request_fields
from tests.kvorum.base.wire.serving import Echo

SIZES = pytest.mark.parametrize("size", [0, 100, 16_379])


def padded(kind, flags, stream_id, payload):
    """No fast path accepts such a frame."""
    return frames.frame(kind, flags | frames.PADDED, stream_id, b"\0" + payload)


def test_cached_heads_equal_decoded_ones_while_the_hpack_table_changes():
    def heads(is_cached):
        seen = []
        peer = ServerPeer(unary={"/t.S/Echo": lambda _call, head, _text: seen.append(head)}).started()
        for number in range(120):
            if not is_cached:
                for cache in (peer.core._heads.by_block, peer.core._heads._by_key, peer.shared._heads):
                    cache.clear()
            extra = [(b"token", b"%0500d" % (number // 8)), (b"grpc-timeout", b"%dS" % (number % 2 + 1))]
            fields, stream_id = request_fields(extra=extra[: number % 3]), 2 * number + 1
            peer.feed(peer.headers(stream_id, fields), data(stream_id, message(b""), end=True))
        assert len(seen) == 120
        return [(head.path, dict(head.metadata), head.timeout_s) for head in seen]

    assert heads(True) == heads(False)


@SIZES
@pytest.mark.parametrize("path", ["/t.S/Echo", "/t.S/Chat"])
def test_whole_request_and_packed_reply_equal_fragments_and_single_frames(path, size):
    fast, split, general = peers = [ServerPeer(streams={"/t.S/Chat": Echo}).started() for _ in range(3)]
    for peer in peers:
        peer.echo(1)
    general.core.fast_reply_limit = 1
    block, body = encode_stateless(request_fields(path)), message(bytes(size))
    expected = general.feed(padded(1, 4, 3, block), padded(0, 0, 3, body[:2]), padded(0, 1, 3, body[2:]))
    assert expected[1].payload == body
    headers = frames.frame(1, 4, 3, block)
    assert fast.feed(headers, data(3, body, end=True)) == expected
    assert split.feed(headers) + split.feed(data(3, body, end=True)) == expected
    assert fast.core.credit == general.core.credit and not fast.core.streams


def test_cached_trailers_equal_encoded_ones():
    peer = ServerPeer(unary={"/t.S/Echo": lambda call, _head, text: call.fail(5, text.decode())}).started()
    for number, text in enumerate(["a", "b", "a", "a" * 300]):
        assert peer.status(*peer.feed(peer.request(2 * number + 1, text.encode()))) == (5, text)


@SIZES
def test_direct_write_and_single_frame_equal_the_general_send(size):
    def result(send):
        peer, written = ServerPeer(streams={"/t.S/Chat": Echo}).started(), []
        peer.feed(peer.headers(1, request_fields("/t.S/Chat")), data(1, message(b"")))
        core, stream = peer.core, peer.core.streams[1]
        core.transport, peer.shared.flush_count = Mock(write=written.append), 1
        send(stream, message(bytes(size)))
        output = b"".join(written) + core.take_output()
        return output, stream.send_window, core.sent_data_bytes, core.sent_writes, stream.route.sent

    expected = result(lambda stream, framed: stream._send_in_parts(framed, 1))
    assert result(lambda stream, framed: stream.try_send_framed(framed)) == expected
    assert result(lambda stream, framed: write_each([stream], framed, 1)) == expected


@SIZES
def test_request_template_equals_a_request_sent_in_parts(size):
    fast, general = ClientPeer().started(), ClientPeer().started()
    for _ in range(3):
        fast.core.start(UnaryClientCall("/t.S/Echo", (), fast.now + 1, bytes(size), ignore), fast.now)
        stream = ClientStream("/t.S/Echo", (), fast.now + 1, Replies())
        general.core._requests.templates.clear()
        general.core.start(stream, fast.now)
        stream.send(bytes(size))
        assert [frame.payload for frame in fast.drain()] == [frame.payload for frame in general.drain()]
        assert fast.core.credit == general.core.credit


@SIZES
def test_reply_template_equals_parsing_each_frame(size):
    headers = encode_stateless([(b":status", b"200"), (b"content-type", b"application/grpc")])

    def result(frame):
        peer, seen = ClientPeer().started(), []
        for stream_id, status in ((1, b"0"), (3, b"0"), (5, b"9"), (7, b"0")):
            peer.core.start(UnaryClientCall("/t.S/Echo", (), None, b"", lambda *end: seen.append(end)), peer.now)
            trailers = frame(1, 5, stream_id, encode_stateless([(b"grpc-status", status)]))
            peer.feed(frame(1, 4, stream_id, headers), data(stream_id, message(bytes(size))), trailers)
        assert (peer.core._heads.template is None) == (frame is padded)
        return seen, peer.core.windows.connection_window, peer.core.streams

    assert result(frames.frame) == result(padded)
