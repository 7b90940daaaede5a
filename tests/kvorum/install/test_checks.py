"""The servers' own checks, on settings that are not installed yet."""

import os
import socket
import threading
import time
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import certifi
import pytest

from kvorum.base.cli.commands import CommandFailed
from kvorum.base.net import cluster_secret
from kvorum.base.net.cluster_secret import ClusterSecret
from kvorum.install import checks, layout, member_file, own_host, ports, server_file
from kvorum.install.layout import BACKUP, GATEWAY, PROXY
from kvorum.proxy.server import command as proxy_command


@pytest.mark.parametrize(
    ("role", "flags", "error"),
    [
        (PROXY, {"credentials": "/nonexistent"}, "cannot read /nonexistent"),
        (PROXY, {"memory-limit": "1MiB"}, "at least"),
        (PROXY, {"operator-user": "name"}, "KVORUM_OPERATOR_PASSWORD"),
        (PROXY, {"audit-log-path": "systemd/journal"}, "use stdout"),
        (GATEWAY, {"endpoints": "host"}, "error parsing endpoint"),
        (GATEWAY, {"endpoints": "127.0.0.1:23790"}, "gateway listen addr"),
        (BACKUP, {"to": "/b", "retention": "soon"}, "--retention"),
        (BACKUP, {"to": "/b", "user": "root"}, "cannot prompt"),
        (BACKUP, {"to": "/b", "listen-metrics": "2383"}, "not HOST:PORT"),
        (BACKUP, {"to": "/b", "cacert": __file__}, "test_checks"),
    ],
)
def test_server_that_would_not_start_is_rejected(role, flags, error, monkeypatch):
    monkeypatch.setenv("KVORUM_OPERATOR_PASSWORD", "which the unit lacks")
    with pytest.raises(CommandFailed, match=error):
        checks.check_server(role, flags, {}, [])


def test_member_with_an_invalid_secret_is_rejected():
    data = member_file.edit(b"", {"address": "127.0.0.1", "join": "127.0.0.1", "cluster-secret": __file__})
    with pytest.raises(CommandFailed, match="not a file from"):
        checks.check_member(member_file.parse(data).config, {}, [])


def test_busy_port_is_accepted_only_if_the_running_server_has_it():
    with socket.create_server(("127.0.0.1", 0)) as server:
        flags = {"listen-addr": f"127.0.0.1:{server.getsockname()[1]}"}
        checks.check_server(GATEWAY, flags, {}, [os.getpid()])
        with pytest.raises(CommandFailed, match="already in use") as failure:
            checks.check_server(GATEWAY, flags, {}, [])
    assert "--listen-addr" in failure.value.hint


@pytest.mark.parametrize("busy", ["listen-client-urls", "listen-peer-urls", "listen-metrics-urls"])
def test_busy_port_of_a_member_names_its_flag(busy):
    with socket.create_server(("127.0.0.1", 0)) as server:
        ports = {"listen-client-urls": 0, "listen-peer-urls": 0, "listen-metrics-urls": 0}
        ports[busy] = server.getsockname()[1]
        values = {name: f"http://127.0.0.1:{port}" for name, port in ports.items()}
        with pytest.raises(CommandFailed, match="already in use") as failure:
            checks.check_member(member_file.parse(member_file.edit(b"", values)).config, {}, [])
    assert f"--{busy}." in failure.value.hint


@pytest.mark.slow
def test_bucket_that_denies_the_keys_is_rejected():
    class Denying(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_error(403)

    with HTTPServer(("127.0.0.1", 0), Denying) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        variables = {"AWS_ENDPOINT_URL": f"http://127.0.0.1:{server.server_port}", "AWS_ALLOW_HTTP": "true"}
        variables |= {"AWS_ACCESS_KEY_ID": "a", "AWS_SECRET_ACCESS_KEY": "b", "SSL_CERT_FILE": certifi.where()}
        with pytest.raises(CommandFailed, match="403"):
            checks.check_server(BACKUP, {"to": "s3://bucket/x"}, variables, [], has_new_store=True)
        server.shutdown()


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


def check_member(**flags):
    """Only the names matter for --address, so the member listens on any free ports."""
    flags = {name.replace("_", "-"): str(value) for name, value in flags.items()}
    config = member_file.parse(member_file.edit(b"", {"address": "127.0.0.1", "join": "127.0.0.1"} | flags)).config
    any_port = (config.listen_peer_urls[0]._replace(host="127.0.0.1:0"),)
    config = replace(config, listen_peer_urls=any_port, listen_client_urls=any_port)
    return checks.check_member(config, flags, [])


@pytest.fixture
def issue(tmp_path):
    secret = ClusterSecret.create(time.time())
    (tmp_path / "cluster.pem").write_text(secret.encode())

    def issue(*hosts):
        pair = cluster_secret.issue(secret.client_cas, "server", hosts, time.time(), 3600)
        (tmp_path / "server.pem").write_text(pair.certificate_pem + pair.key_pem)
        return str(tmp_path / "server.pem")

    return issue


@pytest.mark.parametrize("flag", ["client_crl_file", "peer_crl_file"])
def test_member_with_an_invalid_crl_is_rejected(flag, issue, tmp_path):
    with pytest.raises(CommandFailed, match="test_checks"):
        check_member(cluster_secret=tmp_path / "cluster.pem", **{flag: __file__})


def test_keys_of_auth_token_are_validated_and_reported():
    with pytest.raises(CommandFailed, match="auth"):
        check_member(auth_token=f"jwt,sign-method=RS256,priv-key={__file__}")
    assert check_member(auth_token=f"jwt,sign-method=HS256,priv-key={__file__}").files == {__file__: "--auth-token"}


def test_files_and_warnings_of_the_namespaces_file_are_reported(tmp_path):
    file = tmp_path / "tenants.yaml"
    file.write_text(
        "tenants: [{name: a, keyspace: a, authorities: ['https://a']}]\n"
        f"clusters: [{{name: c, endpoints: ['127.0.0.1:1'], tls: {{cacert: {certifi.where()}}}}}]\n"
    )
    port = free_port()
    found = checks.check_server(PROXY, {"namespaces-file": str(file), "address": f"127.0.0.1:{port}"}, {}, [])
    assert found.files == {certifi.where(): str(file)} and found.ports == [port]
    assert "authority is not HOST" in found.warnings[0]


def test_file_in_a_variable_of_the_backup_is_reported():
    variables = {"AWS_ENDPOINT_URL": "https://127.0.0.1:1", "AWS_CA_BUNDLE": certifi.where()}
    found = checks.check_server(BACKUP, {"to": "s3://bucket/x"}, variables, [])
    assert found.files == {certifi.where(): "AWS_CA_BUNDLE"}


def test_unix_sockets_are_reported():
    found = checks.check_server(PROXY, {"listen-addr": "unix:///run/a", "metrics-addr": "unix:///run/b"}, {}, [])
    assert found.sockets == ["/run/a", "/run/b"]


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
@pytest.mark.parametrize("role", [PROXY, GATEWAY], ids=lambda role: role.name)
def test_two_listeners_on_one_port_are_rejected(role, host):
    port = free_port()
    flags = {"listen-addr": f"127.0.0.1:{port}", "metrics-addr": f"http://{host}:{port}"}
    with pytest.raises(CommandFailed, match="two of the server's listeners"):
        checks.check_server(role, flags, {}, [])


def test_port_of_another_process_of_the_same_user_is_rejected():
    with socket.create_server(("127.0.0.1", 0)) as server:
        flags = {"to": "/b", "listen-metrics": f"127.0.0.1:{server.getsockname()[1]}"}
        with pytest.raises(CommandFailed, match="already in use"):
            checks.check_server(BACKUP, flags, {}, [os.getppid()])


@pytest.mark.parametrize(
    ("address", "join", "is_answered", "mistakes", "warnings"),
    [
        ("here", "here,there", False, 0, 0),
        ("there", "here,there", False, 1, 0),
        ("there", "there,third", True, 1, 0),
        ("there", "there,third", False, 0, 1),
    ],
    ids=["its own", "it is listed under another", "another server has it", "NAT"],
)
def test_host_name_of_another_member_is_a_mistake(address, join, is_answered, mistakes, warnings, monkeypatch):
    monkeypatch.setattr(ports, "is_this_machine", lambda host: host == "here")
    monkeypatch.setattr(ports, "accepts_connections", lambda _host, _port: is_answered)
    found = check_member(address=address, join=join)
    assert (len(found.mistakes), len(found.warnings)) == (mistakes, warnings)


@pytest.mark.parametrize(("host", "is_mistake"), [("127.0.0.1", False), ("127.0.0.2", True)])
def test_certificate_of_another_host_is_a_mistake(host, is_mistake, issue):
    pem = issue(host)
    flags = {"address": f"127.0.0.1:{free_port()}", "cert-file": pem, "key-file": pem}
    assert bool(checks.check_server(PROXY, flags, {}, []).mistakes) == is_mistake
    assert not checks.check_server(PROXY, flags | {"advertise-client-url": f"{host}:1"}, {}, []).mistakes
    found = check_member(join="127.0.0.1,127.0.0.3", peer_cert_file=pem, peer_key_file=pem, cert_file=pem, key_file=pem)
    assert bool(found.mistakes) == any("advertised host" in text for text in found.warnings) == is_mistake


@pytest.mark.parametrize(("installed", "is_new"), [(None, True), ("127.0.0.1", True), ("127.0.0.2", False)])
def test_credentials_without_the_proxys_host_are_a_new_mistake_unless_the_installed_ones_lack_it_too(
    installed, is_new, issue, tmp_path, monkeypatch
):
    monkeypatch.setattr(layout, "ETC", str(tmp_path))
    if installed:
        (tmp_path / "proxy/credentials").mkdir(parents=True)
        Path(issue(installed)).rename(tmp_path / "proxy/credentials/proxy.pem")
    pem = issue("127.0.0.2")
    words = ["--address=127.0.0.1", f"--cert-file={pem}", f"--key-file={pem}"]
    config = proxy_command.read_config(server_file.parse_words(PROXY, words))
    (mistake,) = own_host.proxy_mistakes(config, {"address", "credentials"})
    assert ("credentials" in mistake.flags) == is_new
