"""The messages of a snapshot transfer: round trips, and rejection of anything else."""

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum.node.raft.core import Message, MessageType
from kvorum.node.raft.snapshots.sender import list_checkpoint_files
from kvorum.node.raft.snapshots.transfer import (
    _CHUNK,
    CHUNK_MAX_BYTES,
    FILES_MAX,
    HEADER_MAX_BYTES,
    SIZE_MAX_BYTES,
    CheckpointFile,
    Chunk,
    FilePosition,
    Header,
    Malformed,
    checksum,
    decode_chunk,
    decode_header,
    decode_position,
    encode_chunk,
    encode_header,
    encode_position,
)
from tests.node.raft.snapshots.snapshots import LEADER, encoded, make_checkpoint, snap

FILES = (CheckpointFile("CURRENT", 16, 1), CheckpointFile("000003.sst", 0, 0), CheckpointFile("000004.sst", 70_000, 2))
HEADER = Header(snap(), FILES)
SNAP = encoded(snap())


def test_checksum_matches_crc32c_test_vector() -> None:
    """RFC 3720, appendix B.4."""
    assert checksum(bytes(32)) == 0x8A9136AA
    assert checksum(bytes(16), checksum(bytes(16))) == checksum(bytes(32))


def test_snapshot_header_round_trips_and_sums_file_sizes() -> None:
    assert decode_header(encode_header(SNAP, FILES)) == HEADER
    assert HEADER.size_bytes == 70_016


def test_describe_lists_only_database_files_of_checkpoint(tmp_path: Path) -> None:
    checkpoint = make_checkpoint(tmp_path / "checkpoint")
    files = list_checkpoint_files(str(checkpoint))
    assert [(file.name, file.size_bytes) for file in files] == [
        ("000004.log", 0),
        ("000008.sst", 700_000),
        ("CURRENT", 16),
        ("MANIFEST-000005", 900),
        ("OPTIONS-000007", 0),
    ]
    assert files[2].checksum == checksum((checkpoint / "CURRENT").read_bytes())


@pytest.mark.parametrize(
    "name",
    [
        "",
        ".",
        "..",
        "../CURRENT",
        "/etc/passwd",
        "a/000001.sst",
        "CURRENT\0",
        "CURRENT\n",
        "current",
        "LOCK",
        "LOG",
        "MANIFEST-",
        "MANIFEST-1/../../x",
        "000001.sst.tmp",
        "١.sst",
        "1" * 21 + ".sst",
    ],
)
def test_header_with_invalid_file_name_is_rejected(name: str) -> None:
    data = encode_header(SNAP, (*FILES, CheckpointFile("X" * len(name.encode()), 1, 1)))
    with pytest.raises(Malformed, match="invalid snapshot file name"):
        decode_header(data.replace(b"X" * len(name.encode()), name.encode()) if name else data)


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (b"", "does not start with a header"),
        (b"\2" + encode_header(SNAP, FILES)[1:], "does not start with a header"),
        (encode_header(SNAP, FILES)[:-1], "000004.ss"),
        (encode_header(SNAP, FILES) + b"x", "header length"),
        (encode_header(SNAP, FILES) + bytes(HEADER_MAX_BYTES), "does not start with a header"),
        (encode_header(SNAP, FILES)[:-20], "truncated"),
        (encode_header(SNAP, ()), "file count 0"),
        (
            encode_header(SNAP, tuple(CheckpointFile(f"{i}.sst", 0, 0) for i in range(FILES_MAX + 1))),
            f"file count {FILES_MAX + 1}",
        ),
        (encode_header(SNAP, (*FILES, FILES[0])), "duplicate snapshot file name"),
        (encode_header(SNAP, (CheckpointFile("CURRENT", SIZE_MAX_BYTES + 1, 0),)), "invalid snapshot size"),
        (encode_header(b"", FILES), "empty message batch"),
        (encode_header(SNAP + SNAP, FILES), "unexpected Raft message"),
        (encode_header(encoded(Message(MessageType.HEARTBEAT, 2, 1)), FILES), "unexpected Raft message"),
        (encode_header(encoded(Message(MessageType.SNAP, 2, 1)), FILES), "unexpected Raft message"),
    ],
)
def test_malformed_header_is_rejected_with_reason(data: bytes, reason: str) -> None:
    with pytest.raises(Malformed, match=reason):
        decode_header(data)


@pytest.mark.slow
@given(st.binary(max_size=200))
def test_arbitrary_bytes_decode_or_raise_malformed(data: bytes) -> None:
    for read in (
        decode_header,
        lambda d: decode_chunk(d, FilePosition(0, 0), HEADER),
        lambda d: decode_position(d, FILES),
    ):
        try:
            read(data)
        except Malformed:
            continue


@pytest.mark.slow
@given(st.integers(0, 400), st.integers(0, 255))
def test_corrupted_header_is_rejected_or_still_well_formed(at: int, byte: int) -> None:
    data = bytearray(encode_header(SNAP, FILES))
    data[at % len(data)] = byte
    try:
        header = decode_header(bytes(data))
    except Malformed:
        return
    assert 1 <= len(header.files) <= FILES_MAX
    assert header.message.type is MessageType.SNAP


def test_chunk_round_trips_with_its_position() -> None:
    data = bytes(range(256))
    message = encode_chunk(FilePosition(2, 1000), data)
    assert len(message) == _CHUNK.size + len(data)
    assert decode_chunk(message, FilePosition(2, 1000), HEADER) == Chunk(FilePosition(2, 1000), data)


@pytest.mark.parametrize(
    ("message", "expected", "reason"),
    [
        (encode_chunk(FilePosition(0, 0), b"x" * 16), FilePosition(0, 8), ", expected"),
        (encode_chunk(FilePosition(0, 0), b"x" * 16), FilePosition(2, 0), ", expected"),
        (encode_chunk(FilePosition(0, 0), b"x" * 17), FilePosition(0, 0), "beyond the end"),
        (encode_chunk(FilePosition(2, 69_999), b"xy"), FilePosition(2, 69_999), "beyond the end"),
        (encode_chunk(FilePosition(3, 0), b"x"), FilePosition(3, 0), ", expected"),
        (encode_chunk(FilePosition(0, 0), b""), FilePosition(0, 0), "malformed snapshot chunk"),
        (encode_chunk(FilePosition(2, 0), bytes(CHUNK_MAX_BYTES + 1)), FilePosition(2, 0), "malformed snapshot chunk"),
        (b"\3" + encode_chunk(FilePosition(0, 0), b"x")[1:], FilePosition(0, 0), "malformed snapshot chunk"),
        (b"", FilePosition(0, 0), "malformed snapshot chunk"),
    ],
)
def test_out_of_order_or_malformed_chunk_is_rejected(message: bytes, expected: FilePosition, reason: str) -> None:
    with pytest.raises(Malformed, match=reason):
        decode_chunk(message, expected, HEADER)


@pytest.mark.slow
@given(st.integers(_CHUNK.size, _CHUNK.size + 99), st.integers(1, 255))
def test_corrupted_chunk_data_is_detected(at: int, flip: int) -> None:
    message = bytearray(encode_chunk(FilePosition(2, 0), bytes(100)))
    message[at] ^= flip
    assert decode_chunk(bytes(message), FilePosition(2, 0), HEADER) is None


@pytest.mark.parametrize(
    "position", [FilePosition(0, 0), FilePosition(0, 16), FilePosition(2, 69_999), FilePosition(3, 0)]
)
def test_resume_position_round_trips(position: FilePosition) -> None:
    assert decode_position(encode_position(position), FILES) == position


@pytest.mark.parametrize(
    "message",
    [
        b"",
        encode_position(FilePosition(0, 17)),
        encode_position(FilePosition(3, 1)),
        encode_position(FilePosition(4, 0)),
        b"\1" * 16,
        b"\3" * 15,
    ],
)
def test_out_of_range_or_malformed_resume_position_is_rejected(message: bytes) -> None:
    with pytest.raises(Malformed):
        decode_position(message, FILES)


def test_skip_empty_advances_past_finished_and_empty_files() -> None:
    assert HEADER.skip_empty(FilePosition(0, 0)) == FilePosition(0, 0)
    assert HEADER.skip_empty(FilePosition(0, 16)) == FilePosition(2, 0)
    assert HEADER.skip_empty(FilePosition(2, 70_000)) == HEADER.end == FilePosition(3, 0)
    assert Header(snap(sender=LEADER), (CheckpointFile("CURRENT", 0, 0),)).skip_empty(
        FilePosition(0, 0)
    ) == FilePosition(1, 0)
