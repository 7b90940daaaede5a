"""gRPC's own grammar: timeouts, texts, metadata, messages."""

import gzip

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum.wire import grpc


@pytest.mark.parametrize(
    ("text", "seconds"),
    [(b"1H", 3600), (b"2M", 120), (b"3S", 3), (b"4m", 0.004), (b"5u", 5e-6), (b"6n", 6e-9), (b"99999999S", 99999999)],
)
def test_timeouts(text: bytes, seconds: float) -> None:
    assert grpc.parse_timeout(text) == pytest.approx(seconds)


@pytest.mark.parametrize("text", [b"", b"S", b"1", b"1s", b"-1S", b"123456789S", b"1.5S", b" 1S", b"1SS", b"\xb2S"])
def test_malformed_timeouts(text: bytes) -> None:
    assert grpc.parse_timeout(text) is None


@given(st.floats(0, 3e11))
def test_a_formatted_timeout_is_never_shorter(seconds: float) -> None:
    text = grpc.format_timeout(seconds)
    assert len(text) <= 9
    parsed = grpc.parse_timeout(text)
    assert parsed is not None
    assert parsed >= min(seconds, grpc.MAX_TIMEOUT_S) * (1 - 1e-12)
    assert parsed <= seconds * 1.001 + 1e-9


@given(st.text())
def test_texts_survive(text: str) -> None:
    raw = grpc.encode_status_message(text)
    assert all(0x20 <= octet <= 0x7E for octet in raw)
    assert grpc.decode_status_message(raw) == text.encode("utf-8", "replace").decode()


@pytest.mark.parametrize(
    ("raw", "text"), [(b"%", "%"), (b"%4", "%4"), (b"%zz!", "%zz!"), (b"a%41%", "aA%"), (b"%+1", "%+1")]
)
def test_what_is_no_escape_stands_for_itself(raw: bytes, text: str) -> None:
    assert grpc.decode_status_message(raw) == text


@given(st.binary())
def test_texts_of_any_octets_decode(raw: bytes) -> None:
    assert isinstance(grpc.decode_status_message(raw), str)


@given(st.dictionaries(st.from_regex(r"[a-z][a-z0-9_.-]{0,10}-bin", fullmatch=True), st.lists(st.binary(), min_size=1)))
def test_binary_metadata_survives(metadata: dict[str, list[bytes]]) -> None:
    metadata = {name: values for name, values in metadata.items() if not name.startswith("grpc-")}
    decoded = grpc.decode_metadata(grpc.encode_metadata(metadata))
    assert decoded == {name: tuple(values) for name, values in metadata.items()}


def test_binary_metadata_with_padding_and_commas() -> None:
    assert grpc.decode_metadata([(b"a-bin", b"AAE=, AA"), (b"a-bin", b"")])["a-bin"] == (b"\0\1", b"\0", b"")
    with pytest.raises(ValueError, match="a-bin"):
        grpc.decode_metadata([(b"a-bin", b"?")])


def test_text_metadata_that_is_no_utf8_stays_visible() -> None:
    value = grpc.decode_metadata([(b"client-api-version", b"\xff")])["client-api-version"][0]
    assert isinstance(value, str)
    with pytest.raises(UnicodeEncodeError):
        value.encode()


@given(st.lists(st.tuples(st.binary(max_size=300), st.booleans()), max_size=6), st.integers(1, 50))
def test_messages_put_together(messages: list[tuple[bytes, bool]], step: int) -> None:
    octets = b"".join([grpc.frame_gzip(text) if packed else grpc.frame(text) for text, packed in messages])
    reader = grpc.MessageReader(1_000, gzip=True)
    got = []
    for at in range(0, len(octets), step):
        reader.feed(octets[at : at + step])
        while (text := reader.next()) is not None:
            got.append(text)
    assert got == [text for text, _ in messages]
    assert reader.held_bytes == 0


def test_gunzip_stops_at_the_limit() -> None:
    packed = gzip.compress(b"\0" * 10_000_000)
    assert grpc.gunzip(gzip.compress(b"x" * 100), 100) == b"x" * 100
    for bad, limit, code in ((packed, 1_000, 8), (b"junk", 1_000, 13), (gzip.compress(b"x")[:-3], 1_000, 13)):
        with pytest.raises(grpc.MessageError) as caught:
            grpc.gunzip(bad, limit)
        assert caught.value.code == code
