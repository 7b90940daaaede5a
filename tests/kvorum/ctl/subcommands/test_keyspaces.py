"""`kvorumctl keyspace`, `--keyspace` and `Client(keyspace=)` against real members."""

import json
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event

import jwt
import pytest

from kvorum import AuthError, Compacted, EtcdError, NoSpace, PermissionDenied
from kvorum.base.protocol.keyspaces import path_prefix
from kvorum.client import api
from kvorum.client.operator_api import CHANGE, CREATE, DESCRIBE, in_keyspace
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.operator_pb2 import Attempt, ChangeRequest, CreateRequest
from loadtest.harness.launcher import Kind, wait_until
from tests.auth import enable_auth
from tests.commands import kvorumctl_command, output
from tests.keyspaces import create_keyspace
from tests.kvorum.utl.commands import save, tool
from tests.servers import start_etcd, start_in_process, start_kvorum
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.live

ROOT = {"user": "root", "password": "operator"}


@pytest.fixture(scope="module")
def clusters():
    with start_kvorum() as east, start_kvorum() as west:
        for server in (east, west):
            enable_auth(server.client(), ROOT["password"])
        yield east, west


def command(server, line):
    return kvorumctl_command(server, f"--user=root:operator {line}")


def ctl(server, line, code=0, stdin=""):
    return output(command(server, line), code, stdin)


def list_keyspaces(server, name):
    return [one for one in json.loads(ctl(server, "keyspace list -w json"))["keyspaces"] if one["name"] == name]


def target_flags(server):
    return f"--to={server.address} --to-user=root:operator --freeze-timeout=30s"


@pytest.mark.slow
def test_oversized_role_name_is_rejected_so_cluster_snapshot_still_works(clusters, tmp_path):
    east, _ = clusters
    ctl(east, "keyspace create roles")
    with east.client(keyspace="roles", **ROOT) as db:
        db.add_role("r" * 4096)
        with pytest.raises(EtcdError, match="limited to 4096 bytes"):
            db.add_role("r" * 40_000)
    with start_in_process() as other:
        other.client().add_role("r" * 32_768)
        path = save(other.address, tmp_path / "other.db")
        for line in (f"keyspace import long {path}", f"--keyspace=long replica follow --source={other.address}"):
            assert "limited to 4096 bytes" in ctl(east, line, 1)
    assert list_keyspaces(east, "long") == []
    ctl(east, f"snapshot save {tmp_path}/all.db")


@pytest.mark.smoke
def test_keyspace_is_created_used_updated_and_deleted_with_quota_enforced(clusters):
    east, _ = clusters
    assert (
        ctl(east, "keyspace create alpha --quota=100KiB --auto-compaction-retention=7d") == "Keyspace alpha created\n"
    )
    assert "already exists" in ctl(east, "keyspace create alpha", 1)
    assert "lower-case" in ctl(east, "keyspace create A/b", 128)
    assert "must be a size" in ctl(east, "keyspace create b --quota=much", 128)
    assert "does not exist" in ctl(east, "--keyspace=b get k", 2)
    with east.client(keyspace="alpha", **ROOT) as db:
        assert db.call(api.STATUS, rpc.StatusRequest()).dbSize == 1, "etcdctl 3.7 divides by it"
        with db.watch("k") as changes, db.lock("l"):
            ctl(east, "--keyspace=alpha put k v")
            assert changes.next(30).revision == 3
        assert east.client(**ROOT).get("k") is None
        with pytest.raises(PermissionDenied):
            db.call(api.DEFRAGMENT, rpc.DefragmentRequest())
        db.put("k", bytes(110_000))
        wait_until(lambda: db.status().errors, "the alarm")
        with pytest.raises(NoSpace) as rejected:
            db.put("k", "v")
        assert not rejected.value.maybe_applied
        assert ctl(east, "--keyspace=alpha put k v", 1) == "Error: etcdserver: mvcc: database space exceeded\n"
        ctl(east, "keyspace update alpha --quota=1.5MiB --common-name=a,b --authority=a,b")
        db.put("k", "v")
        status = " ".join(ctl(east, "keyspace status alpha").split())
        assert "quota: 1.5 MiB auto-compaction: 168h0m0s" in status
        assert 'common names: "a,b" authorities: "a", "b"' in status
        assert "not confirmed" in ctl(east, "keyspace delete alpha", 1, "no\n")
        ctl(east, "keyspace delete alpha", stdin="yes\n")
        with pytest.raises(EtcdError, match="does not exist"):
            db.get("k")


@pytest.mark.full
def test_keyspace_move_under_writes_and_compactions_keeps_keys_leases_and_auth(clusters):
    east, west = clusters
    ctl(east, "keyspace create moving --quota=1GB")
    enable_auth(east.client(keyspace="moving", **ROOT), "tenant")
    old, new = (
        one.client(keyspace="moving", keyspace_user="root", keyspace_password="tenant", **ROOT) for one in clusters
    )
    old.call(api.LEASE_GRANT, rpc.LeaseGrantRequest(ID=7, TTL=700))
    old.put("large", bytes(1_400_000), lease=7)
    revisions = []
    stop = Event()

    def write():
        while not stop.wait(0.01):
            # The put that meets the move may be retried until this timeout, so it is shorter than the wait below.
            revisions.append(old.put("k", str(len(revisions)), timeout=DEADLINE_S / 2).revision)
            if len(revisions) % 30 == 0:
                old.compact(revisions[-20])

    with ThreadPoolExecutor() as pool:
        writer = pool.submit(write)
        try:
            assert "epoch 2" in ctl(east, f"keyspace move moving {target_flags(west)}")
            assert "keyspace" in str(writer.exception(DEADLINE_S))
        finally:
            stop.set()
    assert (new.get("k").mod_revision, new.get("large").lease) == (revisions[-1], 7)
    assert new.call(api.TIME_TO_LIVE, rpc.LeaseTimeToLiveRequest(ID=7)).grantedTTL == 700
    with pytest.raises(AuthError):
        west.client(keyspace="moving", **ROOT).get("k")
    assert (list_keyspaces(east, "moving"), list_keyspaces(west, "moving")[0]["quota_bytes"]) == ([], 10**9)
    assert "epoch 2" in ctl(east, f"keyspace move moving {target_flags(west)}")
    assert "same cluster" in ctl(west, f"keyspace move moving {target_flags(west)}", 1)


def follow_until_verified(server, line):
    """Runs a replicator until it has verified the replica."""
    with subprocess.Popen(command(server, line), stderr=subprocess.PIPE, text=True) as follower:
        try:
            assert any("Verified" in text for text in follower.stderr)
        finally:
            follower.terminate()
            follower.communicate()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["unseeded", "seeded"])
def test_keyspace_over_its_quota_moves_with_its_latest_settings(clusters, name):
    east, west = clusters
    ctl(east, f"keyspace create {name} --quota=100KB")
    if name == "seeded":
        source = f"--source={east.address} --source-user=root:operator --source-keyspace={name}"
        follow_until_verified(west, f"--keyspace={name} replica follow {source}")
    ctl(east, f"keyspace update {name} --quota=200KB --auto-compaction-retention=1")
    east.client(keyspace=name, **ROOT).put("k", bytes(300_000))
    ctl(east, f"keyspace move {name} {target_flags(west)}")
    (moved,) = list_keyspaces(west, name)
    assert (moved["keys"], moved["quota_bytes"], moved["retention_seconds"]) == (1, 200_000, 3600)
    wait_until(lambda: list_keyspaces(west, name)[0]["alarms"] == ["NOSPACE"], "the alarm")


@pytest.mark.smoke
@pytest.mark.parametrize("resolution", ["finish", "abort"])
def test_interrupted_keyspace_move_can_be_finished_or_aborted(clusters, resolution):
    east, west = clusters
    ctl(east, f"keyspace create {resolution}")
    follow_until_verified(
        west,
        f"--keyspace={resolution} replica follow --source={east.address} "
        f"--source-user=root:operator --source-keyspace={resolution}",
    )
    ids = {server: int(list_keyspaces(server, resolution)[0]["id"], 16) for server in clusters}

    def call(server, method, request):
        path = path_prefix(ids[server], 0) + method.path
        return server.client(**ROOT).call(api.Method(path, method.request, method.reply), request)

    source, target = (call(server, DESCRIBE, DESCRIBE.request()) for server in clusters)
    attempt = Attempt(id=1, source_cluster_id=source.header.cluster_id, source_id=ids[east], source_version=1)
    for server, entry, action in ((west, target.entry, "OPEN"), (east, source.entry, "FREEZE")):
        call(server, CHANGE, ChangeRequest(action=action, id=entry.id, version=entry.version, attempt=attempt))
    assert "frozen" in ctl(east, f"keyspace update {resolution} --quota=1GiB", 1)
    ctl(east, f"keyspace move {resolution} {target_flags(west)} --abort={resolution == 'abort'}")
    states = [[one["state"] for one in list_keyspaces(server, resolution)] for server in clusters]
    assert states == ([["active"], []] if resolution == "abort" else [[], ["active"]])


@pytest.mark.smoke
def test_etcd_snapshot_is_imported_and_live_etcd_is_followed_into_a_keyspace(clusters, tmp_path):
    east, _ = clusters
    with start_etcd() as etcd, etcd.client() as old:
        old.call(api.LEASE_GRANT, rpc.LeaseGrantRequest(ID=7, TTL=700))
        for number in range(20):
            old.put(f"k{number % 7}", bytes(5000), lease=7)
        old.compact(10)
        rejection = ctl(etcd, "keyspace create copy --common-name=copy", 1)
        assert f"{etcd.address}: unknown service" in rejection, "it names the server that is not a member"
        path = save(etcd.address, tmp_path / "etcd.db")
        damaged = tmp_path / "damaged.db"
        for data in (path.read_bytes()[:-1] + b"?!", b"text"):
            damaged.write_bytes(data)
            assert "damaged" in ctl(east, f"keyspace import copy {damaged}", 1)
        assert "quota" in ctl(east, f"keyspace import copy {path} --quota=20KB", 1)
        assert list_keyspaces(east, "copy") == []
        assert "revision 21, with 7 keys" in ctl(east, f"keyspace import copy {path} --bump-revision=0")
        assert east.client(keyspace="copy", **ROOT).hash_keys().hash == old.hash_keys().hash
        assert "require kvorum's members" in ctl(etcd, "keyspace list", 1)

        line = f"--keyspace=live replica follow --source={etcd.address}"
        follow_until_verified(east, line)
        old.put("later", "1")
        old.compact(old.put("later", "2").revision)
        follow_until_verified(east, line)  # seeds again
        expected = old.hash_keys().hash
        cutover = command(east, f"--keyspace=live replica cutover --source={etcd.address}")
        subprocess.run([*cutover, f"--stop-source=kill -9 {etcd.pid}"], check=True, timeout=DEADLINE_S)
        etcd.kill()
    assert east.client(keyspace="live", **ROOT).hash_keys().hash == expected


def logged_requests(server, name):
    lines = server.log_records("operator request for a keyspace")
    return [(line["request"], line["operator"]) for line in lines if line["keyspace"] == name]


@pytest.mark.slow
def test_operator_can_snapshot_and_reset_password_without_a_keyspace_login(clusters, tmp_path):
    east, _ = clusters
    ctl(east, "keyspace create locked")
    enable_auth(east.client(keyspace="locked", **ROOT), "forgotten")
    ctl(east, f"--keyspace=locked snapshot save {tmp_path}/locked.db")
    ctl(east, "--keyspace=locked user passwd root --interactive=false", stdin="new\n")
    with east.client(keyspace="locked", keyspace_user="root", keyspace_password="new", **ROOT) as db:
        db.put("k", "v")
    assert logged_requests(east, "locked") == [("create", "root"), ("snapshot", "root"), ("change password", "root")]
    assert "user name is empty" in ctl(east, "--keyspace=locked get k", 1), "other requests still need that login"

    with east.client(**ROOT) as db:
        db.add_user("guest", "guest")
    method = api.USER_CHANGE_PASSWORD
    path = path_prefix(int(list_keyspaces(east, "locked")[0]["id"], 16), 0) + method.path
    for login in ({}, {"user": "guest", "password": "guest"}):
        with east.client(**login) as db, pytest.raises(AuthError):
            db.call(api.Method(path, method.request, method.reply), method.request(name="root", password="x"))


@pytest.fixture(scope="module")
def backup(clusters, tmp_path_factory):
    """A cluster snapshot, in which the keyspace "saved" has three keys at revision 4."""
    _, west = clusters
    ctl(west, "keyspace create saved --quota=1GB")
    with west.client(keyspace="saved", **ROOT) as db:
        db.call(api.LEASE_GRANT, rpc.LeaseGrantRequest(ID=7, TTL=700))
        for key in "abc":
            db.put(key, "old", lease=7)
    with west.client(**ROOT) as db:
        db.call(CREATE, CreateRequest(name="partial", nonce=1, importing=True))
        stale = db.call(CREATE, CreateRequest(name="stale", nonce=2, lineage=1)).entry
        change = in_keyspace(CHANGE, stale.id)
        db.call(change, ChangeRequest(action="RETIRE", id=stale.id, version=stale.version))
    path = tmp_path_factory.mktemp("backup") / "cluster.db"
    ctl(west, f"snapshot save {path}")
    return path


@pytest.mark.slow
def test_keyspace_restore_replaces_data_keeps_settings_and_fails_watches(clusters, backup):
    east, _ = clusters
    ctl(east, "keyspace create restored --quota=5MB --auto-compaction-retention=1")
    line = f"keyspace restore restored {backup}"
    with east.client(keyspace="restored", **ROOT) as db, db.watch("new") as changes:
        for _ in range(10):
            db.put("new", "v")
            last = changes.next(30).revision
        assert "select a keyspace with --from-keyspace" in ctl(east, f"{line} --yes", 128)
        assert 'no keyspace "other"' in ctl(east, f"{line} --from-keyspace=other --yes", 1)
        assert "not confirmed" in ctl(east, f"{line} --from-keyspace=saved", 1, "no\n")
        assert db.get("new").version == 10
        assert "with 3 keys" in ctl(east, f"{line} --from-keyspace=saved --yes")
        with pytest.raises(Compacted):
            changes.next(30)
        assert (db.get("new"), db.get("a").lease) == (None, 7)
        assert db.put("new", "v").revision > last
    (found,) = list_keyspaces(east, "restored")
    assert (found["quota_bytes"], found["retention_seconds"], found["epoch"]) == (5_000_000, 3600, 2)
    assert logged_requests(east, "restored")[-1] == ("restore", "root")


@pytest.mark.slow
def test_keyspace_restore_rejects_unfinished_copy_and_warns_of_retired_one(clusters, backup):
    east, _ = clusters
    ctl(east, "keyspace create intact")
    line = f"keyspace restore intact {backup}"
    assert 'no keyspace "partial"' in ctl(east, f"{line} --from-keyspace=partial --yes", 1)
    assert 'state "retired"' in ctl(east, f"{line} --from-keyspace=stale", 1, "no\n")
    assert [one["epoch"] for one in list_keyspaces(east, "intact")] == [1]


@pytest.mark.slow
def test_keyspace_import_bumps_the_revision_or_warns_about_missed_events(clusters, backup):
    east, _ = clusters
    line = f"{backup} --from-keyspace=saved"
    assert "set together" in ctl(east, f"keyspace import bumped {line} --mark-compacted=false", 128)
    result = ctl(east, f"keyspace import bumped {line} --bump-revision=100 --mark-compacted")
    assert "revision 104, with 3 keys" in result
    with east.client(keyspace="bumped", **ROOT) as db, pytest.raises(Compacted), db.watch("a", after=50) as changes:
        changes.next(30)
    assert list_keyspaces(east, "bumped")[0]["quota_bytes"] == 10**9
    result = subprocess.run(
        command(east, f"keyspace import plain {line} --bump-revision=0"),
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
    )
    assert "revision 4, with 3 keys" in result.stdout and "misses events" in result.stderr


@pytest.mark.slow
def test_snapshot_status_and_hashkv_report_each_keyspace_of_a_cluster_snapshot(clusters, backup, tmp_path):
    _, west = clusters

    def report(*arguments):
        return json.loads(tool(Kind.KVORUM, *arguments, "-w=json").stdout)

    def saved(*arguments):
        return next(one for one in report(*arguments)["keyspaces"] if one["name"] == "saved")

    keyspace_status = report(
        "snapshot", "status", ctl(west, f"--keyspace=saved snapshot save {tmp_path}/own.db").split()[3]
    )
    status = saved("snapshot", "status", backup)
    assert (status["hash"], status["revision"], status["totalKey"]) == (keyspace_status["hash"], 4, 3)
    assert "keyspaces" not in keyspace_status
    with west.client(keyspace="saved", **ROOT) as db:
        assert saved("hashkv", backup)["hash"] == db.hash_keys().hash
        assert report("hashkv", backup, "--keyspace=saved", "--rev=3")["hash"] == db.hash_keys(revision=3).hash
    for output_format, text in (
        ("simple", "\nsaved, active, "),
        ("table", " saved "),
        ("fields", '"Keyspace" : saved\n'),
    ):
        assert text in tool(Kind.KVORUM, "snapshot", "status", backup, f"-w={output_format}").stdout


@pytest.mark.slow
def test_externally_signed_jwt_with_the_documented_claims_is_valid_only_in_its_keyspace(tmp_path):
    (tmp_path / "secret").write_bytes(secret := bytes(range(64)))
    with start_in_process({"auth-token": f"jwt,sign-method=HS256,priv-key={tmp_path}/secret"}) as server:
        entry = create_keyspace(server, "a")
        with server.client(keyspace="a") as db:
            enable_auth(db, "tenant")
            revision = db.call(api.AUTH_STATUS, rpc.AuthStatusRequest()).authRevision
        claims = {"keyspace_user": "root", "keyspace": f"{entry.id:x}.{entry.epoch}", "revision": revision}
        manual = (Path(__file__).parents[4] / "docs/operations/security.md").read_text()
        assert all(f"`{claim}`" in manual for claim in claims)

        def put(**changed):
            with server.client(token=jwt.encode(claims | changed, jwt.Key.load(secret, "HS256"))) as db:
                path = path_prefix(entry.id, entry.epoch) + api.PUT.path
                db.call(api.Method(path, api.PUT.request, api.PUT.reply), rpc.PutRequest(key=b"k"))

        put()
        with pytest.raises(AuthError):
            put(keyspace=f"{entry.id:x}.2")
