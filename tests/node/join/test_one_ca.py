"""A dead disk in a cluster with authentication, whose clients and peers share a CA."""

import json
import re
import ssl
import urllib.error
import urllib.request

import pytest

from kvorum import Client, Unavailable
from kvorum.errors import MEMBER_WAITING, Code
from loadtest.harness.launcher import etcd_tool
from tests import commands
from tests.node.join.machines import flags_of
from tests.node.join.one_ca import files_of, machines_with_one_ca, peer_flags
from tests.waiting import DEADLINE_S, wait_for

pytestmark = pytest.mark.live

DENIED = "clients and peers share a CA, so a join needs root's permission"


def advised_commands(member):
    return re.findall(r"`kvorumctl ([^`]+)`", member.get("/readyz")[1])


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
        status = json.loads(commands.run(cluster.command("cluster status -w json"), status=1).stdout)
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
