"""How flag values are interpreted: zero, negative and huge values, retention, quota, TLS (behaviour 22)."""

from math import inf

import pytest

from kvorum.base.net.urls import Url
from kvorum.base.telemetry.log import Level
from kvorum.node.config import AutoCompaction, CompactionMode, MetricsDetail
from kvorum.node.flags import Start
from tests.node.flags.parsing import config, run

CLIENTS = ("--listen-client-urls=https://127.0.0.1:1", "--advertise-client-urls=https://127.0.0.1:1")
HUGE_UINT, HUGE_INT = str(2**64 - 1), str(2**63 - 1)


class TestFlagSemantics:
    @pytest.mark.parametrize(
        ("flag", "field", "meanings"),
        [
            ("max-concurrent-streams", "max_concurrent_streams", {"0": 2**32 - 1, "1": 1}),
            ("grpc-keepalive-interval", "grpc_keepalive_interval_s", {"0": inf, "-1s": inf, "1ns": 1, "90s": 90}),
            ("grpc-keepalive-timeout", "grpc_keepalive_timeout_s", {"0": inf, "-1s": inf, "1ms": 0.001}),
            ("grpc-keepalive-min-time", "grpc_keepalive_min_time_s", {"0": 0, "1ms": 0.001}),
            (
                "watch-progress-notify-interval",
                "watch_progress_notify_interval_s",
                {"0": 600, "-1s": 600, "1ms": 0.1, "100ms": 0.1, "5s": 5},
            ),
            ("snapshot-count", "snapshot_count", {"0": 10_000, HUGE_UINT: 2**64 - 1}),
            ("snapshot-catchup-entries", "snapshot_catchup_entries", {"0": 5000, "1": 1}),
            ("compaction-batch-limit", "compaction_batch_limit", {"0": 1000, "-1": 1000, HUGE_INT: 2**63 - 1}),
            ("compaction-sleep-interval", "compaction_sleep_interval_s", {"0": 0.01, "-1s": 0.01, "1s": 1}),
            ("warning-unary-request-duration", "warning_unary_request_duration_s", {"0": 0.3, "1s": 1}),
            ("max-learners", "max_learners", {"-1": 0, "0": 0, HUGE_INT: 2**31 - 1}),
        ],
    )
    def test_zero_negative_and_huge_values_are_defaulted_or_clamped(
        self, flag: str, field: str, meanings: dict[str, float]
    ) -> None:
        for text, meaning in meanings.items():
            assert getattr(config(f"--{flag}={text}"), field) == meaning, text

    @pytest.mark.parametrize(
        ("text", "level"), [("", Level.INFO), ("warning", Level.WARN), ("WARNING", Level.WARN), ("Error", Level.ERROR)]
    )
    def test_log_level_accepts_aliases_in_any_case(self, text: str, level: Level) -> None:
        assert config(f"--log-level={text}").log.level == level

    @pytest.mark.parametrize(
        "flag", ["listen-peer-urls", "listen-client-urls", "advertise-client-urls", "log-format", "host-whitelist"]
    )
    def test_empty_flag_value_gives_default(self, flag: str) -> None:
        assert config(f"--{flag}=", "--advertise-client-urls=") == config()

    def test_unknown_metrics_value_falls_back_to_basic(self) -> None:
        result = run("--metrics=foo")
        assert isinstance(result, Start)
        assert (result.config.metrics, result.log_records[-1].fields) == (MetricsDetail.BASIC, {"metrics": "foo"})

    @pytest.mark.parametrize(
        ("mode", "text", "retention"),
        [
            ("periodic", "", (0.0, 0)),
            ("periodic", "0", (0.0, 0)),
            ("periodic", "5", (18_000.0, 0)),
            ("periodic", "5m", (300.0, 0)),
            ("revision", "0", (0.0, 0)),
            ("revision", "1000", (0.0, 1000)),
        ],
    )
    def test_auto_compaction_retention_is_parsed_per_mode(
        self, mode: str, text: str, retention: tuple[float, int]
    ) -> None:
        """C12-C14."""
        read = config("--auto-compaction-mode", mode, "--auto-compaction-retention", text).auto_compaction
        assert read == AutoCompaction(CompactionMode(mode), *retention)
        assert read.enabled == (text not in ("", "0"))

    @pytest.mark.parametrize(("text", "quota"), [("0", 2 * 1024**3), ("-1", None), ("1", 1)])
    def test_zero_quota_is_default_and_negative_quota_is_unlimited(self, text: str, quota: int | None) -> None:
        assert config(f"--quota-backend-bytes={text}").quota_backend_bytes == quota

    def test_quota_above_8_gib_logs_warning(self) -> None:
        """SL18."""
        result = run(f"--quota-backend-bytes={8 * 1024**3 + 1}")
        assert isinstance(result, Start)
        assert result.log_records[-1].msg == "quota exceeds the recommended maximum"

    def test_tls_files_with_http_url_log_warning(self) -> None:
        """S35."""
        urls = "--listen-client-urls=http://localhost:2379,https://localhost:2379"
        result = run(*CLIENTS, urls, "--cert-file=c", "--key-file=k")
        assert isinstance(result, Start)
        assert result.log_records[-1].fields == {"client_url": "http://localhost:2379"}

    def test_cipher_suites_are_converted_to_openssl_names(self) -> None:
        suites = "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,TLS_AES_128_GCM_SHA256"
        tls = config(*CLIENTS, "--cert-file=c", "--key-file=k", f"--cipher-suites={suites}").client_tls
        assert tls is not None
        assert tls.cipher_suites == ("ECDHE-RSA-AES128-GCM-SHA256",)

    @pytest.mark.parametrize(("flag", "required"), [("--trusted-ca-file=ca", True), ("--auto-tls", False)])
    def test_trusted_ca_requires_client_certificate(self, flag: str, required: bool) -> None:
        tls = config(*CLIENTS, "--cert-file=c", "--key-file=k", flag).client_tls
        assert tls is not None
        assert tls.requires_client_cert == required

    def test_client_crl_and_allowed_hostnames_are_parsed(self) -> None:
        secure = (*CLIENTS, "--cert-file=c", "--key-file=k", "--trusted-ca-file=ca", "--client-crl-file=crl")
        tls = config(*secure, "--client-cert-allowed-hostname=a,b").client_tls
        assert tls is not None
        assert (tls.crl_file, tls.allowed_hostnames, tls.allowed_cns) == ("crl", ("a", "b"), ())

    def test_auto_tls_uses_certificate_in_data_directory(self) -> None:
        settings = config(*CLIENTS, "--auto-tls", "--data-dir=d")
        assert settings.auto_tls
        assert settings.client_tls is not None
        assert settings.client_tls.cert_file == "d/fixtures/client/cert.pem"

    def test_explicit_certificate_overrides_auto_tls(self) -> None:
        result = run(*CLIENTS, "--auto-tls", "--cert-file=c", "--key-file=k")
        assert isinstance(result, Start)
        assert not result.config.auto_tls
        assert "ignoring client auto TLS since certs given" in [note.msg for note in result.log_records]

    def test_listen_client_http_urls_is_parsed(self) -> None:
        """HT22."""
        read = config("--listen-client-http-urls=http://127.0.0.1:8080")
        assert read.listen_client_http_urls == (Url("http", "127.0.0.1:8080"),)
