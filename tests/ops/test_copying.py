"""The last table of docs/operations/disaster-recovery.md: each procedure either copies each kind of data, or reports
that it does not."""

import json
import subprocess
from contextlib import closing

import pytest

from kvorum import Client
from kvorum.client import api
from kvorum.pb import rpc_pb2 as rpc
from loadtest.harness.launcher import Kind, Server, running, wait_until
from loadtest.harness.replicas import tool_path
from tests.commands import kvorumctl_command, run
from tests.kvorum.utl import commands as utl
from tests.ops.restoring import restored
from tests.servers import start_in_process
from tests.v2 import FLAGS, V2
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]

DEFAULT_KEYSPACE_DATA = {"keys", "history", "leases", "users"}
NAMED_KEYSPACE_DATA = {f"alpha {kind}" for kind in (*DEFAULT_KEYSPACE_DATA, "settings")}
V2_DATA = {"v2 keys", "v2 users"}
QUOTA = 50_000_000


def ctl(server, line, code=0):
    result = run(kvorumctl_command(server, line), code)
    return result.stderr + result.stdout


def fill(db):
    db.call(api.LEASE_GRANT, rpc.LeaseGrantRequest(ID=7, TTL=3600))
    db.put("key", "old")
    db.put("key", "new")
    db.call(api.PUT, rpc.PutRequest(key=b"leased", lease=7))
    db.add_role("role")
    db.call(api.USER_ADD, rpc.AuthUserAddRequest(name="user", options={"no_password": True}))


def fill_v2(server):
    with V2(server.address) as v2:
        assert v2.set("/lock", "owner", ttl=3600).status == 201
        assert v2.call("PUT", "auth/roles/app", json={"role": "app"}).status == 201


def data_kinds(db):
    key, leased = db.get("key"), db.call(api.RANGE, rpc.RangeRequest(key=b"leased")).kvs
    kinds = {
        "keys": key is not None and key.value == b"new",
        "history": key is not None and key.version == 2,
        "leases": [kv.lease for kv in leased] == [7],
        "users": "user" in db.users() and "role" in db.call(api.ROLE_LIST, rpc.AuthRoleListRequest()).roles,
    }
    return {kind for kind, is_present in kinds.items() if is_present}


def keyspace_data_kinds(server, name):
    with Client([server.address], keyspace=name, timeout=DEADLINE_S) as db:
        kinds = data_kinds(db)
    has_quota = json.loads(ctl(server, f"keyspace status {name} -w json"))["quota_bytes"] == QUOTA
    return {f"alpha {kind}" for kind in kinds | ({"settings"} if has_quota else set())}


def server_data_kinds(server):
    """The kinds of data that a server has. Its named keyspaces must be active."""
    with Client([server.address], timeout=DEADLINE_S) as db, V2(server.address) as v2:
        kinds = data_kinds(db)
        paths = {"v2 keys": "keys/lock", "v2 users": "auth/roles/app"}
        kinds |= {kind for kind, path in paths.items() if v2.call("GET", path).status == 200}
    has_alpha = server.kind is Kind.KVORUM and "alpha" in ctl(server, "keyspace list")
    return kinds | (keyspace_data_kinds(server, "alpha") if has_alpha else set())


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    """A member with every kind of data, its snapshot, and the output of `snapshot save`."""
    with running(Kind.KVORUM, FLAGS) as server:
        ctl(server, f"keyspace create alpha --quota={QUOTA}")
        for keyspace in (None, "alpha"):
            with Client([server.address], keyspace=keyspace, timeout=DEADLINE_S) as db:
                fill(db)
        fill_v2(server)
        assert server_data_kinds(server) == DEFAULT_KEYSPACE_DATA | NAMED_KEYSPACE_DATA | V2_DATA
        path = tmp_path_factory.mktemp("saved") / "snapshot.db"
        yield server, path, ctl(server, f"snapshot save {path}")


def activate(server):
    ctl(server, "--keyspace=alpha replica promote --force --keep-leases --yes")


def test_restore_force_new_cluster_and_salvage_preserve_all_data(source, tmp_path):
    with restored(source[1], tmp_path / "first") as (server, log):
        assert "named keyspaces start retired" in log
        activate(server)
        assert server_data_kinds(server) == DEFAULT_KEYSPACE_DATA | NAMED_KEYSPACE_DATA | V2_DATA
        server.stop()
        server.flags = {**server.flags, "force-new-cluster": "true"}
        server.start()
        activate(server)
        assert server_data_kinds(server) == DEFAULT_KEYSPACE_DATA | NAMED_KEYSPACE_DATA | V2_DATA
        server.stop()
        with restored(server.data_dir, tmp_path / "second") as (salvaged, _):
            activate(salvaged)
            assert server_data_kinds(salvaged) == DEFAULT_KEYSPACE_DATA | NAMED_KEYSPACE_DATA | V2_DATA


def test_restore_into_etcd_keeps_default_keyspace_and_save_warns_of_the_rest(source, tmp_path):
    _, file, output = source
    assert "keyspaces (alpha) and v2 data. For etcd, which would store but not serve them, add --keyspace=-" in output
    with restored(file, tmp_path, kind=Kind.ETCD) as (etcd, _):
        assert server_data_kinds(etcd) == DEFAULT_KEYSPACE_DATA


def test_default_keyspace_alone_leaves_nothing_of_kvorum_in_etcd(source, tmp_path):
    file = tmp_path / "saved/default.db"
    file.parent.mkdir()
    output = ctl(source[0], f"snapshot save --keyspace=- {file}")
    assert "leaves out named keyspaces (alpha) and v2 data" in output and "also holds" not in output
    assert list(file.parent.iterdir()) == [file] and file.stat().st_mode & 0o777 == 0o600
    assert b"kvorum" not in file.read_bytes()
    with restored(file, tmp_path, kind=Kind.ETCD) as (etcd, _):
        assert server_data_kinds(etcd) == DEFAULT_KEYSPACE_DATA


def test_snapshot_of_an_etcd_that_has_outdated_keyspaces_does_not_revive_them(source, tmp_path):
    file = tmp_path / "etcd.db"
    with restored(source[1], tmp_path / "etcd", kind=Kind.ETCD) as (etcd, _):
        assert "also holds" not in ctl(etcd, f"snapshot save {file}")
    assert b"kvorum_v2" in file.read_bytes()
    ours, theirs = (utl.tool(kind, "snapshot", "status", file, "-w", "json") for kind in (Kind.KVORUM, Kind.ETCD))
    assert json.loads(ours.stdout)["hash"] == json.loads(theirs.stdout)["hash"] and "alpha" not in ours.stdout
    with restored(file, tmp_path / "kvorum") as (server, _):
        assert server_data_kinds(server) == DEFAULT_KEYSPACE_DATA


def test_cutover_reports_uncopied_data_and_only_one_cluster_serves_a_v2_lock(source, tmp_path):
    def grants_lock(server):
        with V2(server.address) as v2:
            return v2.set("/lock", "other", prevExist="false").status == 201

    def renews_lock(server):
        with V2(server.address) as v2:
            return v2.set("/lock", "owner", prevValue="owner", ttl=3600).status == 200

    with restored(source[1], tmp_path / "old", "--bump-revision=0") as (old, _):
        activate(old)
        with restored(source[1], tmp_path / "new", "--replica") as (new, log):
            assert '"keyspaces":["alpha"]' in log.replace(" ", "") and "v2 keys and users are not restored" in log
            cutover = f"replica cutover --source={old.address} --freeze-timeout=30s"
            output = ctl(new, f"{cutover} --dry-run", 1)
            for text in ("without a replica at the target: alpha", "1 v2 keys", "v2 users", "--leave-behind"):
                assert text in output
            assert "--leave-behind" in ctl(new, cutover, 1)
            assert renews_lock(old) and not grants_lock(new)

            output = ctl(new, f"migrate --into=v2 --source={old.address}", 1)
            assert "role app" in output and "v3 data is not copied" in output
            assert renews_lock(old) and not renews_lock(new)
            assert "at the target: alpha" in ctl(new, f"{cutover} --leave-behind")
            assert not renews_lock(old) and not grants_lock(old) and not grants_lock(new) and renews_lock(new)
            assert server_data_kinds(new) == DEFAULT_KEYSPACE_DATA | {"v2 keys"}

            ctl(old, f"keyspace move alpha --to={new.address} --freeze-timeout=30s")
            assert keyspace_data_kinds(new, "alpha") == NAMED_KEYSPACE_DATA
            output = ctl(new, "replica retire", 1)
            assert "stops serving its 1 v2 keys" in output and "retired with --keyspace: alpha" in output


def test_forced_promotion_reports_the_data_it_loses(source, tmp_path):
    origin, file, _ = source
    with restored(file, tmp_path, "--replica") as (server, _):
        follow = f"--endpoints={server.address} --keyspace=beta replica follow --source={origin.address}"
        log = tmp_path / "follow.log"
        with (
            log.open("wb") as file,
            subprocess.Popen([tool_path("kvorumctl"), *follow.split()], stderr=file) as follower,
        ):
            try:
                wait_until(lambda: "without a replica at the target: alpha" in log.read_text(), "the report")
            finally:
                follower.kill()
        output = ctl(server, "replica promote --force --yes")
        for text in ("v2 keys, and its named keyspaces", "promoted with --keyspace: beta", "leases are revoked"):
            assert text in output
        assert server_data_kinds(server) == DEFAULT_KEYSPACE_DATA - {"leases"}


def test_keyspace_import_and_restore_copy_one_keyspace_and_report_the_rest(source):
    file = source[1]
    with start_in_process() as server:
        for line in (f"import plain {file}", f"restore plain {file} --yes --from-keyspace=-"):
            output = ctl(server, f"keyspace {line}")
            assert "named keyspaces (alpha)" in output and "v2 keys" in output
            assert keyspace_data_kinds(server, "plain") == NAMED_KEYSPACE_DATA - {"alpha settings"}
        ctl(server, f"keyspace import alpha {file} --from-keyspace=alpha")
        assert keyspace_data_kinds(server, "alpha") == NAMED_KEYSPACE_DATA


def test_make_mirror_copies_keys_and_reports_uncopied_data(source):
    with start_in_process(FLAGS) as target:
        output = ctl(source[0], f"make-mirror --once {target.address}")
        assert "history, users, roles, settings, other keyspaces and v2 keys" in output and "no lease" in output
        assert server_data_kinds(target) == {"keys"}
        assert "no lease" not in ctl(source[0], f"make-mirror --once --leases {target.address}")
        assert server_data_kinds(target) == {"keys", "leases"}


def test_migrations_from_etcd_copy_v3_data_and_warn_about_v2_data(tmp_path):
    with running(Kind.ETCD, FLAGS) as etcd:
        with Client([etcd.address], timeout=DEADLINE_S) as db:
            fill(db)
        fill_v2(etcd)
        file = utl.save(etcd.address, tmp_path / "etcd.db")
        with restored(file, tmp_path / "restored") as (server, log):
            assert server_data_kinds(server) == DEFAULT_KEYSPACE_DATA and "a snapshot of etcd has no v2 keys" in log
        with restored(file, tmp_path / "new", "--replica") as (replica, _):
            assert "v2 keys under 1 top-level" in ctl(replica, f"replica cutover --source={etcd.address} --dry-run", 1)
        etcd.stop()
        with closing(Server(Kind.KVORUM, tmp_path, FLAGS)) as server:
            result = utl.tool(Kind.KVORUM, "migrate", "--from", etcd.data_dir, *utl.new_member_flags(server))
            assert "v2 keys are not migrated" in result.stderr and "v2 users" in result.stderr
            server.start()
            assert server_data_kinds(server) == DEFAULT_KEYSPACE_DATA


def test_named_keyspace_cutover_copies_its_data_and_reports_changed_settings(source, tmp_path):
    with restored(source[1], tmp_path) as (old, _), start_in_process(FLAGS) as new:
        activate(old)
        flags = f"--keyspace=alpha --source={old.address} --source-keyspace=alpha"
        follow = [tool_path("kvorumctl"), f"--endpoints={new.address}", "replica", "follow", *flags.split()]
        log = tmp_path / "follow.log"
        with log.open("wb") as file, subprocess.Popen(follow, stderr=file) as follower:
            try:
                wait_until(lambda: "Verified" in log.read_text(), "the seed")
            finally:
                follower.terminate()
        assert "quota" not in ctl(new, f"replica cutover {flags} --dry-run")
        ctl(old, f"keyspace update alpha --quota={2 * QUOTA}")
        assert "The quota, auto-compaction" in ctl(new, f"replica cutover {flags} --freeze-timeout=30s")
        assert server_data_kinds(new) == NAMED_KEYSPACE_DATA
