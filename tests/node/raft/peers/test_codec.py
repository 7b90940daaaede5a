"""The encoding of message batches: round trips, and rejection of anything else."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum.node.raft.core import ConfState, EntryType, Message, MessageType, Snapshot
from kvorum.node.raft.peers.codec import ENTRY_BYTES, MESSAGE_BYTES, decode, encode

NUMBERS = st.integers(0, (1 << 62) - 1)
IDS = st.integers(0, (1 << 64) - 1)
ID_SETS = st.lists(IDS, max_size=4).map(tuple)
ENTRY_TYPES = st.sampled_from(list(EntryType)).map(int)
WIRE_TYPES = [type_ for type_ in MessageType if type_ <= MessageType.PRE_VOTE_RESP]

snapshots = st.builds(
    Snapshot,
    NUMBERS,
    NUMBERS,
    st.builds(ConfState, ID_SETS, ID_SETS, ID_SETS, ID_SETS, st.booleans()),
    st.binary(max_size=40),
)


@st.composite
def messages(draw: st.DrawFn) -> Message:
    message = Message(
        draw(st.sampled_from(WIRE_TYPES)),
        draw(IDS),
        draw(IDS),
        draw(NUMBERS),
        draw(NUMBERS),
        draw(st.integers(0, 1 << 60)),
        draw(NUMBERS),
        draw(IDS),
        (),
        draw(st.booleans()),
        draw(NUMBERS),
        draw(st.binary(max_size=40)),
        draw(st.none() | snapshots),
    )
    data = draw(st.lists(st.binary(max_size=40), max_size=4))
    if message.type is MessageType.APP:
        terms = sorted(draw(st.lists(NUMBERS, min_size=len(data), max_size=len(data))))
        indexes = list(range(message.index + 1, message.index + 1 + len(data)))
    else:
        terms = [draw(NUMBERS) for _ in data]
        indexes = [draw(NUMBERS) for _ in data]
    message.entries = [
        (term, index, draw(ENTRY_TYPES), body) for term, index, body in zip(terms, indexes, data, strict=True)
    ]
    return message


def equal(got: list[Message], sent: list[Message]) -> bool:
    """As values: entries may be a tuple or a list."""
    return [replace(message, entries=list(message.entries)) for message in got] == sent


batches = st.lists(messages(), min_size=1, max_size=4)


@pytest.mark.slow
@given(batches)
def test_message_batch_round_trips(sent: list[Message]) -> None:
    assert equal(decode(b"".join(encode(sent))), sent)


@pytest.mark.slow
@given(batches, st.data())
def test_truncated_batch_decodes_as_prefix_or_is_rejected(sent: list[Message], data: st.DataObject) -> None:
    encoded = b"".join(encode(sent))
    cut = data.draw(st.integers(0, len(encoded) - 1))
    ends = {len(b"".join(encode(sent[:count]))): count for count in range(1, len(sent))}
    if cut in ends:
        assert equal(decode(encoded[:cut]), sent[: ends[cut]])
    else:
        with pytest.raises(ValueError):
            decode(encoded[:cut])


@pytest.mark.slow
@given(batches, st.data())
def test_corrupted_batch_decodes_consistently_or_is_rejected(sent: list[Message], data: st.DataObject) -> None:
    encoded = bytearray(b"".join(encode(sent)))
    for at, octet in data.draw(
        st.lists(st.tuples(st.integers(0, len(encoded) - 1), st.integers(0, 255)), min_size=1, max_size=6)
    ):
        encoded[at] = octet
    try:
        got = decode(bytes(encoded))
    except ValueError:
        return
    assert equal(decode(b"".join(encode(got))), [replace(message, entries=list(message.entries)) for message in got])


@given(st.binary(max_size=300))
def test_arbitrary_bytes_decode_or_raise_value_error(data: bytes) -> None:
    try:
        got = decode(data)
    except ValueError:
        return
    assert got


APP = Message(MessageType.APP, 1, 2, 5, 4, 10, 9, entries=[(5, 11, 0, b"eleven"), (5, 12, 0, b"twelve")])


@pytest.mark.parametrize(
    ("at", "octet", "error"),
    [
        (0, 14, "type 14"),
        (0, 255, "type 255"),
        (1, 4, "flags"),
        (2, 200, "truncated context"),
        (4, 3, "entries"),
        (7, 255, "truncated entries"),
        (31, 0x40, "invalid message term or index"),  # the term's highest byte
        (MESSAGE_BYTES + 8, 12, "do not follow entry 10"),
        (MESSAGE_BYTES + ENTRY_BYTES, 4, "do not follow entry 10"),  # the second's term is below the first's
        (MESSAGE_BYTES + 16, 200, "truncated"),
        (MESSAGE_BYTES + 20, 4, "type 4"),
    ],
)
def test_invalid_message_field_is_rejected_with_reason(at: int, octet: int, error: str) -> None:
    encoded = bytearray(b"".join(encode([APP])))
    encoded[at] = octet
    with pytest.raises(ValueError, match=error):
        decode(bytes(encoded))


def test_empty_batch_is_rejected() -> None:
    with pytest.raises(ValueError, match="empty message batch"):
        decode(b"")


@pytest.mark.parametrize("type_", [type_ for type_ in MessageType if type_ not in WIRE_TYPES])
def test_local_storage_message_types_cannot_be_encoded(type_: MessageType) -> None:
    with pytest.raises(AssertionError, match="does not travel"):
        encode([Message(type_)])


def test_encoding_does_not_copy_entry_data() -> None:
    body = b"x" * 1000
    message = Message(MessageType.APP, 1, 2, 5, 4, 10, entries=[(5, 11, 0, body)])
    assert any(part is body for part in encode([message]))
