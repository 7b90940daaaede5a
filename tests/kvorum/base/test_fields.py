"""Messages that are split between their fields, or padded, stay equivalent."""

import random

import orjson
import pytest

from kvorum.base.protocol.fields import FieldSplitter, padding
from kvorum.base.protocol.watch_replies import PiecewiseReply, Reply, split_events
from kvorum.base.wire.grpc import codec
from kvorum.pb.rpc_pb2 import RangeResponse, TxnResponse, WatchResponse
from kvorum.server.json_api import pieces
from kvorum.server.json_api.messages import encode


def key_values(rng):
    return [{"key": b"k%d" % n, "value": rng.randbytes(rng.choice([0, 5, 200, 900]))} for n in range(rng.randrange(40))]


def cut(data, rng):
    """Pieces of random sizes, each with whether it is the last."""
    offset = 0
    while offset < len(data):
        start, offset = offset, offset + rng.choice([1, 3, 100, 2000])
        yield data[start:offset], offset >= len(data)


@pytest.mark.parametrize("size_bytes", [0, 2, 3, 119, 120, 121, 122, 123, 241, 245_760, 245_762, 1_000_001])
def test_padding_has_the_exact_size_and_no_known_field(size_bytes):
    data = b"".join(padding(size_bytes))
    message = RangeResponse.FromString(data)
    assert len(data) == size_bytes and not message.ListFields()


@pytest.mark.parametrize("seed", range(20))
def test_split_pieces_parse_separately_and_merge_to_the_message(seed):
    rng, splitter, merged = random.Random(seed), FieldSplitter(), RangeResponse()
    message = RangeResponse(header={"revision": 7}, kvs=key_values(rng), more=True, count=300)
    for piece, is_last in cut(message.SerializeToString(), rng):
        merged.MergeFromString(splitter.split(piece, is_last))
    assert merged == message


@pytest.mark.parametrize("seed", range(20))
def test_json_of_a_message_in_pieces_equals_that_of_the_whole(seed, monkeypatch):
    monkeypatch.setattr(pieces, "PIECE_BYTES", 1500)
    rng = random.Random(seed)
    ranges = [{"response_range": {"header": {}, "kvs": key_values(rng), "count": n}} for n in range(3)]
    message = TxnResponse(
        header={"revision": 7}, succeeded=True, responses=[*ranges, {"response_txn": {"responses": ranges}}]
    )
    data = codec.frame(message.SerializeToString() + b"".join(padding(seed * 200)))
    transcoder = pieces.Transcoder(TxnResponse, orjson, is_stream=True)
    lines = b"".join(transcoder.feed(piece) for piece, _ in cut(2 * data, rng)).splitlines()
    assert list(map(orjson.loads, lines)) == 2 * [{"result": orjson.loads(encode(message, orjson))}]


@pytest.mark.parametrize("fragment_bytes", [0, 2000])
@pytest.mark.parametrize("seed", range(10))
def test_watch_response_in_pieces_is_framed_like_the_whole(seed, fragment_bytes):
    rng, start = random.Random(seed), WatchResponse(header={"revision": 7}, watch_id=3).SerializeToString()
    events = WatchResponse(events=[{"kv": kv} for kv in [{"key": b"k"}, *key_values(rng)]]).SerializeToString()
    reply = PiecewiseReply(start, len(events), fragment_bytes)
    framed = b"".join(data for piece in cut(events, rng) for data in reply.frame(*piece))
    tails = split_events(events, len(start) + 11, fragment_bytes) if fragment_bytes else [events]
    assert framed == Reply(start, tails, 0).framed(b"")
