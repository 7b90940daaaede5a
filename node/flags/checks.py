"""Validation of a member's settings, with etcd's order and error messages (S16-S36)."""

from collections.abc import Mapping, Sequence
from typing import Final, Never

from kvorum.base.durations import format_duration
from kvorum.base.net.urls import Url, is_ip, quote
from kvorum.base.protocol.bumps import MAX_BUMP
from kvorum.base.runtime.exit import StartFailed
from kvorum.base.telemetry.log import DEFAULT, LEVELS
from kvorum.base.upstream.endpoints import parse_endpoint
from kvorum.node.config import PeerTls
from kvorum.node.flags.gates import LEASE_CHECKPOINT, LEASE_CHECKPOINT_PERSIST
from kvorum.node.flags.table import SETTINGS
from kvorum.node.flags.values import READERS
from kvorum.node.peer_urls import format_quoted_list

ELECTION_TIMEOUT_MAX_MS: Final = 50_000
SAMPLING_RATE_MAX: Final = 1_000_000


class CheckFailed(Exception):
    """Invalid settings: logged as `failed to verify flags`, with exit code 1 (S16)."""


def _fail(text: str) -> Never:
    raise CheckFailed(text)


def check_logging(logger: str, outputs: Sequence[str], level: str, log_format: str) -> None:
    """Logging flags are checked first, because other failures need the logger."""
    if logger != "zap":
        _fail(f"unknown logger option {quote(logger)}")
    if len(outputs) > 1 and DEFAULT in outputs:
        _fail(f"multi logoutput for {quote(DEFAULT)} is not supported yet")
    if level.lower() not in LEVELS:
        _fail(f"unrecognized level: {quote(level)}")
    if log_format not in ("", "json", "console"):
        _fail(f"unknown log format: {quote(log_format)}, supported values json, console")


def check_bind_urls(urls: Sequence[Url]) -> None:
    """Listen URLs need an IP address or localhost (S21)."""
    for url in urls:
        if not url.is_unix and url.address[0] != "localhost" and not is_ip(url.address[0]):
            _fail(f"expected IP in URL for binding ({url})")


def check_host_urls(flag: str, urls: Sequence[Url]) -> None:
    for url in urls:
        if not url.is_unix and not url.address[0]:
            text = quote(",".join(map(str, urls)))
            _fail(f'--{flag} {text} must be "host:port" (unexpected empty host ({url}))')


def read_revision_bump(text: str) -> int | None:
    """Returns the amount of --force-new-cluster-bump-revision, or None for the clock."""
    if text == "clock":
        return None
    if not (text.isascii() and text.isdecimal() and int(text) < MAX_BUMP):
        _fail(f'--force-new-cluster-bump-revision must be "clock", or a number below {MAX_BUMP}')
    return int(text)


def check_bootstrap(flags: Mapping[str, object]) -> None:
    """At most one bootstrap method may be set (S23, S27)."""
    methods = [name for name in ("initial-cluster", "discovery-endpoints", "discovery-srv") if flags.get(name)]
    if methods and flags.get("discovery"):
        _fail(f'multiple discovery or bootstrap flags are set. Choose one of "discovery" or "{methods[0]}"')
    if len(methods) > 1:
        _fail(
            "multiple discovery or bootstrap flags are set. "
            'Choose one of "initial-cluster", "discovery-endpoints" or "discovery-srv"'
        )
    endpoints, token = flags.get("discovery-endpoints"), flags.get("discovery-token")
    if endpoints and isinstance(endpoints, tuple) and "" in endpoints:
        _fail("--discovery-endpoints must not contain empty endpoints")
    if bool(endpoints) != bool(token):
        _fail("both --discovery-token and --discovery-endpoints must be set")


def check_discovery(endpoints: Sequence[str], files: tuple[str, str], user: tuple[str, str]) -> None:
    for endpoint in endpoints:
        try:
            parse_endpoint(endpoint)
        except ValueError as error:
            _fail(f"--discovery-endpoints: {error}")
    if bool(files[0]) != bool(files[1]):
        _fail("--discovery-cert and --discovery-key must be set together")
    if bool(user[0]) != bool(user[1]):
        _fail("--discovery-user and --discovery-password must be set together")


def check_timing(heartbeat_ms: int, election_ms: int) -> None:
    """The election timeout must span several heartbeats and has an upper limit (S18, S19)."""
    if heartbeat_ms == 0:
        _fail("--heartbeat-interval must be >0 (set to 0ms)")
    if election_ms == 0:
        _fail("--election-timeout must be >0 (set to 0ms)")
    if 5 * heartbeat_ms > election_ms:
        _fail(
            f"--election-timeout[{election_ms}ms] should be at least as 5 times "
            f"as --heartbeat-interval[{heartbeat_ms}ms]"
        )
    if election_ms > ELECTION_TIMEOUT_MAX_MS:
        _fail(
            f"--election-timeout[{election_ms}ms] is too long, and should be set less than {ELECTION_TIMEOUT_MAX_MS}ms"
        )


def may_be_proxy(flags: Mapping[str, object]) -> bool:
    """Whether the flags ask for a v2 proxy, or allow one as the fallback of discovery."""
    falls_back = bool(flags.get("discovery")) and flags.get("discovery-fallback") == "proxy"
    return falls_back or flags.get("proxy", "off") != "off"


def check_advertised(flags: Mapping[str, object]) -> None:
    """--listen-client-urls requires --advertise-client-urls (S20), except for a proxy."""
    if "listen-client-urls" in flags and "advertise-client-urls" not in flags and not may_be_proxy(flags):
        _fail("--advertise-client-urls is required when --listen-client-urls is set explicitly")


def check_sampling_rate(rate: int) -> None:
    if rate < 0:
        _fail("distributed tracing configuration is not valid: (tracing sampling rate must be positive)")
    if rate > SAMPLING_RATE_MAX:
        _fail(
            f"distributed tracing configuration is not valid: "
            f"(tracing sampling rate must be less than {SAMPLING_RATE_MAX})"
        )


def check_gates(gates: Mapping[str, bool]) -> None:
    """Checks dependencies between feature gates (S28)."""
    if gates[LEASE_CHECKPOINT_PERSIST] and not gates[LEASE_CHECKPOINT]:
        _fail("enabling feature gate LeaseCheckpointPersist requires enabling feature gate LeaseCheckpoint")


def check_positive_duration(flag: str, duration_ns: int) -> None:
    """A zero interval would run the check continuously (S29)."""
    if duration_ns <= 0:
        _fail(f"--{flag} must be >0 (set to {format_duration(duration_ns)})")


def check_tls_versions(min_version: str, max_version: str, cipher_suites: Sequence[str]) -> None:
    """TLS versions must be valid and ordered; cipher suites require TLS 1.2 to be enabled (S30)."""
    for version in (min_version, max_version):
        if version not in ("", "TLS1.2", "TLS1.3"):
            _fail(f"unexpected TLS version {quote(version)}, must be one of: TLS1.2, TLS1.3")
    if max_version and min_version > max_version:
        _fail(f"min version ({min_version}) is greater than max version ({max_version})")
    if min_version == "TLS1.3" and cipher_suites:
        _fail("cipher suites cannot be configured when only TLS1.3 is enabled")


_REQUIRED_FLAGS: Final = {
    "address": "join",
    "repair-interval": "join",
    "restore-allowed-cn": "join",
    "certificate-hosts": "cluster-secret",
    "discovery-srv": "discovery-srv",
    "discovery-proxy": "discovery",
    "discovery-fallback": "discovery",
    "discovery-": "discovery-endpoints",
    "proxy-": "proxy",
    "client-cert-file": "proxy",
    "client-key-file": "proxy",
    "distributed-tracing-": "enable-distributed-tracing",
    "audit-log-reads": "audit-log-path",
    "force-new-cluster-": "force-new-cluster",
    "log-rotation-": "enable-log-rotation",
}
"""Name prefix -> the setting without which it has no effect. The first match wins."""

_ALSO_FOR_V2_DISCOVERY: Final = frozenset(
    f"discovery-{name}" for name in ("request-timeout", "insecure-skip-tls-verify", "cert", "key", "cacert")
)


def ineffective_flags(flags: Mapping[str, object]) -> dict[str, str]:
    """The non-default settings that have no effect, each with the setting that it lacks."""
    ineffective = {}
    for name, value in flags.items():
        needed = next((needed for prefix, needed in _REQUIRED_FLAGS.items() if name.startswith(prefix)), name)
        if name in _ALSO_FOR_V2_DISCOVERY and flags.get("discovery"):
            continue
        if name == "certificate-hosts" and flags.get("peer-secret"):
            continue
        if needed != name and not (may_be_proxy(flags) if needed == "proxy" else flags.get(needed)):
            flag = SETTINGS[name]
            if value != READERS[flag.kind](flag.default):
                ineffective[name] = needed
    return ineffective


def check_peer_files(files: tuple[str, str], client_files: tuple[str, str]) -> None:
    """Certificate and key must be set together. Raises StartFailed."""
    cert, key = files
    if bool(cert) != bool(key):
        raise StartFailed(f"KeyFile and CertFile must both be present[key: {key}, cert: {cert}]")
    check_client_files(*client_files)


def check_allowed_names(cns: Sequence[str], hostnames: Sequence[str]) -> None:
    """Allowed CNs and allowed host names are mutually exclusive. Raises StartFailed."""
    if cns and hostnames:
        details = f"cns={format_quoted_list(cns)}, hostnames={format_quoted_list(hostnames)}"
        raise StartFailed(f"AllowedCNs and AllowedHostnames are mutually exclusive ({details})")


def check_client_files(cert: str, key: str) -> None:
    """The client certificate and key must be set together. Raises StartFailed."""
    if bool(cert) != bool(key):
        raise StartFailed(
            f"ClientKeyFile and ClientCertFile must both be present or both absent: key: {key}, cert: {cert}]"
        )


def check_peer_listeners(peers: Sequence[Url], tls: PeerTls) -> None:
    """TLS peer URLs need a certificate (S34). Raises StartFailed."""
    for url in peers:
        if url.is_secure and not tls.cert_file:
            raise StartFailed(f"cannot listen on TLS for {url.host}: KeyFile and CertFile are not presented")


def check_client_listeners(
    clients: Sequence[Url], http_only: Sequence[Url], metrics: Sequence[Url], has_certificate: bool
) -> None:
    """Checks for conflicting URLs and for TLS URLs without a certificate (S34, S36). Raises StartFailed."""
    for url in http_only:
        if url in clients:
            raise StartFailed(
                f"cannot bind both --listen-client-urls and --listen-client-http-urls on the same url {url}"
            )
    for url in (*clients, *http_only):
        if url.is_secure and not has_certificate:
            raise StartFailed(
                f"TLS key/cert (--cert-file, --key-file) must be provided for client url {url} with HTTPS scheme"
            )
    for url in metrics:
        if url.is_secure and not has_certificate:
            raise StartFailed("client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url")
