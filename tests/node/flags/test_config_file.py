"""Settings from a YAML file (behaviour S8, S9)."""

import dataclasses
from collections.abc import Mapping
from pathlib import Path

import pytest
import yaml

from kvorum.base.net.urls import Url
from kvorum.base.telemetry.log import Level
from kvorum.node.config import Config, TlsVersion
from kvorum.node.flags import Exit, Start
from kvorum.node.flags.file_keys import KEYS, Keys
from kvorum.node.flags.table import FLAGS
from tests.node.flags.parsing import config, error, run

TLS13 = TlsVersion.TLS13
CIPHERS = ("ECDHE-RSA-AES128-GCM-SHA256", "ECDHE-RSA-AES256-GCM-SHA384")
NOT_IN_THE_FILE = {
    "config-file",
    "version",
    "front-workers",
    "initial-retention",
    "link-transport",
    "prefer-cluster-retention",
    "memory-limit",
    "audit-log-path",
    "audit-log-reads",
    "raft-read-timeout",
    "raft-write-timeout",
    "client-crl-file",
    "peer-crl-file",
    "enable-console",
    "allow-v2-without-auth",
    "proxy-as-cert-user",
}
"""Flags that have no key in etcd's configuration file, or that etcd does not have."""


def from_file(text: str) -> dict[str, bytes]:
    return {"f.yml": text.encode()}


def read(text: str) -> Config:
    return config("--config-file=f.yml", files=from_file(text))


def startup_error(text: str) -> str:
    """The error with which the member rejects the file."""
    msg, actual = error("--config-file=f.yml", files=from_file(text))
    assert msg == "failed to verify flags"
    return actual


def warnings(text: str) -> list[str]:
    """The logged warnings, except those about the default name and data directory."""
    result = run("--config-file=f.yml", files=from_file(f"name: m\ndata-dir: d\n{text}\n"))
    assert isinstance(result, Start), result
    return [note.msg for note in result.log_records if note.level is Level.WARN]


def names(document: Mapping[str, object], keys: Keys) -> set[str]:
    """The settings whose keys a document has."""
    found = set()
    for key, value in document.items():
        known = keys.get(key)
        if isinstance(known, str):
            found.add(known)
        elif known is not None and isinstance(value, dict):
            found |= names(value, known)
    return found


class TestFile:
    """S8, S9."""

    def test_config_file_makes_flags_and_environment_ignored(self) -> None:
        read = config(
            "--config-file",
            "f.yml",
            "--name=flag",
            environ={"ETCD_MAX_WALS": "9", "ETCD_NAME": "variable"},
            files=from_file("max-txn-ops: 7\n"),
        )
        assert (read.name, read.max_txn_ops, read.max_wals) == ("default", 7, 5)

    def test_config_file_can_be_set_by_environment_variable(self) -> None:
        assert config(environ={"ETCD_CONFIG_FILE": "f.yml"}, files=from_file("name: f\n")).name == "f"

    def test_config_file_values_of_every_type_are_parsed(self) -> None:
        text = """
            name: f
            pre-vote: false
            quota-backend-bytes: 4096
            grpc-keepalive-min-time: 1500000000
            watch-progress-notify-interval: 1m
            log-outputs: [stderr, stdout]
            cors: http://a,http://b
            listen-client-urls: unix://f.sock
            advertise-client-urls: http://f:1
            auto-compaction-retention: 5
            feature-gates: {TxnModeWriteWithSharedBuffer: true}
            client-transport-security: {client-cert-auth: false}
            peer-transport-security:
        """
        read = config("--config-file=f.yml", files=from_file(text))
        assert not read.pre_vote
        assert read.quota_backend_bytes == 4096
        assert read.grpc_keepalive_min_time_s == 1.5
        assert read.watch_progress_notify_interval_s == 60
        assert read.log.outputs == ("stderr", "stdout")
        assert read.cors == {"http://a", "http://b"}
        assert read.listen_client_urls == (Url("unix", "f.sock"),)
        assert read.auto_compaction.retention_s == 5 * 3600

    def test_client_tls_is_read_from_client_transport_security(self) -> None:
        text = """
            listen-client-urls: https://127.0.0.1:1
            advertise-client-urls: https://127.0.0.1:1
            client-transport-security: {cert-file: c, key-file: k, client-cert-auth: true, trusted-ca-file: ca}
        """
        tls = config("--config-file=f.yml", files=from_file(text)).client_tls
        assert tls is not None
        assert (tls.cert_file, tls.key_file, tls.trusted_ca_file, tls.client_cert_auth) == ("c", "k", "ca", True)

    @pytest.mark.parametrize(
        "line",
        [
            "no-such-key: x",
            "config-file: x",
            "7: x",
            "experimental-enable-v2v3: x",
            "cluster-active-size: 9",
            "socket-options: {no-delay: true}",
            "client-transport-security: {no-such-key: false}",
            "discovery-url: ''",
        ],
    )
    def test_unknown_key_is_ignored_with_a_warning(self, line: str) -> None:
        assert warnings(line)[0] == "unknown key in the configuration file is ignored"

    @pytest.mark.parametrize(
        ("text", "reason"),
        [
            ("heartbeat-interval: abc\n", '"abc" for heartbeat-interval is not a value of type uint'),
            ("heartbeat-interval: true\n", '"true" for heartbeat-interval is not a value of type uint'),
            ("heartbeat-interval: 1.5\n", '"1.5" for heartbeat-interval is not a value of type uint'),
            ("pre-vote: 'x'\n", '"x" for pre-vote is not a value of type bool'),
            ("pre-vote: 1\n", '"1" for pre-vote is not a value of type bool'),
            ("pre-vote: 'true'\n", '"true" for pre-vote is not a value of type bool'),
            ("name: [a]\n", "a list for name is not a value of type string"),
            ("cors: {a: b}\n", "a map for cors is not a value of type strings"),
            ("client-transport-security: x\n", "client-transport-security must be a map"),
            ("- a\n", "f.yml is not a map of settings"),
        ],
    )
    def test_value_of_wrong_type_is_rejected(self, text: str, reason: str) -> None:
        msg, actual = error("--config-file=f.yml", files=from_file(text))
        assert (msg, actual) == ("failed to verify flags", f"error unmarshaling JSON: {reason}")

    def test_unknown_feature_gate_is_rejected(self) -> None:
        actual = error("--config-file=f.yml", files=from_file("feature-gates: {Foo: true}\n"))
        assert actual == ("failed to verify flags", "unrecognized feature gate: Foo")

    @pytest.mark.parametrize("text", ["name: [a\n", "a: b: c", "\x00", "? [" * 2000])
    def test_invalid_yaml_is_rejected(self, text: str) -> None:
        msg, actual = error("--config-file=f.yml", files=from_file(text))
        assert msg == "failed to verify flags"
        assert actual.startswith("error converting YAML to JSON: yaml: ")

    def test_missing_config_file_is_rejected(self) -> None:
        assert error("--config-file=g.yml") == ("failed to verify flags", "open g.yml: no such file or directory")

    def test_empty_config_file_gives_defaults(self) -> None:
        assert config("--config-file=f.yml", files=from_file("")).name == "default"

    @pytest.mark.parametrize("text", ["", "# a comment\n", "{}", "name:\n", "client-transport-security:\n", "name: a"])
    def test_file_without_settings_logs_a_warning(self, text: str) -> None:
        result = run("--config-file=f.yml", files=from_file(text))
        warned = [note for note in result.log_records if note.level is Level.WARN and "has no settings" in note.msg]
        assert len(warned) == (text != "name: a")

    def test_invalid_url_is_reported_on_stderr(self) -> None:
        result = run("--config-file=f.yml", files=from_file("listen-client-urls: foo://x\n"))
        assert isinstance(result, Exit)
        assert (result.code, result.stderr) == (
            1,
            "unexpected error setting up listen-client-urls: URL scheme must be http, https, unix, or unixs: foo://x\n",
        )

    def test_invalid_initial_cluster_state_is_rejected(self) -> None:
        """S24."""
        actual = error("--config-file=f.yml", files=from_file("initial-cluster-state: x\n"))
        assert actual == ("failed to verify flags", 'unexpected clusterState "x"')


class TestEtcdConfigFormat:
    """The file as etcd documents it: names, layout, and the meaning of values."""

    def test_file_listing_every_key_with_its_default_gives_default_config(self) -> None:
        text = Path(__file__).with_name("every_key.yml").read_text()
        bare = config()
        assert read(text) == dataclasses.replace(
            bare,
            peer_tls=dataclasses.replace(bare.peer_tls, max_version=TLS13, cipher_suites=CIPHERS),
            has_retention_flag=True,  # an explicit 0 overrides the cluster's retention
        )
        assert set(FLAGS) - names(yaml.safe_load(text), KEYS) == NOT_IN_THE_FILE

    def test_allowed_cn_and_allowed_hostname_keys_are_parsed_and_exclusive(self) -> None:
        text = """
            peer-transport-security:
              trusted-ca-file: ca
              allowed-cn: [a, 1.10, on]
        """
        assert read(text).peer_tls.allowed_cns == ("1.10", "a", "on")
        peers = "peer-transport-security: {trusted-ca-file: ca, "
        assert read(peers + "allowed-hostname: [h]}").peer_tls.allowed_hostnames == ("h",)
        assert read(peers + "cert-allowed-cn: a}").peer_tls.allowed_cns == ("a",)
        clients = "listen-client-urls: https://127.0.0.1:1\nclient-transport-security: {cert-file: c, key-file: k, "
        tls = read(clients + "trusted-ca-file: ca, allowed-cn: [a]}").client_tls
        assert tls is not None
        assert (tls.allowed_cns, tls.allowed_hostnames) == (("a",), ())
        both = 'AllowedCNs and AllowedHostnames are mutually exclusive (cns=["a"], hostnames=["h"])'
        text = clients + "allowed-cn: [a], allowed-hostname: [h]}"
        assert error("--config-file=f.yml", files=from_file(text)) == ("discovery failed", both)

    @pytest.mark.parametrize(
        "text", ["12:34:56", "1.10", "2026-01-02", "on", "0x10", "1_000", "010", "1e3", "y", "“a”"]
    )
    def test_string_settings_are_not_coerced_to_yaml_types(self, text: str) -> None:
        assert read(f"name: {text}").name == text
        assert read(f"initial-cluster-token: {text}").initial_cluster_token == text

    @pytest.mark.parametrize("text", ["", "~", "null", "''"])
    def test_empty_or_null_value_gives_default(self, text: str) -> None:
        keys = ("name", "heartbeat-interval", "listen-client-urls", "cors", "log-level", "initial-cluster-state")
        assert read("".join(f"{key}: {text}\n" for key in keys)) == config()
        assert read("self-signed-cert-validity: 0") == config()

    @pytest.mark.parametrize(("text", "number"), [("8_000", 8000), ("8e9", 8_000_000_000), ("0x10", 16), ("1.0", 1)])
    def test_integers_accept_underscore_exponent_and_hex_forms(self, text: str, number: int) -> None:
        assert read(f"quota-backend-bytes: {text}").quota_backend_bytes == number

    @pytest.mark.parametrize(("text", "duration_s"), [("1_500_000_000", 1.5), ("5e9", 5), ("'5s'", 5), ("1m", 60)])
    def test_duration_without_unit_is_nanoseconds(self, text: str, duration_s: float) -> None:
        assert read(f"warning-apply-duration: {text}").warning_apply_duration_s == duration_s

    @pytest.mark.parametrize(("text", "on"), [("yes", True), ("On", True), ("y", True), ("no", False), ("OFF", False)])
    def test_booleans_accept_yes_no_on_off(self, text: str, on: bool) -> None:
        assert read(f"pre-vote: {text}").pre_vote == on

    def test_keys_are_case_insensitive(self) -> None:
        text = "Name: a\nMax-Txn-Ops: 7\nSOCKET-OPTIONS: {Reuse-Port: true}\n"
        text += "Peer-Transport-Security: {Allowed-CN: [x], Trusted-CA-File: ca}"
        settings = read(text)
        assert (settings.name, settings.max_txn_ops, settings.peer_tls.allowed_cns) == ("a", 7, ("x",))
        assert settings.socket_reuse_port

    def test_listen_client_urls_in_file_needs_no_advertise_client_urls(self) -> None:
        """S20 is a rule of the command line."""
        settings = read("listen-client-urls: http://127.0.0.1:9")
        assert settings.listen_client_urls == (Url("http", "127.0.0.1:9"),)
        assert settings.advertise_client_urls == (Url("http", "localhost:2379"),)

    def test_yaml_merge_keys_are_supported(self) -> None:
        text = """
            peer-transport-security: &tls {cert-file: c, key-file: k, client-cert-auth: true, trusted-ca-file: ca}
            client-transport-security: {<<: *tls, key-file: own}
            listen-client-urls: https://127.0.0.1:1
        """
        tls = read(text).client_tls
        assert tls is not None
        assert (tls.cert_file, tls.key_file, tls.client_cert_auth) == ("c", "own", True)


class TestSecurityAndBootstrapKeys:
    """Keys that could affect access control or cluster bootstrap are never ignored (S9)."""

    @pytest.mark.parametrize(
        ("line", "key", "suggestion"),
        [
            ("client-transport-security: {client-cert-aut: true}", "client-transport-security.client-cert-aut", None),
            ("peer-transport-security: {trustedCaFile: x}", "peer-transport-security.trustedCaFile", None),
            ("peer-transport-security: {nope: x}", "peer-transport-security.nope", ""),
            ("client-transport-securty: {cert-file: x}", "client-transport-securty", "client-transport-security"),
            ("clientTransportSecurity: {cert-file: x}", "clientTransportSecurity", "client-transport-security"),
            ("cert-file: x", "cert-file", "client-transport-security.cert-file"),
            ("key_file: x", "key_file", "client-transport-security.key-file"),
            ("client-cert-auth: true", "client-cert-auth", "client-transport-security.client-cert-auth"),
            ("peer-cert-file: x", "peer-cert-file", "peer-transport-security.cert-file"),
            ("peer-cert-allowed-cn: x", "peer-cert-allowed-cn", "peer-transport-security.allowed-cn"),
            ("peer-ca-file: x", "peer-ca-file", ""),
            ("initial-clustr: a=http://a:1", "initial-clustr", "initial-cluster"),
            ("initial_cluster_state: existing", "initial_cluster_state", "initial-cluster-state"),
            ("listen-client-url: http://0.0.0.0:1", "listen-client-url", "listen-client-urls"),
            ("discovery-url: https://d/1", "discovery-url", None),
            ("discovery-config: {tokn: x}", "discovery-config.tokn", "discovery-config.token"),
            ("discovery-config: {client: {auth: {token: x}}}", "discovery-config.client.auth.token", None),
        ],
    )
    def test_unknown_security_or_bootstrap_key_is_rejected_with_suggestion(
        self, line: str, key: str, suggestion: str | None
    ) -> None:
        text = startup_error(line)
        head, _, hint = text.partition("; did you mean ")
        assert head == (
            f"unknown key {key} in the configuration file, which may affect access control or cluster bootstrap"
        )
        assert suggestion is None or hint.rstrip("?") == suggestion

    def test_duplicate_security_key_is_rejected_but_others_only_warn(self) -> None:
        line = "client-transport-security: {client-cert-auth: true, client-cert-auth: false}"
        key = "client-transport-security.client-cert-auth"
        assert startup_error(line) == f"{key} is set more than once in the configuration file"
        twice = "name: a\nNAME: b"
        assert read(twice).name == "b"
        assert "duplicate key in the configuration file; using the last value" in warnings(twice)


class TestFileEncodings:
    @pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
    def test_utf8_bom_utf16_and_utf32_files_are_read(self, encoding: str) -> None:
        assert config("--config-file=f.yml", files={"f.yml": "name: é\n".encode(encoding)}).name == "é"

    @pytest.mark.parametrize(
        "text",
        [
            "name: a\r\nmax-txn-ops: 7\r\n",
            "name: a\rmax-txn-ops: 7\r",
            "name:\ta\t# b\nmax-txn-ops:\t7",
            "---\nname: a\nmax-txn-ops: 7\n---\n",
            '{\n\t"name": "a",\n\t"max-txn-ops": 7\n}\n',
        ],
    )
    def test_crlf_tabs_and_json_are_accepted(self, text: str) -> None:
        settings = read(text)
        assert (settings.name, settings.max_txn_ops) == ("a", 7)

    @pytest.mark.parametrize(
        ("data", "cause"),
        [
            (b"a: b\nname: \xe9\n", "line 2: byte 0xe9 is not UTF-8; save the file as UTF-8"),
            (
                b"socket-options:\n\treuse-port: true\n",
                "line 2: found character '\\t' that cannot start any token; indent with spaces, not tabs",
            ),
            (b"a: b\nname: \x07\n", "line 2: control character #x07"),
            (
                "a: b\nname:\u00a0x\nc: d\n".encode(),
                "line 3: could not find expected ':'; there is a no-break space on line 2",
            ),
            (b"name: a\n---\nname: b\n", "there is more than one document"),
        ],
    )
    def test_yaml_error_names_line_and_cause(self, data: bytes, cause: str) -> None:
        actual = error("--config-file=f.yml", files={"f.yml": data})
        assert actual == ("failed to verify flags", f"error converting YAML to JSON: yaml: {cause}")
