"""Data directories of earlier releases open whole, and migrate to the current format."""

from contextlib import closing
from pathlib import Path

import pytest

from kvorum import AuthError
from kvorum.client.api import TIME_TO_LIVE
from kvorum.node.apply.mvcc.database import Database
from kvorum.pb.operator_pb2 import CatalogEntry, ClusterSettings, DescribeRequest, ListRequest
from kvorum.pb.rpc_pb2 import (
    AlarmMember,
    AlarmRequest,
    AlarmType,
    AuthRoleListRequest,
    LeaseLeasesRequest,
    LeaseTimeToLiveRequest,
    MemberListRequest,
    PutRequest,
    RangeRequest,
)
from loadtest.harness.launcher import Kind, Server, wait_until
from tests.archives import unpack
from tests.calls import Api
from tests.keyspaces import create_keyspace
from tests.kvorum.ctl.in_process import ctl
from tests.kvorum.utl.commands import hash_kv, restore
from tests.v2 import FLAGS, V2
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.live

FORMAT_1 = Path(__file__).with_name("format_1.tar.xz")
"""Written by release cc170d0, which was stopped once, wrote more and was killed: its last writes are only in the WAL.
The hash, revision and compacted revision are those that it reported."""
HASH_OF_FORMAT_1 = (874968975, 73, 40)

EVERYTHING = RangeRequest(key=b"\0", range_end=b"\0")


@pytest.mark.slow
@pytest.mark.parametrize("number", [2, 3])
def test_format_2_and_3_data_opens_and_large_values_end_up_in_blob_files(tmp_path: Path, number: int) -> None:
    """Written by 4bacb9e and by 0.3.0 from the same requests; the last writes are only in the WAL."""
    unpack(FORMAT_1.with_name(f"format_{number}.tar.xz"), tmp_path)
    expected = {b"k%d" % n: b"%d" % (50 + n) * (n * 200) for n in range(10)}
    with closing(Server(Kind.KVORUM, tmp_path)) as member:
        for _ in range(2):
            member.start()
            assert hash_kv(member.address) == (1977286950, 57, 25)
            with Api(member.address) as api:
                assert {kv.key: kv.value for kv in api(EVERYTHING).kvs} == expected
                assert api(RangeRequest(key=b"k9", revision=31)).kvs[0].value == b"29" * 1800
                assert list(api(LeaseTimeToLiveRequest(ID=0x1234, keys=True)).keys) == [b"k7"]
                assert list(api(AuthRoleListRequest()).roles) == ["reader"]
            if number < 3:
                wait_until(lambda: member.log_records("migrated the store"), "the migration", DEADLINE_S)
            member.stop()
        assert list(member.data_dir.glob("member/db/*.blob"))


@pytest.mark.slow
def test_format_4_replica_data_opens_intact(tmp_path: Path) -> None:
    """A replica of the format 3 data, by 0.5.0. Its last revision is half in the store, half in the WAL."""
    unpack(FORMAT_1.with_name("format_4.tar.xz"), tmp_path)
    with Server(Kind.KVORUM, tmp_path) as member, Api(member.address) as api:
        assert hash_kv(member.address) == (4015535174, 58, 25)
        found = api(DescribeRequest())
        assert found.entry == CatalogEntry(id=2505740541258669264, lineage=7, state="REPLICA", epoch=3, version=2)
        assert (found.keys, found.leased_keys, found.users.revision) == (11, 1, 2)


@pytest.mark.slow
def test_format_5_data_with_named_keyspaces_opens_intact(tmp_path: Path) -> None:
    """The format 3 data and named keyspaces, by 0.6.0. The keyspace "logged" is only in the WAL."""
    unpack(FORMAT_1.with_name("format_5.tar.xz"), tmp_path)
    with Server(Kind.KVORUM, tmp_path) as member, Api(member.address) as api:
        assert hash_kv(member.address) == (1977286950, 57, 25)
        entries = [keyspace.entry for keyspace in api(ListRequest()).keyspaces]
        assert [(keyspace.name, keyspace.state, keyspace.settings.quota_bytes) for keyspace in entries] == [
            ("stored", CatalogEntry.ACTIVE, 1 << 20),
            ("importing", CatalogEntry.IMPORTING, 0),
            ("logged", CatalogEntry.ACTIVE, 1 << 20),
        ]
        for name, expected in (("stored", 2554292397), ("logged", 3215082846)):
            with member.client(keyspace=name) as db, pytest.raises(AuthError):
                db.get("k3")
            with member.client(keyspace=name, keyspace_user="root", keyspace_password=name) as db:
                found = db.hash_keys()
                assert (found.hash, found.hash_revision, found.compact_revision) == (expected, 15, 6)
                assert (db.get("k1"), db.get("k3").value) == (None, f"{name}11".encode() * 900)
                assert db.get("k1", revision=7).value == f"{name}5".encode() * 300
                lease = db.call(TIME_TO_LIVE, LeaseTimeToLiveRequest(ID=0x1234, keys=True))
                assert (lease.grantedTTL, list(lease.keys)) == (3600, [b"leased"])
                assert db.put("new", "1").revision == 16
        assert create_keyspace(member, "new").id == entries[-1].id + 1


@pytest.mark.slow
def test_format_6_data_with_v2_tree_opens_intact(tmp_path: Path) -> None:
    """The format 3 data and a v2 tree, by 0.7.0. The last three writes are only in the WAL."""
    unpack(FORMAT_1.with_name("format_6.tar.xz"), tmp_path)
    with Server(Kind.KVORUM, tmp_path, FLAGS) as member, V2(member.address) as db:
        assert hash_kv(member.address) == (1977286950, 57, 25)
        assert db.get("/stored/").json["node"]["nodes"] == [
            {"key": "/stored/empty", "dir": True, "modifiedIndex": 6, "createdIndex": 6},
            {"key": "/stored/large", "value": "s" * 5000, "modifiedIndex": 4, "createdIndex": 4},
        ]
        assert db.get("/stored/_hidden").json["node"]["expiration"].startswith("2343-")
        assert db.get("/logged").status == 401
        db.auth = ("root", "secret")
        assert db.get("/logged/00000000000000000009").json["node"]["value"] == "q"
        assert db.get("/removed/a/b", wait="true", waitIndex=7).json["node"]["value"] == "x"
        assert db.get("/overdue", wait="true", waitIndex=9).json["node"]["modifiedIndex"] == 11
        assert [node["key"] for node in db.get("").json["node"]["nodes"]] == ["/logged", "/stored"]


@pytest.mark.slow
def test_format_7_data_completes_its_parked_requests(tmp_path: Path) -> None:
    """The format 3 data, by 0.11.0. A revocation of 60 keys is half written, and in the keyspace "alpha" a transaction
    that deletes 60 keys between two puts. A third put waits behind it."""
    unpack(FORMAT_1.with_name("format_7.tar.xz"), tmp_path)
    (tmp_path / "copy").mkdir()
    with closing(Server(Kind.KVORUM, tmp_path)) as member, closing(Server(Kind.KVORUM, tmp_path / "copy")) as copy:
        assert restore(Kind.KVORUM, member.data_dir / "member" / "db", copy, "--bump-revision=0").returncode == 0
        for server in (copy, member):
            server.start()
            with Api(server.address) as api:
                found = api(EVERYTHING)
                assert (found.header.revision, found.count) == (118, 10)
                assert [lease.ID for lease in api(LeaseLeasesRequest()).leases] == [0x1234]
        assert hash_kv(member.address) == hash_kv(copy.address) == (1896800353, 118, 25)
        with member.client(keyspace="alpha") as db:
            assert [db.get(key).mod_revision for key in ("first", "second", "third")] == [62, 62, 63]
            assert (db.get("k59"), db.get("k59", revision=61).value, db.hash_keys().hash) == (None, b"v", 4080694248)


@pytest.mark.slow
def test_format_8_data_has_its_patterns_and_revocations(tmp_path: Path) -> None:
    """The format 3 data, by 0.21.0. Everything that is named "logged" is only in the WAL."""
    unpack(FORMAT_1.with_name("format_8.tar.xz"), tmp_path)
    with Server(Kind.KVORUM, tmp_path) as member:
        assert hash_kv(member.address) == (1977286950, 57, 25)
        assert [line.split(",")[0] for line in ctl(member, "certificate list").out.splitlines()] == ["stored", "logged"]
        for name in ("stored", "logged"):
            assert ctl(member, f"user get {name}-*").out == f"Pattern: {name}-*\nRoles: {name}\n"
            assert f"(prefix /{name}/{{user}}/) (per user)" in ctl(member, f"role get {name}").out


@pytest.mark.smoke
def test_format_9_data_has_its_revoked_names(tmp_path: Path) -> None:
    """The format 3 data, by 0.26.0. The member was killed right after it had revoked the name "logged"."""
    unpack(FORMAT_1.with_name("format_9.tar.xz"), tmp_path)
    with Server(Kind.KVORUM, tmp_path) as member:
        assert hash_kv(member.address) == (1977286950, 57, 25)
        expected = [f"{name}, {keyspace}, *, " for keyspace in ("", "shop") for name in ("logged", "stored")]
        assert ctl(member, "certificate list").out.splitlines() == expected


@pytest.mark.slow
def test_format_10_data_has_the_clusters_settings(tmp_path: Path) -> None:
    """The format 3 data, by 0.33.0. The quota is in the store, and the retention only in the WAL."""
    unpack(FORMAT_1.with_name("format_10.tar.xz"), tmp_path)
    with Server(Kind.KVORUM, tmp_path) as member, Api(member.address) as api:
        assert hash_kv(member.address) == (1977286950, 57, 25)
        found = api(DescribeRequest())
        assert found.cluster_settings == ClusterSettings(quota_bytes=3 << 30, retention_seconds=7200, version=2)
        assert found.quota_bytes == 3 << 30


@pytest.mark.slow
def test_format_11_data_has_its_released_names(tmp_path: Path) -> None:
    """The format 3 data, by 0.37.0. The member was killed right after it had deleted the keyspace "logged"."""
    unpack(FORMAT_1.with_name("format_11.tar.xz"), tmp_path)
    with Server(Kind.KVORUM, tmp_path) as member:
        assert hash_kv(member.address) == (1977286950, 57, 25)
        expected = [f"{name}-client, {name}, " for name in ("stored", "logged")]
        assert ctl(member, "keyspace released list").out.splitlines() == expected


@pytest.mark.slow
@pytest.mark.parametrize("number", [1, 2, 3, 4])
def test_data_of_older_format_becomes_default_keyspace(tmp_path: Path, number: int) -> None:
    unpack(FORMAT_1.with_name(f"format_{number}.tar.xz"), tmp_path)
    with Server(Kind.KVORUM, tmp_path) as member:
        before = hash_kv(member.address)
        with Api(member.address) as api:  # the format 1 data has this alarm
            api(AlarmRequest(action=AlarmRequest.DEACTIVATE, memberID=7, alarm=AlarmType.NOSPACE))
        create_keyspace(member, "alpha")
        with member.client(keyspace="alpha") as db:
            assert db.get("k9") is None
            assert db.put("k9", bytes(5000)).revision == 2
        member.restart()
        assert hash_kv(member.address) == before
        with member.client(keyspace="alpha") as db:
            assert db.get("k9").value == bytes(5000)
        member.stop()
        with closing(Database(str(member.data_dir / "member" / "db"))) as database:
            assert database.format == 5


@pytest.mark.smoke
def test_format_1_data_opens_intact_and_migrates_to_format_3(tmp_path: Path) -> None:
    unpack(FORMAT_1, tmp_path)
    expected = {b"k%d" % number: b"%d" % (40 + number) for number in (0, *range(2, 10))}
    expected |= {b"leased": b"1", **{b"later%d" % number: b"%d" % number for number in range(10)}}
    alarm = AlarmMember(memberID=7, alarm=AlarmType.NOSPACE)
    with closing(Server(Kind.KVORUM, tmp_path)) as member:
        for _ in range(2):
            member.start()
            assert hash_kv(member.address) == HASH_OF_FORMAT_1
            with Api(member.address) as api:
                assert {kv.key: kv.value for kv in api(EVERYTHING).kvs} == expected
                assert api(RangeRequest(key=b"k1", revision=61)).kvs[0].value == b"41"
                assert [lease.ID for lease in api(LeaseLeasesRequest()).leases] == [0x1234]
                lease = api(LeaseTimeToLiveRequest(ID=0x1234, keys=True))
                assert (lease.grantedTTL, list(lease.keys)) == (3600, [b"leased"])
                assert list(api(AlarmRequest()).alarms) == [alarm]
                assert [listed.ID for listed in api(MemberListRequest()).members] == [0x9F13AC6B34B629C1]
            member.stop()
        database = Database(str(member.data_dir / "member" / "db"))
        assert database.format == 3
        database.close()
        member.start()
        with Api(member.address) as api:
            api(AlarmRequest(action=AlarmRequest.DEACTIVATE, memberID=7, alarm=AlarmType.NOSPACE))
            assert api(PutRequest(key=b"new", value=b"1")).header.revision == HASH_OF_FORMAT_1[1] + 1
