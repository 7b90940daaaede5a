"""Hand-encoded watch responses, read back with protobuf."""

import struct
from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvorum.base.protocol.watch_replies import (
    CANCELED,
    CHUNK_BYTES,
    CREATED,
    MAX_SHARED,
    HeaderEncoder,
    Reply,
    encode_compacted,
    encode_rejected,
    split_events,
    watch_id_field,
)
from kvorum.pb.mvcc_pb2 import Event, KeyValue
from kvorum.pb.rpc_pb2 import ResponseHeader, WatchResponse
from tests.seeds import rounds

pytestmark = pytest.mark.rounds

INT64 = st.integers(-(2**63), 2**63 - 1)
UINT64 = st.integers(0, 2**64 - 1)


def messages(framed: bytes) -> list[WatchResponse]:
    found = []
    at = 0
    while at < len(framed):
        flag, size = struct.unpack_from(">BI", framed, at)
        assert flag == 0
        found.append(WatchResponse.FromString(framed[at + 5 : at + 5 + size]))
        at += 5 + size
    assert at == len(framed)
    return found


def event(size_bytes: int, name: bytes = b"k") -> Event:
    return Event(kv=KeyValue(key=name, value=b"v" * size_bytes, mod_revision=7))


@pytest.mark.slow
@given(UINT64, UINT64, st.integers(0, 2**63 - 1), UINT64, INT64)
def test_hand_encoded_watch_responses_equal_protobuf_serialization(
    cluster: int, member: int, revision: int, term: int, watch_id: int
) -> None:
    header = ResponseHeader(cluster_id=cluster, member_id=member, revision=revision, raft_term=term)
    headers = HeaderEncoder(cluster, member)
    ours = headers.encode(revision, term)
    assert ours == WatchResponse(header=header).SerializeToString()
    assert headers.encode(revision, term) == ours, "served from the cache the second time"
    id_field = watch_id_field(watch_id)
    created = WatchResponse(header=header, watch_id=watch_id, created=True)
    assert ours + id_field + CREATED == created.SerializeToString()
    canceled = WatchResponse(header=header, watch_id=watch_id, canceled=True)
    assert ours + id_field + CANCELED == canceled.SerializeToString()
    compacted = WatchResponse(header=header, watch_id=watch_id, canceled=True, compact_revision=300)
    assert encode_compacted(ours, id_field, 300) == compacted.SerializeToString()
    rejected = WatchResponse(header=header, watch_id=-1, created=True, canceled=True, cancel_reason="é" * 100)
    assert encode_rejected(ours, "é" * 100) == rejected.SerializeToString()


@pytest.mark.parametrize("count", [1, 2, 500])
@pytest.mark.parametrize("value_bytes", [0, 256, CHUNK_BYTES])
def test_fan_out_chunks_hold_one_complete_response_per_watcher(count: int, value_bytes: int) -> None:
    header = HeaderEncoder(1, 2).encode(9, 3)
    body = WatchResponse(events=[event(value_bytes)]).SerializeToString()
    reply = Reply(header, (body,), 1)
    ids = [watch_id_field(200 + number) for number in range(count)]
    chunks = list(reply.chunks(ids))
    assert sum(number for _, number in chunks) == count
    assert all(len(framed) <= max(CHUNK_BYTES, len(body) + 100) for framed, _ in chunks)
    replies = [response for framed, _ in chunks for response in messages(framed)]
    assert [response.watch_id for response in replies] == [200 + number for number in range(count)]
    for response in replies:
        assert response.header == ResponseHeader(cluster_id=1, member_id=2, revision=9, raft_term=3)
        assert list(response.events) == [event(value_bytes)]
    assert reply.framed(ids[0]) == messages_of(reply, ids[0])


def messages_of(reply: Reply, id_field: bytes) -> bytes:
    message = reply.header + id_field + reply.tails[0]
    return struct.pack(">BI", 0, len(message)) + message


def test_framed_response_is_cached_per_watch_id_in_a_bounded_cache() -> None:
    reply = Reply(b"", (b"",), 1)
    assert reply.framed(b"") is reply.framed(b"")
    for number in range(100):
        reply.framed(watch_id_field(number))
        assert len(reply._framed) <= MAX_SHARED


@settings(max_examples=rounds(100), deadline=None)
@given(st.lists(st.integers(0, 400), min_size=1, max_size=30), st.integers(60, 600), st.integers(-1, 300))
def test_fragments_hold_all_events_in_order_and_stay_below_the_limit(
    sizes: list[int], limit_bytes: int, watch_id: int
) -> None:
    header = HeaderEncoder(1, 2).encode(9, 3)
    events = [event(size, b"%d" % number) for number, size in enumerate(sizes)]
    body = WatchResponse(events=events).SerializeToString()
    tails = split_events(body, len(header) + 11, limit_bytes)
    reply = Reply(header, tails, len(events))
    replies = messages(reply.framed(watch_id_field(watch_id)))
    assert [response for reply in replies for response in reply.events] == events
    assert [response.fragment for response in replies] == [True] * (len(replies) - 1) + [False]
    assert {response.watch_id for response in replies} == {watch_id}
    for response in replies:
        assert len(response.events) == 1 or response.ByteSize() < limit_bytes
    for response, after in pairwise(replies):
        grown = WatchResponse()
        grown.CopyFrom(response)
        grown.events.append(after.events[0])
        assert grown.ByteSize() + 12 >= limit_bytes, "each fragment is as large as the limit allows"
    if len(header) + 11 + len(body) < limit_bytes:
        assert len(replies) == 1


def test_fragments_of_a_response_are_contiguous_for_each_watcher() -> None:
    body = WatchResponse(events=[event(100), event(100), event(100)]).SerializeToString()
    reply = Reply(b"", split_events(body, 0, 150), 3)
    ids = [watch_id_field(1), watch_id_field(2)]
    replies = [response for framed, _ in reply.chunks(ids) for response in messages(framed)]
    assert [(response.watch_id, response.fragment) for response in replies] == [
        (1, True),
        (1, True),
        (1, False),
        (2, True),
        (2, True),
        (2, False),
    ]


@pytest.mark.parametrize("first", [0, 2**14 - 200, 2**21 - 200, 2**63 - 400])
def test_cached_headers_are_correct_across_varint_size_boundaries(first: int) -> None:
    headers = HeaderEncoder(1, 2**63)
    for number in range(first, first + 400):
        for revision, term in ((number, number // 50), (number % 2, 1)):
            header = ResponseHeader(cluster_id=1, member_id=2**63, revision=revision, raft_term=term)
            assert headers.encode(revision, term) == WatchResponse(header=header).SerializeToString()
