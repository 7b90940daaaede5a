"""The log of an etcd that was stopped, killed or damaged."""

import tempfile
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvorum.base.etcd_files.page import CorruptFile
from kvorum.base.etcd_files.wal import EtcdWal
from tests.kvorum.base.etcd_files.log_files import LogFiles, entries, entry, snapshot, state
from tests.seeds import rounds

pytestmark = pytest.mark.rounds


def data(log: EtcdWal, after_index: int = 0) -> list[tuple[int, bytes]]:
    return [(found.index, found.data) for found in log.entries(after_index)]


def numbers(first: int, last: int) -> list[tuple[int, bytes]]:
    return [(index, b"%d" % index) for index in range(first, last + 1)]


def test_entries_are_read_across_segments(tmp_path: Path) -> None:
    files = LogFiles(tmp_path)
    files.segment(*entries(1, 5), state(4))
    files.segment(*entries(6, 9), state(8), first_index=6, zeros=0)
    (tmp_path / "1.tmp").write_bytes(b"left over")
    log = EtcdWal(tmp_path)
    assert data(log) == numbers(1, 9)
    assert data(log, 7) == numbers(8, 9)
    assert data(log, 9) == []
    assert (log.last_index, log.last_term, log.commit, log.snapshot, log.torn) == (9, 1, 8, 0, None)


def test_higher_term_entries_overwrite_uncommitted_suffix(tmp_path: Path) -> None:
    files = LogFiles(tmp_path)
    files.segment(*entries(1, 6), entry(4, b"other", term=2), entry(5, b"last", term=2))
    log = EtcdWal(tmp_path)
    assert data(log) == [*numbers(1, 3), (4, b"other"), (5, b"last")]
    assert (log.last_index, log.last_term) == (5, 2)


def test_wal_with_purged_first_segments_is_readable(tmp_path: Path) -> None:
    files = LogFiles(tmp_path)
    purged = files.segment(*entries(1, 5))
    files.segment(*entries(6, 9), first_index=6)
    purged.unlink()
    log = EtcdWal(tmp_path)
    assert data(log) == numbers(6, 9)
    assert [log.has_gap_after(index) for index in (3, 4, 5, 9, 10)] == [True, True, False, False, False]


def test_uncommitted_snapshot_record_is_ignored(tmp_path: Path) -> None:
    LogFiles(tmp_path).segment(snapshot(0), *entries(1, 3), snapshot(10), state(10), *entries(11, 12), snapshot(20))
    log = EtcdWal(tmp_path)
    assert (log.snapshot, log.first_index, log.last_index) == (10, 11, 12)
    assert log.has_gap_after(3)
    assert not log.has_gap_after(10)


@pytest.mark.parametrize("zeroed", [True, False], ids=["a sector was not written", "the file ends"])
def test_torn_final_write_is_ignored(tmp_path: Path, zeroed: bool) -> None:
    path = LogFiles(tmp_path).segment(*entries(1, 3), entry(4, b"x" * 2000), zeros=0)
    content = path.read_bytes()
    at = len(content) - 1000
    path.write_bytes(content[:at] + bytes(1000 if zeroed else 0))
    log = EtcdWal(tmp_path)
    assert data(log) == numbers(1, 3)
    assert log.torn is not None
    assert log.torn.file == path


@pytest.mark.parametrize("last", [False, True])
def test_corrupt_record_is_reported_and_not_treated_as_torn_write(tmp_path: Path, last: bool) -> None:
    files = LogFiles(tmp_path)
    paths = [files.segment(*entries(1, 5), entry(6, b"x" * 100)), files.segment(*entries(7, 9), first_index=7)]
    content = bytearray(paths[last].read_bytes())
    content[content.rindex(b"9" if last else b"x")] ^= 1
    paths[last].write_bytes(content)
    with pytest.raises(CorruptFile, match=f"{paths[last].name}: the record at offset [0-9]+ is damaged"):
        EtcdWal(tmp_path)


def test_missing_middle_segment_is_reported(tmp_path: Path) -> None:
    files = LogFiles(tmp_path)
    paths = [files.segment(*entries(index, index), first_index=index) for index in (1, 2, 3)]
    paths[1].unlink()
    with pytest.raises(CorruptFile, match=f"the segment before {paths[2].name} is missing"):
        EtcdWal(tmp_path)


def test_empty_directory_is_empty_wal(tmp_path: Path) -> None:
    assert EtcdWal(tmp_path).is_empty


def types(content: bytes) -> set[int]:
    """The offsets of the record types, which no checksum covers."""
    found = set()
    at = 0
    while head := int.from_bytes(content[at : at + 8], "little"):
        found.add(at + 9)
        at += 8 + (head & 0xFFFF) + (head >> 56 & 7)
    return found


@pytest.mark.slow
@settings(max_examples=rounds(200), deadline=None)
@given(changes=st.lists(st.tuples(st.integers(0, 1200), st.integers(0, 255)), min_size=1, max_size=3))
def test_corrupted_wal_is_rejected_or_read_as_valid_prefix(changes: list[tuple[int, int]]) -> None:
    """Damage is either rejected or looks like a torn write, in which case the remaining entries are unchanged."""
    with tempfile.TemporaryDirectory() as directory:
        path = LogFiles(Path(directory)).segment(
            *entries(1, 12), state(9), snapshot(3), entry(13, b"x" * 600), zeros=600
        )
        content = bytearray(path.read_bytes())
        covered = set(range(len(content))) - types(content)
        for at, byte in changes:
            if at in covered:
                content[at] = byte
        path.write_bytes(content)
        try:
            log = EtcdWal(Path(directory))
        except CorruptFile:
            return
        assert data(log) == [*numbers(1, 12), (13, b"x" * 600)][: log.last_index]
