"""An etcd snapshot file is either imported or rejected, whatever it contains."""

import io
import tempfile
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvorum.base.etcd_files.page import CorruptFile
from kvorum.base.etcd_files.reader import BackupDatabase
from kvorum.base.etcd_files.writer import Row, write_database
from kvorum.node.apply.machine import backup_expectation
from kvorum.node.apply.machine.lessor import Lessor
from kvorum.node.apply.mvcc.database import Cursor, Database
from kvorum.node.apply.mvcc.message import encode_key_value, encode_tombstone
from kvorum.node.apply.mvcc.rows import encode_revision_mark
from kvorum.node.apply.mvcc.store import Store
from kvorum.node.apply.snapshots.etcd_export import write_backup
from kvorum.node.apply.snapshots.etcd_import import EtcdImport
from kvorum.pb.etcd_log_pb2 import StoredLease
from kvorum.pb.rpc_pb2 import AlarmMember, AlarmType, PutRequest, RangeRequest, RangeResponse
from tests.node.apply.entries import IDENTITY, MachineUnderTest
from tests.seeds import rounds

pytestmark = pytest.mark.rounds

VALID_ROW = (encode_revision_mark(2, 0), encode_key_value(b"a", 2, 2, 1, b"1", 0))


def import_file(content: bytes, path: Path, bump_revision: int = 0) -> int:
    """Imports the file into a store at `path`; returns its revision."""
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
        ([(b"short", VALID_ROW[1])], [], "has the invalid row b'short'"),
        ([(encode_revision_mark(2, 0) + b"x", VALID_ROW[1])], [], "has the invalid row"),
        ([(encode_revision_mark(2**63, 0), VALID_ROW[1])], [], "invalid revision 9223372036854775808"),
        ([(encode_revision_mark(2, 0), b"\xff\xff")], [], "is not a KeyValue"),
        ([(encode_revision_mark(2, 0), b"\x10\x02")], [], "does not start with a key"),
        ([VALID_ROW], [lease_row(7, 0)], "ID 7, TTL 0 s"),
        ([VALID_ROW], [(b"\0" * 8, lease_row(7, 5)[1])], "ID 7, TTL 5 s"),
    ],
)
def test_invalid_key_or_lease_rows_are_rejected(tmp_path: Path, key: list[Row], lease: list[Row], reason: str) -> None:
    with pytest.raises(CorruptFile, match=reason):
        import_file(content(key, lease), tmp_path / "db")


def test_revision_bump_overflow_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="invalid revision"):
        import_file(content([VALID_ROW]), tmp_path / "db", 2**63)


def test_imported_key_with_missing_lease_stays_writable(tmp_path: Path) -> None:
    leased = (encode_revision_mark(3, 0), encode_key_value(b"b", 3, 3, 1, b"1", 99))
    assert import_file(content([VALID_ROW, leased]), tmp_path / "db") == 3
    store = Store.open(str(tmp_path / "db"), Lessor(), IDENTITY)
    store.put(PutRequest(key=b"b", value=b"2").SerializeToString())
    assert store.revision == 4
    store.close()


def test_revision_bump_placeholder_row_is_invisible_and_survives_compaction(tmp_path: Path) -> None:
    """A restore that skips revisions leaves such a row: no range and no event shows it, compaction keeps it, and a
    snapshot has it again."""
    skipped = (encode_revision_mark(1000, 0), b"")
    file = content([VALID_ROW, skipped], meta=[(b"scheduledCompactRev", encode_revision_mark(1000, 0))])
    assert import_file(file, tmp_path / "db") == 1000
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


def test_import_with_revision_bump_writes_etcd_placeholder_row(tmp_path: Path) -> None:
    assert import_file(content([VALID_ROW]), tmp_path / "db", 998) == 1000
    database = Database(str(tmp_path / "db"))
    assert database.get(b"k" + encode_revision_mark(1000, 0)) == b""
    database.close()


def test_leases_round_trip_through_import_and_export(tmp_path: Path) -> None:
    leases = [lease_row(1, 60), lease_row(7, 600, 300), lease_row(-5, 9_000_000_000)]
    import_file(content([VALID_ROW], leases), tmp_path / "db")
    write_backup(str(tmp_path / "db"), str(tmp_path / "file"))
    with (tmp_path / "file").open("rb") as file:
        assert list(BackupDatabase(file.fileno()).rows(b"lease")) == leases


@pytest.mark.parametrize(("replica_cluster", "is_expected"), [(0, True), (7, False)])
def test_expectation_of_a_backup_reaches_a_restored_cluster_but_no_standby(tmp_path, replica_cluster, is_expected):
    import_file(content([VALID_ROW]), tmp_path / "source")
    with closing(Database(str(tmp_path / "source"))) as source:
        source.pending[backup_expectation.ROW] = backup_expectation.EXPECTED
        source.commit(source.position)
        source.flush()
    write_backup(str(tmp_path / "source"), str(tmp_path / "file"))
    with (tmp_path / "file").open("rb") as file, closing(Database(str(tmp_path / "db"))) as database:
        EtcdImport(BackupDatabase(file.fileno()), database, replica_cluster).run(0, (), Cursor(1))
        assert (database.get(backup_expectation.ROW) is not None) == is_expected


def test_alarms_are_imported_and_malformed_alarm_is_rejected(tmp_path: Path) -> None:
    alarm = AlarmMember(memberID=7, alarm=AlarmType.NOSPACE)
    import_file(content([VALID_ROW], alarm=[(alarm.SerializeToString(), b"")]), tmp_path / "db")
    machine = MachineUnderTest(tmp_path / "db")
    assert machine.alarms.active() == [alarm]
    machine.close()
    with pytest.raises(CorruptFile, match="alarm ff cannot be read"):
        import_file(content([VALID_ROW], alarm=[(b"\xff", b"")]), tmp_path / "other")


VALID_FILE = content(
    [
        VALID_ROW,
        (encode_revision_mark(3, 0) + b"t", encode_tombstone(b"a")),
        (encode_revision_mark(4, 0), encode_key_value(b"b", 4, 4, 1, b"1", 7)),
    ],
    [lease_row(7, 60)],
    [(b"finishedCompactRev", encode_revision_mark(2, 0)), (b"scheduledCompactRev", encode_revision_mark(2, 0))],
)


@pytest.mark.slow
@settings(max_examples=rounds(60), deadline=None)
@given(
    changes=st.lists(
        st.tuples(st.integers(2, len(VALID_FILE) // 4096 - 1), st.integers(0, 220), st.integers(0, 255)),
        min_size=1,
        max_size=3,
    )
)
def test_corrupted_file_is_imported_or_rejected_without_crash(changes: list[tuple[int, int, int]]) -> None:
    data = bytearray(VALID_FILE)
    for page, at, byte in changes:
        data[page * 4096 + at] = byte
    with tempfile.TemporaryDirectory() as directory:
        try:
            import_file(bytes(data), Path(directory, "db"))
        except CorruptFile:
            return
