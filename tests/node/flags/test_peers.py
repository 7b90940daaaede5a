"""The settings that matter between members: TLS (S8, S34, S35), timing, the log, membership."""

import pytest

from kvorum.base.net.urls import Url
from kvorum.node.config import TlsVersion
from kvorum.node.flags import Start, parse
from kvorum.node.tls import requires_certificates
from tests.node.flags.parsing import DEFAULT_HOST, config, error, run

HTTPS = ("--listen-peer-urls=https://127.0.0.1:1", "--initial-advertise-peer-urls=https://127.0.0.1:1")
FILES = ("--peer-cert-file=c", "--peer-key-file=k")


def warnings(*arguments: str) -> list[str]:
    result = run(*arguments)
    assert isinstance(result, Start)
    return [note.msg for note in result.log_records]


class TestTls:
    def test_peer_tls_is_off_by_default(self) -> None:
        tls = config().peer_tls
        assert (tls.cert_file, tls.client_cert_file, tls.trusted_ca_file, tls.auto) == ("", "", "", False)
        assert not tls.requires_client_cert

    def test_every_peer_tls_flag_sets_its_config_field(self) -> None:
        tls = config(
            *HTTPS,
            *FILES,
            "--peer-client-cert-file=cc",
            "--peer-client-key-file=ck",
            "--peer-trusted-ca-file=ca",
            "--peer-client-cert-auth",
            "--peer-crl-file=crl",
            "--peer-cert-allowed-cn=x,y",
            "--peer-skip-client-san-verification",
            "--tls-min-version=TLS1.3",
            "--tls-max-version=TLS1.3",
        ).peer_tls
        assert (tls.cert_file, tls.key_file, tls.client_cert_file, tls.client_key_file) == ("c", "k", "cc", "ck")
        assert (tls.trusted_ca_file, tls.client_cert_auth, tls.allowed_cns) == ("ca", True, ("x", "y"))
        assert tls.skip_client_san_verification
        assert tls.crl_file == "crl"
        assert (tls.min_version, tls.max_version) == (TlsVersion.TLS13, TlsVersion.TLS13)
        tls = config("--peer-trusted-ca-file=ca", "--peer-cert-allowed-hostname=a,b").peer_tls
        assert tls.allowed_hostnames == ("a", "b")

    def test_peer_certificate_is_default_peer_client_certificate(self) -> None:
        tls = config(*HTTPS, *FILES, "--cipher-suites=TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256").peer_tls
        assert (tls.client_cert_file, tls.client_key_file) == ("c", "k")
        assert tls.cipher_suites == ("ECDHE-RSA-AES128-GCM-SHA256",)

    def test_peer_tls_is_read_from_peer_transport_security(self) -> None:
        """S8."""
        text = """
            listen-peer-urls: https://127.0.0.1:1
            peer-transport-security: {cert-file: c, key-file: k, client-cert-auth: true, trusted-ca-file: ca,
                                      client-cert-file: cc, client-key-file: ck, cert-allowed-hostname: h}
        """
        tls = config("--config-file=f.yml", files={"f.yml": text.encode()}).peer_tls
        assert (tls.cert_file, tls.key_file, tls.client_cert_file, tls.client_key_file) == ("c", "k", "cc", "ck")
        assert (tls.trusted_ca_file, tls.client_cert_auth, tls.allowed_hostnames) == ("ca", True, ("h",))

    def test_peer_auto_tls_uses_certificate_in_data_directory(self) -> None:
        tls = config(*HTTPS, "--peer-auto-tls", "--data-dir=d").peer_tls
        assert tls.auto
        assert (tls.cert_file, tls.key_file) == ("d/fixtures/peer/cert.pem", "d/fixtures/peer/key.pem")
        assert (tls.client_cert_file, tls.client_key_file) == (tls.cert_file, tls.key_file)

    def test_explicit_peer_certificate_overrides_peer_auto_tls(self) -> None:
        arguments = (*HTTPS, *FILES, "--peer-auto-tls")
        tls = config(*arguments).peer_tls
        assert (tls.cert_file, tls.auto) == ("c", False)
        assert "ignoring peer auto TLS since certs given" in warnings(*arguments)

    def test_peer_tls_files_with_http_url_log_warning(self) -> None:
        """S35."""
        assert warnings(*FILES)[-1].endswith("it is served without TLS")

    @pytest.mark.parametrize("scheme", ["https", "unixs"])
    def test_tls_peer_listener_requires_cert_and_key(self, scheme: str) -> None:
        """S34."""
        text = "cannot listen on TLS for 127.0.0.1:1: KeyFile and CertFile are not presented"
        assert error(f"--listen-peer-urls={scheme}://127.0.0.1:1") == ("discovery failed", text)

    @pytest.mark.parametrize(
        ("arguments", "text"),
        [
            (("--peer-cert-file=c",), "KeyFile and CertFile must both be present[key: , cert: c]"),
            (("--peer-key-file=k",), "KeyFile and CertFile must both be present[key: k, cert: ]"),
            (
                ("--peer-client-cert-file=c",),
                "ClientKeyFile and ClientCertFile must both be present or both absent: key: , cert: c]",
            ),
            (
                ("--peer-cert-allowed-cn=b,a", "--peer-cert-allowed-hostname=h"),
                'AllowedCNs and AllowedHostnames are mutually exclusive (cns=["a" "b"], hostnames=["h"])',
            ),
        ],
    )
    def test_incomplete_or_conflicting_peer_tls_flags_are_rejected(self, arguments: tuple[str, ...], text: str) -> None:
        assert error(*HTTPS, *arguments) == ("discovery failed", text)

    def test_peer_mtls_beside_a_plain_listener_logs_warning(self) -> None:
        assert warnings(*FILES, "--peer-trusted-ca-file=ca")[-1].endswith("it accepts any client")

    def test_only_a_ca_file_makes_peers_present_certificates(self) -> None:
        assert not requires_certificates(config(*HTTPS, "--peer-auto-tls").peer_tls)
        assert requires_certificates(config(*HTTPS, *FILES, "--peer-trusted-ca-file=ca").peer_tls)


def test_raft_log_election_and_membership_flags_set_config() -> None:
    read = config(
        "--snapshot-count=1",
        "--snapshot-catchup-entries=2",
        "--max-wals=3",
        "--wal-dir=w",
        "--heartbeat-interval=7",
        "--election-timeout=80",
        "--initial-election-tick-advance=false",
        "--pre-vote=false",
        "--strict-reconfig-check=false",
        "--max-learners=5",
        "--force-new-cluster",
    )
    assert (read.snapshot_count, read.snapshot_catchup_entries, read.max_wals) == (1, 2, 3)
    assert read.wal_path == "w"
    assert (read.heartbeat_interval_s, read.election_timeout_s) == (0.007, 0.08)
    assert (read.initial_election_tick_advance, read.pre_vote, read.strict_reconfig_check) == (False, False, False)
    assert (read.max_learners, read.force_new_cluster) == (5, True)
    bare = config()
    assert (bare.initial_election_tick_advance, bare.pre_vote, bare.strict_reconfig_check) == (True, True, True)
    assert (bare.max_learners, bare.force_new_cluster) == (1, False)


WILDCARD_LISTENERS = (
    "--listen-peer-urls=http://0.0.0.0:1",
    "--listen-client-urls=https://0.0.0.0:2",
    "--advertise-client-urls=",
)
CERTIFICATE = ("--cert-file=c", "--key-file=k")


class TestDefaultHost:
    """A member that listens on 0.0.0.0 and advertises nothing advertises the machine's address."""

    def test_wildcard_listener_advertises_default_host_for_peers_and_clients(self) -> None:
        settings = config("--name=a", *WILDCARD_LISTENERS, *CERTIFICATE)
        assert settings.initial_advertise_peer_urls == (Url("http", f"{DEFAULT_HOST}:1"),)
        assert settings.initial_cluster == (("a", settings.initial_advertise_peer_urls),)
        assert settings.advertise_client_urls == (Url("https", f"{DEFAULT_HOST}:2"),)

    @pytest.mark.parametrize(
        "arguments",
        [
            (),
            ("--listen-peer-urls=http://127.0.0.1:1",),
            ("--listen-peer-urls=http://[::]:1",),
            ("--listen-peer-urls=unix://0.0.0.0:1",),
            ("--listen-peer-urls=http://0.0.0.0:1", "--initial-cluster=default=http://localhost:2380"),
        ],
    )
    def test_localhost_stays_advertised_without_ipv4_wildcard_or_with_explicit_cluster(
        self, arguments: tuple[str, ...]
    ) -> None:
        assert config(*arguments).initial_advertise_peer_urls == (Url("http", "localhost:2380"),)

    def test_explicit_advertise_url_overrides_default_host(self) -> None:
        settings = config("--listen-peer-urls=http://0.0.0.0:1", "--initial-advertise-peer-urls=http://127.0.0.1:1")
        assert settings.initial_advertise_peer_urls == (Url("http", "127.0.0.1:1"),)

    def test_default_host_also_applies_to_config_file(self) -> None:
        text = b"listen-client-urls: http://0.0.0.0:2379\nadvertise-client-urls: http://localhost:2379\n"
        assert config("--config-file=f", files={"f": text}).advertise_client_urls == (
            Url("http", f"{DEFAULT_HOST}:2379"),
        )

    def test_failed_default_host_detection_logs_and_keeps_localhost(self) -> None:
        def failing_detection() -> str:
            raise OSError(101, "could not find default route")

        result = parse(["kvorum", "--listen-peer-urls=http://0.0.0.0:1"], {}, str.encode, failing_detection)
        assert isinstance(result, Start)
        assert result.config.initial_advertise_peer_urls == (Url("http", "localhost:2380"),)
        assert (result.log_records[0].msg, result.log_records[0].fields) == (
            "failed to detect default host",
            {"error": "could not find default route"},
        )


def test_initial_cluster_groups_and_sorts_urls_by_member_name() -> None:
    """CL-3, CL-5, CL-11: a name given twice is one member with two URLs."""
    read = config("--initial-cluster=b=http://b:1,a=https://a:2,b=http://b:0")
    assert read == config("--initial-cluster=b=http://b:1, a=https://a:2,,b=http://b:0,")
    assert [(name, [str(url) for url in urls]) for name, urls in read.initial_cluster] == [
        ("a", ["https://a:2"]),
        ("b", ["http://b:0", "http://b:1"]),
    ]
