"""The flags of the v2 API, its discovery and proxy mode (behaviour S43, S45)."""

import pytest

from kvorum.node.config import ProxyMode
from kvorum.node.flags import Start
from kvorum.node.flags.command_line import redact_argv
from tests.node.flags.parsing import config, error, run

URL = "https://user:secret@d.example/token"
SETTINGS = {
    "enable-v2": "true",
    "v2-deprecation": "not-yet",
    "discovery": URL,
    "discovery-proxy": "user:secret@p.example:3128",
    "discovery-fallback": "proxy",
    "proxy": "on",
    "proxy-failure-wait": "1",
    "proxy-refresh-interval": "2",
    "proxy-dial-timeout": "3",
    "proxy-write-timeout": "0",
    "proxy-read-timeout": "5",
}
ARGUMENTS = [f"--{name}={value}" for name, value in SETTINGS.items()]
ENVIRON = {"ETCD_" + name.upper().replace("-", "_"): value for name, value in SETTINGS.items()}


def test_v2_settings_are_same_from_flags_environment_and_file():
    settings = config(*ARGUMENTS)
    assert settings.enable_v2
    assert settings.initial_cluster == ()
    assert settings.v2_discovery[:3] == (URL, "http://user:secret@p.example:3128", True)
    assert settings.v2_proxy == (ProxyMode.ON, 0.001, 0.002, 0.003, None, 0.005, None, False)
    assert config(environ=ENVIRON) == settings
    text = "".join(f"{name}: {value}\n" for name, value in SETTINGS.items())
    assert config("--config-file=f", files={"f": text.encode()}) == settings


def test_v2_proxy_and_discovery_are_off_by_default():
    assert config().v2_proxy == (ProxyMode.OFF, 5, 30, 1, 5, None, None, False)
    assert config().v2_discovery is None
    assert not config(f"--discovery={URL}").v2_discovery.falls_back_to_proxy


def test_discovery_urls_are_redacted_in_log():
    assert "secret" not in repr((redact_argv(ARGUMENTS), run(environ=ENVIRON)))
    assert redact_argv(["--discovery", URL]) == ["--discovery", "***"]


@pytest.mark.parametrize("stage", ["write-only", "write-only-skip-check", "write-only-drop-data", "gone"])
def test_v2_deprecation_stage_conflicts_with_enable_v2(stage):
    """S43."""
    assert config("--enable-v2").enable_v2
    assert not config(f"--v2-deprecation={stage}").enable_v2
    text = f"--enable-v2 and --v2-deprecation={stage} are mutually exclusive"
    assert error("--enable-v2", f"--v2-deprecation={stage}") == ("failed to verify flags", text)


@pytest.mark.parametrize("key", ["proxy", "discovery-fallback", "v2-deprecation"])
def test_config_file_rejects_invalid_choice_values(key):
    _, text = error("--config-file=f", files={"f": f"{key}: x".encode()})
    assert text.startswith(f'invalid value "x" for {key}: expected one of ')


@pytest.mark.parametrize(
    "url", ["secret", "ftp://a/secret", "http:///secret", "http://a:secret", "http://[secret", "http://a..b/secret"]
    + [f"http://a/secret{char}" for char in " ?#é\n"],
)  # fmt: skip
def test_invalid_discovery_url_is_rejected_without_echoing_it(url):
    _, text = error(f"--discovery={url}")
    assert text.startswith("--discovery must have the form")
    assert "secret" not in text


@pytest.mark.parametrize(
    ("argument", "start"),
    [
        ("--initial-cluster=a=http://a:1", "multiple discovery or bootstrap flags are set"),
        ("--discovery-srv=a", "multiple discovery or bootstrap flags are set"),
        ("--discovery-endpoints=a:1", "multiple discovery or bootstrap flags are set"),
        ("--discovery-proxy=socks5://a:1", "--discovery-proxy must have the form http://"),
        ("--discovery-cert=c", "--discovery-cert and --discovery-key must be set together"),
    ],
)
def test_invalid_v2_discovery_flag_combinations_are_rejected(argument, start):
    assert error(f"--discovery={URL}", argument)[1].startswith(start)


def test_proxy_needs_a_refresh_interval():
    assert error("--proxy=on", "--proxy-refresh-interval=0")[1].startswith("--proxy-refresh-interval must be >0")


def test_proxy_needs_no_name_and_no_advertised_url():
    result = run("--proxy=on", "--listen-client-urls=http://127.0.0.1:1", "--data-dir=d", "--proxy-read-timeout=1")
    assert isinstance(result, Start)
    assert result.log_records == ()


def test_proxy_prefers_the_client_tls_settings():
    peer = ("--proxy=on", "--peer-cert-file=pc", "--peer-key-file=pk", "--peer-trusted-ca-file=pca")
    client = ("--cert-file=c", "--key-file=k", "--trusted-ca-file=ca")
    assert config(*peer).v2_proxy.tls is None
    tls = config(*peer, *client).v2_proxy.tls
    assert (tls.client_cert_file, tls.client_key_file, tls.trusted_ca_file, tls.auto) == ("c", "k", "ca", False)
    tls = config(*peer, *client, "--client-cert-file=cc", "--client-key-file=ck").v2_proxy.tls
    assert (tls.client_cert_file, tls.client_key_file) == ("cc", "ck")
    tls = config("--proxy=on", "--trusted-ca-file=ca").v2_proxy.tls
    assert (tls.client_cert_file, tls.trusted_ca_file) == ("", "ca")
    assert config("--proxy=on", "--auto-tls").v2_proxy.tls.auto


@pytest.mark.parametrize("line", ["proxy: false", "proxy: Off", "enable-v2: 'false'", "proxy-refresh-interval: 0"])
def test_config_file_that_disables_v2_features_is_accepted(line):
    settings = config("--config-file=f", files={"f": line.encode()})
    assert (settings.enable_v2, settings.v2_proxy.mode) == (False, ProxyMode.OFF)
