"""`kvorumctl client`, and the proxies in `cluster status`."""

import contextlib
import http.client
import json
import ssl
import threading

import pytest

from kvorum.base.protocol import methods
from kvorum.pb import rpc_pb2 as rpc
from tests.identities.site import HOST, Site, grpc_call, grpc_channel, http_call, watching
from tests.servers import start_gateway
from tests.waiting import wait_for

pytestmark = [pytest.mark.live, pytest.mark.timed]
"""A scan leaves out a server that does not respond within seconds, and measures rates over one second."""


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with Site(tmp_path_factory.mktemp("clients")) as site:
        site.start_cluster(size=3, flags={"front-workers": "2"})
        site.add_agents()
        for line in ("keyspace create shop", "user add admin:secret", "user grant-role admin root"):
            site.ctl(line)
        site.proxy = site.start_proxy(flags={"workers": "2"})
        wait_for(lambda: [proxy["health"] for proxy in site.json("cluster status")["proxies"]] == ["healthy"])
        yield site


def names(site, options):
    return [(client["server"], client["user"]) for client in site.json(f"client list {options}")["clients"]]


def test_list_finds_the_watchers_of_a_key_and_their_lag_at_members_and_proxies(site):
    root, follower = site.client(site.members[0], site.tls("root")), site.members[1]
    with (
        watching(site.proxy, site.issue("agent-1"), b"/config/"),
        watching(follower, site.issue("agent-2"), b"/config/"),
        watching(site.proxy, site.issue("agent-3"), b"/agents/agent-3/"),
        watching(site.proxy, site.issue("app", "--tenant shop"), b"/config/"),
    ):
        for _ in range(36):
            root.put("/config/large", bytes(1 << 20))
        clients = site.json("client list --sort=lag --watching=/config/x")["clients"]
        assert sorted((client["server"], client["user"]) for client in clients) == [
            ("m2", "agent-2"),
            ("proxy0", "agent-1"),
        ]
        assert all(
            1 <= client["lag_revisions"] <= 36 and client["unsent_bytes"] and client["watches"] == 1
            for client in clients
        )
        assert names(site, "--watching=/config/x --keyspace=shop") == [("proxy0", "app")]
        # Linux may give connections to different servers the same port.
        same_address = site.json(f"client show {clients[0]['address']}")["clients"]
        (shown,) = [client for client in same_address if client["server"] == clients[0]["server"]]
        assert [(watch["key"], watch["range_end"]) for watch in shown["watch_details"]] == [("/config/", "/config0")]
        assert shown["watch_details"][0]["lag_revisions"] >= clients[0]["lag_revisions"]
        (by_name,) = site.json("client show agent-3")["clients"]
        assert [watch["key"] for watch in by_name["watch_details"]] == ["/agents/agent-3/"]


def test_list_shows_an_unanswered_ping_only_for_watchers_that_do_not_read_also_behind_a_gateway(site, monkeypatch):
    monkeypatch.setattr("kvorum.client.blocking.activity.BUSY_USES", 0)  # each watch has a connection of its own

    def pings():
        clients = site.json("client list --sort=ping --watching=/config/small")["clients"]
        return [(one["user"], one["unanswered_ping_seconds"] and True) for one in clients]

    root, stopped = site.client(site.members[0], site.tls("root")), site.issue("agent-stopped")
    with start_gateway([site.proxy.address]) as gateway, contextlib.ExitStack() as stack:
        for server in (site.members[1], site.proxy, gateway):  # such a watch reads only while it is iterated
            stack.enter_context(site.client(server, stopped).watch("/config/small"))
        stack.enter_context(watching(gateway, site.issue("agent-healthy"), b"/config/"))
        root.put("/config/small", "v")
        wait_for(lambda: pings() == [("agent-stopped", True)] * 3 + [("agent-healthy", 0)])
        assert site.ctl("client list --name=agent-stopped").count("unanswered for ") == 3


@pytest.mark.parametrize("keyspace", ["", "shop"])
def test_list_finds_the_holder_of_a_lock_and_not_its_waiter(site, keyspace):
    options, name = f"--tenant {keyspace}" if keyspace else "", "/agents/agent-4/lock"
    client = site.client(site.proxy, site.issue("agent-4", options, f"holder{keyspace}"))
    with client.lock(name, ttl=600):
        result = site.json(f"client list --lock={name} {keyspace and f'--keyspace={keyspace}'}")
    assert [(one["user"], one["keyspace"]) for one in result["clients"]] == [("agent-4", keyspace)]
    assert result["lock"]["key"].startswith(name)
    assert "no client holds the lock" in site.run(f"client list --lock={name}")[2]


def test_list_puts_the_busiest_client_first_and_names_the_user_of_its_token(site):
    done = threading.Event()
    clients = [
        site.client(server, site.issue("agent-5"), user="admin", password="secret")
        for server in (site.proxy, site.members[2])
    ]

    def load():
        while not done.wait(0.01):
            for client in clients:
                client.get("/agents/agent-5/k")

    thread = threading.Thread(target=load)
    thread.start()
    try:
        result = site.json("client list --limit=2")
    finally:
        done.set()
        thread.join()
    assert sorted((one["server"], one["user"]) for one in result["clients"]) == [("m3", "admin"), ("proxy0", "admin")]
    assert all(one["calls_per_second"] >= 2 and one["bytes_per_second"] > 100 for one in result["clients"])
    assert result["matches"] > 2 and not result["unreachable"]


def test_list_finds_certificates_that_expire_soon_and_escapes_the_text_of_clients(site):
    with grpc_channel(site.proxy.address, site.issue("agent-6", "--validity=2h")) as channel:
        grpc_call(channel, methods.AUTH_STATUS, rpc.AuthStatusRequest())
        with hostile_connection(site):
            status, text, _ = site.run("client list --expires-within=2d")
    first, second = text.splitlines()[1:]
    assert not status and "agent-6" in first and "\\xc2\\x9b2J" in second and "\x9b" not in text


@contextlib.contextmanager
def hostile_connection(site):
    tls = site.issue("agent-7", "--validity=1d")
    context = ssl.create_default_context(cafile=tls.ca)
    context.load_cert_chain(tls.certificate, tls.key)
    with contextlib.closing(http.client.HTTPSConnection(site.members[0].address, context=context)) as connection:
        connection.request("GET", "/version", headers={"User-Agent": "\x9b2J".encode()})
        connection.getresponse().read()
        yield


def test_console_lists_the_proxies_and_the_clients_of_all_members_for_a_root_token(site):
    browser, address = site.issue("browser", "--no-common-name"), site.members[0].address
    token = json.loads(
        http_call(address, browser, "/v3/auth/authenticate", {"name": "admin", "password": "secret"})[1]
    )["token"]
    with watching(site.members[2], site.issue("agent-8"), b"/agents/agent-8/"):
        page = json.loads(
            http_call(address, browser, "/console/api/clients?user=agent-8", None, {"Authorization": token})[1]
        )
    assert [(client["server"], client["watches"]) for client in page["clients"]] == [("m3", 1)]
    assert [proxy["name"] for proxy in page["proxies"]] == ["proxy0"] and not page["unreachable"]
    assert http_call(address, site.tls("root"), "/console/api/clients")[0] == 400  # its certificate is no login


def test_console_hides_its_own_connections_and_finds_the_holders_of_several_leases(site):
    for line in ("user add viewer:secret", "user grant-role viewer root"):
        site.ctl(line)
    browser, address = site.issue("viewer"), site.members[0].address
    login = http_call(address, browser, "/console/api/v3/auth/authenticate", {"name": "viewer", "password": "secret"})

    def get(query):
        headers = {"Authorization": json.loads(login[1])["token"]}
        return http_call(address, browser, f"/console/api/clients?{query}", None, headers)

    assert json.loads(get("user=viewer")[1])["matches"] == 0
    leases = {name: site.client(site.proxy, site.issue(name)).grant_lease(600) for name in ("agent-a", "agent-b")}
    query = "&".join(f"lease={lease}" for lease in leases.values())
    found = {one["user"]: one["matched_leases"] for one in json.loads(get(query)[1])["clients"]}
    assert found == {name: [f"{lease:016x}"] for name, lease in leases.items()}
    assert not json.loads(get(f"{query}&keyspace=shop")[1])["clients"]
    assert {get(bad)[0] for bad in ("lease=x", "lease=0", f"lease={1 << 63}", "sort=x")} == {400}


@pytest.mark.full
def test_unreachable_servers_are_named_and_a_stopped_proxy_is_not(site):
    def health():
        return {proxy["name"]: proxy["health"] for proxy in site.json("cluster status")["proxies"]}

    site.issue("killed", f"--proxy --host {HOST} --validity=3d")
    stopped, killed = site.start_proxy("stopped"), site.start_proxy("killed")
    wait_for(lambda: health() == dict.fromkeys(("killed", "proxy0", "stopped"), "healthy"))
    assert "the certificate of the proxy killed" in site.run("cluster status")[1]
    stopped.stop()
    killed.kill()
    status, _, warnings = site.run("client list")
    assert status == 1 and "proxy killed" in warnings and "stopped" not in warnings
    wait_for(lambda: health() == {"killed": "unreachable", "proxy0": "healthy"})
    assert site.run("cluster status")[0] == 0
    site.issue("misnamed", "--proxy --host other.test")
    site.start_proxy("misnamed")
    wait_for(lambda: health().get("misnamed") == f"without a certificate for {HOST}")
    site.ctl("auth disable")
    assert "no_auth" in [notice["kind"] for notice in site.json("cluster status")["notices"]]
    site.members[2].stop()
    assert "member m3" in [item["server"] for item in site.json("client list")["unreachable"]]
