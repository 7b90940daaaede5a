"""A reply that is processed in pieces equals one that is processed whole."""

import random

import pytest

from kvorum.base.wire.grpc.codec import MessageError
from kvorum.pb.rpc_pb2 import RangeResponse
from kvorum.proxy.forward.pieces import FilteredPieces
from kvorum.proxy.namespaces.calls import strip_range
from kvorum.proxy.namespaces.namespace import Namespace
from kvorum.proxy.namespaces.response_filter import ResponseFilter

RESPONSE_FILTER = ResponseFilter(Namespace(b"a/"), strip_range)


def reply(seed: int) -> bytes:
    sizes = random.Random(seed).choices([0, 120, 16_380, 200_000], [30, 30, 5, 1], k=300)
    kvs = [{"key": b"a/%d" % number, "value": b"\x12" * size} for number, size in enumerate(sizes)]
    return RangeResponse(header={"revision": 9}, kvs=kvs, more=True, count=1000).SerializeToString()


def strip_in_chunks(message: bytes, frame_bytes: int) -> list[bytes]:
    pieces, offsets = FilteredPieces(RESPONSE_FILTER), range(0, len(message), frame_bytes)
    return [pieces.filter(message[offset : offset + frame_bytes], offset == offsets[-1]) for offset in offsets]


@pytest.mark.parametrize("frame_bytes", [97, 4096, 16_384])
def test_chunked_stripping_equals_stripping_whole_reply(frame_bytes: int) -> None:
    message = reply(frame_bytes) + b"\xfa\x01\x03b/k"  # an unknown field
    chunks = strip_in_chunks(message, frame_bytes)
    assert len(chunks) > 3
    assert b"".join(chunks) == RESPONSE_FILTER.reply(message)


@pytest.mark.parametrize("bad", [RangeResponse(kvs=[{"key": b"b/k"}]).SerializeToString(), b"\x12" + b"\xff" * 20])
def test_foreign_key_or_garbage_in_chunked_reply_fails_the_call(bad: bytes) -> None:
    with pytest.raises(MessageError):
        strip_in_chunks(reply(1) + bad + reply(2), 16_384)
