"""WAL records: round trips, and classification of the bytes after the last complete record."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum.node.raft.core.messages import Entry, HardState
from kvorum.node.raft.wal.record import (
    RecordReader,
    RecordType,
    SegmentHead,
    SnapshotRecord,
    decode_entry,
    decode_hard_state,
    decode_segment_head,
    decode_snapshot,
    encode,
    encode_entries,
    encode_hard_state,
    encode_segment_head,
    encode_snapshot,
    payload_at,
    record_size,
)
from kvorum.node.raft.wal.segment import parse_segment_name, segment_name
from kvorum.node.raft.wal.tail import SECTOR_BYTES, TailEnd, classify_tail

U64 = st.integers(0, 2**64 - 1)
entry_values = st.tuples(U64, U64, st.integers(0, 255), st.binary(max_size=70))


def entry_bytes(entries: list[Entry], chain: int = 0, offset: int = 0, synced_offset: int = 0) -> tuple[bytes, int]:
    parts, _, _, chain = encode_entries(entries, chain, offset, synced_offset)
    return b"".join(parts), chain


@pytest.mark.slow
@given(st.lists(entry_values, max_size=5), U64, U64, U64, st.binary(max_size=40))
def test_every_record_type_round_trips(
    entries: list[Entry], term: int, vote: int, commit: int, conf_state: bytes
) -> None:
    state, snapshot = HardState(term, vote, commit), SnapshotRecord(commit, term, conf_state)
    head = SegmentHead(1, term & 0xFFFFFFFF, vote, commit, term)
    data, chain = entry_bytes(entries, 7)
    for record_type, payload in (
        (RecordType.HARD_STATE, encode_hard_state(state)),
        (RecordType.SNAPSHOT, encode_snapshot(snapshot)),
        (RecordType.SEGMENT_HEAD, encode_segment_head(head)),
    ):
        record, chain = encode(record_type, payload, chain, 0)
        data += record
    reader = RecordReader(data + bytes(100), 0, 7)
    payloads = [record.payload for record in reader]
    assert [decode_entry(payload) for payload in payloads[:-3]] == entries
    assert decode_hard_state(payloads[-3]) == state
    assert decode_snapshot(payloads[-2]) == snapshot
    assert decode_segment_head(payloads[-1]) == head
    assert (reader.offset, reader.chain) == (len(data), chain)


@pytest.mark.slow
@given(st.binary(max_size=40), st.integers(0, 2**32 - 1))
def test_record_is_8_byte_aligned_and_starts_and_ends_with_nonzero_byte(payload: bytes, chain: int) -> None:
    record, _ = encode(RecordType.METADATA, payload, chain, 0)
    assert len(record) % 8 == 0
    assert len(record) == record_size(len(payload))
    assert record[0] and record[-1]


def test_encoded_entry_offsets_point_at_their_records() -> None:
    entries: list[Entry] = [(1, index, 0, bytes(index)) for index in range(1, 20)]
    parts, offsets, end, _ = encode_entries(entries, 0, 512, 0)
    data = bytes(512) + b"".join(parts)
    assert end == len(data)
    for offset, entry in zip(offsets, entries, strict=True):
        payload = payload_at(data, offset)
        assert payload is not None
        assert decode_entry(payload) == entry


@pytest.mark.parametrize(
    "decode", [decode_entry, decode_hard_state, decode_snapshot, decode_segment_head], ids=lambda f: f.__name__
)
def test_short_payload_is_rejected(decode: object) -> None:
    assert callable(decode)
    with pytest.raises(ValueError, match=r"bytes|head"):
        decode(b"short")


def test_newer_format_version_is_rejected() -> None:
    with pytest.raises(ValueError, match="format version 2, this release supports 1"):
        decode_segment_head(encode_segment_head(SegmentHead(2, 0, 0, 1, 0)))


@pytest.mark.slow
@given(st.data())
def test_flipped_bit_stops_reading_at_damaged_record(data: st.DataObject) -> None:
    entries = data.draw(st.lists(entry_values, min_size=1, max_size=4))
    written, _ = entry_bytes(entries)
    position = data.draw(st.integers(0, len(written) * 8 - 1))
    broken = bytearray(written)
    broken[position // 8] ^= 1 << position % 8
    reader = RecordReader(bytes(broken))
    offsets = [record.offset for record in reader]
    assert reader.offset <= position // 8 < len(written)
    assert [decode_entry(record.payload) for record in RecordReader(written[: reader.offset])] == entries[
        : len(offsets)
    ]
    next_offsets = [record.offset for record in RecordReader(written)]
    assert reader.offset == max(offset for offset in next_offsets if offset <= position // 8)


def test_segment_names_round_trip_and_other_names_do_not_parse() -> None:
    assert segment_name(26, 4096) == "000000000000001a-0000000000001000.wal"
    assert parse_segment_name("000000000000001a-0000000000001000.wal") == (26, 4096)
    for name in ("0.tmp", "1a-1000.wal", "000000000000001A-0000000000001000.wal", "db", "x" * 37):
        assert parse_segment_name(name) is None


class TestTailClassification:
    """One synced record, then what a test makes of a second one; `first` bytes long and `both` long."""

    def setup_method(self) -> None:
        self.first, self.chain = entry_bytes([(1, 1, 0, b"x" * 100)])
        second, self.chain_after = entry_bytes(
            [(1, 2, 0, b"y" * 2000)], self.chain, len(self.first), synced_offset=len(self.first)
        )
        self.both = self.first + second
        self.segment = self.both.ljust(8192, b"\0")

    def classify(self, data: bytes) -> TailEnd:
        reader = RecordReader(data)
        assert len(list(reader)) >= 1
        return classify_tail(data, reader.offset, reader.chain)

    def zeroed(self, data: bytes, begin: int, end: int) -> bytes:
        return data[:begin] + bytes(end - begin) + data[end:]

    def test_trailing_zeros_are_clean_end(self) -> None:
        assert self.classify(self.first) is TailEnd.CLEAN
        assert self.classify(self.segment) is TailEnd.CLEAN
        assert self.classify(self.first.ljust(3 << 20, b"\0")) is TailEnd.CLEAN

    def test_file_ending_inside_record_is_torn_write(self) -> None:
        for end in range(len(self.first) + 1, len(self.both)):
            assert self.classify(self.both[:end]) is TailEnd.TORN

    def test_unwritten_sector_in_last_record_is_torn_write(self) -> None:
        for sector in range(SECTOR_BYTES, len(self.both), SECTOR_BYTES):
            assert self.classify(self.zeroed(self.segment, sector, sector + SECTOR_BYTES)) is TailEnd.TORN

    def test_unwritten_sector_shared_with_previous_record_is_torn_write(self) -> None:
        assert self.classify(self.zeroed(self.segment, len(self.first), SECTOR_BYTES)) is TailEnd.TORN

    def test_header_spanning_two_sectors_is_torn_if_either_is_unwritten(self) -> None:
        first, chain = entry_bytes([(1, 1, 0, b"x" * (SECTOR_BYTES - 56))])
        assert len(first) == SECTOR_BYTES - 8
        second, _ = entry_bytes([(1, 2, 0, b"y" * 600)], chain, len(first), len(first))
        segment = (first + second).ljust(4096, b"\0")
        assert self.classify(self.zeroed(segment, len(first), SECTOR_BYTES)) is TailEnd.TORN
        assert self.classify(self.zeroed(segment, SECTOR_BYTES, 2 * SECTOR_BYTES)) is TailEnd.TORN

    def test_partial_sector_of_zeros_is_corruption(self) -> None:
        begin = SECTOR_BYTES
        assert self.classify(self.zeroed(self.segment, begin, begin + SECTOR_BYTES - 1)) is TailEnd.DAMAGED
        assert self.classify(self.zeroed(self.segment, begin + 1, begin + SECTOR_BYTES)) is TailEnd.DAMAGED

    def test_huge_wrong_record_length_is_corruption(self) -> None:
        broken = bytearray(self.segment)
        broken[len(self.first) + 7] = 0x7F
        assert self.classify(bytes(broken)) is TailEnd.DAMAGED

    def test_torn_record_may_be_followed_by_records_of_the_same_sync(self) -> None:
        third, _ = entry_bytes([(1, 3, 0, b"z" * 900)], self.chain_after, len(self.both), len(self.first))
        segment = (self.both + third).ljust(8192, b"\0")
        assert self.classify(self.zeroed(segment, 512, 1024)) is TailEnd.TORN

    def test_zero_sector_in_synced_record_is_corruption(self) -> None:
        third, _ = entry_bytes([(1, 3, 0, b"z" * 900)], self.chain_after, len(self.both), len(self.both))
        segment = (self.both + third).ljust(8192, b"\0")
        # A sector of its data, its head, and all that stands in three sectors.
        for begin, end in ((512, 1024), (len(self.first), 512), (len(self.first), 1536)):
            assert self.classify(self.zeroed(segment, begin, end)) is TailEnd.DAMAGED

    @pytest.mark.slow
    @given(st.randoms(use_true_random=False), st.integers(0, 4000))
    def test_random_bytes_after_last_record_are_corruption(self, random_source: random.Random, size: int) -> None:
        self.setup_method()
        noise = random_source.randbytes(size + 16).replace(b"\0", b"\1")
        assert self.classify((self.both + noise).ljust(8192, b"\0")) is TailEnd.DAMAGED
