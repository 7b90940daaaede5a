"""A dead disk in a cluster with authentication, whose clients and peers share a CA."""

import json
import re
import ssl
import subprocess
import urllib.error
import urllib.request
from types import SimpleNamespace

import pytest

from kvorum import Client, Unavailable
from kvorum.base.cli.commands import CommandFailed
from kvorum.errors import MEMBER_WAITING, Code
from kvorum.install import member_file, peer_secret
from kvorum.install.cluster import query_peers
from loadtest.harness.launcher import etcd_tool
from tests import commands
from tests.node.join.machines import flags_of
from tests.node.join.one_ca import files_of, machines_with_one_ca, peer_flags, writes_that_must_succeed
from tests.upgrade.releases import OLDEST_ROLLING, export_source_tree, use_source_tree
from tests.waiting import DEADLINE_S, wait_for

pytestmark = pytest.mark.live

DENIED = "clients and peers share a CA, so a join needs root's permission"


def advised_commands(member):
    return re.findall(r"`kvorumctl ([^`]+)`", member.get("/readyz")[1])


def status_of(cluster):
    """The exit status is left out, because a member that has just restarted may not be connected to all others yet."""
    result = subprocess.run(cluster.command("cluster status -w json"), capture_output=True, timeout=2 * DEADLINE_S)
    return json.loads(result.stdout)


def installer_allows(member, step):
    def config(flags):
        values = {"address": member.address, **{name: value for name, value in flags.items() if value}}
        return member_file.parse(member_file.edit(b"", values)).config

    try:
        peer_secret.check_stage(SimpleNamespace(peers=query_peers), config(member.flags), config(member.flags | step))
    except CommandFailed:
        return False
    return True


def assert_costs_clients_no_call(cluster, waiting):
    endpoints = [member.endpoint for member in cluster.members]
    etcdctl = [etcd_tool("etcdctl"), *cluster.tls_flags, *commands.TIMEOUTS]
    for number in range(6):
        commands.run([*etcdctl, f"--endpoints={','.join(endpoints)}", "put", f"go/{number}", "x"])
        with Client(endpoints, tls=cluster.tls, timeout=DEADLINE_S) as client:
            assert client.put(f"python/{number}", "x").revision
    # The Go client gives up only after it has repeated the write.
    alone = commands.output([*etcdctl, f"--endpoints={waiting.endpoint}", "put", "k", "v"], status=1)
    assert '"attempt":1,' in alone
    with Client(waiting.endpoint, tls=cluster.tls, timeout=DEADLINE_S) as client, pytest.raises(Unavailable) as raised:
        client.status(waiting.endpoint)
    assert raised.value.message.startswith(MEMBER_WAITING)

    context = ssl.create_default_context(cafile=cluster.tls.ca)
    context.load_cert_chain(cluster.tls.certificate, cluster.tls.key)
    with pytest.raises(urllib.error.HTTPError) as failure:
        urllib.request.urlopen(f"https://{waiting.address}/v3/kv/put", b"{}", DEADLINE_S, context=context)
    with failure.value as response:
        assert (response.code, json.load(response)["code"]) == (503, Code.UNAVAILABLE)


@pytest.mark.slow
@pytest.mark.rotating
def test_dead_disk_costs_no_call_and_is_replaced_with_the_two_advised_commands(tmp_path):
    with machines_with_one_ca(tmp_path) as cluster:
        cluster.create()
        lost = next(member for member in cluster.members if member is not cluster.leader())
        old_id = cluster.id_of(lost)
        lost.restart_empty()
        lost.wait_until_waiting(DENIED)
        assert_costs_clients_no_call(cluster, lost)

        advised = advised_commands(lost)
        assert advised == [f"member remove {old_id:x}", f"member add {lost.name} --peer-urls={lost.peer_url}"]
        status = status_of(cluster)
        assert status["replacement"]["mode"] == "manual"
        assert "peer_trust" in [notice["kind"] for notice in status["notices"]]
        (step,) = [problem["next_step"] for problem in status["problems"] if problem["kind"] == "waiting"]
        assert all(line in step for line in advised)
        for line in advised:
            cluster.ctl(line)
        cluster.wait_until_voter(lost, old_id)
        cluster.assert_hashes_equal()


@pytest.mark.full
def test_certificate_of_a_client_joins_only_with_roots_permission_and_only_once(tmp_path):
    with machines_with_one_ca(tmp_path) as cluster:
        cluster.create()
        cluster.ctl("user add app --no-password")
        app = files_of(cluster.pki, "app")
        newcomer, elsewhere = cluster.new_machine(), cluster.new_machine()
        for machine in (newcomer, elsewhere):
            machine.flags |= peer_flags(app)
            machine.launch()
            machine.wait_until_waiting(DENIED)
        (add,) = advised_commands(newcomer)
        assert "permission denied" in commands.output([*cluster.command(add), *flags_of(app)], status=1)
        assert len(cluster.client.members()) == 3

        cluster.ctl(add)
        cluster.wait_until_voter(newcomer)
        wait_for(lambda: any("root's permission" in member.log_path.read_text() for member in cluster.members))
        ids = cluster.voters()
        newcomer.restart_empty()
        for machine in (newcomer, elsewhere):
            machine.wait_until_waiting(DENIED)
        assert cluster.voters() == ids and len(cluster.client.members()) == 4


@pytest.mark.full
@pytest.mark.always
@pytest.mark.rotating
def test_peers_get_their_own_ca_without_a_failed_write_and_repairs_become_automatic(tmp_path):
    secret = str(tmp_path / "peers.pem")
    with machines_with_one_ca(tmp_path) as cluster:
        cluster.create()
        cluster.ctl(f"secret create {secret}")
        steps = ({"peer-secret": secret}, {"peer-cert-file": "", "peer-key-file": ""}, {"peer-trusted-ca-file": ""})
        with writes_that_must_succeed(cluster.client):
            for number, step in enumerate(steps):
                assert installer_allows(cluster.members[0], step)
                for later in steps[number + 1 : number + 2]:
                    assert not installer_allows(cluster.members[0], step | later)
                for member in cluster.members:
                    member.flags = {name: value for name, value in (member.flags | step).items() if value}
                    member.restart(DEADLINE_S)
        status = status_of(cluster)
        assert status["replacement"]["mode"] == "automatic"
        assert "peer_trust" not in [notice["kind"] for notice in status["notices"]]

        newcomer = cluster.new_machine()
        newcomer.flags |= peer_flags(files_of(cluster.pki, "app"))
        newcomer.launch()
        newcomer.wait_until_waiting("cannot query the listed members with these peer certificates")

        lost = cluster.members[0]
        old_id = cluster.id_of(lost)
        lost.restart_empty()
        cluster.wait_until_voter(lost, old_id)
        cluster.assert_hashes_equal()


@pytest.mark.full
def test_members_of_the_oldest_release_record_a_permission_and_join_with_one(tmp_path):
    tree = export_source_tree(OLDEST_ROLLING, tmp_path)
    with machines_with_one_ca(tmp_path) as cluster:
        leader, follower, lost = cluster.members
        for member in (follower, lost):
            use_source_tree(member, tree)
        cluster.create()
        cluster.ctl(f"move-leader {cluster.id_of(leader):x}")
        old_id = cluster.id_of(lost)
        lost.restart_empty()
        lost.wait_until_waiting(DENIED)
        for line in advised_commands(lost):
            cluster.ctl(line, leader)
        cluster.wait_until_voter(lost, old_id)
        cluster.assert_hashes_equal()
