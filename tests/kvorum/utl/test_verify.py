"""`kvorumutl verify` finds the damage that no read meets, but that a start or a defragmentation rejects."""

import os

import pytest

from kvorum.base.cli.main import run
from kvorum.node.apply.mvcc.blob_check import FOOTER_BYTES, HEADER, RECORD
from kvorum.node.apply.mvcc.rows import HISTORY, MARK_BYTES
from kvorum.utl.command import ROOT
from tests.damage.faults import flip_bit
from tests.node.apply.mvcc.store import StoreUnderTest

SIZE = 3000


@pytest.fixture(params=["mixed", "only deleted"])
def blob_file(tmp_path, request):
    """A blob file whose first value is deleted."""
    (tmp_path / "member").mkdir()
    store = StoreUnderTest(tmp_path / "member" / "db")
    store.store.migration.begin(has_keys=False)
    store.commit()
    store.put(b"overwritten", bytes(SIZE))
    if request.param == "mixed":
        store.put(b"live", bytes(SIZE))
    store.commit()
    store.database.flush()
    store.put(b"overwritten", b"")
    store.commit()
    store.compact(store.revision)
    store.delete_compacted()
    store.store.close()
    (file,) = store.path.glob("*.blob")
    return file


@pytest.fixture
def verdict(tmp_path, capsys):
    def line_of_store():
        run(ROOT, ["verify", str(tmp_path)])
        (line,) = (line for line in capsys.readouterr().out.splitlines() if line.startswith("store: "))
        return line

    return line_of_store


def test_flipped_bit_in_any_field_of_a_blob_file_fails_the_store(blob_file, verdict):
    value_at = len(HEADER) + RECORD.size + len(HISTORY) + MARK_BYTES
    size = blob_file.stat().st_size
    for offset in (*range(0, value_at, 4), value_at + SIZE // 2, *range(size - FOOTER_BYTES, size, 4)):
        flip_bit(blob_file, offset)
        assert "FAILED" in (line := verdict()) and blob_file.name in line, offset
        flip_bit(blob_file, offset)
    assert verdict().startswith("store: ok")


@pytest.mark.parametrize("damage", [os.unlink, lambda file: os.truncate(file, SIZE)], ids=["delete", "truncate"])
def test_missing_or_truncated_blob_file_fails_the_store(blob_file, verdict, damage):
    damage(blob_file)
    assert "FAILED" in (line := verdict()) and blob_file.name in line
