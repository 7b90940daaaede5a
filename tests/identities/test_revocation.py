"""`kvorumctl certificate`, and credentials across reissues, rotations, moves, cutovers, restores and upgrades."""

import contextlib
import json
import subprocess
from pathlib import Path

import pytest

from kvorum import EtcdError, PermissionDenied, errors
from kvorum.base.etcd_files.reader import BackupDatabase
from kvorum.base.protocol import methods
from kvorum.pb import rpc_pb2 as rpc
from kvorum.tools.source.snapshot_file import read_users
from tests import commands
from tests.identities.site import HOST, OK, Site, grpc_call, grpc_channel
from tests.identities.steps import KEY, open_streams, other_cluster_flags, put, restore
from tests.servers import FAST_ELECTIONS
from tests.waiting import wait_for

pytestmark = [pytest.mark.live, pytest.mark.slow]


@pytest.fixture
def site(tmp_path):
    with Site(tmp_path) as site:
        yield site


def test_revocation_closes_streams_at_every_server_and_outlasts_restarts(site):
    cluster = site.start_cluster(size=3, flags={"front-workers": "2"})
    site.add_agents()
    site.ctl("keyspace create shop")
    proxy = site.start_proxy(flags={"workers": "2"})
    agent, other, tenant = site.issue("agent-1"), site.issue("agent-1", out="other"), site.issue("app", "--tenant shop")
    servers = [*cluster.members, proxy]
    with contextlib.ExitStack() as stack:
        cut = [stack.enter_context(open_streams(server, agent)) for server in servers]
        cut.append(stack.enter_context(open_streams(proxy, tenant)))
        survivor = site.client(proxy, other)
        watch = stack.enter_context(survivor.watch(KEY))
        for tls in (agent, tenant, agent):
            site.ctl(f"certificate revoke {tls.certificate}")
        assert all(wait_for_errors() == {errors.CERTIFICATE_REVOKED} for wait_for_errors in cut)
        survivor.put(KEY, "still served")
        assert next(iter(watch)).events[0].value == b"still served"
    listed = site.json("certificate list")["revoked_certificates"]
    assert [(entry["name"], entry["keyspace"]) for entry in listed] == [("agent-1", ""), ("app", "shop")]
    for server in (cluster.members[2], proxy):
        server.restart()
        assert put(server, agent) == errors.CERTIFICATE_REVOKED


def test_revocation_needs_root_and_refuses_the_callers_own_certificate(site):
    site.start_cluster()
    site.add_agents()
    site.ctl("keyspace create shop")
    root, agent, tenant = site.tls("root"), site.issue("agent-1"), site.issue("app", "--tenant shop")
    for path, caller, text in (
        (root.certificate, root, "the caller's own certificate"),
        (root.certificate, agent, "permission denied"),
        (tenant.certificate, agent, "permission denied"),
        (root.ca, root, "must hold one certificate that is not a CA's"),
        (root.key, root, "is not a certificate"),
    ):
        status, _, message = site.run(f"certificate revoke {path}", tls=caller)
        assert status and text in message
    assert site.json("certificate list") == {"revoked_certificates": []}
    first = Path(agent.certificate).read_text()
    site.issue("agent-1")
    (copy,) = Path(agent.certificate).parent.glob("agent-1.pem.*")
    assert copy.read_text() == first != Path(agent.certificate).read_text()


def test_revoked_proxy_is_cut_off_until_its_files_are_reissued(site):
    site.start_cluster()
    site.add_agents()
    proxy, agent = site.start_proxy(flags={"shed-after": "2s"}), site.issue("agent-1")
    with open_streams(proxy, agent) as wait_for_errors:
        site.ctl(f"certificate revoke {site.tls('proxy0').certificate}")
        assert {status.code for status in wait_for_errors()} == {errors.Code.UNAVAILABLE}
    assert proxy.log_records("the client certificate is revoked")
    site.issue("proxy0", f"--proxy --host {HOST}")
    wait_for(lambda: put(proxy, agent) == OK)


def test_credentials_work_through_every_stage_of_a_rotation(site):
    site.start_cluster()
    site.add_agents()
    site.ctl("keyspace create shop")
    proxy, first = site.start_proxy(), site.issue("app", "--tenant shop", "first")
    tenant, agent = site.issue("app", "--tenant shop"), site.issue("agent-1")
    for _ in range(3):
        site.ctl(f"secret rotate --force {site.secret_file}")
        site.write_member_files()
        site.issue("root")
        site.issue("proxy0", f"--proxy --host {HOST}")
        for _ in range(2):  # with the files of the previous stage, and then with new ones
            assert put(proxy, tenant) == put(proxy, agent) == OK
            site.issue("app", "--tenant shop")
            site.issue("agent-1")
    Path(first.ca).write_text(Path(tenant.ca).read_text())
    assert put(proxy, first).code == errors.Code.UNAVAILABLE
    site.members[0].restart()
    wait_for(lambda: put(proxy, agent) == OK)


def test_tenants_certificate_patterns_and_revocations_follow_a_move_and_a_restore(site):
    east, west = site.start_cluster(), site.start_cluster("west")
    site.ctl("keyspace create shop --common-name=by-name")
    site.add_agents("--keyspace=shop")
    for line in ("user add root --no-password", "auth enable"):
        site.ctl(f"--keyspace=shop {line}")
    by_name = site.issue("by-name")
    site.ctl(f"certificate revoke {by_name.certificate}")
    agent, revoked = site.issue("agent-1", "--tenant shop"), site.issue("agent-1", "--tenant shop", "revoked")
    site.ctl(f"--keyspace=shop snapshot save {site.directory}/shop.db")
    site.ctl(f"certificate revoke {revoked.certificate}")
    proxy = site.start_proxy(members=[*east.members, *west.members])
    code, _, warning = site.run(f"keyspace move shop {other_cluster_flags(site, 'to', west)}")
    assert code == 0 and "Warning" not in warning
    assert put(site.start_proxy("proxy1", west.members), by_name) == errors.CERTIFICATE_REVOKED
    for line in ("version", f"keyspace restore shop {site.directory}/shop.db --yes"):
        site.ctl(line, server=west.members[0])
        assert put(proxy, agent) == OK
        assert put(proxy, agent, "/agents/agent-2/k") == errors.PERMISSION_DENIED
        assert put(proxy, revoked) == errors.CERTIFICATE_REVOKED
    assert "is not active here" in site.run(f"certificate revoke {agent.certificate}")[2]
    usage = site.json("--keyspace=shop du", server=west.members[0])
    assert usage["prefixes"][0]["keys"] == 1


def test_restore_keeps_identities_and_warns_that_later_revocations_are_lost(site):
    site.start_cluster()
    site.add_agents()
    site.ctl("keyspace create shop")
    site.add_agents("--keyspace=shop")
    for line in ("user add root --no-password", "auth enable"):
        site.ctl(f"--keyspace=shop {line}")
    tenant = site.issue("agent-1", "--tenant shop", "tenant")
    early, late = site.issue("agent-1", out="early"), site.issue("agent-1", out="late")
    site.ctl(f"certificate revoke {early.certificate}")
    site.ctl(f"snapshot save {site.directory}/all.db")
    site.ctl(f"certificate revoke {late.certificate}")
    restored, log = restore(site, f"{site.directory}/all.db", "restored")
    assert "lacks any later revocation" in log
    site.ctl("replica promote --restored --force --yes", server=restored.members[0])
    proxy = site.start_proxy(members=restored.members)
    for server in (restored.members[0], proxy):
        assert (put(server, early), put(server, late)) == (errors.CERTIFICATE_REVOKED, OK)
    assert (put(proxy, tenant), put(proxy, tenant, "other")) == (OK, errors.PERMISSION_DENIED)


@pytest.mark.full
def test_export_of_a_continuous_backup_has_patterns_and_revocations(site):
    site.start_cluster()
    backup = site.directory / "backup"
    with subprocess.Popen(commands.kvorumctl_command(*site.arguments(f"backup follow --to={backup}"))) as follower:
        try:
            site.add_agents()
            agent, revoked = site.issue("agent-1"), site.issue("agent-1", out="revoked")
            site.ctl(f"certificate revoke {revoked.certificate}")
            auth_revision = site.json("auth status")["authRevision"]

            def has_exported_users():
                if site.run(f"backup export --from={backup} {site.directory}/all.db")[0]:
                    return False
                with (site.directory / "all.db").open("rb") as file:
                    revision = read_users(BackupDatabase(file.fileno())).revision
                if revision < auth_revision:
                    (site.directory / "all.db").unlink()
                return revision == auth_revision

            wait_for(has_exported_users)
        finally:
            follower.terminate()
    member = restore(site, f"{site.directory}/all.db", "restored")[0].members[0]
    assert (put(member, agent), put(member, revoked)) == (OK, errors.CERTIFICATE_REVOKED)


@pytest.mark.full
def test_proxy_learns_the_other_members_from_the_one_that_it_has_joined(site):
    first, *_ = site.start_cluster(size=3, flags=FAST_ELECTIONS).members
    site.add_agents()
    proxy, agent = site.start_proxy(members=[first]), site.issue("agent-1")
    wait_for(lambda: proxy.log_records("synced endpoints with the member list"))
    first.stop()
    wait_for(lambda: put(proxy, agent) == OK)


@pytest.mark.full
def test_cutover_carries_identities_that_are_newer_than_the_standby(site):
    east = site.start_cluster()
    site.ctl(f"snapshot save {site.directory}/seed.db")
    west, _ = restore(site, f"{site.directory}/seed.db", "west", "--replica")
    proxy = site.start_proxy(members=[*east.members, *west.members])
    site.add_agents()
    agent, revoked = site.issue("agent-1"), site.issue("agent-1", out="revoked")
    site.ctl(f"certificate revoke {revoked.certificate}")
    assert put(proxy, agent) == OK
    cutover = f"replica cutover {other_cluster_flags(site, 'source', east)}"
    commands.run(commands.kvorumctl_command(*site.arguments(cutover, west.members[0])))
    east.members[0].stop()
    wait_for(lambda: put(proxy, revoked) != OK)
    for server in (west.members[0], proxy):
        assert (put(server, agent), put(server, revoked)) == (OK, errors.CERTIFICATE_REVOKED)


def test_agent_cannot_touch_the_keys_or_leases_of_another_and_is_audited_with_its_proxy(site):
    logs = [site.directory / name for name in ("member.audit", "proxy.audit")]
    site.start_cluster(flags={"audit-log-path": str(logs[0])})
    site.add_agents()
    proxy = site.start_proxy(flags={"audit-log-path": str(logs[1])})
    first, tenth = (site.client(proxy, site.issue(name)) for name in ("agent-1", "agent-10"))
    lease = tenth.grant_lease(600)
    tenth.put("/agents/agent-10/k", "", lease=lease)
    first.put(KEY, "")
    for attempt in (
        lambda: first.put("/agents/agent-10/k", ""),
        lambda: first.get("/agents/agent-10/k", serializable=True),
        lambda: first.delete("/agents/agent-10/k"),
        lambda: first.revoke_lease(lease),
        lambda: first.put(KEY, "", lease=lease),
    ):
        assert tenth.get("/agents/agent-10/k", serializable=True) is not None  # which the cache must not keep
        with pytest.raises(PermissionDenied):
            attempt()
    for log in logs:
        wait_for(lambda log=log: log.read_text().count("LeaseRevoke"))
        lines = [line for line in map(json.loads, log.read_text().splitlines()) if line["method"] == "LeaseRevoke"]
        assert [(line["user"], line["proxy"], line["result"]) for line in lines] == [("agent-1", "proxy0", "denied")]
    site.ctl("user add agent-1 --no-password")
    with pytest.raises(EtcdError, match="permission denied"):
        first.put(KEY, "")
    assert 'the pattern "agent-*" still admits' in site.run("user delete agent-1 --allow-pattern")[2]


def test_prefix_tenants_stay_confined_behind_a_proxy_with_credentials(site):
    site.start_cluster(flags={"enable-auth": "false"})
    file = site.directory / "tenants.yaml"
    file.write_text("tenants: [{name: alpha, namespace: alpha/, users: [alice]}]")
    proxy, alice = site.start_proxy(flags={"namespaces-file": str(file)}), site.issue("alice")
    assert put(proxy, alice, "k") == OK
    assert site.ctl("get '' --prefix --keys-only").split() == ["alpha/k"]
    assert put(proxy, site.issue("stranger")).code == errors.Code.PERMISSION_DENIED
    site.ctl("role add some")
    with grpc_channel(proxy.address, alice) as channel:
        for path in methods.PERMISSION_CHANGES:
            assert grpc_call(channel, path, rpc.AuthRoleAddRequest())[0].code == errors.Code.PERMISSION_DENIED, path


def test_leasing_owns_no_key_that_a_forwarded_name_has_read(site):
    site.start_cluster(flags={"enable-auth": "false"})
    site.add_agents()
    site.ctl("role grant-permission agent readwrite /leasing/ --prefix")
    site.ctl("user add root --no-password")
    proxy = site.start_proxy(flags={"experimental-leasing-prefix": "/leasing/"})
    agent, anonymous = site.issue("agent-1"), site.issue("anonymous", "--no-common-name")

    def get(tls, key):
        with grpc_channel(proxy.address, tls) as channel:
            return grpc_call(channel, methods.RANGE, rpc.RangeRequest(key=key.encode()))[0]

    wait_for(lambda: get(anonymous, "/warm") == OK and site.ctl("get /leasing/ --prefix"))  # the proxy has a session
    site.ctl("auth enable")
    assert (get(agent, KEY), get(anonymous, KEY)) == (OK, errors.USER_EMPTY)
