"""`kvorumctl keyspace`, `--keyspace` and `Client(keyspace=)` against real members."""

import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event

import pytest

from kvorum import AuthError, EtcdError, NoSpace, PermissionDenied
from kvorum.client import api
from kvorum.keyspaces import path_prefix
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.operator_pb2 import Attempt, ChangeRequest
from kvorum.replication.keyspace import CHANGE, DESCRIBE
from loadtest.harness.launcher import wait_until
from tests.kvorum.utl.commands import save
from tests.servers import start_kvorum, start_reference

ROOT = {"user": "root", "password": "operator"}


def enable_auth(db, password):
    db.call(api.USER_ADD, rpc.AuthUserAddRequest(name="root", password=password))
    db.call(api.USER_GRANT_ROLE, rpc.AuthUserGrantRoleRequest(user="root", role="root"))
    db.call(api.AUTH_ENABLE, rpc.AuthEnableRequest())


@pytest.fixture(scope="module")
def clusters():
    with start_kvorum() as east, start_kvorum() as west:
        for server in (east, west):
            enable_auth(server.client(), ROOT["password"])
        yield east, west


def command(server, line):
    return [
        Path(sys.executable).with_name("kvorumctl"),
        f"--endpoints={server.address}",
        "--user=root:operator",
        "--dial-timeout=30s",
        "--command-timeout=30s",
        *line.split(),
    ]


def ctl(server, line, code=0, answer=""):
    done = subprocess.run(command(server, line), input=answer, capture_output=True, text=True, timeout=60)
    assert done.returncode == code and "Traceback" not in done.stderr, done.stderr
    return done.stderr if code else done.stdout


def copies(server, name):
    return [one for one in json.loads(ctl(server, "keyspace list -w json"))["keyspaces"] if one["name"] == name]


def to(server):
    return f"--to={server.address} --to-user=root:operator --freeze-timeout=30s"


def test_a_role_name_cannot_break_the_cluster_snapshot(clusters, tmp_path):
    east, _ = clusters
    ctl(east, "keyspace create roles")
    with east.client(keyspace="roles", **ROOT) as db:
        db.add_role("r" * 4096)
        with pytest.raises(EtcdError, match="limited to 4096 bytes"):
            db.add_role("r" * 40_000)
    with start_kvorum() as other:
        other.client().add_role("r" * 32_768)
        path = save(other.address, tmp_path / "other.db")
        for line in (f"keyspace import long {path}", f"--keyspace=long replica follow --source={other.address}"):
            assert "limited to 4096 bytes" in ctl(east, line, 1)
    assert copies(east, "long") == []
    ctl(east, f"snapshot save {tmp_path}/all.db")


def test_life_cycle(clusters):
    east, _ = clusters
    assert ctl(east, "keyspace create alpha --quota=100KiB --auto-compaction-retention=1") == "Keyspace alpha created\n"
    assert "already exists" in ctl(east, "keyspace create alpha", 1)
    assert "lower-case" in ctl(east, "keyspace create A/b", 128)
    assert "must be a size" in ctl(east, "keyspace create b --quota=much", 128)
    assert "does not exist" in ctl(east, "--keyspace=b get k", 2)
    with east.client(keyspace="alpha", **ROOT) as db:
        with db.watch("k") as changes, db.lock("l"):
            ctl(east, "--keyspace=alpha put k v")
            assert changes.next(30).revision == 3
        assert east.client(**ROOT).get("k") is None
        with pytest.raises(PermissionDenied):
            db.call(api.DEFRAGMENT, rpc.DefragmentRequest())
        db.put("k", bytes(100_000))
        wait_until(lambda: db.status().errors, "the alarm")
        with pytest.raises(NoSpace):
            db.put("k", "v")
        ctl(east, "keyspace update alpha --quota=1.5MiB")
        db.put("k", "v")
        status = " ".join(ctl(east, "keyspace status alpha").split())
        assert "quota: 1.5 MiB auto-compaction: 1h0m0s" in status
        assert "not confirmed" in ctl(east, "keyspace delete alpha", 1, "no\n")
        ctl(east, "keyspace delete alpha", answer="yes\n")
        with pytest.raises(EtcdError, match="does not exist"):
            db.get("k")


def test_a_move_under_writes_and_compactions_keeps_everything(clusters):
    east, west = clusters
    ctl(east, "keyspace create moving --quota=1GB")
    enable_auth(east.client(keyspace="moving", **ROOT), "tenant")
    old, new = (
        one.client(keyspace="moving", keyspace_user="root", keyspace_password="tenant", **ROOT) for one in clusters
    )
    old.call(api.LEASE_GRANT, rpc.LeaseGrantRequest(ID=7, TTL=700))
    old.put("large", bytes(1_400_000), lease=7)
    revisions, stop = [], Event()

    def write():
        while not stop.wait(0.01):
            revisions.append(old.put("k", str(len(revisions)), timeout=30).revision)
            if len(revisions) % 30 == 0:
                old.compact(revisions[-20])

    with ThreadPoolExecutor() as pool:
        writer = pool.submit(write)
        try:
            assert "epoch 2" in ctl(east, f"keyspace move moving {to(west)}")
            assert "keyspace" in str(writer.exception(30))
        finally:
            stop.set()
    assert (new.get("k").mod_revision, new.get("large").lease) == (revisions[-1], 7)
    assert new.call(api.TIME_TO_LIVE, rpc.LeaseTimeToLiveRequest(ID=7)).grantedTTL == 700
    with pytest.raises(AuthError):
        west.client(keyspace="moving", **ROOT).get("k")
    assert (copies(east, "moving"), copies(west, "moving")[0]["quota_bytes"]) == ([], 10**9)
    assert "epoch 2" in ctl(east, f"keyspace move moving {to(west)}")
    assert "same cluster" in ctl(west, f"keyspace move moving {to(west)}", 1)


def following(server, line):
    """Runs a replicator until it has verified the replica."""
    with subprocess.Popen(command(server, line), stderr=subprocess.PIPE, text=True) as follower:
        try:
            assert any("Verified" in text for text in follower.stderr)
        finally:
            follower.terminate()
            follower.communicate()


@pytest.mark.parametrize("name", ["unseeded", "seeded"])
def test_a_keyspace_over_its_quota_moves_with_its_latest_settings(clusters, name):
    east, west = clusters
    ctl(east, f"keyspace create {name} --quota=100KB")
    if name == "seeded":
        source = f"--source={east.address} --source-user=root:operator --source-keyspace={name}"
        following(west, f"--keyspace={name} replica follow {source}")
    ctl(east, f"keyspace update {name} --quota=200KB --auto-compaction-retention=1")
    east.client(keyspace=name, **ROOT).put("k", bytes(300_000))
    ctl(east, f"keyspace move {name} {to(west)}")
    (moved,) = copies(west, name)
    assert (moved["keys"], moved["quota_bytes"], moved["retention_seconds"]) == (1, 200_000, 3600)
    wait_until(lambda: copies(west, name)[0]["alarms"] == ["NOSPACE"], "the alarm")


@pytest.mark.parametrize("ending", ["finish", "abort"])
def test_an_interrupted_move(clusters, ending):
    east, west = clusters
    ctl(east, f"keyspace create {ending}")
    following(
        west,
        f"--keyspace={ending} replica follow --source={east.address} "
        f"--source-user=root:operator --source-keyspace={ending}",
    )
    ids = {server: int(copies(server, ending)[0]["id"], 16) for server in clusters}

    def call(server, method, request):
        path = path_prefix(ids[server], 0) + method.path
        return server.client(**ROOT).call(api.Method(path, method.request, method.reply), request)

    source, target = (call(server, DESCRIBE, DESCRIBE.request()) for server in clusters)
    attempt = Attempt(id=1, source_cluster_id=source.header.cluster_id, source_id=ids[east], source_version=1)
    for server, entry, action in ((west, target.entry, "OPEN"), (east, source.entry, "FREEZE")):
        call(server, CHANGE, ChangeRequest(action=action, id=entry.id, version=entry.version, attempt=attempt))
    assert "frozen" in ctl(east, f"keyspace update {ending} --quota=1GiB", 1)
    ctl(east, f"keyspace move {ending} {to(west)} --abort={ending == 'abort'}")
    states = [[one["state"] for one in copies(server, ending)] for server in clusters]
    assert states == ([["active"], []] if ending == "abort" else [[], ["active"]])


def test_etcd_is_imported_and_followed(clusters, tmp_path):
    east, _ = clusters
    with start_reference() as etcd, etcd.client() as old:
        old.call(api.LEASE_GRANT, rpc.LeaseGrantRequest(ID=7, TTL=700))
        for number in range(20):
            old.put(f"k{number % 7}", bytes(5000), lease=7)
        old.compact(10)
        path = save(etcd.address, tmp_path / "etcd.db")
        damaged = tmp_path / "damaged.db"
        for data in (path.read_bytes()[:-1] + b"?!", b"text"):
            damaged.write_bytes(data)
            assert "damaged" in ctl(east, f"keyspace import copy {damaged}", 1)
        assert "quota" in ctl(east, f"keyspace import copy {path} --quota=20KB", 1)
        assert copies(east, "copy") == []
        assert "revision 21, with 7 keys" in ctl(east, f"keyspace import copy {path}")
        assert east.client(keyspace="copy", **ROOT).hash_keys().hash == old.hash_keys().hash
        assert "require members" in ctl(etcd, "keyspace list", 1)

        line = f"--keyspace=live replica follow --source={etcd.address}"
        following(east, line)
        old.put("later", "1")
        old.compact(old.put("later", "2").revision)
        following(east, line)  # seeds again
        expected = old.hash_keys().hash
        cutover = command(east, f"--keyspace=live replica cutover --source={etcd.address}")
        subprocess.run([*cutover, f"--stop-source=kill -9 {etcd.pid}"], check=True, timeout=60)
        etcd.kill()
    assert east.client(keyspace="live", **ROOT).hash_keys().hash == expected
