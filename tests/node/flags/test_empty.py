"""Security settings that a template has left empty."""

import pytest

from kvorum.base.cli.daemon import run as run_daemon
from kvorum.base.cli.flags import parse, text
from kvorum.base.runtime.exit import StartFailed
from kvorum.ctl.settings import apply_environment
from kvorum.gateway import command as gateway
from kvorum.node.flags import Start
from kvorum.proxy.server import command as proxy
from tests.node.flags.parsing import error, run

JOIN = ("--address=a", "--join=a")


def warned(*arguments, **sources):
    result = run(*arguments, **sources)
    assert isinstance(result, Start), result
    return [record.fields["setting"] for record in result.log_records if "setting is empty" in record.msg]


@pytest.mark.parametrize("value", ["", '""', "''", "~", "null", "# later"])
def test_empty_secret_in_a_file_with_join_is_an_error(value):
    file = f"address: a\njoin: [a]\ncluster-secret: {value}\n".encode()
    assert "--cluster-secret is empty" in error("--config-file=f", files={"f": file})[1]


def test_empty_secret_in_a_flag_or_variable_with_join_is_an_error():
    assert "--cluster-secret is empty" in error(*JOIN, "--cluster-secret=")[1]
    assert "--cluster-secret is empty" in error(*JOIN, environ={"ETCD_CLUSTER_SECRET": ""})[1]


@pytest.mark.parametrize("others", [(), (*JOIN, "--auto-tls"), (*JOIN, "--peer-cert-file=c", "--peer-key-file=k")])
def test_empty_secret_without_join_or_with_other_tls_is_a_warning(others):
    assert warned(*others, "--cluster-secret=") == ["--cluster-secret"]


@pytest.mark.parametrize(
    "name", ["cert-file", "peer-trusted-ca-file", "client-crl-file", "peer-cert-allowed-cn", "audit-log-path"]
)
def test_empty_flag_or_variable_is_named(name):
    variable = f"ETCD_{name.upper().replace('-', '_')}"
    assert warned(f"--{name}=", "--wal-dir=") == [f"--{name}"]
    assert warned(environ={variable: "", "ETCD_WAL_DIR": ""}) == [variable]


@pytest.mark.parametrize(
    ("file", "keys"),
    [
        ("client-transport-security:", ["client-transport-security"]),
        ("peer-transport-security: {}", ["peer-transport-security"]),
        ("client-transport-security:\n  client-cert-auth:", ["client-transport-security.client-cert-auth"]),
        ("peer-transport-security:\n  allowed-cn: []", ["peer-transport-security.allowed-cn"]),
        ("auth-token: ''\nhost-whitelist:", ["auth-token", "host-whitelist"]),
        ("wal-dir:\nsocket-options:\nclient-transport-security:\n  auto-tls: false", []),
        ("auth-token: simple\nauth-token:", []),
    ],
)
def test_empty_key_or_section_is_named(file, keys):
    assert warned("--config-file=f", files={"f": file.encode()}) == keys


def test_proxy_and_gateway_name_their_empty_flags(capfd, monkeypatch):
    def fail(*_):
        raise StartFailed("stopped")

    monkeypatch.setattr("kvorum.gateway.process.run", fail)
    assert run_daemon(proxy.ROOT, ["start", "--validate-only", "--trusted-ca-file=", "--namespace="], "proxy") == 0
    gateway.run(["start", "--cacert="], "gateway")
    log = capfd.readouterr().err
    assert [name for name in ("trusted-ca-file", "namespace", "cacert") if f'"setting":"--{name}"' not in log] == []


def test_kvorumctl_names_its_empty_flags_and_variables():
    flags = [text(name, "") for name in ("user", "cacert", "write-out")]
    warnings = apply_environment(parse(flags, ["--user="]), flags, {"ETCDCTL_CACERT": "", "ETCDCTL_WRITE_OUT": ""})
    assert warnings == ["--user is empty", "the variable ETCDCTL_CACERT is empty"]
