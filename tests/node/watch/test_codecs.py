"""The messages between the apply, watch and front processes round-trip."""

import struct

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvorum.node.links.events import (
    Gap,
    History,
    HistoryRequest,
    Marker,
    MarkerRequest,
    Revision,
    decode_items,
    decode_request,
    encode_event_field,
    encode_gap,
    encode_history,
    encode_marker,
    encode_request,
    encode_revision,
)
from kvorum.node.links.watches import (
    ITEM,
    MARKER_REQUEST,
    Create,
    decode_watches,
    encode_cancel,
    encode_create,
    encode_events,
)
from kvorum.pb.mvcc_pb2 import Event, KeyValue
from kvorum.pb.rpc_pb2 import WatchResponse
from kvorum.pb.varint import varint
from tests.seeds import rounds

pytestmark = pytest.mark.rounds

numbers = st.integers(0, 2**63 - 1)
small = st.binary(max_size=20)
change = st.tuples(st.booleans(), small, small, st.none() | small)
changes = st.lists(change, min_size=1, max_size=4)


def without_prev(batch: list[tuple[bool, bytes, bytes, bytes | None]]) -> list[tuple[bool, bytes, bytes, bytes | None]]:
    return [(is_delete, key, kv, None) for is_delete, key, kv, _ in batch]


@pytest.mark.slow
@settings(max_examples=rounds(100), deadline=None)
@given(
    numbers, numbers, changes, st.booleans(), st.lists(st.tuples(numbers, changes), max_size=3), st.binary(max_size=9)
)
def test_revision_marker_gap_and_history_items_round_trip(
    one: int,
    two: int,
    batch: list[tuple[bool, bytes, bytes, bytes | None]],
    with_prev: bool,
    past: list[tuple[int, list[tuple[bool, bytes, bytes, bytes | None]]]],
    before: bytes,
) -> None:
    data = before + b"".join(
        (
            encode_revision(one, batch, with_prev),
            encode_marker(one, two, -1),
            encode_gap(one, two),
            encode_history(one, two, one, 5, past, with_prev),
            encode_history(one, two, one, 5, None, with_prev),
            encode_revision(two, batch[:1], with_prev),
        )
    )
    expected = batch if with_prev else without_prev(batch)
    expected_past = [(revision, items if with_prev else without_prev(items)) for revision, items in past]
    first, marker, gap, history, rejected, last = decode_items(data, len(before))
    assert isinstance(first, Revision) and first[:3] == (one, with_prev, expected)
    assert isinstance(last, Revision) and last[:3] == (two, with_prev, expected[:1])
    assert marker == Marker(one, two, -1)
    assert gap == Gap(one, two)
    assert history == History(one, two, one, 5, False, expected_past)
    assert rejected == History(one, two, one, 5, True, [])


@pytest.mark.slow
@settings(max_examples=rounds(100), deadline=None)
@given(
    st.one_of(
        st.builds(MarkerRequest, numbers, st.booleans(), st.booleans()),
        st.builds(
            HistoryRequest,
            numbers,
            numbers,
            st.integers(0, 2**32 - 1),
            st.integers(0, 2**32 - 1),
            st.booleans(),
            st.none() | st.lists(st.tuples(small, small), max_size=5).map(tuple),
            st.booleans(),
        ),
    )
)
def test_marker_and_history_requests_round_trip(request: MarkerRequest | HistoryRequest) -> None:
    assert decode_request(b"..." + encode_request(request), 3) == request


@settings(max_examples=rounds(100), deadline=None)
@given(
    st.lists(
        st.one_of(
            st.none(),
            numbers,
            st.builds(Create, numbers, small, small, st.integers(-(2**63), 2**63 - 1), st.integers(0, 15)),
        )
    )
)
def test_watch_create_cancel_and_marker_items_round_trip(items: list[Create | int | None]) -> None:
    data = b"".join(
        MARKER_REQUEST if item is None else encode_create(item) if isinstance(item, Create) else encode_cancel(item)
        for item in items
    )
    assert list(decode_watches(b"ab" + data, 2)) == items


@pytest.mark.parametrize("groups", [[7], [7, 8, 1 << 60]])
def test_events_item_has_same_layout_for_one_and_many_groups(groups: list[int]) -> None:
    data = encode_events(5, groups, 3, b"events")
    item, count, number, size, revision = ITEM.unpack_from(data)
    assert (item, count, number, revision) == (3, len(groups), 3, 5)
    assert list(struct.unpack_from(f"<{count}Q", data, ITEM.size)) == groups
    assert data[ITEM.size + 8 * count :] == b"events" and size == len(data) - ITEM.size


@pytest.mark.parametrize("number", [0, 1, 127, 128, 300, 2**32, 2**63 - 1])
def test_varint_encoding_matches_protobuf(number: int) -> None:
    expected = KeyValue(version=number).SerializeToString()
    assert (b"\x20" + varint(number) if number else b"") == expected


@pytest.mark.parametrize("value_bytes", [0, 100, 127, 128, 20_000])
@pytest.mark.parametrize("is_delete", [False, True])
@pytest.mark.parametrize("prev", [None, KeyValue(key=b"k", value=b"p" * 300, version=3)])
@pytest.mark.parametrize("with_prev", [False, True])
def test_event_encoding_matches_protobuf(
    value_bytes: int, is_delete: bool, prev: KeyValue | None, with_prev: bool
) -> None:
    kv = KeyValue(key=b"k", value=b"v" * value_bytes, mod_revision=5)
    event = Event(type=Event.DELETE if is_delete else Event.PUT, kv=kv)
    if with_prev and prev is not None:
        event.prev_kv.CopyFrom(prev)
    change = (is_delete, b"k", kv.SerializeToString(), None if prev is None else prev.SerializeToString())
    assert encode_event_field(change, with_prev) == WatchResponse(events=[event]).SerializeToString()
