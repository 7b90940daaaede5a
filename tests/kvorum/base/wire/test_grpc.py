"""gRPC's wire formats: timeouts, status messages, metadata and message framing."""

import gzip

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum.base.wire.grpc import codec


@pytest.mark.parametrize(
    ("text", "seconds"),
    [(b"1H", 3600), (b"2M", 120), (b"3S", 3), (b"4m", 0.004), (b"5u", 5e-6), (b"6n", 6e-9), (b"99999999S", 99999999)],
)
def test_grpc_timeout_header_is_parsed_in_every_unit(text: bytes, seconds: float) -> None:
    assert codec.parse_timeout(text) == pytest.approx(seconds)


@pytest.mark.parametrize("text", [b"", b"S", b"1", b"1s", b"-1S", b"123456789S", b"1.5S", b" 1S", b"1SS", b"\xb2S"])
def test_malformed_grpc_timeout_is_rejected(text: bytes) -> None:
    assert codec.parse_timeout(text) is None


@given(st.floats(0, 3e11))
def test_formatted_grpc_timeout_is_never_shorter_than_requested(seconds: float) -> None:
    text = codec.format_timeout(seconds)
    assert len(text) <= 9
    parsed = codec.parse_timeout(text)
    assert parsed is not None
    assert parsed >= min(seconds, codec.MAX_TIMEOUT_S) * (1 - 1e-12)
    assert parsed <= seconds * 1.001 + 1e-9


@given(st.text())
def test_grpc_message_percent_encoding_round_trips(text: str) -> None:
    raw = codec.encode_status_message(text)
    assert all(0x20 <= octet <= 0x7E for octet in raw)
    assert codec.decode_status_message(raw) == text.encode("utf-8", "replace").decode()


@pytest.mark.parametrize(
    ("raw", "text"), [(b"%", "%"), (b"%4", "%4"), (b"%zz!", "%zz!"), (b"a%41%", "aA%"), (b"%+1", "%+1")]
)
def test_invalid_percent_escape_in_grpc_message_is_kept_literally(raw: bytes, text: str) -> None:
    assert codec.decode_status_message(raw) == text


@given(st.binary())
def test_arbitrary_bytes_decode_as_grpc_message_without_error(raw: bytes) -> None:
    assert isinstance(codec.decode_status_message(raw), str)


@pytest.mark.slow
@given(st.dictionaries(st.from_regex(r"[a-z][a-z0-9_.-]{0,10}-bin", fullmatch=True), st.lists(st.binary(), min_size=1)))
def test_binary_metadata_round_trips(metadata: dict[str, list[bytes]]) -> None:
    metadata = {name: values for name, values in metadata.items() if not name.startswith("grpc-")}
    decoded = codec.decode_metadata(codec.encode_metadata(metadata))
    assert decoded == {name: tuple(values) for name, values in metadata.items()}


def test_binary_metadata_accepts_padding_and_commas_and_rejects_bad_base64() -> None:
    assert codec.decode_metadata([(b"a-bin", b"AAE=, AA"), (b"a-bin", b"")])["a-bin"] == (b"\0\1", b"\0", b"")
    with pytest.raises(ValueError, match="a-bin"):
        codec.decode_metadata([(b"a-bin", b"?")])


def test_non_utf8_text_metadata_is_kept_as_surrogates() -> None:
    value = codec.decode_metadata([(b"client-api-version", b"\xff")])["client-api-version"][0]
    assert isinstance(value, str)
    with pytest.raises(UnicodeEncodeError):
        value.encode()


@pytest.mark.slow
@given(st.lists(st.tuples(st.binary(max_size=300), st.booleans()), max_size=6), st.integers(1, 50))
def test_message_reader_reassembles_plain_and_gzip_messages_from_any_chunking(
    messages: list[tuple[bytes, bool]], step: int
) -> None:
    octets = b"".join([codec.frame_gzip(text) if compressed else codec.frame(text) for text, compressed in messages])
    reader = codec.MessageReader(1_000, gzip=True)
    received = []
    for at in range(0, len(octets), step):
        reader.feed(octets[at : at + step])
        while (text := reader.next()) is not None:
            received.append(text)
    assert received == [text for text, _ in messages]
    assert reader.held_bytes == 0


@pytest.mark.slow
def test_gunzip_rejects_oversized_and_corrupt_input() -> None:
    compressed = gzip.compress(b"\0" * 10_000_000)
    assert codec.gunzip(gzip.compress(b"x" * 100), 100) == b"x" * 100
    for bad, limit, code in ((compressed, 1_000, 8), (b"junk", 1_000, 13), (gzip.compress(b"x")[:-3], 1_000, 13)):
        with pytest.raises(codec.MessageError) as caught:
            codec.gunzip(bad, limit)
        assert caught.value.code == code


@pytest.mark.parametrize("frame_bytes", [1, 1000, 16384, 100_000])
def test_request_is_reassembled_from_frames_of_any_size(frame_bytes):
    message = bytes(range(251)) * 300
    framed, reader = memoryview(codec.frame(message)), codec.MessageReader(len(message), gzip=False)
    for start in range(0, len(framed), frame_bytes):
        assert (reader.next(), reader.held_bytes) == (None, start)
        reader.feed_request(framed[start : start + frame_bytes])
    assert (reader.next(), reader.held_bytes) == (message, 0)
