"""Real members that bootstrap through --discovery, with kvorum and etcd as the service."""

import base64
import contextlib
import select
import signal
import socket
import socketserver
import ssl
import threading
from urllib.request import urlopen

import pytest

from kvorum.base.net.urls import parse_urls
from kvorum.node.start.ids import cluster_id, member_id
from loadtest.harness.launcher import Kind, Port, Server, running, wait_until
from tests.node.raft.peers.certificates import Authority
from tests.v2 import FLAGS, V2
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]


@pytest.fixture(scope="module")
def services():
    with contextlib.ExitStack() as stack:
        yield {kind: stack.enter_context(running(kind, FLAGS)) for kind in Kind}


@pytest.fixture
def launch(tmp_path):
    with contextlib.ExitStack() as stack:

        def launch(name, url, flags=None, kind=Kind.KVORUM):
            member = Server(
                kind, tmp_path / name, {"initial-cluster": "", "discovery": url, **FLAGS, **(flags or {})}, name
            )
            stack.callback(member.close)
            member.launch()
            return member

        yield launch


def call(address, method, path, tls=None, **more):
    return V2(address, tls).call(method, path, headers={"Connection": "close"}, **more)


def announce(service, token, size, tls=None):
    assert call(service.address, "PUT", f"keys/{token}/_config/size", tls, form={"value": size}).status == 201
    return f"{'https' if tls else 'http'}://{service.address}/v2/keys/{token}"


def failure(member):
    assert member.wait_exited(DEADLINE_S) == 1
    return member.log_records("discovery failed")[-1]["error"]


@pytest.mark.rotating
@pytest.mark.parametrize(
    ("service", "kind"),
    [
        (Kind.KVORUM, Kind.KVORUM),
        pytest.param(Kind.KVORUM, Kind.ETCD, marks=pytest.mark.full),
        pytest.param(Kind.ETCD, Kind.KVORUM, marks=pytest.mark.full),
    ],
)
def test_three_members_bootstrap_with_the_ids_of_etcd(services, launch, service, kind):
    url = announce(services[service], f"three-{kind.value}", 3)
    members = [launch(name, url, kind=kind) for name in "abc"]
    for member in members:
        member.wait_ready(DEADLINE_S)
    assert call(members[0].address, "PUT", "keys/k", form={"value": "v"}).status == 201
    read = call(members[2].address, "GET", "keys/k", params={"quorum": "true"})
    assert read.json["node"]["value"] == "v"
    ids = {member.name: member_id(parse_urls(member.peer_url), url) for member in members}
    assert int(read.headers["X-Etcd-Cluster-Id"], 16) == cluster_id(ids.values())
    entries = call(services[service].address, "GET", f"keys/three-{kind.value}").json["node"]["nodes"]
    assert {node["key"].rpartition("/")[2]: node["value"] for node in entries} == {
        f"{ids[member.name]:x}": f"{member.name}={member.peer_url}" for member in members
    }


@pytest.mark.rotating
@pytest.mark.parametrize("service", [Kind.ETCD, pytest.param(Kind.KVORUM, marks=pytest.mark.full)])
@pytest.mark.real_exec
def test_reused_discovery_url_fails_as_full_or_duplicate_or_falls_back_to_proxy(services, launch, service):
    url = announce(services[service], "s3cr3t", 1)
    first = launch("a", url)
    first.wait_ready(DEADLINE_S)
    late, proxy = launch("b", url), launch("c", url, {"discovery-fallback": "proxy"})
    assert failure(late) == "discovery: cluster is full"
    proxy.wait_ready(DEADLINE_S)
    assert call(proxy.address, "PUT", "keys/k", form={"value": "v"}).status == 201
    assert [path.name for path in proxy.data_dir.iterdir()] == ["proxy"]
    assert len(call(services[service].address, "GET", "keys/s3cr3t").json["node"]["nodes"]) == 1
    first.restart()  # the data directory decides
    with urlopen(f"http://{first.address}/debug/vars", timeout=DEADLINE_S) as page:
        assert b'"--discovery=***"' in page.read()
    first.stop()
    first.wipe()
    first.launch()
    assert failure(first).startswith("discovery: found duplicate id")
    assert not any("s3cr3t" in member.log_path.read_text() for member in (first, late, proxy))


@pytest.mark.parametrize("service", list(Kind))
def test_missing_size_key_fails_startup(services, launch, service):
    assert failure(launch("a", f"http://{services[service].address}/v2/keys/none")) == "discovery: size key not found"


def test_sigterm_stops_member_waiting_in_discovery(services, launch):
    with Port() as closed:
        retrying = launch("a", f"http://user:s3cr3t@127.0.0.1:{closed.number}/s3cr3t")
        watching = launch("b", announce(services[Kind.KVORUM], "alone", 2))
        for member, text in ((retrying, "retry connecting"), (watching, "waiting for peers")):
            wait_until(lambda member=member, text=text: member.log_records(text), text, DEADLINE_S)
            assert member.stop() == -signal.SIGTERM
            assert member.log_records("received signal")
        assert "s3cr3t" not in retrying.log_path.read_text()


@contextlib.contextmanager
def http_proxy(service):
    """Relays to `service` only. Yields its address and the heads of the requests."""
    heads = []

    class Handler(socketserver.BaseRequestHandler):
        def handle(self):
            head = b""
            while not head.endswith(b"\r\n\r\n") and (byte := self.request.recv(1)):
                head += byte
            heads.append(head.decode())
            host, port = service.address.split(":")
            with socket.create_connection((host, port)) as far, contextlib.suppress(ConnectionError):
                if head.startswith(b"CONNECT"):
                    self.request.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
                else:
                    far.sendall(head)
                other = {far: self.request, self.request: far}
                while (ready := select.select(other, [], [], DEADLINE_S)[0]) and (data := ready[0].recv(65536)):
                    other[ready[0]].sendall(data)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,)).start()
        try:
            yield f"127.0.0.1:{server.server_address[1]}", heads
        finally:
            server.shutdown()


def basic(pair):
    return f"Basic {base64.b64encode(pair).decode()}\r\n"


def test_discovery_works_through_http_proxy_with_credentials(services, launch):
    service = services[Kind.ETCD]
    url = announce(service, "relayed", 1)
    with http_proxy(service) as (address, heads):
        flags = {"discovery-proxy": f"p:s3cr3t@{address}"}
        member = launch("a", url.replace("//", "//u:s3cr3t%40@"), flags)
        member.wait_ready(DEADLINE_S)
    assert heads[0].startswith(f"GET {url}/_config/size HTTP/1.1")
    assert "\nProxy-Authorization: " + basic(b"p:s3cr3t") in heads[0]
    assert "\nAuthorization: " + basic(b"u:s3cr3t@") in heads[0]
    assert "s3cr3t" not in member.log_path.read_text()


@pytest.mark.full
def test_discovery_works_through_connect_tunnel_with_mtls(launch, tmp_path):
    authority = Authority(tmp_path, "ca")
    files = authority.certificate("service")
    ca, cert, key = str(authority.file), str(files.certificate), str(files.key)
    context = ssl.create_default_context(cafile=ca)
    context.load_cert_chain(cert, key)
    service = Server(
        Kind.ETCD, tmp_path / "service", {**FLAGS, "cert-file": cert, "key-file": key, "trusted-ca-file": ca}
    )
    service.flags |= dict.fromkeys(("listen-client-urls", "advertise-client-urls"), f"https://{service.address}")
    with service, http_proxy(service) as (address, heads):
        url = announce(service, "t", 1, context)
        flags = {"discovery-proxy": f"http://p:q@{address}", "discovery-cert": cert, "discovery-key": key}
        untrusting = launch("b", url, flags)
        launch("a", url, {**flags, "discovery-cacert": ca}).wait_ready(DEADLINE_S)
        wait_until(lambda: untrusting.log_records("certificate"), "a rejected certificate", DEADLINE_S)
        untrusting.stop()
    assert all(head.startswith(f"CONNECT {service.address} ") and basic(b"p:q") in head for head in heads)
    assert heads
