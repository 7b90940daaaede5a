"""A common name that its keyspace has lost is denied by proxies, also after a move, restore, cutover or upgrade."""

import os
import signal
import subprocess
from contextlib import closing

import pytest

from kvorum.base.protocol import methods
from kvorum.pb import rpc_pb2 as rpc
from kvorum.proxy.tenants.tenants import RELEASED
from loadtest.harness.cluster import Cluster
from loadtest.harness.launcher import Kind, Server
from loadtest.harness.replicas import replica_command, running_replica
from tests import commands
from tests.identities.site import OK, Site, grpc_call, grpc_channel
from tests.identities.steps import other_cluster_flags
from tests.kvorum.ctl.in_process import ctl
from tests.kvorum.tools.backup.live import following, offline, wait_for_revision
from tests.kvorum.utl.commands import restore
from tests.servers import FAST_ELECTIONS, start_kvorum, start_kvorum_cluster
from tests.upgrade.releases import BEFORE_REVISION_RAISE, OLDEST_ROLLING, export_source_tree, use_source_tree
from tests.waiting import DEADLINE_S, wait_for

pytestmark = [pytest.mark.live, pytest.mark.slow]

NAME = "agent-shop"


@pytest.fixture
def site(tmp_path):
    with Site(tmp_path) as site:
        site.start_cluster()
        site.add_agents()
        site.ctl("put /config/secret default")
        site.ctl(f"keyspace create shop --common-name={NAME}")
        yield site


def read(server, tls):
    """Returns the status and the values of a read on a new connection."""
    with grpc_channel(server.address, tls) as channel:
        status, response = grpc_call(channel, methods.RANGE, rpc.RangeRequest(key=b"/config/secret"))
    return status, [kv.value for kv in rpc.RangeResponse.FromString(response).kvs]


def wait_until_released(proxy, tls):
    def is_released():
        status, values = read(proxy, tls)
        assert not values, "the former tenant has read the default keyspace"
        return status == RELEASED

    wait_for(is_released)


def run(member, line):
    result = ctl(member, line)
    assert result.status == 0, result.errors
    return result


def released(member):
    return [line.split(",")[0] for line in run(member, "keyspace released list").out.splitlines()]


def release(member, name):
    run(member, f"keyspace create {name} --common-name={name}")
    return run(member, f"keyspace delete {name} --yes")


@pytest.mark.rotating
@pytest.mark.parametrize("removal", ["delete shop --yes", f"update shop --remove-common-name={NAME}", "move shop"])
def test_former_tenant_is_denied_until_its_name_is_lifted(site, removal):
    proxy, tenant, agent = site.start_proxy(), site.issue(NAME), site.issue("agent-1")
    wait_for(lambda: read(proxy, tenant) == (OK, []))
    if removal.startswith("move"):
        removal += f" --ignore-proxies {other_cluster_flags(site, 'to', site.start_cluster('west'))}"
    auth_status = site.ctl("auth status")
    result = site.run(f"keyspace {removal}")
    assert result.status == 0 and "Warning" not in result.errors
    wait_until_released(proxy, tenant)
    wait_until_released(site.start_proxy("later"), tenant)
    assert read(proxy, agent) == (OK, [b"default"])
    assert site.ctl("auth status") == auth_status, "a new auth revision would invalidate JWTs"
    expected = [{"name": NAME, "released_by": "shop", "claimed_by": ""}]
    assert site.json("keyspace released list")["released_names"] == expected
    assert site.run(f"keyspace released lift {NAME}", tls=agent).status == 1
    site.ctl(f"keyspace released lift {NAME}")
    wait_for(lambda: read(proxy, tenant) == (OK, [b"default"]))


def test_released_name_is_served_by_the_keyspace_that_claims_it(site):
    proxy, tenant = site.start_proxy(), site.issue(NAME)
    site.ctl("keyspace delete shop --yes")
    wait_until_released(proxy, tenant)
    site.ctl(f"keyspace create successor --common-name={NAME}")
    wait_for(lambda: read(proxy, tenant) == (OK, []))
    assert site.ctl("keyspace released list") == f"{NAME}, shop, successor\n"


def test_certificate_that_a_deleted_keyspace_had_revoked_is_not_renewed(site):
    site.issue(NAME)
    site.ctl(f"certificate revoke --name={NAME} --keyspace=shop")
    site.ctl("keyspace delete shop --yes")
    renewal = f"secret renew {site.secret_file} {site.directory / NAME}"
    assert "has released its name" in site.run(renewal).errors
    site.ctl(f"keyspace create successor --common-name={NAME}")
    assert "Renewed 1 of 1" in site.ctl(renewal)


def test_names_of_a_cluster_that_a_reload_removes_are_denied(site):
    west, file = site.start_cluster("west"), site.directory / "clusters.yaml"
    site.ctl("keyspace create far --common-name=agent-far", west.members[0])
    site.ctl("keyspace released add agent-former", west.members[0])
    east_entry, west_entry = (f"endpoints: ['https://{one.address}']" for one in (site.members[0], west.members[0]))
    file.write_text(f"clusters: [{{name: east, {east_entry}}}, {{name: west, {west_entry}}}]")
    proxy = site.start_proxy(flags={"namespaces-file": str(file)})
    far, former = site.issue("agent-far"), site.issue("agent-former")
    wait_for(lambda: read(proxy, far) == (OK, []))
    file.write_text(f"clusters: [{{name: east, {east_entry}}}]")
    os.kill(proxy.pid, signal.SIGHUP)
    wait_until_released(proxy, far)
    assert read(proxy, former)[0] == RELEASED
    wait_for(lambda: proxy.log_records("denying removed names"))
    (warning,) = proxy.log_records("denying removed names")
    assert warning["names"] == ["agent-far", "agent-former"]
    file.write_text(f"clusters: [{{name: east, {east_entry}}}, {{name: renamed, {west_entry}}}]")
    os.kill(proxy.pid, signal.SIGHUP)
    site.ctl("keyspace released lift agent-former", west.members[0])
    wait_for(lambda: read(proxy, former) == (OK, [b"default"]))


@pytest.mark.rotating
@pytest.mark.parametrize("workers", ["1", "2"])
def test_name_that_the_file_loses_while_the_proxy_is_stopped_is_denied(site, workers):
    file = site.directory / "tenants.yaml"
    site.ctl("keyspace create filed")
    file.write_text("tenants: [{name: filed, keyspace: filed, common_names: [agent-filed]}]")
    proxy = site.start_proxy(flags={"namespaces-file": str(file), "workers": workers})
    tenant = site.issue("agent-filed")
    wait_for(lambda: read(proxy, tenant) == (OK, []))
    proxy.stop()
    file.write_text("tenants: []")
    proxy.start()
    wait_until_released(proxy, tenant)
    proxy.stop()
    (record,) = proxy.data_dir.glob("tenants-*.json")
    record.unlink()
    proxy.start()
    wait_for(lambda: read(proxy, tenant) == (OK, [b"default"]))


def test_restore_and_failed_import_of_a_keyspace_release_nothing(in_process_member, tmp_path):
    run(in_process_member, "keyspace create shop --common-name=old")
    run(in_process_member, f"--keyspace=shop put k {'v' * 2000}")
    run(in_process_member, f"--keyspace=shop snapshot save {tmp_path}/shop.db")
    run(in_process_member, "keyspace update shop --common-name=new")
    run(in_process_member, f"keyspace restore shop {tmp_path}/shop.db --yes")
    failed = ctl(in_process_member, f"keyspace import small {tmp_path}/shop.db --quota=1KiB --common-name=other")
    assert "space" in failed.errors or "quota" in failed.errors
    assert released(in_process_member) == []


def test_bad_arguments_are_rejected(in_process_member):
    for line, text in (
        ("lift unknown", 'has not released the name "unknown"'),
        (f"add {'n' * 256}", "1 to 255 bytes"),
        ("add", "takes COMMON_NAME"),
        ("list --keyspace=shop", "omit --keyspace"),
    ):
        assert text in ctl(in_process_member, f"keyspace released {line}").errors


def test_full_list_blocks_no_deletion_and_loses_its_oldest_name(in_process_member, monkeypatch):
    for module in ("node.apply.machine.released", "ctl.subcommands.tenants.released"):
        monkeypatch.setattr(f"kvorum.{module}.MAX_RELEASED", 2)
    warnings = [release(in_process_member, name).errors for name in "abc"]
    assert ["is full" in text for text in warnings] == [False, True, True]
    assert released(in_process_member) == ["b", "c"]


@pytest.mark.full
def test_names_survive_a_crash_and_a_restore_from_a_snapshot_or_backup(tmp_path):
    backup = tmp_path / "backup"
    with start_kvorum() as member:
        release(member, "in-base")
        release(member, "lifted")
        member.kill()
        member.start()
        with following(backup, f"--endpoints={member.address}"), member.client() as db:
            wait_for_revision(backup, db.put("k", "1").revision)
            run(member, "keyspace released lift lifted")
            run(member, "keyspace released add observed")

            def is_exported():
                wait_for_revision(backup, db.put("k", "2").revision)
                offline(f"export --from={backup} {tmp_path}/export.db")
                return b"observed" in (tmp_path / "export.db").read_bytes()

            wait_for(is_exported)
        run(member, f"snapshot save {tmp_path}/snapshot.db")
    for source in ("export", "snapshot"):
        with closing(Server(Kind.KVORUM, tmp_path / source)) as restored:
            assert restore(Kind.KVORUM, tmp_path / f"{source}.db", restored).returncode == 0
            restored.start()
            release(restored, "later")
            assert released(restored) == ["in-base", "observed", "later"]


@pytest.mark.full
@pytest.mark.parametrize("scope", [[], ["--all-keyspaces"]])
def test_standby_follows_the_list_and_keeps_its_own_names(scope):
    with start_kvorum_cluster(1) as source:
        release(source.members[0], "seeded")
        with running_replica(source) as target:
            active, standby = source.members[0], target.members[0]
            assert released(standby) == ["seeded"]
            run(standby, "keyspace released add own")
            with subprocess.Popen(replica_command(target, "follow", *scope, source=source)) as follower:
                try:
                    run(active, "keyspace released add followed")
                    wait_for(lambda: "followed" in released(standby))
                    run(active, "keyspace released lift seeded")
                    wait_for(lambda: "seeded" not in released(standby))
                finally:
                    follower.terminate()
            release(active, "last")
            commands.run(replica_command(target, "cutover", "--freeze-timeout=30s", *scope, source=source))
            assert released(standby) == ["own", "followed", "last"]


@pytest.mark.full
@pytest.mark.always
@pytest.mark.rotating
@pytest.mark.parametrize("commit", [OLDEST_ROLLING, BEFORE_REVISION_RAISE])
def test_names_wait_for_the_upgrade_and_only_their_use_prevents_a_rollback(tmp_path, commit):
    old = export_source_tree(commit, tmp_path)
    with closing(Cluster(Kind.KVORUM, tmp_path, 3, FAST_ELECTIONS)) as cluster:
        first, _, last = cluster.members
        use_source_tree(last, old)
        cluster.start(DEADLINE_S)
        assert "may reach the default keyspace" in release(first, "early").errors
        assert "requires an upgrade of" in ctl(first, "keyspace released add early").errors
        assert "0.37.0 or later" in ctl(last, "keyspace released add early").errors
        for tree in (None, old, None):
            use_source_tree(last, tree)
            last.restart()
        wait_for(lambda: ctl(first, "keyspace released add early").status == 0)
        release(first, "late")
        assert released(last) == ["early", "late"]
        last.stop()
        use_source_tree(last, old)
        last.launch()
        assert last.wait_exited(DEADLINE_S)
        assert "format 11" in last.log_tail(10)
