"""`kvorumctl cluster apply` and `cluster export` against real members, proxies and etcd."""

import json
import random
from itertools import count

import pytest

from kvorum import EtcdError, KeyspaceSettings, LoginFailed, Refused, Unavailable
from kvorum.client import api
from kvorum.ctl.subcommands.declarative.live import LiveCluster
from kvorum.ctl.subcommands.declarative.writer import export
from kvorum.errors import Code
from kvorum.node.apply.machine.alarms import ALL_KEYSPACES
from kvorum.pb.rpc_pb2 import AlarmRequest, AuthenticateRequest
from tests.auth import enable_auth
from tests.identities.site import Site
from tests.kvorum.ctl.in_process import ctl
from tests.kvorum.ctl.subcommands.declarative.states import EMPTY, random_state, with_keyspaces_of
from tests.kvorum.tools.backup.live import following, offline, timelines, wait_for_revision
from tests.kvorum.utl.commands import save
from tests.ops.restoring import restored
from tests.seeds import rounds, seed
from tests.servers import start_etcd, start_in_process, start_in_process_proxy
from tests.waiting import DEADLINE_S, wait_for

FILE = """\
quota: 8GiB
auto-compaction-retention: 8h
roles:
  agent: [{read: /config/, prefix: true}, {readwrite: "/agents/{user}/", prefix: true, per-user: true}]
users:
  "agent-*": {pattern: true, roles: [agent]}
keyspaces:
  shop: {quota: 1GiB, auto-compaction-retention: 8h, requests-per-second: 500}
"""
DIFF = """\
+ cluster: quota 8GiB
+ cluster: auto-compaction-retention 8h
+ role agent
+ role agent: permission {read: /config/, prefix: true}
+ role agent: permission {readwrite: '/agents/{user}/', prefix: true, per-user: true}
+ user agent-*: pattern
+ user agent-*: role agent
+ keyspace shop: quota 1GiB, auto-compaction-retention 8h, requests-per-second 500
"""


@pytest.fixture
def member():
    with start_in_process({"bcrypt-cost": "4"}) as server:
        yield server


@pytest.fixture
def command(tmp_path):
    """Writes a file, and returns the command that applies it."""

    def write(text, flags=""):
        (tmp_path / "cluster.yaml").write_text(text)
        return f"cluster apply -f {tmp_path}/cluster.yaml {flags}"

    return write


def succeed(server, line):
    result = ctl(server, line)
    assert result.status == 0, result.errors
    return result.out


def raft_index(server):
    with server.client() as db:
        return db.status().raft_index


def test_apply_makes_the_printed_changes_once_and_its_export_changes_nothing(member, command):
    pending = DIFF + "Not applied: 8 to add, 0 to change, 0 to remove\n"
    assert ctl(member, command(FILE, "--dry-run"))[:2] == (0, pending)
    assert ctl(member, command(FILE, "--check"))[:2] == (1, pending)
    assert succeed(member, command(FILE)) == DIFF + "Applied: 8 added, 0 changed, 0 removed\n"
    assert "/agents/{user}/) (per user)" in succeed(member, "role get agent")
    assert json.loads(succeed(member, "keyspace status shop -w json"))["requests_per_second"] == 500
    index = raft_index(member)
    for text in (FILE, succeed(member, "cluster export")):
        assert succeed(member, command(text, "--prune")) == succeed(member, command(text, "--check")) == "No changes\n"
    assert raft_index(member) == index
    result = json.loads(succeed(member, command("quota: 9GiB", "-w json")))
    change = {"action": "change", "kind": "cluster", "name": "", "setting": "quota", "before": "8GiB", "after": "9GiB"}
    assert (result["changed"], result["dry_run"], result["changes"]) == (True, False, [change])
    assert [note["name"] for note in result["unlisted"]] == ["shop"]


def test_problem_in_the_last_line_prevents_every_change(member, command):
    before = succeed(member, "cluster export")
    result = ctl(member, command(FILE + "  mail: {quota: much}\n"))
    assert result.status == 128 and "cluster.yaml, line 9: quota must be a size" in result.errors
    assert succeed(member, "cluster export") == before


def fail_after(patch, steps, error):
    """The step with this number takes effect, and then fails."""
    execute = LiveCluster._execute
    numbers = count(1)

    async def execute_and_fail(cluster, step):
        await execute(cluster, step)
        if next(numbers) == steps:
            raise error

    patch.setattr(LiveCluster, "_execute", execute_and_fail)


@pytest.mark.slow
@pytest.mark.rotating
@pytest.mark.rounds
def test_member_reaches_random_states_despite_interruptions_and_lost_responses(member, command, monkeypatch):
    rng = random.Random(seed())
    state = EMPTY
    for _ in range(rounds(80)):
        state = with_keyspaces_of(random_state(rng), state)
        line = command(export(state), "--prune --yes")
        status = 1
        while status:
            error = rng.choice((EtcdError("stopped", Code.ABORTED), Unavailable("lost", Code.UNAVAILABLE)))
            with monkeypatch.context() as patch:
                fail_after(patch, rng.randint(1, 12), error)
                status, _, errors = ctl(member, line)
            assert not status or ("stopped" in errors and "Run the command again" in errors), errors
        assert succeed(member, "cluster export") == export(state)
        assert succeed(member, f"{line} --check") == "No changes\n"


@pytest.mark.slow
@pytest.mark.live
@pytest.mark.rounds
def test_etcd_reaches_random_users_and_roles(command):
    rng = random.Random(seed())
    with start_etcd() as etcd:
        for _ in range(rounds(80)):
            state = random_state(rng, for_etcd=True)
            succeed(etcd, command(export(state), "--prune --yes"))
            users = {name: user._replace(no_password=None) for name, user in state.users.items()}
            assert succeed(etcd, "cluster export") == export(state._replace(users=users))
        assert "line 6: etcd has no user patterns" in ctl(etcd, command(FILE)).errors


def test_new_user_cannot_log_in_until_it_gets_a_password_which_an_apply_keeps(member, command):
    with member.client() as db:
        enable_auth(db, "secret")
    succeed(member, command("users: {alice: {roles: [root]}, bob: }", "--user=root:secret"))
    with member.client(user="alice", password="") as db, pytest.raises(LoginFailed):
        db.users()
    with member.client(user="root", password="secret") as db:
        db.change_password("alice", "own")
        output = succeed(member, command("users: {alice: {roles: []}}", "--prune --user=alice:own"))
        assert "Skipped user alice: the caller keeps the root role" in output
        assert db.users() == ("alice", "root") and db.roles_of("alice") == ("root",)


def test_watch_outlasts_an_apply_that_moves_its_permission_to_another_role(member, command):
    text = "roles: {a: [{%s: /k, prefix: true}], b: [{%s: /k, prefix: true}]}\nusers: {alice: {roles: [a, b]}}"
    succeed(member, command(text % ("read", "write")))
    with member.client() as db:
        db.change_password("alice", "own")
        enable_auth(db, "secret")
    with member.client(user="alice", password="own") as db, db.watch("/k") as watch:
        for moved in (text % ("write", "read"), "roles: {c: [{readwrite: /k}]}\nusers: {alice: {roles: [c]}}"):
            succeed(member, command(moved, "--prune --user=root:secret"))
            revision = db.put("/k", "v").revision
            assert watch.next(DEADLINE_S).revision == revision


@pytest.mark.live
@pytest.mark.slow
def test_watch_outlasts_the_replacement_of_its_pattern(tmp_path, command, monkeypatch):
    execute = LiveCluster._execute
    with Site(tmp_path) as site:
        member = site.start_cluster().members[0]
        site.add_agents()
        proxy = site.start_proxy()
        root = site.client(member, site.tls("root"))
        for server, name, users in (
            (member, "agent-1", "agent-1: {roles: [agent]}"),
            (proxy, "agent-21", "'agent-2*': {pattern: true, roles: [agent]}"),
            (member, "agent-31", "'agent-3*': {pattern: true}, agent-31: {roles: [agent], no-password: true}"),
        ):
            agent = site.client(server, site.issue(name))

            async def execute_and_read(cluster, step, agent=agent):
                await execute(cluster, step)
                agent.get("/config/k")  # A kill after this step would not lock the agent out.

            monkeypatch.setattr(LiveCluster, "_execute", execute_and_read)
            with agent.watch("/config/k") as watch:
                result = site.run(command(f"users: {{{users}}}"))
                assert result.status == 0 and "may have ended" not in result.errors, result.errors
                revision = root.put("/config/k", "v").revision
                assert watch.next(DEADLINE_S).revision == revision


def test_quota_below_the_use_needs_the_override(member, command):
    succeed(member, "keyspace create shop")
    succeed(member, f"--keyspace=shop put k {'v' * 5000}")
    line = command("keyspaces: {shop: {quota: 4kB}}")
    assert "writes would fail" in ctl(member, line).errors
    assert "quota 2GiB -> 4kB" in succeed(member, f"{line} --allow-over-quota")


def test_member_whose_flag_overrides_the_file_is_named_on_every_run(command):
    with start_in_process({"quota-backend-bytes": str(1 << 30)}) as server:
        for _ in range(2):
            assert "--quota-backend-bytes" in ctl(server, command("quota: 8GiB")).errors


@pytest.mark.slow
@pytest.mark.live
def test_standby_is_left_unchanged_and_can_be_exported(member, command, tmp_path):
    succeed(member, "role add app")
    snapshot = save(member.address, tmp_path / "seed.db")
    with restored(snapshot, tmp_path / "standby", "--replica") as (standby, _):
        before = succeed(standby, "cluster export")
        assert "app: []" in before
        output = succeed(standby, command(FILE))
        assert "Skipped keyspace shop: the default keyspace is a replica" in output and "No changes" in output
        assert succeed(standby, "cluster export") == before


@pytest.mark.slow
def test_move_leaves_a_tombstone_that_only_keyspace_create_overrides(member, command):
    line = command("keyspaces: {shop: {common-name: app}}")
    succeed(member, line)
    succeed(member, "--keyspace=shop put k v")
    with start_in_process() as other, member.client() as db:
        for source, target in ((member, other), (other, member), (member, other)):
            succeed(source, f"keyspace move shop --to={target.address} --freeze-timeout=30s")
            with target.client() as at_target:
                assert [(copy.state, copy.keys) for copy in at_target.keyspaces()] == [("active", 1)]
        assert [(copy.state, copy.keys) for copy in db.keyspaces()] == [("moved", 0)]
        assert succeed(member, line).startswith("Skipped keyspace shop: it has moved to another cluster")
        with pytest.raises(Refused, match="not active here: moved"):
            db.create_keyspace("shop")
        assert "has moved" in ctl(member, "keyspace status shop").errors
        assert "does not exist" in ctl(member, "--keyspace=shop replica promote --force --yes").errors
        assert succeed(member, "keyspace list") == "" and "shop" not in succeed(member, "cluster export")
        assert "keyspace delete shop" in ctl(member, "keyspace create rival --common-name=app").errors
        assert "unrelated" in ctl(member, "keyspace create shop").errors
        assert [copy.state for copy in db.keyspaces()] == ["active"]
        succeed(member, "keyspace delete shop --yes")
        succeed(other, f"keyspace move shop --to={member.address} --freeze-timeout=30s")
        assert succeed(other, "keyspace delete shop --yes") == "Tombstone of keyspace shop deleted\n"
        assert "+ keyspace shop" in succeed(other, line)


@pytest.mark.slow
def test_move_from_a_full_cluster_keeps_the_retired_copy_until_a_tombstone_can_replace_it(member):
    succeed(member, "keyspace create shop")
    with start_in_process() as other, member.client() as db:
        db.call(api.ALARM, AlarmRequest(action=AlarmRequest.ACTIVATE, alarm="NOSPACE", memberID=ALL_KEYSPACES))
        move = f"keyspace move shop --to={other.address} --freeze-timeout=30s"
        result = ctl(member, move)
        assert result.status == 0 and "the source keeps its retired copy" in result.errors
        assert [copy.state for copy in db.keyspaces()] == ["retired"]
        db.disarm()
        succeed(member, move)
        assert [copy.state for copy in db.keyspaces()] == ["moved"]


@pytest.mark.slow
@pytest.mark.parametrize("is_full", [False, True])
def test_deleting_the_copy_that_a_move_has_kept_leaves_a_tombstone_unless_the_disk_is_full(member, command, is_full):
    line = command("keyspaces: {shop: {common-name: app}}")
    succeed(member, line)
    with start_in_process() as other, member.client() as db:
        succeed(member, f"keyspace move shop --to={other.address} --freeze-timeout=30s --keep-source")
        if is_full:
            db.call(api.ALARM, AlarmRequest(action=AlarmRequest.ACTIVATE, alarm="NOSPACE", memberID=ALL_KEYSPACES))
        deleted = ctl(member, "keyspace delete shop --yes")
        assert deleted.status == 0 and ("cannot record" in deleted.errors) == is_full
        assert [(copy.state, copy.settings.common_names) for copy in db.keyspaces()] == [("moved", ())] * (not is_full)


@pytest.mark.full
@pytest.mark.live
def test_continuous_backup_has_tombstones_except_for_a_moment_before_the_move(member, command, tmp_path):
    backup = tmp_path / "backup"
    succeed(member, command("keyspaces: {early: , late: , kept: }"))
    with start_in_process() as other, member.client() as db:
        succeed(member, f"keyspace move early --to={other.address} --freeze-timeout=30s")
        with following(backup, f"--endpoints={member.address}"):
            wait_for_revision(backup, 1, "late")
            before = db.put("k", "1").revision
            wait_for_revision(backup, before)
            wait_for_revision(backup, db.put("k", "2").revision)
            succeed(member, f"keyspace move late --to={other.address} --freeze-timeout=30s")
            wait_for(lambda: timelines(backup, "late")[-1].is_removed)
    for number, (flags, late) in enumerate((("", "moved"), (f"--to-revision={before}", "retired"))):
        offline(f"export --from={backup} {flags} {tmp_path}/{number}.db")
        with restored(tmp_path / f"{number}.db", tmp_path / str(number)) as (copy, _), copy.client() as db:
            assert {one.name: one.state for one in db.keyspaces()} == {
                "early": "moved",
                "late": late,
                "kept": "retired",
            }


def test_prune_keeps_a_caller_whose_token_has_no_name(member, command):
    succeed(member, command("users: {alice: {roles: [root]}, bob: }"))
    with member.client() as db:
        db.change_password("alice", "own")
        enable_auth(db, "secret")
        token = db.call(api.AUTHENTICATE, AuthenticateRequest(name="alice", password="own")).token
    succeed(member, command("users: {}", f"--prune --auth-jwt-token={token}"))
    with member.client(user="root", password="secret") as db:
        assert db.users() == ("alice", "root")


def test_client_creates_lists_and_updates_keyspaces(member):
    with member.client() as db:
        db.create_keyspace("shop", KeyspaceSettings(retention_revisions=9, common_names=["app"]))
        db.create_keyspace("mail")
        db.update_keyspace("shop", KeyspaceSettings(retention_seconds=60, weight=3))
        assert [keyspace.name for keyspace in db.keyspaces()] == ["mail", "shop"]
        assert db.keyspaces("shop")[0].settings == KeyspaceSettings(2 << 30, 60, 0, 3, ("app",), (), 0, 0, 0, 0)
        with pytest.raises(Refused, match="already exists"):
            db.create_keyspace("shop")
        with pytest.raises(Refused, match="does not exist"):
            db.update_keyspace("other", KeyspaceSettings(weight=2))
        with pytest.raises(TypeError, match="not one string"):
            db.update_keyspace("shop", KeyspaceSettings(common_names="app"))


def test_tenants_own_status_shows_the_limits_of_the_namespaces_file(member, tmp_path):
    succeed(member, "keyspace create shop --quota=1GiB --watches=5")
    path = tmp_path / "tenants.yaml"
    path.write_text("tenants: [{name: t, keyspace: shop, default: true, limits: {watches: 70}}]")
    with start_in_process_proxy([member.address], {"namespaces-file": str(path)}) as proxy:
        succeed(proxy, "put k v")
        status = json.loads(succeed(proxy, "keyspace status -w json"))
    assert (status["name"], status["quota_bytes"], status["watches"]) == ("shop", 1 << 30, 70)
    assert "takes NAME" in ctl(member, "keyspace status").errors


@pytest.mark.slow
@pytest.mark.live
def test_tenant_applies_its_own_users_through_a_proxy_and_revocations_stay(tmp_path, command):
    with Site(tmp_path) as site:
        site.start_cluster()
        site.ctl(command(FILE))
        root, app = (site.issue(name, "--tenant shop", f"shop-{name}") for name in ("root", "app"))
        stolen = site.issue("stolen", "--tenant shop")
        site.ctl(f"certificate revoke {stolen.certificate}")
        site.ctl("certificate revoke --name=former --keyspace=shop")
        site.ctl(command(FILE.replace("500", "600"), "--prune"))
        status = site.json("keyspace status shop")
        assert (len(status["revoked_certificates"]), status["revoked_names"]) == (1, ["former"])

        site.ctl(command("users: {root: {roles: [root], no-password: true}, old: }", "--keyspace=shop"))
        site.ctl("--keyspace=shop auth enable")
        proxy = site.start_proxy()
        own = "roles: {app: [{readwrite: /app/, prefix: true}]}\nusers: {'ap*': {pattern: true, roles: [app]}}"
        wait_for(lambda: site.run("user list", proxy, root).status == 0)
        assert "- user old" in site.ctl(command(own, "--prune"), proxy, root)
        site.ctl("put /app/k v", proxy, app)
        assert site.ctl(command(site.ctl("cluster export", proxy, root), "--prune"), proxy, root) == "No changes\n"
        assert "permission denied" in site.run(command(own), proxy, app).errors
        assert "line 1: quota needs a kvorum member" in site.run(command(FILE), proxy, root).errors
        assert site.ctl("role list") == "agent\nroot\n"

        status = site.json("keyspace status shop", server=proxy, tls=app)
        assert (status["quota_bytes"], status["requests_per_second"]) == (1 << 30, 600) and status["used_bytes"] > 0
        assert "1 GiB" in site.ctl("keyspace status", proxy, app)
        assert "sees no other" in site.run("keyspace status mail", proxy, app).errors
