"""Snapshots are interchangeable: etcd restores and serves those of kvorum, and vice versa."""

import json
from collections.abc import Iterator
from contextlib import closing
from hashlib import sha256
from pathlib import Path

import pytest

from kvorum.base.etcd_files.reader import BackupDatabase
from kvorum.base.etcd_files.writer import write_database
from kvorum.errors import ApiError, Code
from kvorum.node.apply.mvcc.rows import encode_revision_mark
from kvorum.pb.rpc_pb2 import (
    LeaseRevokeRequest,
    LeaseTimeToLiveRequest,
    MemberListRequest,
    PutRequest,
    RangeRequest,
)
from loadtest.harness.cluster import Cluster
from loadtest.harness.launcher import Kind, Server, running, wait_until
from tests.calls import Api
from tests.kvorum.utl.commands import LEASE, fill, hash_kv, restore, save, token, tool, write_with_users

pytestmark = pytest.mark.live

KVORUM, ETCD = Kind.KVORUM, Kind.ETCD

NO_BUMP = "--bump-revision=0"


@pytest.fixture(scope="module", params=[KVORUM, ETCD], ids=lambda kind: kind.value)
def source(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Path, Server]]:
    """A snapshot, and the server that it was taken from."""
    with running(request.param) as server:
        fill(server.address)
        yield save(server.address, tmp_path_factory.mktemp("saved") / "snapshot.db"), server


@pytest.mark.slow
@pytest.mark.rotating
@pytest.mark.parametrize("kind", [KVORUM, ETCD], ids=lambda kind: kind.value)
def test_snapshot_restores_keys_history_and_leases_across_kvorum_and_etcd(
    source: tuple[Path, Server], kind: Kind, tmp_path: Path
) -> None:
    file, origin = source
    with closing(Server(kind, tmp_path)) as member:
        result = restore(kind, file, member, *([NO_BUMP] if kind is KVORUM else []))
        assert (result.returncode, result.stdout) == (0, ""), result.stderr
        member.start()
        assert hash_kv(member.address) == hash_kv(origin.address)
        with Api(member.address) as api, Api(origin.address) as before:
            everything = RangeRequest(key=b"\0", range_end=b"\0")
            assert api(everything).kvs == before(everything).kvs
            past = RangeRequest(key=b"k5", revision=250)
            assert api(past).kvs == before(past).kvs
            lease = api(LeaseTimeToLiveRequest(ID=LEASE, keys=True))
            assert (lease.grantedTTL, list(lease.keys)) == (3600, [b"leased"])
            api(LeaseRevokeRequest(ID=LEASE))
            assert not api(RangeRequest(key=b"leased")).kvs
        if kind is KVORUM:
            member.restart()
            with Api(member.address) as api:
                assert not api(RangeRequest(key=b"leased")).kvs


@pytest.mark.smoke
def test_users_in_kvorum_snapshot_are_restored_by_kvorum_and_etcd(tmp_path: Path) -> None:
    with running(KVORUM) as server:
        write_with_users(server.address)
        with pytest.raises(ApiError):
            save(server.address, tmp_path / "refused.db")
        file = save(server.address, tmp_path / "snapshot.db", token(server.address, "root", "r"))
    for kind in (KVORUM, ETCD):
        (tmp_path / kind.value).mkdir()
        with closing(Server(kind, tmp_path / kind.value)) as member:
            assert restore(kind, file, member).returncode == 0
            member.start()
            with Api(member.address, metadata=token(member.address, "alice", "b")) as alice:
                assert alice(RangeRequest(key=b"a1")).count == 1
                assert alice.status(RangeRequest(key=b"b2")).code == Code.PERMISSION_DENIED


@pytest.mark.full
def test_member_added_to_restored_cluster_receives_the_restored_data(
    source: tuple[Path, Server], tmp_path: Path
) -> None:
    """The new member starts empty, so it needs a raft snapshot: the log does not contain the restored data."""
    file, origin = source
    cluster = Cluster(KVORUM, tmp_path)
    with closing(cluster):
        for member in cluster.members:
            result = restore(KVORUM, file, member, NO_BUMP)
            assert result.returncode == 0, result.stderr
        cluster.start()
        for member in cluster.members:
            assert hash_kv(member.address) == hash_kv(origin.address)
        with Api(cluster.members[0].address) as api:
            assert len(api(MemberListRequest()).members) == 3
            api(PutRequest(key=b"after", value=b"1"))
        last = cluster.members[-1]
        cluster.replace(last)
        expected = hash_kv(cluster.members[0].address)
        wait_until(lambda: hash_kv(last.address) == expected, "the new member to have the store")


@pytest.mark.slow
def test_restore_with_bump_revision_compacts_all_earlier_revisions(source: tuple[Path, Server], tmp_path: Path) -> None:
    file, origin = source
    with closing(Server(KVORUM, tmp_path)) as member:
        result = restore(KVORUM, file, member, "--bump-revision", "1000000", "--mark-compacted")
        assert result.returncode == 0, result.stderr
        member.start()
        with Api(member.address) as api, Api(origin.address) as before:
            everything = RangeRequest(key=b"\0", range_end=b"\0")
            expected = before(everything)
            assert api(everything).kvs == expected.kvs
            assert api(everything).header.revision == expected.header.revision + 1_000_000
            status = api.status(RangeRequest(key=b"k5", revision=expected.header.revision))
            assert status.message == "etcdserver: mvcc: required revision has been compacted"


def bump_revision(file: Path, destination: Path) -> Path:
    """Copies a snapshot as etcd's restore with a revision bump leaves it: an empty row marks the last skipped
    revision."""
    with file.open("rb") as source, destination.open("w+b") as target:
        database = BackupDatabase(source.fileno())
        buckets = {name: dict(database.rows(name)) for name in database.buckets}
        skipped = encode_revision_mark(int.from_bytes(max(buckets[b"key"])[:8], "big") + 1000, 0)
        buckets[b"key"][skipped] = b""
        buckets[b"meta"][b"scheduledCompactRev"] = skipped
        write_database(target, [(name, sorted(rows.items())) for name, rows in sorted(buckets.items())])
        target.seek(0)
        target.write(sha256(target.read()).digest())
    return destination


@pytest.mark.slow
@pytest.mark.parametrize("source", [ETCD], indirect=True)
def test_snapshot_with_bumped_revision_restores_identically_in_kvorum_and_etcd(
    source: tuple[Path, Server], tmp_path: Path
) -> None:
    """kvorum and etcd restore it to the same store, and kvorum's own `--bump-revision` gives that store too."""
    file, _ = source
    bumped_file = bump_revision(file, tmp_path / "bumped.db")
    hashes = []
    for name, kind, restored, flags in (
        ("theirs", ETCD, bumped_file, []),
        ("ours", KVORUM, bumped_file, [NO_BUMP]),
        ("bumped here", KVORUM, file, ["--bump-revision", "1000", "--mark-compacted"]),
    ):
        (tmp_path / name).mkdir()
        with closing(Server(kind, tmp_path / name)) as member:
            result = restore(kind, restored, member, *flags)
            assert result.returncode == 0, result.stderr
            member.start()
            with Api(member.address) as api:
                everything = api(RangeRequest(key=b"\0", range_end=b"\0"))
                assert everything.count == 60
                assert api(PutRequest(key=b"after", value=b"1")).header.revision == everything.header.revision + 1
            hashes.append(hash_kv(member.address))
            resaved = save(member.address, tmp_path / f"{name}.db")
            assert json.loads(tool(KVORUM, "hashkv", resaved, "-w", "json").stdout)["hash"] == hashes[-1][0]
    assert hashes[0] == hashes[1] == hashes[2]


def damaged_copy(file: Path, destination: Path, change: str) -> Path:
    """Writes a damaged copy of the file."""
    content = bytearray(file.read_bytes())
    if change == "cut":
        del content[-4096:]
    elif change == "without its checksum":
        del content[-32:]
    elif change == "empty":
        content.clear()
    else:
        content[len(content) // 2] ^= 1
    destination.write_bytes(content)
    return destination


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ("cut", "expected sha256 ["),
        ("changed", "expected sha256 ["),
        ("without its checksum", "snapshot missing hash but --skip-hash-check=false"),
        ("empty", "the file is empty"),
    ],
)
def test_restore_of_damaged_snapshot_fails_and_leaves_no_data_dir(
    source: tuple[Path, Server], tmp_path: Path, change: str, reason: str
) -> None:
    damaged = damaged_copy(source[0], tmp_path / "damaged.db", change)
    data_dir = tmp_path / "made"
    result = tool(KVORUM, "snapshot", "restore", damaged, "--data-dir", data_dir)
    assert (result.returncode, result.stdout) == (1, "")
    assert result.stderr.startswith(f"Error: {reason}")
    assert not data_dir.exists()


@pytest.mark.slow
def test_snapshot_without_checksum_is_restored_with_skip_hash_check(
    source: tuple[Path, Server], tmp_path: Path
) -> None:
    copied = damaged_copy(source[0], tmp_path / "copied.db", "without its checksum")
    result = tool(KVORUM, "snapshot", "restore", copied, "--data-dir", tmp_path / "made", "--skip-hash-check")
    assert result.returncode == 0, result.stderr


@pytest.mark.slow
def test_restore_rejects_used_directories_and_inconsistent_flags(source: tuple[Path, Server], tmp_path: Path) -> None:
    (tmp_path / "used").mkdir()
    (tmp_path / "used" / "file").write_bytes(b"")
    for arguments, code, reason in (
        (["--data-dir", tmp_path / "used"], 1, f'data-dir "{tmp_path}/used" not empty or could not be read'),
        (["--wal-dir", tmp_path / "used"], 1, f'wal-dir "{tmp_path}/used" exists'),
        (["--name", "m9"], 1, 'couldn\'t find local name "m9" in the initial cluster configuration'),
        (["--mark-compacted=false"], 128, "--mark-compacted and --bump-revision must be set together"),
    ):
        result = tool(KVORUM, "snapshot", "restore", source[0], "--data-dir", tmp_path / "new", *arguments)
        assert (result.returncode, result.stderr.splitlines()[0]) == (code, f"Error: {reason}")
        assert not (tmp_path / "new").exists()
