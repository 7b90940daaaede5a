"""The proxy's configuration and its static validation (PX26)."""

from __future__ import annotations

import socket
from dataclasses import dataclass, field
from typing import Final

from kvorum.base.net.urls import Url, parse_url, split_host_port
from kvorum.base.runtime.exit import StartFailed
from kvorum.base.runtime.memory import MemoryPlan, proxy_plan
from kvorum.base.upstream.endpoints import Endpoint
from kvorum.server.audit.settings import AuditSettings

DEFAULT_ADDRESS: Final = "127.0.0.1:23790"


@dataclass(frozen=True, slots=True, kw_only=True)
class UpstreamTls:
    cert_file: str
    key_file: str
    ca_file: str
    skip_verify: bool
    is_credential: bool = False
    """Whether the certificate must be marked as a proxy's."""

    @property
    def is_enabled(self) -> bool:
        """Whether endpoints without a scheme use TLS."""
        return bool(self.cert_file or self.key_file or self.ca_file or self.skip_verify)


@dataclass(frozen=True, slots=True, kw_only=True)
class ListenTls:
    """TLS settings for client connections. `trusted_ca_file` requires client certificates from that CA."""

    cert_file: str
    key_file: str
    trusted_ca_file: str
    crl_file: str
    ciphers: tuple[str, ...]
    """OpenSSL's names, TLS 1.2."""
    min_version: str
    max_version: str
    tenant_ca_file: str = ""
    agent_ca_file: str = ""
    agent_name_prefix: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Keepalive:
    dial_time_s: float | None
    dial_timeout_s: float
    permit_without_stream: bool
    min_time_s: float
    interval_s: float
    timeout_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class ProxyConfig:
    """The settings of `grpc-proxy start`. Fields are named as the flags are, with units."""

    endpoints: tuple[Endpoint, ...]
    endpoints_auto_sync_interval_s: float
    discovery_srv: str
    discovery_srv_name: str
    insecure_discovery: bool
    listen_addr: str
    """`host:port`, or `unix://PATH`."""
    metrics_addr: Url | None
    advertise_client_url: str
    has_explicit_url: bool
    """Whether --advertise-client-url or --resolver-prefix is set."""
    keeps_bare_addresses: bool = False
    """Whether gRPC's member list adds no scheme, because etcd's flags choose its addresses. jetcd requires one."""
    resolver_prefix: str
    resolver_ttl_s: int
    namespace: str
    """Encode this and the other prefixes with `os.fsencode`, which restores non-UTF-8 bytes."""
    namespaces_file: str
    serve_keyspaces: bool
    operator_user: str
    operator_password: str = field(repr=False)
    data_dir: str
    upstream_tls: UpstreamTls
    listen_tls: ListenTls | None
    auto_tls: bool
    self_signed_cert_validity_years: int
    keepalive: Keepalive
    drain_period_s: float
    has_auto_drain: bool = False
    """With --drain-period=auto, `drain_period_s` is the maximum."""
    shed_after_s: float
    max_connection_age_s: float
    max_send_bytes: int
    max_recv_bytes: int
    max_concurrent_streams: int
    serializable_ordering: bool
    leasing_prefix: str
    workers: int
    enable_console: bool
    cors: frozenset[str] = frozenset()
    host_whitelist: frozenset[str] = frozenset()
    enable_pprof: bool
    log_calls: bool
    debug: bool
    audit: AuditSettings | None = None
    memory_limit_bytes: int | None = None
    """0 means no limit, and None that of the cgroup."""

    @property
    def has_credentials(self) -> bool:
        """With --credentials, it also serves the default keyspace, forwards its clients' names and reports."""
        return self.upstream_tls.is_credential

    @property
    def requires_client_cert(self) -> bool:
        return self.listen_tls is not None and bool(self.listen_tls.trusted_ca_file)

    @property
    def address(self) -> str:
        """Where it listens, with this machine's name for a wildcard. Several proxies may advertise one URL."""
        host, port = split_host_port(self.listen_addr) or ("", self.listen_addr)
        return f"{socket.gethostname()}:{port}" if host in ("", "0.0.0.0", "::") else self.listen_addr

    @property
    def client_url(self) -> str:
        """Where clients reach it, with or without a scheme."""
        is_known = self.has_explicit_url or self.advertise_client_url != DEFAULT_ADDRESS
        return self.advertise_client_url if is_known else self.address

    @property
    def memory_plan(self) -> MemoryPlan:
        return proxy_plan(self.workers, has_audit=self.audit is not None)


def check_config(config: ProxyConfig) -> None:
    """Raises StartFailed."""
    _check_resolver(config)
    if not config.endpoints and not config.discovery_srv:
        raise StartFailed("etcdclient: no available endpoints")
    if not config.listen_addr.startswith("unix:"):
        _check_tcp_address(config.listen_addr)
    _check_transport(config)
    _check_namespace_flags(config)
    _check_keyspace_flags(config)
    _check_protections(config)
    if (config.cors or config.host_whitelist) and not config.enable_console:
        raise StartFailed("--cors and --host-whitelist concern the JSON API, which --enable-console=false disables")
    _check_periods(config)
    _check_workers(config)


def _check_resolver(config: ProxyConfig) -> None:
    if config.resolver_prefix and config.resolver_ttl_s < 1:
        raise StartFailed(f"invalid resolver-ttl {config.resolver_ttl_s}")
    if not config.resolver_prefix and config.resolver_ttl_s > 0:
        raise StartFailed('invalid resolver-prefix ""')
    if config.resolver_prefix and not config.advertise_client_url:
        raise StartFailed('invalid advertise-client-url ""')


def _check_tcp_address(address: str) -> None:
    parts = split_host_port(address)
    if parts is None:
        raise StartFailed(f"listen tcp: address {address}: missing port in address")
    port = parts[1]
    if not (port.isascii() and port.isdigit()) or len(port) > 5 or int(port) > 65535:
        raise StartFailed(f"listen tcp: address {port}: invalid port")


def _check_transport(config: ProxyConfig) -> None:
    tls = config.upstream_tls
    if bool(tls.cert_file) != bool(tls.key_file):
        raise StartFailed(f"KeyFile and CertFile must both be present[key: {tls.key_file}, cert: {tls.cert_file}]")
    if config.max_recv_bytes < config.max_send_bytes:
        raise StartFailed(
            f"gRPC message recv limit ({config.max_recv_bytes} bytes) must be greater than "
            f"send limit ({config.max_send_bytes} bytes)"
        )
    if config.auto_tls and config.self_signed_cert_validity_years == 0:
        raise StartFailed("selfSignedCertValidity is invalid,it should be greater than 0")


def _check_protections(config: ProxyConfig) -> None:
    """Rejects a protection that would not take effect."""
    listen, upstream = config.listen_tls, config.upstream_tls
    if listen is not None and listen.crl_file and not listen.trusted_ca_file:
        raise StartFailed("--client-crl-file needs --trusted-ca-file, without which clients present no certificate")
    if listen is None and config.metrics_addr is not None and config.metrics_addr.is_secure:
        raise StartFailed("an https --metrics-addr needs --cert-file and --key-file")
    is_plain = bool(config.endpoints) and all(endpoint.secure is False for endpoint in config.endpoints)
    # The clusters of a namespaces file use these files too.
    if is_plain and (upstream.ca_file or upstream.cert_file) and not config.namespaces_file:
        raise StartFailed("--cacert and --cert have no effect on http:// endpoints: use https://, or remove them")


def _check_namespace_flags(config: ProxyConfig) -> None:
    if config.namespace and config.namespaces_file:
        raise StartFailed("--namespace and --namespaces-file cannot be used together")
    if config.namespaces_file and not config.advertise_client_url:
        # MemberList would let tenants bypass the proxy.
        raise StartFailed('invalid advertise-client-url "" with --namespaces-file')
    if config.leasing_prefix and config.namespaces_file:
        raise StartFailed("--experimental-leasing-prefix and --namespaces-file cannot be used together")


def _check_periods(config: ProxyConfig) -> None:
    if config.drain_period_s < 0:
        raise StartFailed("--drain-period must not be negative")
    if config.shed_after_s != 0 and config.shed_after_s < 2:
        raise StartFailed("--shed-after must be 0 or at least 2s")
    if config.max_connection_age_s != 0 and config.max_connection_age_s < 1:
        raise StartFailed("--max-connection-age must be 0 or at least 1s")


def _check_workers(config: ProxyConfig) -> None:
    if config.workers < 1:
        raise StartFailed(f"invalid workers {config.workers}")
    if config.workers > 1 and (_has_port_zero(config.listen_addr) or config.listen_addr.startswith("unix:")):
        raise StartFailed(f"--workers={config.workers} needs a --listen-addr with a port")


def _check_keyspace_flags(config: ProxyConfig) -> None:
    if config.has_credentials and any(endpoint.secure is False for endpoint in config.endpoints):
        raise StartFailed("--credentials requires members with TLS, not http:// endpoints")
    if config.serve_keyspaces:
        if (config.namespace or config.leasing_prefix) and not config.has_credentials:
            flag = "--namespace" if config.namespace else "--experimental-leasing-prefix"
            raise StartFailed(f"{flag} and --serve-keyspaces cannot be used together")
        if not config.advertise_client_url:
            raise StartFailed('invalid advertise-client-url "" with --serve-keyspaces')


def _has_port_zero(address: str) -> bool:
    return address.rpartition(":")[2].strip("0") == ""


def read_metrics_addr(text: str) -> Url | None:
    """Raises StartFailed."""
    if not text:
        return None
    try:
        return parse_url(text)
    except ValueError as error:
        raise StartFailed(f'cannot parse "{text}": {error}') from None
