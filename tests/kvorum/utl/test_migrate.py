"""`kvorumutl migrate` converts a stopped etcd's data directory without losing anything, even after kill -9."""

import shutil
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from kvorum.base.etcd_files.reader import BackupDatabase
from kvorum.errors import Code
from kvorum.node.apply.snapshots.etcd_export import write_backup
from kvorum.pb.auth_pb2 import Permission
from kvorum.pb.etcd_log_pb2 import LogChange
from kvorum.pb.rpc_pb2 import (
    AlarmRequest,
    AlarmType,
    AuthRoleGetRequest,
    AuthRoleGrantPermissionRequest,
    CompactionRequest,
    Compare,
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseLeasesRequest,
    LeaseRevokeRequest,
    LeaseTimeToLiveRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)
from loadtest.harness.launcher import Kind, Server
from tests.calls import Api
from tests.kvorum.base.etcd_files.log_files import LogFiles, entry, snapshot, state
from tests.kvorum.utl.commands import LEASE, fill, hash_kv, new_member_flags, save, token, tool, write_with_users

pytestmark = pytest.mark.live

KVORUM, ETCD = Kind.KVORUM, Kind.ETCD
WAL_ONLY_FLAGS = {"backend-batch-interval": "1h", "backend-batch-limit": "1000000"}
"""With these flags etcd commits its database only at a clean shutdown or when a request forces it."""


def write_mixed_requests(address: str) -> None:
    """Sends many kinds of logged request, including rejected ones."""
    with Api(address) as api:
        api(LeaseGrantRequest(ID=8, TTL=100))
        for number in range(50):
            api(PutRequest(key=b"log%d" % (number % 20), value=b"%d" % number, lease=8 if number % 3 else 0))
        api(LeaseGrantRequest(ID=7, TTL=100))
        api(PutRequest(key=b"revoked", value=b"1", lease=7))
        api(LeaseRevokeRequest(ID=7))
        assert api.status(PutRequest(key=b"refused", value=b"1", lease=99)).message
        assert api.status(LeaseRevokeRequest(ID=99)).message
        compare = Compare(key=b"log1", target=Compare.VERSION, version=0, result=Compare.GREATER)
        inner = TxnRequest(success=[RequestOp(request_put=PutRequest(key=b"inner", value=b"1"))])
        api(
            TxnRequest(
                compare=[compare],
                success=[
                    RequestOp(request_put=PutRequest(key=b"txn", value=b"1")),
                    RequestOp(request_delete_range=DeleteRangeRequest(key=b"log2", range_end=b"log3")),
                    RequestOp(request_txn=inner),
                ],
            )
        )
        api(PutRequest(key=b"log5", ignore_value=True))
        api(AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=7, alarm=AlarmType.NOSPACE))
        assert api.status(PutRequest(key=b"refused", value=b"1")).message
        api(DeleteRangeRequest(key=b"log7"))
        api(AlarmRequest(action=AlarmRequest.DEACTIVATE, memberID=7, alarm=AlarmType.NOSPACE))
        api(PutRequest(key=b"last", value=b"1"))


def kill_after_wal_write(etcd: Server) -> None:
    """A single etcd 3.5.1 acknowledges a write before its Raft loop has saved it. That loop also serves the read index
    of a linearizable read, even of one that is then denied."""
    with Api(etcd.address) as api:
        assert api.status(RangeRequest(key=b"any")).message in ("", "etcdserver: user name is empty")
    etcd.kill()


def migrate(source: Path, member: Server, *flags: str | Path) -> str:
    """Migrates into the data directory of `member`, and returns the tool's log."""
    result = tool(KVORUM, "migrate", "--from", source, *new_member_flags(member), *flags)
    assert (result.returncode, result.stdout) == (0, ""), result.stderr
    return result.stderr


def assert_same(member: Server, origin: Server, *, with_users: bool = False) -> None:
    metadata, origin_metadata = (
        token(server.address, "root", "r") if with_users else () for server in (member, origin)
    )
    assert hash_kv(member.address, metadata) == hash_kv(origin.address, origin_metadata)
    with Api(member.address, metadata=metadata) as api, Api(origin.address, metadata=origin_metadata) as before:
        everything = RangeRequest(key=b"\0", range_end=b"\0")
        assert api(everything).kvs == before(everything).kvs
        leases = sorted(lease.ID for lease in before(LeaseLeasesRequest()).leases)
        assert sorted(lease.ID for lease in api(LeaseLeasesRequest()).leases) == leases
        for lease in leases:
            request = LeaseTimeToLiveRequest(ID=lease, keys=True)
            assert (api(request).grantedTTL, sorted(api(request).keys)) == (
                before(request).grantedTTL,
                sorted(before(request).keys),
            )
        assert api(AlarmRequest()).alarms == before(AlarmRequest()).alarms


@pytest.fixture
def origin(tmp_path: Path) -> Iterator[Server]:
    (tmp_path / "origin").mkdir()
    with closing(Server(ETCD, tmp_path / "origin", WAL_ONLY_FLAGS)) as server:
        yield server


@pytest.fixture
def member(tmp_path: Path) -> Iterator[Server]:
    (tmp_path / "new").mkdir()
    with closing(Server(KVORUM, tmp_path / "new")) as server:
        yield server


@pytest.mark.slow
def test_migrate_replays_the_etcd_wal_after_kill_9(origin: Server, member: Server) -> None:
    origin.start()
    fill(origin.address)
    origin.restart()
    write_mixed_requests(origin.address)
    kill_after_wal_write(origin)
    log_text = migrate(origin.data_dir, member)
    assert 'entries-from-log":0' not in log_text
    origin.start()
    member.start()
    assert_same(member, origin)
    with Api(member.address) as api:
        assert api(RangeRequest(key=b"last")).count == 1


def write_without_permission(address: str) -> None:
    """Sends requests that etcd 3.5 executes although the caller lacks permission."""
    alice, root = token(address, "alice", "b"), token(address, "root", "r")
    nospace = {"memberID": 7, "alarm": AlarmType.NOSPACE}

    def nested(key: bytes) -> TxnRequest:
        inner = TxnRequest(success=[RequestOp(request_put=PutRequest(key=key, value=b"1"))])
        return TxnRequest(success=[RequestOp(request_txn=inner)])

    with Api(address) as api:
        api(CompactionRequest(revision=2))  # etcd writes its database after it
        api(LeaseGrantRequest(ID=11, TTL=100))
        api(LeaseGrantRequest(ID=12, TTL=100))
        api(PutRequest(key=b"leased", value=b"1", lease=11), metadata=root)
        api(LeaseRevokeRequest(ID=12))
        api(nested(b"nested"), metadata=alice)
        api(nested(b"nobody's"))
        leased_put = PutRequest(key=b"a3", value=b"1", lease=11)
        api(TxnRequest(success=[RequestOp(request_put=leased_put)]), metadata=alice)
        assert api.status(leased_put, metadata=alice).code == Code.PERMISSION_DENIED
        api(AlarmRequest(action=AlarmRequest.ACTIVATE, **nospace))
        assert api.status(PutRequest(key=b"refused", value=b"1"), metadata=root).message
        api(nested(b"under an alarm"), metadata=root)
        api(DeleteRangeRequest(key=b"b2"), metadata=alice)
        api(AlarmRequest(action=AlarmRequest.DEACTIVATE, **nospace))
        assert api.status(DeleteRangeRequest(key=b"leased"), metadata=alice).code == Code.PERMISSION_DENIED
        inverted = Permission(permType=Permission.READ, key=b"d", range_end=b"c")
        api(AuthRoleGrantPermissionRequest(name="writer", perm=inverted), metadata=root)
        api(PutRequest(key=b"last", value=b"1"), metadata=root)


@pytest.mark.slow
def test_migrate_keeps_writes_that_etcd_3_5_applied_without_permission(origin: Server, member: Server) -> None:
    """etcd 3.5 checks fewer permissions than kvorum, and clients rely on the writes that it acknowledged."""
    origin.start()
    write_with_users(origin.address)
    write_without_permission(origin.address)
    kill_after_wal_write(origin)
    assert 'entries-from-log":0' not in migrate(origin.data_dir, member)
    origin.start()
    member.start()
    assert_same(member, origin, with_users=True)
    with Api(member.address, metadata=token(member.address, "root", "r")) as api:
        keys = [kv.key for kv in api(RangeRequest(key=b"\0", range_end=b"\0")).kvs]
        assert len(api(AuthRoleGetRequest(role="writer")).perm) == 2
    assert keys == [b"a1", b"a3", b"last", b"leased", b"nested", b"nobody's", b"under an alarm"]


@pytest.mark.slow
def test_migrate_ignores_a_torn_wal_tail_like_etcd(origin: Server, member: Server) -> None:
    """Etcd drops the last entry, too."""
    origin.start()
    with Api(origin.address) as api:
        for number in range(5):
            api(PutRequest(key=b"k%d" % number, value=b"v" * 2000))
    kill_after_wal_write(origin)
    (path,) = (origin.data_dir / "member" / "wal").glob("*.wal")
    with path.open("r+b") as file:
        content = file.read(1 << 20)
        at = content.rindex(b"v" * 1024) // 512 * 512
        file.seek(at)
        file.write(bytes(512))
    log_text = migrate(origin.data_dir, member)
    assert "ignored a torn write at the end of the WAL" in log_text
    origin.start()
    member.start()
    with Api(member.address) as api:
        assert [kv.key for kv in api(RangeRequest(key=b"k", range_end=b"l")).kvs] == [b"k0", b"k1", b"k2", b"k3"]
    assert_same(member, origin)


def backend(path: Path) -> dict[bytes, list[tuple[bytes, bytes]]]:
    """The key, lease and auth buckets of a database file."""
    with path.open("rb") as file:
        found = BackupDatabase(file.fileno())
        return {name: list(found.rows(name)) for name in (b"auth", b"authRoles", b"authUsers", b"key", b"lease")}


@pytest.mark.smoke
@pytest.mark.parametrize("killed", [False, True])
def test_migrate_keeps_users_and_roles_from_database_and_wal(origin: Server, tmp_path: Path, killed: bool) -> None:
    """They are migrated from the database and from the WAL alike, and appear unchanged in kvorum's snapshots.

    After a clean stop everything is in the database.
    """
    origin.start()
    write_with_users(origin.address)
    if killed:
        kill_after_wal_write(origin)
    else:
        origin.stop()
    data_dir = tmp_path / "made"
    result = tool(KVORUM, "migrate", "--from", origin.data_dir, "--data-dir", data_dir)
    assert result.returncode == 0, result.stderr
    assert ('"entries-from-log":0}' in result.stderr) is not killed
    write_backup(str(data_dir / "member" / "db"), str(tmp_path / "file"))
    if killed:
        origin.start()
        origin.stop()
    expected = backend(origin.data_dir / "member" / "snap" / "db")
    assert len(expected[b"key"]) == 2
    assert backend(tmp_path / "file") == expected


def migration_error(source: Path, *flags: str | Path) -> str:
    """Asserts that the migration fails and creates nothing. Returns the error text."""
    data_dir = source.parent / "made"
    result = tool(KVORUM, "migrate", "--from", source, "--data-dir", data_dir, *flags)
    assert (result.returncode, result.stdout) == (1, "")
    assert not data_dir.exists()
    *_, reason = result.stderr.splitlines()
    assert reason.startswith("Error: ")
    return reason.removeprefix("Error: ")


@pytest.mark.slow
def test_migrate_rejects_running_missing_wal_less_and_kvorum_data_dirs(
    origin: Server, member: Server, tmp_path: Path
) -> None:
    origin.start()
    fill(origin.address)
    data = origin.data_dir
    assert migration_error(data, "--timeout", "1s") == f"{data}/member/snap/db is in use: stop etcd first, with SIGTERM"
    origin.stop()
    missing = tmp_path / "missing"
    assert migration_error(missing) == f"{missing} is not an etcd data directory: it has no file member/snap/db"
    assert migration_error(data / "member").endswith("it has no file member/snap/db")
    shutil.move(data / "member" / "wal", tmp_path / "wal")
    assert migration_error(data).startswith(
        f"there is no WAL in {data}/member/wal, and the database may lack recent writes"
    )
    migrate(data, member, "--from-wal-dir", tmp_path / "wal")
    assert migration_error(member.data_dir) == (
        f"{member.data_dir} is already a kvorum data directory and needs no migration"
    )
    without = tool(KVORUM, "migrate", "--from", data, "--data-dir", tmp_path / "without", "--without-log")
    assert without.returncode == 0, without.stderr


@pytest.mark.slow
def test_migrate_reports_wal_gaps_missing_snapshots_and_unknown_entries(origin: Server, tmp_path: Path) -> None:
    origin.start()
    origin.stop()
    data, wal = origin.data_dir, tmp_path / "wal"
    for records, reason in (
        (
            [entry(1000)],
            "but the WAL starts at entry 1000: the entries between are missing; migrate another",
        ),
        ([entry(1), state(50)], ", but 50 were committed: migrate another member"),
        (
            [snapshot(80), state(80)],
            f"entry 80, and its database {data}/member/snap/{80:016x}.snap.db is missing: migrate",
        ),
        (
            [*(entry(index) for index in range(1, 20)), entry(20, b"\x0a\x01x")],
            "WAL entry 20 contains a request",
        ),
    ):
        shutil.rmtree(wal, ignore_errors=True)
        LogFiles(wal).segment(*records)
        assert reason in migration_error(data, "--from-wal-dir", wal)
    shutil.rmtree(wal)
    joins = [entry(index, LogChange(member_id=index).SerializeToString(), type_=1) for index in range(1, 20)]
    LogFiles(wal).segment(*joins)
    result = tool(KVORUM, "migrate", "--from", data, "--from-wal-dir", wal, "--data-dir", tmp_path / "made")
    assert "other members may hold later writes: migrate the one with the highest log index" in result.stderr
    assert '"last-term":1,"last-index":19}' in result.stderr


@pytest.mark.slow
def test_migrate_uses_a_received_snap_db_that_etcd_had_not_installed(
    origin: Server, member: Server, tmp_path: Path
) -> None:
    """The snapshot's index is higher than that of the database next to it."""
    origin.start()
    fill(origin.address)
    origin.stop()
    snap, wal = origin.data_dir / "member" / "snap", tmp_path / "wal"
    LogFiles(wal).segment(snapshot(9), state(9))
    shutil.move(snap / "db", snap / f"{9:016x}.snap.db")
    empty = tmp_path / "empty"
    empty.mkdir()
    with closing(Server(ETCD, empty)) as other:
        other.start()
        other.stop()
        shutil.copy(other.data_dir / "member" / "snap" / "db", snap / "db")
    migrate(origin.data_dir, member, "--from-wal-dir", wal)
    member.start()
    with Api(member.address) as api:
        assert list(api(LeaseTimeToLiveRequest(ID=LEASE, keys=True)).keys) == [b"leased"]


@pytest.mark.slow
@pytest.mark.parametrize(("snapshot_count", "has_v2"), [("1", True), ("100000", True), ("1", False), ("100000", False)])
def test_migrate_warns_that_v2_keys_are_not_migrated(
    origin: Server, member: Server, snapshot_count: str, has_v2: bool
) -> None:
    origin.flags = {"enable-v2": "true", "snapshot-count": snapshot_count}
    origin.start()
    with closing(HTTPConnection(origin.address)) as connection, Api(origin.address) as api:
        if has_v2:
            connection.request("PUT", "/v2/keys/dir/key?value=1")
            assert connection.getresponse().status == 201
        for _ in range(5):
            api(PutRequest(key=b"v3"))
    origin.stop()
    log = migrate(origin.data_dir, member)
    assert ("v2 keys are not migrated" in log, "cannot check" in log) == (has_v2, False)


@pytest.mark.full
def test_raft_term_starts_above_source_term_after_migrate_restore_or_salvage(origin: Server, tmp_path: Path) -> None:
    def term(server: Server) -> int:
        with Api(server.address) as api:
            return api(PutRequest(key=b"key")).header.raft_term

    def term_after(name: str, *arguments: str | Path) -> int:
        (tmp_path / name).mkdir()
        with closing(Server(KVORUM, tmp_path / name)) as server:
            assert tool(KVORUM, *arguments, *new_member_flags(server)).returncode == 0
            server.start()
            save(server.address, tmp_path / f"{name}.db")
            return term(server)

    origin.start()
    origin.restart()
    before = term(origin)
    file = save(origin.address, tmp_path / "etcd.db")
    origin.stop()
    migrated = term_after("migrated", "migrate", "--from", origin.data_dir)
    assert migrated > before
    assert term_after("restored", "snapshot", "restore", file) > before
    assert term_after("from-kvorum", "snapshot", "restore", tmp_path / "migrated.db") > migrated
    assert term_after("salvaged", "snapshot", "restore", tmp_path / "migrated" / "data") > migrated


@pytest.mark.slow
def test_start_on_etcd_data_dir_fails_and_suggests_migrate(origin: Server, member: Server) -> None:
    origin.start()
    origin.stop()
    before = sorted(origin.data_dir.rglob("*"))
    member.data_dir = origin.data_dir
    with pytest.raises(RuntimeError, match="kvorumutl migrate --from"):
        member.start()
    assert sorted(origin.data_dir.rglob("*")) == before
