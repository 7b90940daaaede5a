"""`kvorumctl certificate revoke --name`, at members and proxies, and across moves, restores and upgrades."""

import contextlib
import threading
import time
from pathlib import Path

import pytest

from kvorum import errors
from kvorum.base.protocol import keyspaces, methods
from kvorum.base.protocol.identities import FORWARDED_USER
from kvorum.client.operator_api import LIST_CLIENTS
from kvorum.node.apply.mvcc.database import REVOKED_NAMES_FORMAT, Database
from kvorum.pb.rpc_pb2 import PutRequest
from kvorum.tools.source.network import ClusterConnection
from tests import commands
from tests.identities.site import OK, Site, grpc_call, grpc_channel, http_call
from tests.identities.steps import KEY, open_streams, other_cluster_flags, put, restore
from tests.waiting import wait_for

pytestmark = [pytest.mark.live, pytest.mark.slow]

REVOKED = errors.CERTIFICATE_REVOKED


@pytest.fixture
def site(tmp_path):
    with Site(tmp_path) as site:
        yield site


def add_agents_to_both_keyspaces(site):
    """Returns the certificates of agent-1 in the default keyspace and in shop."""
    site.add_agents()
    site.ctl("keyspace create shop")
    site.add_agents("--keyspace=shop")
    for line in ("user add root --no-password", "auth enable"):
        site.ctl(f"--keyspace=shop {line}")
    return site.issue("agent-1"), site.issue("agent-1", "--tenant shop", "tenant")


def test_name_is_blocked_exactly_and_in_one_keyspace_until_it_is_lifted(site):
    (member,) = site.start_cluster().members
    agent, tenant = add_agents_to_both_keyspaces(site)
    (site.directory / "other").mkdir()
    foreign = Site(site.directory / "other").issue("agent-1")
    agent_ca = Path(foreign.ca).rename(site.directory / "agent-ca.pem")
    Path(foreign.ca).write_text(Path(agent.ca).read_text())
    proxy = site.start_proxy(flags={"agent-ca-file": str(agent_ca), "agent-name-prefix": "agent-"})
    in_default = [(member, agent), (proxy, agent), (proxy, foreign)]
    in_shop = [(proxy, tenant)]
    for flag, blocked, spared in (("", in_default, in_shop), ("--keyspace=shop", in_shop, in_default)):
        with contextlib.ExitStack() as stack:
            cut = [stack.enter_context(open_streams(*client)) for client in blocked]
            status, _, warnings = site.run(f"certificate revoke --name=agent-1 {flag}")
            assert (status, warnings) == (0, "")
            assert all(wait_for_errors() == {REVOKED} for wait_for_errors in cut)
        site.issue("agent-1")
        assert {put(*client) for client in blocked} == {REVOKED} and {put(*client) for client in spared} == {OK}
        for server, tls in blocked:
            assert REVOKED.message in http_call(server.address, tls, "/v3/kv/range", {"key": "YQ=="})[1]
        assert put(proxy, site.issue("agent-10"), "/agents/agent-10/k") == OK
        proxy.restart()
        assert put(*blocked[-1]) == REVOKED
        site.ctl(f"certificate unrevoke --name=agent-1 {flag}")
        wait_for(lambda blocked=blocked: {put(*client) for client in blocked} == {OK})


def test_name_that_misses_its_client_is_reported_with_the_keyspaces_that_know_it(site):
    site.start_cluster()
    _, tenant = add_agents_to_both_keyspaces(site)
    site.ctl("user add alice --no-password")
    with open_streams(site.start_proxy(), tenant):
        result = site.run("certificate revoke --name=agent-1 --name=agnet-1 --name=agent-l --name=alice")
    in_tenant, unknown, in_pattern = result.errors.splitlines()
    assert "is connected to keyspace shop (--keyspace=shop)" in in_tenant
    assert '"agnet-1"' in unknown and "not known in any keyspace" in unknown
    assert 'matches the pattern "agent-*" in the default keyspace' in in_pattern
    (warning,) = site.run("certificate revoke --name=alice --keyspace=shop").errors.splitlines()
    assert "is a user or identity of the default keyspace" in warning


def test_member_rejects_a_forwarded_name_also_after_a_restart(site):
    (member,) = site.start_cluster().members
    add_agents_to_both_keyspaces(site)
    credential = site.issue("proxy0", "--proxy --host a")
    prefixes = "", keyspaces.path_prefix(int(site.json("keyspace status shop")["id"], 16), 1)

    def forward(channel):
        request = PutRequest(key=KEY.encode())
        metadata = [(FORWARDED_USER, b"agent-1")]
        return [grpc_call(channel, prefix + methods.PUT, request, metadata)[0] for prefix in prefixes]

    denied = errors.PERMISSION_DENIED
    with grpc_channel(member.address, credential) as channel:
        for line, expected in (
            ("revoke", [denied, OK]),
            ("unrevoke", [OK, OK]),
            ("revoke --keyspace=shop", [OK, denied]),
            ("revoke", [denied, denied]),
        ):
            site.ctl(f"certificate {line} --name=agent-1")
            wait_for(lambda expected=expected: forward(channel) == expected)
    member.restart()
    with grpc_channel(member.address, credential) as channel:
        assert forward(channel) == [denied, denied]


def test_only_root_revokes_names_and_never_its_own(site):
    site.start_cluster()
    for line in ("user add admin:secret", "user grant-role admin root", "user add alice --no-password"):
        site.ctl(line)
    admin = site.issue("admin")
    alice = site.issue("alice")
    for flags, tls, text in (
        ("--name=admin", admin, "own name"),
        ("--name=admin --user=admin:secret", alice, "own name"),
        ("--name=alice --user=admin:secret", alice, "own name"),
        ("--name=admin", alice, "permission denied"),
    ):
        assert text in site.run(f"certificate revoke {flags}", tls=tls).errors
    assert not site.ctl("certificate list")


@pytest.mark.full
def test_check_of_the_proxies_waits_for_a_slow_member_within_the_command_timeout(site, monkeypatch):
    (member,) = site.start_cluster().members
    for line in ("user add agent-1 --no-password", "certificate revoke --name=earlier"):
        site.ctl(line)
    call = ClusterConnection.call
    resuming = threading.Timer(3, member.resume)

    def call_paused_member(client, method, *arguments, **options):
        if method is LIST_CLIENTS:
            member.suspend()
            resuming.start()
        return call(client, method, *arguments, **options)

    monkeypatch.setattr(ClusterConnection, "call", call_paused_member)
    result = site.run("certificate revoke --name=agent-1")
    assert (result.status, result.errors) == (0, "")
    resuming.join()


@pytest.mark.full
def test_names_follow_a_restore_a_move_and_a_cutover(site):
    east = site.start_cluster()
    site.ctl(f"snapshot save {site.directory}/seed.db")
    standby, _ = restore(site, f"{site.directory}/seed.db", "standby", "--replica")
    agent, tenant = add_agents_to_both_keyspaces(site)
    for flag in ("", "--keyspace=shop"):
        site.ctl(f"certificate revoke --name=agent-1 {flag}")
    site.ctl(f"snapshot save {site.directory}/all.db")
    restored = restore(site, f"{site.directory}/all.db", "restored")[0]
    west = site.start_cluster("west")
    site.ctl(f"keyspace move shop {other_cluster_flags(site, 'to', west)}")
    assert put(site.start_proxy(members=west.members), tenant) == REVOKED
    cutover = f"replica cutover {other_cluster_flags(site, 'source', east)}"
    commands.run(commands.kvorumctl_command(*site.arguments(cutover, standby.members[0])))
    assert put(standby.members[0], agent) == put(restored.members[0], agent) == REVOKED
    for member in (*restored.members, *west.members, *standby.members):
        member.stop()
        with contextlib.closing(Database(str(member.data_dir / "member" / "db"))) as database:
            assert database.format == REVOKED_NAMES_FORMAT


@pytest.mark.full
@pytest.mark.timed
def test_revoking_the_copy_of_an_expired_certificate_closes_its_connections(site):
    site.start_cluster()
    site.add_agents()
    proxy = site.start_proxy()
    agent = site.issue("agent-1", "--validity=15s")
    with open_streams(proxy, agent) as wait_for_errors:
        time.sleep(15)
        site.issue("agent-1")
        (copy,) = Path(agent.certificate).parent.glob("agent-1.pem.*")
        site.ctl(f"certificate revoke {copy}")
        assert wait_for_errors() == {REVOKED}
    assert put(proxy, agent) == OK
