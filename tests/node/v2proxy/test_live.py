"""A real proxy process in front of kvorum and etcd."""

import contextlib
import json
import signal
import socket
import ssl
from http.client import HTTPSConnection, IncompleteRead
from urllib.request import urlopen

import pytest

from kvorum.base.protocol.limits import V2_PROXY_HEADER
from loadtest.harness.cluster import call_json, running_cluster
from loadtest.harness.launcher import Kind, Port, Server, running, wait_until
from tests.node.discovery_service import TOKEN, announce
from tests.node.raft.peers.certificates import Authority
from tests.v2 import FLAGS, V2
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.live


def call(server, method, path, tls=None, auth=None, **more):
    headers = {"Connection": "close", **more.pop("headers", {})}
    return V2(server.address, tls, auth).call(method, path, headers=headers, **more)


def proxy_of(member, directory, flags=None):
    return Server(Kind.KVORUM, directory, {"proxy": "on", "initial-cluster": f"m={member.peer_url}", **(flags or {})})


@pytest.mark.smoke
@pytest.mark.parametrize("kind", list(Kind))
def test_v2_proxy_forwards_requests_and_watches_and_restarts_from_data_dir(kind, tmp_path):
    with running(kind, FLAGS) as member, Port() as port, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(str(tmp_path / "notify"))
        systemd.settimeout(DEADLINE_S)
        monitor = f"http://127.0.0.1:{port.number}"
        proxy = proxy_of(member, tmp_path, {"listen-metrics-urls": monitor})
        proxy.environment["NOTIFY_SOCKET"] = str(tmp_path / "notify")
        with proxy:
            assert systemd.recv(100) == b"READY=1"
            assert call(proxy, "GET", "config/local/proxy").json == {"endpoints": [f"http://{member.address}"]}
            with V2(proxy.address).open("keys/k", {"stream": "true"}) as watch:
                for value in ("1", "x" * 200_000):
                    written = call(proxy, "PUT", "keys/k", form={"value": value})
                    assert watch.next() == written.json
                direct, proxied = (call(server, "GET", "keys/k") for server in (member, proxy))
                assert (proxied.status, proxied.index, proxied.body) == (200, direct.index, direct.body)
                assert call(proxy, "HEAD", "keys/k").index == direct.index
                assert call(proxy, "GET", "keys/none").json["errorCode"] == 100
                assert "header" in call_json(proxy.address, "/v3/kv/put", {"key": "aw=="}, DEADLINE_S)
                with urlopen(f"{monitor}/metrics", timeout=DEADLINE_S) as page:
                    assert b'etcd_proxy_requests_total{method="PUT"} 2\n' in page.read()
                with urlopen(f"{monitor}/health", timeout=DEADLINE_S) as page:
                    assert json.load(page)["health"] == "true"
                assert proxy.stop() == -signal.SIGTERM
                assert systemd.recv(100) == b"STOPPING=1"
                with pytest.raises(IncompleteRead):
                    watch.response.read()
            assert json.loads((proxy.data_dir / "proxy/cluster").read_text()) == {"PeerURLs": [member.peer_url]}
            proxy.flags = {}  # the data directory makes it a proxy, and names the cluster
            proxy.start()
            assert call(proxy, "GET", "keys/k").body == direct.body
            assert proxy.log_records('"level":"error"') == []


@pytest.mark.full
@pytest.mark.parametrize("kind", list(Kind))
def test_v2_proxy_learns_all_members_and_survives_loss_of_each(kind, tmp_path):
    with running_cluster(kind, 3, FLAGS) as cluster:
        flags = {"proxy-refresh-interval": "100", "proxy-failure-wait": "100"}
        with proxy_of(cluster.members[0], tmp_path, flags) as proxy:
            wait_until(lambda: len(call(proxy, "GET", "config/local/proxy").json["endpoints"]) == 3, "all", DEADLINE_S)
            for member in cluster.members:
                member.kill()
                assert all(call(proxy, "GET", "keys/").status == 200 for _ in range(20))
                wait_until(lambda: call(proxy, "PUT", "keys/k").status in (200, 201), "a write", DEADLINE_S)
                proxy.restart()
                assert call(proxy, "GET", "keys/").status == 200
                member.start()


@pytest.mark.full
def test_v2_proxy_waits_for_cluster_and_finds_it_by_v3_discovery(tmp_path):
    with running(Kind.KVORUM) as service, contextlib.ExitStack() as stack:
        announce(service, "1")
        flags = {"initial-cluster": "", "discovery-endpoints": service.address, "discovery-token": TOKEN, **FLAGS}
        proxy = Server(Kind.KVORUM, tmp_path / "proxy", {**flags, "proxy": "readonly"}, "proxy")
        stack.callback(proxy.close)
        proxy.launch()
        stack.enter_context(Server(Kind.KVORUM, tmp_path / "member", flags))
        proxy.wait_ready(DEADLINE_S)
        assert [call(proxy, method, "keys/").status for method in ("GET", "PUT")] == [200, 501]


def handshake(server, context):
    sock = socket.create_connection(server.address.split(":"), DEADLINE_S)
    return context.wrap_socket(sock, server_hostname="localhost")


def secure(server, authority, files):
    for side in ("", "peer-"):
        server.flags |= {f"{side}cert-file": str(files.certificate), f"{side}key-file": str(files.key)}
        server.flags |= {f"{side}trusted-ca-file": str(authority.file), f"{side}client-cert-auth": "true"}
    server.flags |= dict.fromkeys(("listen-client-urls", "advertise-client-urls"), f"https://{server.address}")
    peer = f"https://{server.peer_address}"
    server.flags |= dict.fromkeys(("listen-peer-urls", "initial-advertise-peer-urls"), peer)
    server.flags.setdefault("initial-cluster", f"{server.name}={peer}")
    return server


@pytest.mark.slow
@pytest.mark.parametrize("kind", list(Kind))
def test_v2_proxy_with_mtls_runs_anonymous_requests_as_its_certificate_user_on_request(kind, tmp_path):
    authority = Authority(tmp_path, "ca")
    own, named, unnamed = (authority.certificate(name) for name in ("client", "root", ""))
    tls, without_certificate = (ssl.create_default_context(cafile=authority.file) for _ in range(2))
    tls.load_cert_chain(own.certificate, own.key)
    tls.set_alpn_protocols(["h2", "http/1.1"])
    member = secure(Server(kind, tmp_path / "m", {**FLAGS, "bcrypt-cost": "4"}), authority, authority.certificate("m"))
    with member, secure(proxy_of(member, tmp_path / "p", {"proxy-as-cert-user": "true"}), authority, named) as proxy:
        assert call(proxy, "PUT", "auth/users/root", tls, json={"user": "root", "password": "p"}).status == 201
        assert call(proxy, "PUT", "auth/enable", tls).status == 200
        with handshake(proxy, tls) as session:
            assert session.selected_alpn_protocol() == "http/1.1"
        with (
            pytest.raises(ssl.SSLError, match="CERTIFICATE_REQUIRED"),
            handshake(proxy, without_certificate) as session,
        ):
            session.recv(1)
        assert call(proxy, "GET", "auth/users", tls).status == 200  # as the user that the proxy's certificate names
        assert [line["common-name"] for line in proxy.log_records("without credentials")] == ["root"]
        proxy.flags |= {"client-cert-file": str(unnamed.certificate), "client-key-file": str(unnamed.key)}
        proxy.restart()
        assert len(proxy.log_records("without credentials")) == 1
        users = (None, ("root", "wrong"), ("root", "p"))
        anonymous = 401 if kind is Kind.KVORUM else 502
        if kind is Kind.ETCD:  # also without a proxy, it drops the connection if the certificate names no user
            unnamed_tls = ssl.create_default_context(cafile=authority.file)
            unnamed_tls.load_cert_chain(unnamed.certificate, unnamed.key)
            with pytest.raises(ConnectionError):
                call(member, "GET", "auth/users", unnamed_tls)
        assert [call(proxy, "GET", "auth/users", tls, user).status for user in users] == [anonymous, 401, 200]
        with V2(proxy.address, tls, users[-1]).open("keys/k") as watch:
            assert call(proxy, "PUT", "keys/k", tls, users[-1]).json["node"] == watch.next()["node"]


@pytest.mark.slow
def test_clients_of_v2_proxy_are_guests_and_claiming_to_be_one_gains_nothing(tmp_path):
    authority = Authority(tmp_path, "ca")
    client, root = (ssl.create_default_context(cafile=authority.file) for _ in range(2))
    own, named = authority.certificate("client"), authority.certificate("root")
    client.load_cert_chain(own.certificate, own.key)
    root.load_cert_chain(named.certificate, named.key)
    flags = {**FLAGS, "bcrypt-cost": "4", "enable-auth": "true", "enable-pprof": "true"}
    member = secure(Server(Kind.KVORUM, tmp_path / "m", flags), authority, authority.certificate("m"))
    with member, secure(proxy_of(member, tmp_path / "p"), authority, named) as proxy:
        wait_until(lambda: member.log_records("v2 keys are denied"), "v3 authentication", DEADLINE_S)
        assert call(proxy, "PUT", "auth/users/root", client, json={"user": "root", "password": "p"}).status == 401
        for path, body in (
            ("users/root", {"user": "root", "password": "p"}),
            ("users/client", {"user": "client", "password": "p"}),
            ("roles/guest", {"role": "guest", "permissions": {"kv": {"write": ["/public/*"]}}}),
            ("enable", None),
        ):
            assert call(member, "PUT", f"auth/{path}", root, json=body).status < 300
        paths = ("keys/public/k", "keys/private", "auth/roles/new")
        assert [call(proxy, "PUT", path, client).status for path in paths] == [201, 401, 401]
        assert call(proxy, "GET", "keys/public/k?wait=true", client).status == 401
        assert call(proxy, "PUT", "keys/private", client, ("root", "p")).status == 201
        assert call(member, "PUT", "keys/public/k", client, headers={V2_PROXY_HEADER: "true"}).status == 401
        for server, status in ((member, 200), (proxy, 403)):
            with contextlib.closing(HTTPSConnection(server.address, context=root)) as connection:
                connection.request("GET", "/debug/pprof/profile?seconds=1")
                assert connection.getresponse().status == status


@pytest.mark.slow
def test_v2_proxy_with_a_ca_ignores_plain_urls_beside_those_with_tls(tmp_path):
    authority = Authority(tmp_path, "ca")
    files = authority.certificate("m")
    with Port() as port:
        member = Server(Kind.KVORUM, tmp_path / "m", FLAGS)
        plain, with_tls = f"http://{member.address}", f"https://127.0.0.1:{port.number}"
        member.flags |= dict.fromkeys(("listen-client-urls", "advertise-client-urls"), f"{plain},{with_tls}")
        member.flags |= {"cert-file": str(files.certificate), "key-file": str(files.key)}
        with member:
            for flags, used in (({"trusted-ca-file": str(authority.file)}, [with_tls]), ({}, [plain, with_tls])):
                with proxy_of(member, tmp_path / "p", flags) as proxy:
                    assert sorted(call(proxy, "GET", "config/local/proxy").json["endpoints"]) == used
                    assert call(proxy, "GET", "keys/").status == 200
