"""Files from outside become a store, or are refused: no content of theirs does anything else."""

import io
import tempfile
from collections.abc import Iterable
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvorum.node.apply.machine.lessor import Lessor
from kvorum.node.apply.mvcc.database import Cursor, Database
from kvorum.node.apply.mvcc.message import encode_key_value, encode_tombstone
from kvorum.node.apply.mvcc.rows import encode_revision_mark
from kvorum.node.apply.mvcc.store import Store
from kvorum.node.apply.snapshots.etcd_export import write_backup
from kvorum.node.apply.snapshots.etcd_import import EtcdImport
from kvorum.node.backup.page import CorruptFile
from kvorum.node.backup.reader import BackupDatabase
from kvorum.node.backup.writer import Row, write_database
from kvorum.pb.etcd_log_pb2 import StoredLease
from kvorum.pb.rpc_pb2 import AlarmMember, AlarmType, PutRequest, RangeRequest, RangeResponse
from tests.node.apply.entries import IDENTITY, MachineUnderTest
from tests.seeds import rounds

KEEPS = (encode_revision_mark(2, 0), encode_key_value(b"a", 2, 2, 1, b"1", 0))


def imported(content: bytes, path: Path, bump_revision: int = 0) -> int:
    """The revision of the store that it makes at `path`."""
    with tempfile.TemporaryFile() as file:
        file.write(content)
        file.flush()
        database = Database(str(path))
        try:
            return EtcdImport(BackupDatabase(file.fileno()), database).run(bump_revision, [], Cursor(1, 0, 1))
        finally:
            database.close()


def content(
    key: Iterable[Row], lease: Iterable[Row] = (), meta: Iterable[Row] = (), alarm: Iterable[Row] = ()
) -> bytes:
    file = io.BytesIO()
    write_database(file, [(b"alarm", alarm), (b"key", key), (b"lease", lease), (b"meta", meta)])
    return file.getvalue()


def lease_row(lease_id: int, ttl_s: int, left_s: int = 0) -> Row:
    lease = StoredLease(ID=lease_id, TTL=ttl_s, RemainingTTL=left_s)
    return lease_id.to_bytes(8, "big", signed=True), lease.SerializeToString()


@pytest.mark.parametrize(
    ("key", "lease", "reason"),
    [
        ([(b"short", KEEPS[1])], [], "has the invalid row b'short'"),
        ([(encode_revision_mark(2, 0) + b"x", KEEPS[1])], [], "has the invalid row"),
        ([(encode_revision_mark(2**63, 0), KEEPS[1])], [], "invalid revision 9223372036854775808"),
        ([(encode_revision_mark(2, 0), b"\xff\xff")], [], "is not a KeyValue"),
        ([(encode_revision_mark(2, 0), b"\x10\x02")], [], "does not start with a key"),
        ([KEEPS], [lease_row(7, 0)], "ID 7, TTL 0 s"),
        ([KEEPS], [(b"\0" * 8, lease_row(7, 5)[1])], "ID 7, TTL 5 s"),
    ],
)
def test_rows_that_no_store_writes(tmp_path: Path, key: list[Row], lease: list[Row], reason: str) -> None:
    with pytest.raises(CorruptFile, match=reason):
        imported(content(key, lease), tmp_path / "db")


def test_revisions_end(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="invalid revision"):
        imported(content([KEEPS]), tmp_path / "db", 2**63)


def test_a_key_whose_lease_is_gone_stays_and_can_be_written(tmp_path: Path) -> None:
    leased = (encode_revision_mark(3, 0), encode_key_value(b"b", 3, 3, 1, b"1", 99))
    assert imported(content([KEEPS, leased]), tmp_path / "db") == 3
    store = Store.open(str(tmp_path / "db"), Lessor(), IDENTITY)
    store.put(PutRequest(key=b"b", value=b"2").SerializeToString())
    assert store.revision == 4
    store.close()


def test_a_revision_that_no_key_has(tmp_path: Path) -> None:
    """A restore that skips revisions leaves such a row: no range and no event shows it, compaction keeps it, and a
    snapshot has it again."""
    skipped = (encode_revision_mark(1000, 0), b"")
    file = content([KEEPS, skipped], meta=[(b"scheduledCompactRev", encode_revision_mark(1000, 0))])
    assert imported(file, tmp_path / "db") == 1000
    machine = MachineUnderTest(tmp_path / "db")
    store = machine.store
    assert (store.revision, store.compacted_revision) == (1000, 1000)
    while not store.compaction.step(100):
        pass
    everything = RangeRequest(key=b"\0", range_end=b"\0").SerializeToString()
    assert RangeResponse.FromString(store.range(everything)).count == 1
    assert store.history(1000, max_rows=10, max_bytes=1000) == ([], 1000)
    assert machine.request(PutRequest(key=b"a", value=b"2"))[0] == 0
    assert store.revision == 1001
    assert [row for row in machine.database.scan_committed(b"k", b"l") if row[0][1:9] == skipped[0][:8]] == [
        (b"k" + skipped[0], b"")
    ]
    machine.close()


def test_our_own_restore_leaves_the_same_row(tmp_path: Path) -> None:
    assert imported(content([KEEPS]), tmp_path / "db", 998) == 1000
    database = Database(str(tmp_path / "db"))
    assert database.get(b"k" + encode_revision_mark(1000, 0)) == b""
    database.close()


def test_leases_go_in_and_out_as_they_are(tmp_path: Path) -> None:
    leases = [lease_row(1, 60), lease_row(7, 600, 300), lease_row(-5, 9_000_000_000)]
    imported(content([KEEPS], leases), tmp_path / "db")
    write_backup(str(tmp_path / "db"), str(tmp_path / "file"))
    with (tmp_path / "file").open("rb") as file:
        assert list(BackupDatabase(file.fileno()).rows(b"lease")) == leases


def test_alarms_stay_on(tmp_path: Path) -> None:
    alarm = AlarmMember(memberID=7, alarm=AlarmType.NOSPACE)
    imported(content([KEEPS], alarm=[(alarm.SerializeToString(), b"")]), tmp_path / "db")
    machine = MachineUnderTest(tmp_path / "db")
    assert machine.alarms.active() == [alarm]
    machine.close()
    with pytest.raises(CorruptFile, match="alarm ff cannot be read"):
        imported(content([KEEPS], alarm=[(b"\xff", b"")]), tmp_path / "other")


WHOLE = content(
    [
        KEEPS,
        (encode_revision_mark(3, 0) + b"t", encode_tombstone(b"a")),
        (encode_revision_mark(4, 0), encode_key_value(b"b", 4, 4, 1, b"1", 7)),
    ],
    [lease_row(7, 60)],
    [(b"finishedCompactRev", encode_revision_mark(2, 0)), (b"scheduledCompactRev", encode_revision_mark(2, 0))],
)


@settings(max_examples=rounds(60), deadline=None)
@given(
    changes=st.lists(
        st.tuples(st.integers(2, len(WHOLE) // 4096 - 1), st.integers(0, 220), st.integers(0, 255)),
        min_size=1,
        max_size=3,
    )
)
def test_a_changed_byte_is_taken_or_refused(changes: list[tuple[int, int, int]]) -> None:
    data = bytearray(WHOLE)
    for page, at, byte in changes:
        data[page * 4096 + at] = byte
    with tempfile.TemporaryDirectory() as directory:
        try:
            imported(bytes(data), Path(directory, "db"))
        except CorruptFile:
            return
