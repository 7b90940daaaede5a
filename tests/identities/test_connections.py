"""A connection keeps its certificate's standing and its keyspace, or is denied and closed."""

import json
import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from kvorum import EtcdError, errors
from kvorum.base.protocol import methods
from kvorum.embed.ports import Port
from kvorum.errors import Code
from kvorum.pb import rpc_pb2 as rpc
from tests.identities.site import HOST, OK, Site, grpc_call, grpc_channel, http_call
from tests.servers import FAST_ELECTIONS
from tests.waiting import wait_for

pytestmark = [pytest.mark.live, pytest.mark.slow]

DENIED = "denied a client connection"


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with Site(tmp_path_factory.mktemp("site")) as site:
        site.start_cluster(flags={"audit-log-path": str(site.directory / "member.audit")})
        site.add_agents()
        yield site


@pytest.fixture(scope="module")
def proxy(site):
    return site.start_proxy(flags={"audit-log-path": str(site.directory / "proxy.audit")})


def put(channel, name):
    return grpc_call(channel, methods.PUT, rpc.PutRequest(key=f"/agents/{name}/k".encode()))[0]


def write_clusters(site, name, **addresses):
    clusters = [{"name": cluster, "endpoints": [f"https://{address}"]} for cluster, address in addresses.items()]
    (path := site.directory / f"{name}.yaml").write_text(json.dumps({"clusters": clusters}))
    return {"namespaces-file": str(path)}


def audit_lines(site, server, certificate):
    lines = map(json.loads, (site.directory / f"{server}.audit").read_text().splitlines())
    return [line for line in lines if line.get("certificate") == certificate and line["method"] == "Connect"]


def test_cluster_that_the_file_omits_has_its_revocations_enforced_and_lists_the_proxy(site):
    (west,) = site.start_cluster("west").members
    agent = site.issue("agent-omitted")
    with (
        closing(site.start_proxy("omitting", flags=write_clusters(site, "omitting", west=west.address))) as proxy,
        grpc_channel(proxy.address, agent) as channel,
    ):
        assert put(channel, "agent-omitted") == OK
        site.ctl(f"certificate revoke {agent.certificate}")
        wait_for(lambda: put(channel, "agent-omitted") == errors.CERTIFICATE_REVOKED)
        wait_for(lambda: "omitting" in [one["name"] for one in site.json("cluster status")["proxies"]])
    west.stop()


def test_write_that_waits_for_an_unreachable_cluster_is_checked_against_its_revocations(site):
    revoked, valid, (member,) = site.issue("agent-early"), site.issue("agent-valid"), site.members
    site.issue("early", f"--proxy --host {HOST}")
    site.ctl(f"certificate revoke {revoked.certificate}")
    member.suspend()
    try:
        with (
            closing(site.start_proxy("early", flags={"shed-after": "0"})) as proxy,
            grpc_channel(proxy.address, revoked) as first,
            grpc_channel(proxy.address, valid) as second,
            ThreadPoolExecutor() as pool,
        ):
            for channel in (first, second):  # they are connected once a call has failed
                assert grpc_call(channel, "/none/None", rpc.PutRequest())[0].code == Code.UNIMPLEMENTED
            results = pool.map(put, (first, second), ("agent-early", "agent-valid"))
            time.sleep(0.2)
            member.resume()
            assert list(results) == [errors.CERTIFICATE_REVOKED, OK]
    finally:
        member.resume()
    assert not site.ctl("get /agents/agent-early/k")


def test_unreachable_new_cluster_holds_only_the_connections_that_it_may_claim(site):
    site.ctl("keyspace create known")
    agent, tenant, east = site.issue("agent-open"), site.issue("known", "--tenant known"), site.members[0].address
    with (
        Port() as closed,
        closing(site.start_proxy("growing", flags=write_clusters(site, "growing", east=east))) as proxy,
        grpc_channel(proxy.address, agent) as assigned,
        grpc_channel(proxy.address, agent) as new,
        grpc_channel(proxy.address, tenant) as marked,
        ThreadPoolExecutor() as pool,
    ):
        assert put(assigned, "agent-open") == OK
        write_clusters(site, "growing", east=east, west=f"{HOST}:{closed.number}")
        os.kill(proxy.pid, signal.SIGHUP)
        wait_for(lambda: proxy.log_records("reloaded"))
        assert put(assigned, "agent-open") == put(marked, "known") == OK
        assert http_call(proxy.address, agent, "/health")[0] == 200
        wait_for(
            lambda: 'holding new connections until it reads the catalog of "west"' in site.run("cluster status")[1]
        )
        held = pool.submit(put, new, "agent-open")
        wait_for(lambda: [line["clusters"] for line in proxy.log_records("holding new connections")] == [["west"]])
        assert not held.done()
        write_clusters(site, "growing", east=east)
        os.kill(proxy.pid, signal.SIGHUP)
        assert held.result() == OK


@pytest.mark.timed  # the checks of the denied connections must finish within their grace period
def test_connections_whose_decision_no_longer_holds_are_denied_logged_and_closed(site, proxy):
    """The cases share one grace period."""
    site.ctl("keyspace create shop")
    site.ctl("keyspace create deleted --common-name=agent-deleted")
    site.ctl("keyspace create renamed --common-name=agent-removed --common-name=agent-probe")
    tenant = site.issue("app", "--tenant shop")
    old = site.directory / "old.pem"
    old.write_text((site.directory / "app" / "app.pem").read_text())
    client = site.client(proxy, tenant)
    with (
        grpc_channel(proxy.address, site.issue("agent-deleted")) as deleted,
        grpc_channel(proxy.address, site.issue("agent-removed")) as removed,
    ):
        channels = {"agent-deleted": deleted, "agent-removed": removed}
        wait_for(lambda: succeeds(client))
        # A call just before the poll is denied in the default keyspace, which would hide its name's next line.
        probe = site.issue("agent-probe")
        wait_for(lambda: http_call(proxy.address, probe, "/v3/kv/range", {"key": "aw=="})[0] == 200)
        assert [put(channel, name) for name, channel in channels.items()] == [OK, OK]
        site.issue("app", "--tenant shop")
        site.ctl(f"certificate revoke {old}")
        for line in ("delete deleted --yes", "update renamed --remove-common-name=agent-removed"):
            assert 'Proxies deny the common name "agent-' in site.run(f"keyspace {line}").errors
        for name, channel in channels.items():
            wait_for(lambda name=name, channel=channel: put(channel, name).code == Code.PERMISSION_DENIED)
        assert not site.ctl("get /agents/agent-deleted/k") + site.ctl("get /agents/agent-removed/k")
        listed = site.json("client list --name=agent-removed")["clients"]
        assert [one["keyspace"] for one in listed] == ["renamed"]
        for name, keyspace in (("app", "shop"), ("agent-deleted", "deleted"), ("agent-removed", "renamed")):
            wait_for(lambda name=name: audit_lines(site, "proxy", name))
            assert {line["keyspace"] for line in audit_lines(site, "proxy", name)} == {keyspace}
        for name, channel in channels.items():  # on a new connection
            site.ctl(f"keyspace released lift {name}")
            wait_for(lambda name=name, channel=channel: put(channel, name) == OK)
    wait_for(lambda: succeeds(client))


def test_watch_in_a_deleted_keyspace_fails_instead_of_resuming_in_the_default_one(site, proxy):
    """The blocking client resumes each watch on a new connection."""
    site.ctl("keyspace create watched --common-name=agent-watching")
    tls = site.issue("agent-watching")
    wait_for(lambda: succeeds(site.client(proxy, tls)))
    with site.client(proxy, tls).watch("/config/x") as watch, pytest.raises(EtcdError) as raised:
        site.ctl("keyspace delete watched --yes")
        for _ in range(10):
            site.ctl("put /config/x default")
        next(iter(watch))
    assert raised.value.code == Code.PERMISSION_DENIED


@pytest.mark.full
def test_serializable_transaction_is_served_without_a_quorum_after_a_failover(site):
    cluster = site.start_cluster("quorum", size=3, flags=FAST_ELECTIONS)
    first, second, last = cluster.members
    read = rpc.TxnRequest(success=[{"request_range": {"key": b"k", "serializable": True}}])
    last.suspend()  # so that the proxy begins with the other endpoint
    with (
        closing(site.start_proxy("leaderless", [first, last], {"endpoints-auto-sync-interval": "0"})) as proxy,
        grpc_channel(proxy.address, site.issue("agent-reading")) as channel,
    ):
        denied = errors.PERMISSION_DENIED  # by the member, which has no such user
        wait_for(lambda: put(channel, "agent-reading") == denied)
        last.resume()
        second.kill()
        first.kill()
        wait_for(lambda: grpc_call(channel, methods.TXN, read)[0] == denied)
        request = rpc.PutRequest(key=b"k")
        wait_for(lambda: grpc_call(channel, methods.PUT, request, [("hasleader", "true")])[0] == errors.NO_LEADER)
    last.kill()


def succeeds(client):
    try:
        return client.put("k", "")
    except EtcdError:
        return False


def test_revoked_certificate_is_logged_once_per_interval_at_member_and_proxy(site, proxy):
    agent = site.issue("agent-logged")
    site.ctl(f"certificate revoke {agent.certificate}")
    for name, server in (("member", site.members[0]), ("proxy", proxy)):

        def is_denied(server=server):
            with grpc_channel(server.address, agent) as channel:
                return put(channel, "agent-logged") == errors.CERTIFICATE_REVOKED

        wait_for(is_denied)
        assert is_denied() and is_denied()
        wait_for(lambda name=name: audit_lines(site, name, "agent-logged"))
        lines = audit_lines(site, name, "agent-logged")
        logged = [line for line in server.log_records(DENIED) if line["certificate"] == "agent-logged"]
        assert {line["error"] for line in lines + logged} == {errors.CERTIFICATE_REVOKED.message}
        assert len(logged) < 3 and lines[0]["result"] == "denied"
