"""A protection that the settings request takes effect, or the member does not start (S8, S35, J28, J30)."""

import pytest

from kvorum.node.config import TlsVersion
from kvorum.node.flags import Start
from tests.node.flags.parsing import config, error, run

CLIENTS = "--advertise-client-urls=https://a:1 --listen-client-urls="
TLS = f"{CLIENTS}https://10.0.0.1:1 --cert-file=c --key-file=k"
PLAIN = f"{CLIENTS}http://10.0.0.1:1"
METRICS_TLS = "--listen-metrics-urls=https://10.0.0.1:3 --cert-file=c --key-file=k"
PEER_FILES = "--peer-cert-file=c --peer-key-file=k"
PEER_TLS = f"--listen-peer-urls=https://10.0.0.1:2 {PEER_FILES}"
PEER_PLAIN = "--listen-peer-urls=http://10.0.0.1:2"
PEER_AUTO = "--listen-peer-urls=https://10.0.0.1:2 --peer-auto-tls"
PEER_MTLS = f"{PEER_FILES} --peer-client-cert-auth --peer-trusted-ca-file=ca"
SAMPLE_SUITES = "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384"
SUITE = "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"

NO_CLIENT_TLS = "has no effect, because no client listener has TLS"
NO_PEER_TLS = "has no effect, because no peer listener has TLS"
SELF_SIGNED = "has no effect, because the certificates of --peer-auto-tls"


@pytest.mark.parametrize(
    ("flags", "text"),
    [
        (f"{TLS} --client-cert-auth", "--client-cert-auth requires --trusted-ca-file"),
        (f"{TLS} --client-cert-auth --trusted-ca-file=", "--client-cert-auth requires --trusted-ca-file"),
        (f"{TLS} --client-cert-auth --proxy=on", "--client-cert-auth requires --trusted-ca-file"),
        (f"{CLIENTS}https://10.0.0.1:1 --auto-tls --client-cert-auth", "--client-cert-auth requires"),
        (f"{TLS} --client-crl-file=f", "--client-crl-file requires --trusted-ca-file"),
        (f"{TLS} --client-cert-allowed-hostname=h", "--client-cert-allowed-hostname requires"),
        (f"{METRICS_TLS} --client-crl-file=f", "--client-crl-file requires"),
        (f"{PEER_TLS} --peer-client-cert-auth", "--peer-client-cert-auth requires --peer-trusted-ca-file"),
        (f"{PEER_TLS} --peer-crl-file=f", "--peer-crl-file requires"),
        (f"{PEER_TLS} --peer-cert-allowed-cn=n", "--peer-cert-allowed-cn requires"),
        (f"{PEER_TLS} --peer-cert-allowed-hostname=h", "--peer-cert-allowed-hostname requires"),
        (f"{PEER_AUTO} --peer-client-cert-auth", f"--peer-client-cert-auth {SELF_SIGNED}"),
        (f"{PEER_AUTO} --peer-trusted-ca-file=ca", f"--peer-trusted-ca-file {SELF_SIGNED}"),
        ("--client-cert-auth --trusted-ca-file=ca", f"--client-cert-auth {NO_CLIENT_TLS}"),
        ("--client-cert-auth --trusted-ca-file=ca --proxy=on", f"--client-cert-auth {NO_CLIENT_TLS}"),
        (f"{METRICS_TLS} --client-cert-auth --trusted-ca-file=ca", f"--client-cert-auth {NO_CLIENT_TLS}"),
        ("--join=a --address=a --trusted-ca-file=ca", f"--trusted-ca-file {NO_CLIENT_TLS}"),
        ("--client-crl-file=f", f"--client-crl-file {NO_CLIENT_TLS}"),
        ("--client-cert-allowed-hostname=h", f"--client-cert-allowed-hostname {NO_CLIENT_TLS}"),
        ("--cert-file=c --key-file=k", f"--cert-file {NO_CLIENT_TLS}"),
        ("--auto-tls", f"--auto-tls {NO_CLIENT_TLS}"),
        (f"{PEER_PLAIN} {PEER_MTLS}", f"--peer-client-cert-auth {NO_PEER_TLS}"),
        (f"{PEER_PLAIN} {PEER_MTLS} --initial-cluster=b=https://b:2", f"--peer-client-cert-auth {NO_PEER_TLS}"),
        (f"{PEER_PLAIN},http://127.0.0.1:2 --peer-trusted-ca-file=ca", f"--peer-trusted-ca-file {NO_PEER_TLS}"),
        (f"--listen-peer-urls=http://[::]:2 {PEER_FILES}", f"--peer-cert-file {NO_PEER_TLS}"),
        (f"{PEER_PLAIN} --peer-auto-tls", f"--peer-auto-tls {NO_PEER_TLS}"),
        (f"{PLAIN} --cipher-suites={SUITE}", "--cipher-suites has no effect"),
        (f"{PLAIN} --tls-min-version=TLS1.3", "--tls-min-version has no effect"),
        (f"{TLS} --cipher-suites=TLS_AES_128_GCM_SHA256 --tls-max-version=TLS1.2", "the cipher suites are all for"),
        ("--discovery=http://d/1 --discovery-cacert=ca", "--discovery-cacert has no effect"),
        (f"{TLS} --client-cert-auth --trusted-ca-file=ca --proxy=on --enable-auth", "--enable-auth has no effect"),
        ("--cors=https://a.example/", '--cors: no browser sends the origin "https://a.example/"'),
        ("--host-whitelist=a:2379", '--host-whitelist: no request has the host "a:2379"'),
    ],
)
def test_protection_without_effect_fails_the_start(flags, text):
    message, reason = error(*flags.split())
    assert (message, reason[: len(text)]) == ("failed to verify flags", text)


@pytest.mark.parametrize(
    "flags",
    [
        TLS,
        f"{TLS} --trusted-ca-file=/etc/ssl/certs/ca-certificates.crt --client-cert-auth",
        f"{TLS} --client-cert-auth=false",
        f"{CLIENTS}https://10.0.0.1:1 --auto-tls --trusted-ca-file=ca --client-crl-file=f",
        f"{PLAIN},https://10.0.0.1:1 --cert-file=c --key-file=k --trusted-ca-file=ca --client-cert-auth",
        f"{PLAIN} --listen-client-http-urls=https://10.0.0.1:4 --cert-file=c --key-file=k --trusted-ca-file=ca",
        f"{METRICS_TLS} --trusted-ca-file=ca",
        "--proxy=on --cert-file=c --key-file=k --trusted-ca-file=ca --client-crl-file=f",
        PEER_AUTO,
        PEER_MTLS,
        f"{PEER_MTLS} --listen-peer-urls=http://127.0.0.2:2,http://[::1]:2,unix://p.sock",
        f"{PEER_MTLS} {PEER_PLAIN},https://10.0.0.1:3",
        f"{PEER_PLAIN} {PEER_FILES} --peer-trusted-ca-file=ca --initial-cluster=b=https://b:2",
        f"--cipher-suites={SUITE}",
        f"{PLAIN} {PEER_PLAIN} --cipher-suites={SAMPLE_SUITES}",
        f"{PLAIN} {PEER_TLS} --tls-min-version=TLS1.3",
        f"{PLAIN} --tls-min-version=TLS1.2 --tls-max-version=TLS1.3",
        "--join=a --address=a --cluster-secret=s --client-cert-auth --peer-crl-file=f --enable-auth",
    ],
)
def test_protection_that_takes_effect_is_accepted(flags):
    assert isinstance(run(*flags.split()), Start)


def test_suites_of_only_tls_1_3_disable_tls_1_2():
    settings = config(*TLS.split(), "--cipher-suites=TLS_AES_128_GCM_SHA256")
    assert settings.client_tls.min_version == settings.peer_tls.min_version == TlsVersion.TLS13


WITH_TLS = "listen-client-urls: https://10.0.0.1:1\nclient-transport-security:\n  cert-file: c\n  key-file: k\n"
WITH_MTLS = f"{WITH_TLS}  trusted-ca-file: ca\n"
WITH_SECRET = "join: a\naddress: a\ncluster-secret: s\n"


def beside_file(setting, text, form):
    """Returns the setting's spelling as a flag or variable, and the arguments of `run`."""
    name, _, value = setting.partition("=")
    files = {"f": text.encode()}
    if form == "flag":
        return f"--{name}", ("--config-file=f", f"--{setting}"), {"files": files}
    variable = "ETCD_" + name.upper().replace("-", "_")
    return variable, (), {"files": files, "environ": {"ETCD_CONFIG_FILE": "f", variable: value}}


@pytest.mark.parametrize("form", ["flag", "variable"])
@pytest.mark.parametrize(
    ("setting", "text"),
    [
        *((f"{prefix}{name}=x", "") for prefix in ("", "peer-") for name in ("cert-file", "trusted-ca-file")),
        ("auto-tls=true", ""),
        ("client-cert-auth=true", WITH_TLS),
        ("client-cert-auth=true", f"{WITH_TLS}  client-cert-auth: false\n"),
        ("trusted-ca-file=ca", f"{WITH_TLS}  trusted-ca-file: ''\n"),
        ("peer-client-cert-auth=true", WITH_MTLS),
        ("client-crl-file=f", WITH_MTLS),
        ("peer-crl-file=f", WITH_SECRET),
        ("client-cert-allowed-hostname=h", WITH_MTLS),
        ("peer-cert-allowed-cn=n", WITH_SECRET),
        ("cluster-secret=s", WITH_MTLS),
        ("enable-auth=true", WITH_SECRET),
        ("discovery-cacert=ca", ""),
    ],
)
def test_protection_that_the_file_would_drop_fails_the_start(setting, text, form):
    spelling, arguments, options = beside_file(setting, text, form)
    assert f"so {spelling} would have no effect" in error(*arguments, **options)[1]


@pytest.mark.parametrize("form", ["flag", "variable"])
@pytest.mark.parametrize(
    ("setting", "text"),
    [
        ("name=private", ""),
        ("discovery-password=private", ""),
        ("client-cert-auth=false", ""),
        ("client-cert-auth=true", WITH_MTLS),
        ("trusted-ca-file=private", WITH_MTLS),
        ("auto-tls=true", WITH_TLS),
        ("peer-client-cert-auth=true", WITH_SECRET),
    ],
)
def test_other_dropped_setting_is_logged_without_its_value(setting, text, form):
    spelling, arguments, options = beside_file(setting, text, form)
    result = run(*arguments, **options)
    assert isinstance(result, Start)
    assert [note.fields["setting"] for note in result.log_records if "is ignored beside" in note.msg] == [spelling]
    assert "private" not in str(result.log_records)


def test_invalid_dropped_variable_fails_the_start_only_if_it_names_a_protection():
    files = {"f": b"name: a"}
    assert config("--config-file=f", files=files, environ={"ETCD_SNAPSHOT_COUNT": "many"}).name == "a"
    assert "ETCD_ENABLE_AUTH" in error("--config-file=f", files=files, environ={"ETCD_ENABLE_AUTH": "yes"})[1]
