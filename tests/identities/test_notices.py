"""The notices about clients and proxies in `cluster status` and the console, and a move's check of the proxies."""

import contextlib
import json
import os
import shutil
import signal
import time
from http.client import HTTPSConnection
from pathlib import Path
from urllib.request import urlopen

import pytest

from kvorum.base.net import cluster_secret
from kvorum.base.protocol import methods
from kvorum.pb import rpc_pb2 as rpc
from kvorum.tools.scrape import http_context
from tests.identities.agent_site import AgentSite
from tests.identities.site import OK, grpc_call, http_call, watching
from tests.identities.steps import other_cluster_flags
from tests.status import is_well
from tests.waiting import wait_for

pytestmark = [pytest.mark.live, pytest.mark.slow]

DAY_S = 86400


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with AgentSite(tmp_path_factory.mktemp("notices")) as site:
        site.start_cluster(size=2)
        site.add_agents()
        for line in ("user add admin:secret", "user grant-role admin root", "user add viewer:secret"):
            site.ctl(line)
        site.replace_ca()
        site.file = site.directory / "tenants.yaml"
        shutil.copy(site.tls("root").ca, site.directory / "east-ca.pem")
        list_clusters(site, site.members[0])
        site.proxy = site.start_proxy(flags=site.flags | {"namespaces-file": str(site.file)})
        site.proxy.flags["metrics-addr"] = f"https://{site.proxy.peer_address}"
        site.proxy.restart()
        wait_for(lambda: [proxy["health"] for proxy in site.json("cluster status")["proxies"]] == ["healthy"])
        yield site


def list_clusters(site, *members):
    own = site.tls("proxy0")
    tls = {"cacert": str(site.directory / "east-ca.pem"), "cert": own.certificate, "key": own.key}
    clusters = [{"name": f"c{n}", "endpoints": [f"https://{one.address}"], "tls": tls} for n, one in enumerate(members)]
    site.file.write_text(json.dumps({"clusters": clusters}))


def notices(summary, kind):
    return "\n".join(notice["text"] for notice in summary["notices"] if notice["kind"] == kind)


def console(site, user):
    address, tls = site.members[0].address, site.tls("root")
    login = http_call(address, tls, "/console/api/v3/auth/authenticate", {"name": user, "password": "secret"})[1]
    page = http_call(address, tls, "/console/api/cluster", None, {"Authorization": json.loads(login)["token"]})[1]
    return json.loads(page)["summary"]


@pytest.mark.rotating
def test_expiring_clients_are_counted_for_all_users_and_named_only_to_root(site):
    tls = site.issue("agent-old")
    pair = cluster_secret.issue(site.secret.client_cas, "agent-old", (), time.time() - 340 * DAY_S, 365 * DAY_S)
    Path(tls.certificate).write_text(pair.certificate_pem)
    Path(tls.key).write_text(pair.key_pem)
    counted = "4 clients are connected with a certificate that has less than a tenth of its lifetime left"
    with contextlib.ExitStack() as stack:
        stack.enter_context(watching(site.proxy, site.issue("agent-brief", "--validity=1h"), b"/config/"))
        for server in (site.proxy, site.proxy, *site.members):
            stack.enter_context(watching(server, tls, b"/config/"))
        wait_for(lambda: f"{counted}: agent-old at " in site.ctl("cluster status"))
        wait_for(lambda: notices(console(site, "admin"), "client_certificate").endswith(" and 1 more"))
        wait_for(lambda: notices(console(site, "viewer"), "client_certificate").startswith(counted))
        for summary in console(site, "viewer"), site.json("--user=viewer:secret cluster status"):
            assert "agent-old" not in str(summary) and "proxy0" not in str(summary)
        assert summary["healthy"] and notices(summary, "client_certificate") == counted
        for path, count in (site.members[1].address, 1), (f"{site.proxy.peer_address}/proxy", 2):
            with urlopen(f"https://{path}/metrics", context=http_context(site.tls("root"))) as page:
                assert b'certificate_expiry_connections{state="expiring"} %d' % count in page.read()
    wait_for(lambda: is_well(site.json("cluster status")))


@pytest.mark.full
@pytest.mark.timed
def test_http_clients_that_outlast_their_certificate_are_reported(site):
    context = http_context(site.issue("agent-http", "--validity=3s"))
    with contextlib.ExitStack() as stack:
        for server in site.proxy, site.members[0]:
            connection = stack.enter_context(contextlib.closing(HTTPSConnection(server.address, context=context)))
            connection.request("GET", "/health")
            connection.getresponse().read()
        text = "2 clients are connected with a certificate that has expired: agent-http at"
        wait_for(lambda: text in site.ctl("cluster status"))


@pytest.mark.parametrize(
    "name",
    [
        "agent-ca.pem",
        *(pytest.param(name, marks=pytest.mark.full) for name in ("proxy0/proxy0.key", "east-ca.pem", "tenants.yaml")),
    ],
)
def test_unusable_file_of_an_idle_proxy_has_a_notice_until_it_is_repaired(site, name):
    def write(text):
        path.write_text(text)
        if path == site.file:
            os.kill(site.proxy.pid, signal.SIGHUP)

    original = (path := site.directory / name).read_text()
    write("{")
    wait_for(lambda: name in notices(site.json("cluster status"), "proxy_reload"))
    assert "a proxy has failed to reload" in site.ctl("--user=viewer:secret cluster status")
    write(original)
    wait_for(lambda: is_well(site.json("cluster status")))


def test_client_list_keeps_the_certificate_name_after_a_stale_token(site):
    tls = site.issue("agent-stale")
    with watching(site.proxy, tls, b"/config/") as proxied, watching(site.members[0], tls, b"/config/") as direct:
        for channel in proxied, direct:
            assert grpc_call(channel, methods.RANGE, rpc.RangeRequest(key=b"k"), [("token", "stale.1")])[0] != OK
        wait_for(lambda: [one["user"] for one in site.json("client list")["clients"]].count("agent-stale") == 2)


@pytest.mark.full
def test_move_is_rejected_until_every_running_proxy_lists_the_target(site):
    west = site.start_cluster("west")
    to = other_cluster_flags(site, "to", west)
    for name in ("shop", "bank"):
        site.ctl(f"keyspace create {name} --common-name={name} --auto-compaction-retention=1h")
    # This one reports to the target for its default keyspace, but does not read that catalog.
    file = site.directory / "east.yaml"
    file.write_text(json.dumps({"clusters": [{"name": "east", "endpoints": [f"https://{site.members[0].address}"]}]}))
    other = site.start_proxy("proxy1", west.members, {"namespaces-file": str(file)})
    wait_for(lambda: len(site.json("cluster status")["proxies"]) == 2)
    for subject in ("shop", "--all"):
        code, *output = site.run(f"keyspace move {subject} {to}")
        assert code and all(text in "".join(output) for text in ("proxy0 at", "proxy1 at", "--ignore-proxies"))
    assert "shop" not in site.ctl("keyspace list", west.members[0])
    site.ctl(f"keyspace move bank --ignore-proxies {to}")
    other.stop()
    list_clusters(site, site.members[0], west.members[0])
    os.kill(site.proxy.pid, signal.SIGHUP)
    assert "moved" in site.ctl(f"keyspace move shop {to}")
