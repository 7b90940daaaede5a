"""Builds the member's validated Config from parsed flag values."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from typing import Final, cast

from kvorum.base.durations import DIAL_PING_INTERVAL_MIN_S, PING_INTERVAL_MIN_S, parse_duration_ns, seconds_or_infinity
from kvorum.base.net.ciphers import min_tls_version, openssl_ciphers
from kvorum.base.net.origins import read_hosts, read_origins
from kvorum.base.net.urls import Url, ip_text, parse_urls, quote
from kvorum.base.protocol.cluster_settings import DEFAULT_QUOTA_BYTES
from kvorum.base.runtime.exit import StartFailed
from kvorum.base.telemetry.log import LEVELS, LogFormat, LogSettings
from kvorum.base.times import parse_period_ns
from kvorum.base.wire.http2.frames import UNLIMITED_STREAMS
from kvorum.node.config import (
    AutoCompaction,
    ClusterState,
    CompactionMode,
    Config,
    Discovery,
    Join,
    ListenerTls,
    MetricsDetail,
    PeerSecret,
    PeerTls,
    ProxyMode,
    TlsVersion,
    Tracing,
)
from kvorum.node.flags import checks
from kvorum.node.flags.auth_token import read_auth_token, read_bcrypt_cost
from kvorum.node.flags.checks import CheckFailed
from kvorum.node.flags.gates import GATES, SET_MEMBER_LOCAL_ADDRESS
from kvorum.node.flags.join import listed_peer_urls, peer_secret_of, with_secret_files
from kvorum.node.flags.log_rotation import read_rotation, unknown_settings
from kvorum.node.flags.protections import CLIENT, PEER, check_protections
from kvorum.node.flags.startup_log import DeferredLog, info, warning
from kvorum.node.flags.table import SETTINGS, Support
from kvorum.node.flags.v2 import check_v2, v2_discovery, v2_proxy, v2_warnings
from kvorum.node.flags.values import READERS, parse_int
from kvorum.node.initial_cluster import parse_initial_cluster
from kvorum.server.audit.settings import AuditSettings

SUGGESTED_QUOTA_MAX_BYTES: Final = 8 * 1024**3
FRONT_WORKERS_MAX: Final = 64
PROGRESS_INTERVAL_MIN_S: Final = 0.1
LEARNERS_MAX: Final = 2**31 - 1
"""The largest value that a log entry can encode."""
WITHOUT_TLS_WARNING: Final = "key and cert files are given but the URL is http or unix; it is served without TLS"
WITHOUT_CERTIFICATES_WARNING: Final = (
    "client certificates are required but the URL is http or unix; it accepts any client"
)
_HOUR_NS: Final = 3_600_000_000_000
_NS_PER_S: Final = 1_000_000_000


class FlagValues:
    def __init__(self, explicit: Mapping[str, object]) -> None:
        self.explicit = explicit

    def _get(self, name: str) -> object:
        if self.explicit.get(name, ()) != ():  # an empty list means the default
            return self.explicit[name]
        flag = SETTINGS[name]
        return READERS[flag.kind](flag.default)

    def text(self, name: str) -> str:
        value = self._get(name)
        assert isinstance(value, str), name
        return value

    def number(self, name: str) -> int:
        """An integer, or a duration in nanoseconds."""
        value = self._get(name)
        assert isinstance(value, int), name
        return value

    def duration_s(self, name: str) -> float:
        return self.number(name) / _NS_PER_S

    def positive(self, name: str) -> int:
        """An integer; zero and negative values mean the default."""
        number = self.number(name)
        return number if number > 0 else cast(int, READERS[SETTINGS[name].kind](SETTINGS[name].default))

    def positive_s(self, name: str) -> float:
        return self.positive(name) / _NS_PER_S

    def switch(self, name: str) -> bool:
        value = self._get(name)
        assert isinstance(value, bool), name
        return value

    def urls(self, name: str) -> tuple[Url, ...]:
        value = self._get(name)
        assert isinstance(value, tuple), name
        return value

    def texts(self, name: str) -> tuple[str, ...]:
        value = self._get(name)
        assert isinstance(value, tuple), name
        return value

    def gates(self) -> dict[str, bool]:
        value = self._get("feature-gates")
        assert isinstance(value, dict)
        return value


def build_log_settings(values: FlagValues) -> LogSettings:
    """Builds only the logging settings. Raises CheckFailed."""
    outputs, level, log_format = values.texts("log-outputs"), values.text("log-level"), values.text("log-format")
    checks.check_logging(values.text("logger"), outputs, level, log_format)
    audit_path, rotates = values.text("audit-log-path"), values.switch("enable-log-rotation")
    rotated = (*outputs, audit_path) if audit_path else outputs
    rotation = read_rotation(values.text("log-rotation-config-json"), rotated) if rotates else None
    return LogSettings(LEVELS[level.lower()], LogFormat(log_format or LogFormat.JSON), outputs, rotation)


def build_config(
    values: FlagValues, log: LogSettings, detect_host: Callable[[], str]
) -> tuple[Config, list[DeferredLog]]:
    """Validates the settings in etcd's order; returns the Config and the messages to log.

    `detect_host` returns the machine's address or raises OSError; it is called only if that address is advertised.
    Raises CheckFailed and StartFailed.
    """
    name = values.text("name")
    data_dir = values.text("data-dir") or f"{name}.kvorum"
    peer_secret = peer_secret_of(values.explicit)
    values = FlagValues(with_secret_files(values.explicit, data_dir))
    flags = values.explicit
    peers, clients = values.urls("listen-peer-urls"), values.urls("listen-client-urls")
    http_only, metrics = values.urls("listen-client-http-urls"), values.urls("listen-metrics-urls")
    for urls in (peers, clients, http_only, metrics):
        checks.check_bind_urls(urls)
    advertise_peers = values.urls("initial-advertise-peer-urls")
    advertise_clients = values.urls("advertise-client-urls")
    checks.check_host_urls("initial-advertise-peer-urls", advertise_peers)
    checks.check_host_urls("advertise-client-urls", advertise_clients)
    _check_cluster_flags(values)
    tracing = _build_tracing(values)
    _check_process_flags(values)

    compaction_mode = CompactionMode(values.text("auto-compaction-mode"))
    retention = _parse_auto_compaction(compaction_mode, values.text("auto-compaction-retention"))
    ciphers = _read_ciphers(values)
    cert_file, key_file = values.text("cert-file"), values.text("key-file")
    auto_tls = values.switch("auto-tls") and not (cert_file or key_file)
    has_certificate = auto_tls or bool(cert_file and key_file)
    peer_tls = _build_peer_tls(values, data_dir, ciphers)
    checks.check_peer_listeners(peers, peer_tls)
    checks.check_client_listeners(clients, http_only, metrics, has_certificate)
    if auto_tls:
        cert_file, key_file = f"{data_dir}/fixtures/client/cert.pem", f"{data_dir}/fixtures/client/key.pem"
    secure = any(url.is_secure for url in (*clients, *http_only, *metrics))
    _check_client_authentication(values, clients, is_secure=secure)
    check_protections(values)
    client_tls = _build_client_tls(values, cert_file, key_file, ciphers)
    gates = values.gates()
    initial_cluster = values.text("initial-cluster")
    discovery_srv = values.text("discovery-srv")
    discovery = _build_discovery(values)
    is_discovered = any((discovery_srv, discovery is not None, values.text("discovery"), flags.get("join")))
    cluster = parse_initial_cluster(initial_cluster) if initial_cluster else {}
    log_records: list[DeferredLog] = []
    if cluster.get(name) != advertise_peers:
        advertise_peers = _advertised_urls(
            "initial-advertise-peer-urls", advertise_peers, peers, detect_host, log_records
        )
    if gates[SET_MEMBER_LOCAL_ADDRESS]:
        peer_tls = replace(peer_tls, local_host=_local_host(advertise_peers, log_records))
    advertise_clients = _advertised_urls("advertise-client-urls", advertise_clients, clients, detect_host, log_records)
    quota = values.number("quota-backend-bytes")
    config = Config(
        name=name,
        data_dir=data_dir,
        wal_dir=values.text("wal-dir"),
        front_workers=values.number("front-workers"),
        zeromq_only=values.text("link-transport") == "zeromq",
        listen_client_urls=clients,
        listen_client_http_urls=http_only,
        listen_metrics_urls=metrics,
        listen_peer_urls=peers,
        advertise_client_urls=advertise_clients,
        initial_advertise_peer_urls=advertise_peers,
        initial_cluster=() if is_discovered else tuple((cluster or {name: advertise_peers}).items()),
        discovery_srv=discovery_srv,
        discovery_srv_name=values.text("discovery-srv-name"),
        discovery=discovery,
        v2_discovery=v2_discovery(values),
        initial_cluster_token=values.text("initial-cluster-token"),
        initial_cluster_state=ClusterState(values.text("initial-cluster-state")),
        force_new_cluster=values.switch("force-new-cluster"),
        started_with_force=values.switch("force-new-cluster"),
        forced_revision_bump=checks.read_revision_bump(values.text("force-new-cluster-bump-revision")),
        strict_reconfig_check=values.switch("strict-reconfig-check"),
        max_learners=min(max(values.number("max-learners"), 0), LEARNERS_MAX),
        heartbeat_interval_s=values.number("heartbeat-interval") / 1000,
        election_timeout_s=values.number("election-timeout") / 1000,
        initial_election_tick_advance=values.switch("initial-election-tick-advance"),
        pre_vote=values.switch("pre-vote"),
        snapshot_count=values.positive("snapshot-count"),
        snapshot_catchup_entries=values.positive("snapshot-catchup-entries"),
        max_wals=values.number("max-wals"),
        unsafe_no_fsync=values.switch("unsafe-no-fsync"),
        quota_backend_bytes=_quota_bytes(quota),
        has_quota_flag=quota != 0,
        max_txn_ops=values.number("max-txn-ops"),
        max_request_bytes=values.number("max-request-bytes"),
        max_concurrent_streams=values.number("max-concurrent-streams") or UNLIMITED_STREAMS,
        grpc_keepalive_min_time_s=values.duration_s("grpc-keepalive-min-time"),
        grpc_keepalive_interval_s=seconds_or_infinity(values.number("grpc-keepalive-interval"), PING_INTERVAL_MIN_S),
        grpc_keepalive_timeout_s=seconds_or_infinity(values.number("grpc-keepalive-timeout")),
        socket_reuse_port=values.switch("socket-reuse-port"),
        client_tls=client_tls if secure else None,
        peer_tls=peer_tls,
        auto_tls=auto_tls,
        self_signed_cert_validity_years=values.number("self-signed-cert-validity"),
        cors=_read_list(read_origins, values.texts("cors")),
        host_whitelist=_read_list(read_hosts, values.texts("host-whitelist")),
        enable_grpc_gateway=values.switch("enable-grpc-gateway"),
        enable_console=values.switch("enable-console"),
        enable_pprof=values.switch("enable-pprof"),
        enable_v2=values.switch("enable-v2"),
        allow_v2_without_auth=values.switch("allow-v2-without-auth"),
        v2_proxy=v2_proxy(values, client_tls, peer_tls, auto_tls),
        auth_tokens=read_auth_token(values.text("auth-token"), values.number("auth-token-ttl"), log_records),
        bcrypt_cost=read_bcrypt_cost(values.number("bcrypt-cost"), log_records),
        auto_compaction=retention,
        has_retention_flag=_has_retention_flag(values),
        initial_retention_s=_initial_retention_s(values.text("initial-retention")),
        compaction_batch_limit=values.positive("compaction-batch-limit"),
        compaction_sleep_interval_s=values.positive_s("compaction-sleep-interval"),
        watch_progress_notify_interval_s=max(
            values.positive_s("watch-progress-notify-interval"), PROGRESS_INTERVAL_MIN_S
        ),
        corrupt_check_time_s=max(values.duration_s("corrupt-check-time"), 0.0),
        compact_hash_check_time_s=values.duration_s("compact-hash-check-time"),
        warning_apply_duration_s=values.duration_s("warning-apply-duration"),
        warning_unary_request_duration_s=values.positive_s("warning-unary-request-duration"),
        metrics=MetricsDetail.EXTENSIVE if values.text("metrics") == "extensive" else MetricsDetail.BASIC,
        tracing=tracing,
        feature_gates=frozenset(name for name, on in gates.items() if on),
        log=log,
        audit=_build_audit(values, log),
        join=_build_join(values, advertise_peers, peer_secret),
        enable_auth=values.switch("enable-auth"),
    )
    config = _with_memory_limit(config, values.text("memory-limit"))
    return config, log_records + _config_warnings(values, config, cert_file or key_file)


def _read_ciphers(values: FlagValues) -> tuple[str, ...]:
    try:
        return openssl_ciphers(values.texts("cipher-suites"))
    except ValueError as error:
        raise StartFailed(str(error)) from None


def _min_tls_version(values: FlagValues) -> TlsVersion:
    versions = values.text("tls-min-version"), values.text("tls-max-version")
    try:
        return TlsVersion(min_tls_version(values.texts("cipher-suites"), *versions))
    except ValueError as error:
        raise CheckFailed(str(error)) from None


def _read_list(read: Callable[[Iterable[str]], frozenset[str]], entries: Iterable[str]) -> frozenset[str]:
    try:
        return read(entries)
    except ValueError as error:
        raise CheckFailed(str(error)) from None


def _has_retention_flag(values: FlagValues) -> bool:
    """Returns whether the member's own retention overrides the cluster's."""
    return bool(values.explicit.get("auto-compaction-retention")) and not values.switch("prefer-cluster-retention")


def _build_audit(values: FlagValues, log: LogSettings) -> AuditSettings | None:
    path = values.text("audit-log-path")
    return AuditSettings(path, values.switch("audit-log-reads"), log.rotation) if path else None


def _with_memory_limit(config: Config, text: str) -> Config:
    try:
        return replace(config, memory_limit_bytes=config.memory_plan.parse_limit(text))
    except ValueError as error:
        raise CheckFailed(str(error)) from None


def _check_cluster_flags(values: FlagValues) -> None:
    """Validates the flags for the bootstrap, timing, compaction, feature gates and TLS versions."""
    checks.check_bootstrap(values.explicit)
    check_v2(values)
    checks.check_timing(values.number("heartbeat-interval"), values.number("election-timeout"))
    checks.check_advertised(values.explicit)
    mode = values.text("auto-compaction-mode")
    if not mode:
        raise CheckFailed("undefined auto-compaction-mode")
    if mode not in tuple(CompactionMode):
        raise CheckFailed(f"unknown auto-compaction-mode {quote(mode)}")
    state = values.text("initial-cluster-state")
    if state not in tuple(ClusterState):
        raise CheckFailed(f"unexpected clusterState {quote(state)}")
    checks.check_gates(values.gates())
    checks.check_positive_duration("compact-hash-check-time", values.number("compact-hash-check-time"))
    checks.check_tls_versions(
        values.text("tls-min-version"), values.text("tls-max-version"), values.texts("cipher-suites")
    )


def _check_process_flags(values: FlagValues) -> None:
    if (transport := values.text("link-transport")) not in SETTINGS["link-transport"].choices:
        raise CheckFailed(f"--link-transport must be auto or zeromq (set to {quote(transport)})")
    if not 1 <= values.number("front-workers") <= FRONT_WORKERS_MAX:
        raise CheckFailed(f"--front-workers must be 1 to {FRONT_WORKERS_MAX} (set to {values.number('front-workers')})")


def _check_client_authentication(values: FlagValues, clients: tuple[Url, ...], *, is_secure: bool) -> None:
    """`is_secure` means that some listener for clients or metrics uses TLS."""
    if is_secure:
        checks.check_client_files(values.text("client-cert-file"), values.text("client-key-file"))
        checks.check_allowed_names(values.texts("client-cert-allowed-cn"), values.texts("client-cert-allowed-hostname"))
    has_mtls = values.switch("client-cert-auth") and any(url.is_secure for url in clients)
    if values.switch("enable-auth") and not has_mtls:
        raise CheckFailed("--enable-auth requires --cluster-secret, or --client-cert-auth and an https client URL")


def _build_client_tls(values: FlagValues, cert_file: str, key_file: str, ciphers: tuple[str, ...]) -> ListenerTls:
    max_version = values.text("tls-max-version")
    return ListenerTls(
        cert_file=cert_file,
        key_file=key_file,
        trusted_ca_file=values.text("trusted-ca-file"),
        crl_file=values.text("client-crl-file"),
        client_cert_auth=values.switch("client-cert-auth"),
        allowed_cns=values.texts("client-cert-allowed-cn"),
        allowed_hostnames=values.texts("client-cert-allowed-hostname"),
        min_version=_min_tls_version(values),
        max_version=TlsVersion(max_version) if max_version else None,
        cipher_suites=ciphers,
    )


def _quota_bytes(flag: int) -> int | None:
    """The quota that --quota-backend-bytes selects. A negative value disables it, and 0 is the default."""
    return None if flag < 0 else flag or DEFAULT_QUOTA_BYTES


def _advertised_urls(
    flag: str,
    advertised: tuple[Url, ...],
    listen: tuple[Url, ...],
    detect_host: Callable[[], str],
    log_records: list[DeferredLog],
) -> tuple[Url, ...]:
    """The URLs to advertise. With a wildcard listener, the default (localhost) is replaced by this machine's address so
    that other hosts can connect."""
    if advertised != parse_urls(SETTINGS[flag].default) or listen[0].is_unix or listen[0].address[0] != "0.0.0.0":
        return advertised
    try:
        host = detect_host()
    except OSError as error:
        log_records.append(warning("failed to detect default host", error=error.strerror or str(error)))
        return advertised
    log_records.append(info("detected default host for advertise", flag="--" + flag, host=host))
    return (listen[0]._replace(host=f"{host}:{listen[0].address[1]}"),)


def _local_host(advertised: tuple[Url, ...], log_records: list[DeferredLog]) -> str:
    """The first advertised address that other machines can use; "" if there is none."""
    for url in advertised:
        host = None if url.is_unix else ip_text(url.address[0])
        if host is not None and not host.startswith("127.") and host not in ("0.0.0.0", "::", "::1"):
            log_records.append(info("setting member local address", local_addr=host))
            return host
    urls = list(map(str, advertised))
    msg = "unable to set a member local address due to lack of suitable local addresses"
    log_records.append(warning(msg, advertise_peer_urls=urls))
    return ""


def _build_peer_tls(values: FlagValues, data_dir: str, ciphers: tuple[str, ...]) -> PeerTls:
    """Raises StartFailed for inconsistent settings."""
    cert_file, key_file = values.text("peer-cert-file"), values.text("peer-key-file")
    client_cert_file, client_key_file = values.text("peer-client-cert-file"), values.text("peer-client-key-file")
    cns, hostnames = values.texts("peer-cert-allowed-cn"), values.texts("peer-cert-allowed-hostname")
    checks.check_peer_files((cert_file, key_file), (client_cert_file, client_key_file))
    checks.check_allowed_names(cns, hostnames)
    auto = values.switch("peer-auto-tls") and not cert_file
    if auto:
        cert_file, key_file = f"{data_dir}/fixtures/peer/cert.pem", f"{data_dir}/fixtures/peer/key.pem"
    max_version = values.text("tls-max-version")
    return PeerTls(
        cert_file=cert_file,
        key_file=key_file,
        client_cert_file=client_cert_file or cert_file,
        client_key_file=client_key_file or key_file,
        trusted_ca_file=values.text("peer-trusted-ca-file"),
        crl_file=values.text("peer-crl-file"),
        client_cert_auth=values.switch("peer-client-cert-auth"),
        allowed_cns=cns,
        allowed_hostnames=hostnames,
        skip_client_san_verification=values.switch("peer-skip-client-san-verification"),
        auto=auto,
        min_version=_min_tls_version(values),
        max_version=TlsVersion(max_version) if max_version else None,
        cipher_suites=ciphers,
    )


def _build_discovery(values: FlagValues) -> Discovery | None:
    """Raises CheckFailed."""
    endpoints = values.texts("discovery-endpoints")
    if not endpoints:
        return None
    user, password = values.text("discovery-user"), values.text("discovery-password")
    if not password:
        user, _, password = user.partition(":")
    cert_file, key_file = values.text("discovery-cert"), values.text("discovery-key")
    checks.check_discovery(endpoints, (cert_file, key_file), (user, password))
    ping_s = values.duration_s("discovery-keepalive-time")
    return Discovery(
        token=values.text("discovery-token"),
        endpoints=endpoints,
        dial_timeout_s=values.positive_s("discovery-dial-timeout"),
        request_timeout_s=values.positive_s("discovery-request-timeout"),
        keepalive_time_s=max(ping_s, DIAL_PING_INTERVAL_MIN_S) if ping_s > 0 else None,
        keepalive_timeout_s=values.positive_s("discovery-keepalive-timeout"),
        insecure_transport=values.switch("discovery-insecure-transport"),
        insecure_skip_tls_verify=values.switch("discovery-insecure-skip-tls-verify"),
        cert_file=cert_file,
        key_file=key_file,
        ca_file=values.text("discovery-cacert"),
        user=user,
        password=password,
    )


def _build_join(values: FlagValues, advertised: tuple[Url, ...], peer_secret: PeerSecret | None) -> Join | None:
    """Raises CheckFailed."""
    if not values.explicit.get("join"):
        return None
    peer_urls = listed_peer_urls(values.texts("join"), advertised[0].is_secure)
    hosts = tuple(filter(None, map(str.strip, values.texts("certificate-hosts"))))
    interval_s = max(values.duration_s("repair-interval"), 0.0)
    return Join(
        peer_urls,
        values.text("cluster-secret"),
        interval_s,
        hosts,
        values.text("restore-allowed-cn"),
        peer_secret=peer_secret,
    )


def _build_tracing(values: FlagValues) -> Tracing | None:
    """Raises CheckFailed."""
    if not values.switch("enable-distributed-tracing"):
        return None
    rate = values.number("distributed-tracing-sampling-rate")
    checks.check_sampling_rate(rate)
    return Tracing(
        address=values.text("distributed-tracing-address"),
        service_name=values.text("distributed-tracing-service-name"),
        instance_id=values.text("distributed-tracing-instance-id"),
        sampling_rate=rate,
    )


def _parse_auto_compaction(mode: CompactionMode, text: str) -> AutoCompaction:
    """Parses the retention (C12-C14): a bare number is hours or revisions, anything else a duration, such as 7d.

    As in etcd, revision mode treats a duration's nanoseconds as revisions.
    """
    try:
        count = 0 if not text else parse_int(text) if text.isascii() and text.lstrip("+-").isdigit() else -1
    except ValueError:
        count = -1
    if count < 0:
        try:
            is_period = mode is CompactionMode.PERIODIC and not text.startswith("-")
            count = parse_period_ns(text) if is_period else parse_duration_ns(text)
        except ValueError:
            raise StartFailed(f"error parsing CompactionRetention: time: invalid duration {quote(text)}") from None
    elif mode is CompactionMode.PERIODIC:
        count *= _HOUR_NS
    if mode is CompactionMode.PERIODIC:
        return AutoCompaction(mode, count / _NS_PER_S, 0)
    return AutoCompaction(mode, 0.0, count)


def _initial_retention_s(text: str) -> int:
    try:
        return -(-parse_period_ns(text) // 10**9) if text else 0
    except ValueError:
        raise CheckFailed(f"--initial-retention must be a period such as 8h or 7d (set to {quote(text)})") from None


def _config_warnings(values: FlagValues, config: Config, tls_file: str) -> list[DeferredLog]:
    log_records = _ignored_setting_warnings(values, config)
    if config.name == "default" and config.v2_proxy.mode is ProxyMode.OFF:
        msg = (
            "it isn't recommended to use default name, please set a value for --name. "
            "Members of one cluster need different names"
        )
        log_records.append(warning(msg))
    if not values.text("data-dir"):
        log_records.append(warning("'data-dir' was empty; using default", data_dir=config.data_dir))
    quota = config.quota_backend_bytes
    if quota is not None and quota > SUGGESTED_QUOTA_MAX_BYTES:
        fields = {"quota_size_bytes": quota, "suggested_max_bytes": SUGGESTED_QUOTA_MAX_BYTES}
        log_records.append(warning("quota exceeds the recommended maximum", **fields))
    detail = values.text("metrics")
    if detail not in ("", *MetricsDetail):
        log_records.append(warning("unknown --metrics value; using basic", metrics=detail))
    log_records += _auto_tls_warnings(values, config)
    log_records += _plaintext_warnings(values, config, tls_file)
    return log_records


def _ignored_setting_warnings(values: FlagValues, config: Config) -> list[DeferredLog]:
    log_records = [
        warning("flag has no effect in kvorum and is ignored", flag="--" + name)
        for name in values.explicit
        if SETTINGS[name].support is Support.NO_EFFECT
    ]
    log_records += [
        warning("flag has no effect unless another flag is set", flag="--" + name, other="--" + required_flag)
        for name, required_flag in checks.ineffective_flags(values.explicit).items()
    ]
    log_records += v2_warnings(values)
    if config.log.rotation is not None:
        unknown = unknown_settings(values.text("log-rotation-config-json"))
        log_records += [warning("unknown log rotation setting is ignored", setting=name) for name in unknown]
    gates = values.gates()
    ignored_gates = [name for name, gate in GATES.items() if gate.is_ignored and gates[name] != gate.default]
    log_records += [warning("feature gate has no effect in kvorum and is ignored", gate=name) for name in ignored_gates]
    return log_records


def _auto_tls_warnings(values: FlagValues, config: Config) -> list[DeferredLog]:
    log_records = []
    if values.switch("auto-tls") and not config.auto_tls:
        log_records.append(warning("ignoring client auto TLS since certs given"))
    peer_tls = config.peer_tls
    if values.switch("peer-auto-tls") and not peer_tls.auto:
        log_records.append(warning("ignoring peer auto TLS since certs given"))
    return log_records


def _plaintext_warnings(values: FlagValues, config: Config, tls_file: str) -> list[DeferredLog]:
    """Warns of each listener without TLS for which TLS settings were given."""
    log_records = []
    clients = (*config.listen_client_urls, *config.listen_client_http_urls)
    for field, urls, file, port in (
        ("client_url", clients, tls_file, CLIENT),
        ("peer_url", config.listen_peer_urls, config.peer_tls.cert_file, PEER),
    ):
        requires_certificate = any(map(values.explicit.get, port.verification))
        for url in urls:
            if file and not url.is_secure:
                log_records.append(warning(WITHOUT_TLS_WARNING, **{field: str(url)}))
            if requires_certificate and not url.is_secure:
                log_records.append(warning(WITHOUT_CERTIFICATES_WARNING, **{field: str(url)}))
    return log_records
