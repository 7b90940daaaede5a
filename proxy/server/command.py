"""The `kvorum grpc-proxy` command: defines its flags, builds a `ProxyConfig` and starts the proxy."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from typing import Final, NoReturn

from kvorum.base.cli.commands import EXIT_FAILED, Command, Invocation
from kvorum.base.cli.daemon import run, strip_items
from kvorum.base.cli.flags import (
    DURATION,
    STRINGS,
    UINT,
    UINT32,
    BadFlag,
    Flag,
    ParsedFlags,
    duration,
    number,
    parse_value,
    switch,
    text,
)
from kvorum.base.cli.security_settings import EMPTY_SETTING, empty_security_flags
from kvorum.base.durations import DIAL_PING_INTERVAL_MIN_S, PING_INTERVAL_MIN_S, seconds_or_infinity
from kvorum.base.net.ciphers import min_tls_version, openssl_ciphers
from kvorum.base.net.origins import read_hosts, read_origins
from kvorum.base.net.urls import parse_host_port
from kvorum.base.protocol.limits import DEFAULT_MAX_REQUEST_BYTES
from kvorum.base.quoting import quoted
from kvorum.base.runtime import requirements
from kvorum.base.runtime.exit import StartFailed, exit_by_signal
from kvorum.base.runtime.memory import FLAG_HELP, proxy_plan
from kvorum.base.runtime.pinned_code import pin_code
from kvorum.base.telemetry.log import Level, Logger, LogSettings
from kvorum.base.telemetry.rotation_settings import read_rotation, unknown_settings
from kvorum.base.telemetry.streams import standard_stream
from kvorum.base.upstream.endpoints import parse_endpoint
from kvorum.base.wire.http2.frames import UNLIMITED_STREAMS
from kvorum.proxy.settings.config import (
    DEFAULT_ADDRESS,
    Keepalive,
    ListenTls,
    ProxyConfig,
    UpstreamTls,
    check_config,
    read_metrics_addr,
)
from kvorum.proxy.settings.credentials import find_files
from kvorum.proxy.settings.own_names import resolves_as_machine_name
from kvorum.server.audit.settings import AuditSettings

TLS_VERSIONS: Final = ("TLS1.2", "TLS1.3")

DEFAULT_SEND_BYTES: Final = 2 << 20
DEFAULT_RECV_BYTES: Final = 2**31 - 1
DEFAULT_DIAL_TIMEOUT_S: Final = 20.0
"""The Go client's defaults for values of 0 or less. Go's server treats 0 streams as unlimited."""

USER_VARIABLE: Final = "KVORUM_OPERATOR_USER"
PASSWORD_VARIABLE: Final = "KVORUM_OPERATOR_PASSWORD"

MAX_AUTO_DRAIN_S: Final = 120.0

MEMBER_PORT: Final = 2379
PROXY_PORT: Final = 23790
JOIN_SYNC_NS: Final = 5 * 10**9

_SET_BY_CREDENTIALS: Final = ("cacert", "cert", "key", "trusted-ca-file", "insecure-skip-tls-verify", "auto-tls")

FLAGS: Final = (
    text("address", f"This proxy's HOST or HOST:PORT, to listen on and to list as a member; port {PROXY_PORT}."),
    Flag("join", STRINGS, (), "Addresses of members, as HOST or HOST:CLIENT_PORT. The proxy follows the member list."),
    text(
        "credentials",
        "Directory from `kvorumctl secret issue --proxy`. The proxy then requires mTLS, serves tenants and the default "
        "keyspace, and forwards the user names of certificates.",
    ),
    text(
        "agent-ca-file",
        "With --credentials, also accept clients from a CA in this PEM bundle, in the default keyspace.",
    ),
    text("agent-name-prefix", "Required prefix of the common names from --agent-ca-file, such as agent-."),
    Flag("endpoints", STRINGS, ("127.0.0.1:2379",), "Comma-separated client endpoints of the members."),
    duration("endpoints-auto-sync-interval", "Interval for updating the endpoints from the member list; 0 disables."),
    text("discovery-srv", "Domain for DNS SRV discovery of the members, instead of --endpoints."),
    text("discovery-srv-name", "Suffix of the service name for DNS SRV discovery."),
    switch("insecure-discovery", "Also accept SRV records without TLS or, without --cacert, outside the domain."),
    text("listen-addr", "Address to listen on for clients: host:port or unix://PATH.", DEFAULT_ADDRESS),
    number("workers", "Number of worker processes that share --listen-addr.", 1),
    text("memory-limit", FLAG_HELP),
    text("metrics-addr", "URL of an additional listener for /metrics and /health: http://host:port."),
    text("namespace", "Prefix added to every key and hidden from clients."),
    text("namespaces-file", "YAML file that maps users, certificates or :authority headers to tenants and limits."),
    switch("serve-keyspaces", "Serve each keyspace to the identities in its catalog entry, within its limits."),
    text(
        "operator-user",
        f"The proxy's own root login: NAME:PASSWORD, or NAME with {PASSWORD_VARIABLE} set; default ${USER_VARIABLE}.",
    ),
    switch("validate-only", "Check the flags, the TLS files and --namespaces-file, and exit without serving."),
    text(
        "advertise-client-url",
        "Proxy address to register, and to list as a member instead of the one that a client has dialed.",
        DEFAULT_ADDRESS,
    ),
    text("resolver-prefix", "Key prefix under which the proxies of a cluster register."),
    number("resolver-ttl", "Lease TTL of the proxy's registration, in seconds."),
    text(
        "data-dir",
        "Directory for the record of former tenants, and the self-signed certificate of --auto-tls.",
        "default.proxy",
    ),
    text("cert", "TLS client certificate (PEM) for connections to members."),
    text("key", "TLS private key for --cert."),
    text("cacert", "CA bundle (PEM) for verifying member certificates."),
    switch("insecure-skip-tls-verify", "Do not verify member certificates. For testing only."),
    text("cert-file", "TLS server certificate (PEM) for client connections."),
    text("key-file", "TLS private key for --cert-file."),
    text("trusted-ca-file", "Require client certificates signed by a CA in this PEM bundle (mTLS)."),
    Flag("listen-cipher-suites", STRINGS, (), "Comma-separated TLS 1.2 cipher suites for client connections."),
    switch("auto-tls", "Serve TLS to clients with a generated self-signed certificate."),
    text("client-crl-file", "Certificate revocation list (CRL) for client certificates."),
    Flag("self-signed-cert-validity", UINT, 1, "Validity of the --auto-tls certificate, in years."),
    text("tls-min-version", "Minimum TLS version for client connections: TLS1.2 or TLS1.3.", "TLS1.2"),
    text("tls-max-version", "Maximum TLS version for client connections; empty means no limit."),
    duration("dial-keepalive-time", "Idle time before a keepalive ping to a member; 0 disables."),
    duration("dial-keepalive-timeout", "Timeout for a member's response to a keepalive ping.", 20),
    switch("permit-without-stream", "Send keepalive pings to members even when no call is in flight."),
    duration("grpc-keepalive-min-time", "Minimum interval allowed between a client's keepalive pings.", 5),
    duration("grpc-keepalive-interval", "Idle time before a keepalive ping to a client; 0 disables.", 7200),
    duration("grpc-keepalive-timeout", "Timeout for a client's response to a keepalive ping.", 20),
    text(
        "drain-period",
        "Time over which a stopping proxy closes client connections; auto drains only if they move to another proxy.",
        "0s",
    ),
    duration("shed-after", "Close client connections after this long without reaching any member; 0 disables.", 4),
    duration("max-connection-age", "Close a client's gRPC connection gracefully at this age, +/-10%; 0 disables."),
    number(
        "max-send-bytes",
        "Maximum size of a forwarded request, excluding 512 KiB of gRPC overhead.",
        DEFAULT_MAX_REQUEST_BYTES,
    ),
    number("max-recv-bytes", "Maximum size of a response from a member.", DEFAULT_RECV_BYTES),
    Flag("max-concurrent-streams", UINT32, UNLIMITED_STREAMS, "Maximum concurrent streams per client connection."),
    switch("experimental-serializable-ordering", "Keep revisions of serializable reads monotonic across members."),
    text("experimental-leasing-prefix", "Metadata prefix for key leasing: the proxy serves reads of keys it owns."),
    switch("enable-console", "Serve the web console at /console and the JSON API that it uses.", True),
    Flag(
        "cors",
        STRINGS,
        (),
        "Other origins, as SCHEME://HOST[:PORT], whose web pages may call the JSON API (CORS); * allows all.",
    ),
    Flag(
        "host-whitelist",
        STRINGS,
        (),
        "Host headers accepted on HTTP requests without TLS, to prevent DNS rebinding; * allows all. If empty, only "
        "browsers are restricted: to IP addresses, localhost, this proxy's addresses and its tenants' authorities.",
    ),
    switch("experimental-enable-grpc-logging", "Log every client gRPC call when it completes."),
    text("audit-log-path", "File for the audit log: a JSON line for each write, denied call, login and admin call."),
    switch("audit-log-reads", "Also write reads and new watches to the audit log."),
    switch("enable-log-rotation", "Rotate the audit log by size."),
    text("log-rotation-config-json", "Rotation settings as JSON: maxsize, maxage, maxbackups, localtime, compress."),
    switch("enable-pprof", "Serve CPU profiles for go tool pprof at /debug/pprof/profile on --metrics-addr."),
    switch("debug", "Log at debug level."),
)
START: Final = Command("start", "Start the proxy.", "kvorum.proxy.server.command:start", flags=FLAGS)
ROOT: Final = Command("grpc-proxy", "The gRPC proxy: multiplexes many clients onto few connections.", commands=(START,))


def start(call: Invocation) -> int:
    """Run the proxy. Returns the exit code, or the negated number of the signal that stopped it."""
    flags = call.flags
    if extra := flags.arguments:
        # The first one may be a setting without its dashes, and the next its secret value.
        raise BadFlag(f"Got unexpected extra argument{f's ({extra[0]} ...)' if extra[1:] else f' ({extra[0]})'}")
    try:
        config = read_config(flags)
        check_config(config)
        from kvorum.proxy.server.supervisor import check_files, serve  # a slow import, so the flags are validated first
        from kvorum.proxy.settings.tls import warn_of_certificates

        logger = Logger.open(LogSettings(level=Level.DEBUG if config.debug else Level.INFO))
        warn_of_settings(flags, config, logger)
        if flags["validate-only"]:
            if (namespaces := check_files(config)) is not None:
                namespaces.log_warnings(logger)
            warn_of_certificates(config, logger)
            sys.stdout.write(f"{config.namespaces_file or 'the configuration'} is valid\n")
            return 0
        return serve(config, logger)
    except StartFailed as error:
        sys.stderr.write(f"{error}\n")
        return EXIT_FAILED


def warn_of_settings(flags: ParsedFlags, config: ProxyConfig, logger: Logger) -> None:
    """Logs the settings that are empty or have no effect. The installer shows these warnings too."""
    empty_variables = [name for name in (USER_VARIABLE, PASSWORD_VARIABLE) if os.environ.get(name) == ""]
    for setting in (*empty_security_flags(flags), *empty_variables):
        logger.warn(EMPTY_SETTING, setting=setting)
    if flags["enable-pprof"] and not config.enable_pprof:
        logger.warn("--enable-pprof has no effect: profiles are served only at --metrics-addr")
    if config.operator_user and not _makes_own_calls(flags):
        logger.warn("--operator-user has no effect without tenants, endpoint sync or registration")
    if config.has_auto_drain and not config.has_credentials:
        logger.warn("--drain-period=auto has no effect without --credentials")
    audit = config.audit
    if audit is not None and audit.rotation is not None and standard_stream(audit.path) is not None:
        logger.warn("--enable-log-rotation has no effect: the audit log is not a file", path=audit.path)
    if config.serve_keyspaces and not config.requires_client_cert:
        logger.warn("common names and revoked certificates have no effect: client certificates are not required")


def read_config(flags: ParsedFlags) -> ProxyConfig:
    """Convert flags to a configuration. Raises StartFailed."""
    try:
        return _config_of(flags)
    except ValueError as error:  # from the parser of an endpoint, cipher suite, origin, log rotation or memory limit
        raise StartFailed(str(error)) from None


def _config_of(flags: ParsedFlags) -> ProxyConfig:
    _expand_addresses(flags)
    tenant_ca_file = _expand_credentials(flags)
    _check_agent_flags(flags)
    dial_s, dial_timeout_s = flags["dial-keepalive-time"] / 1e9, flags["dial-keepalive-timeout"] / 1e9
    operator_user, operator_password = _operator_login(flags)
    endpoints = () if flags["discovery-srv"] else strip_items(flags["endpoints"])
    memory_plan = proxy_plan(flags["workers"], has_audit=bool(flags["audit-log-path"]))
    return ProxyConfig(
        endpoints=tuple(dict.fromkeys(map(parse_endpoint, endpoints))),
        endpoints_auto_sync_interval_s=flags["endpoints-auto-sync-interval"] / 1e9,
        discovery_srv=flags["discovery-srv"],
        discovery_srv_name=flags["discovery-srv-name"],
        insecure_discovery=flags["insecure-discovery"],
        listen_addr=flags["listen-addr"],
        metrics_addr=read_metrics_addr(flags["metrics-addr"]),
        advertise_client_url=flags["advertise-client-url"],
        has_explicit_url="advertise-client-url" in flags.changed or bool(flags["resolver-prefix"]),
        keeps_bare_addresses=_keeps_bare_addresses(flags),
        resolver_prefix=flags["resolver-prefix"],
        resolver_ttl_s=flags["resolver-ttl"],
        namespace=flags["namespace"],
        namespaces_file=flags["namespaces-file"],
        serve_keyspaces=flags["serve-keyspaces"],
        operator_user=operator_user,
        operator_password=operator_password,
        data_dir=flags["data-dir"],
        upstream_tls=UpstreamTls(
            cert_file=flags["cert"],
            key_file=flags["key"],
            ca_file=flags["cacert"],
            skip_verify=flags["insecure-skip-tls-verify"],
            is_credential=bool(flags["credentials"]),
        ),
        listen_tls=_listen_tls(flags, tenant_ca_file),
        auto_tls=flags["auto-tls"] and not (flags["cert-file"] or flags["key-file"]),
        self_signed_cert_validity_years=flags["self-signed-cert-validity"],
        keepalive=Keepalive(
            dial_time_s=max(dial_s, DIAL_PING_INTERVAL_MIN_S) if dial_s > 0 else None,
            dial_timeout_s=dial_timeout_s if dial_timeout_s > 0 else DEFAULT_DIAL_TIMEOUT_S,
            permit_without_stream=flags["permit-without-stream"],
            min_time_s=flags["grpc-keepalive-min-time"] / 1e9,
            interval_s=seconds_or_infinity(flags["grpc-keepalive-interval"], PING_INTERVAL_MIN_S),
            timeout_s=seconds_or_infinity(flags["grpc-keepalive-timeout"]),
        ),
        drain_period_s=_drain_period_s(flags["drain-period"]),
        has_auto_drain=flags["drain-period"] == "auto",
        shed_after_s=flags["shed-after"] / 1e9,
        max_connection_age_s=flags["max-connection-age"] / 1e9,
        max_send_bytes=flags["max-send-bytes"] if flags["max-send-bytes"] > 0 else DEFAULT_SEND_BYTES,
        max_recv_bytes=flags["max-recv-bytes"] if flags["max-recv-bytes"] > 0 else DEFAULT_RECV_BYTES,
        max_concurrent_streams=flags["max-concurrent-streams"] or UNLIMITED_STREAMS,
        serializable_ordering=flags["experimental-serializable-ordering"],
        leasing_prefix=flags["experimental-leasing-prefix"],
        workers=flags["workers"],
        enable_console=flags["enable-console"],
        cors=read_origins(flags["cors"]),
        host_whitelist=read_hosts(flags["host-whitelist"]),
        enable_pprof=flags["enable-pprof"] and bool(flags["metrics-addr"]),
        log_calls=flags["experimental-enable-grpc-logging"],
        debug=flags["debug"],
        audit=_audit_settings(flags),
        memory_limit_bytes=memory_plan.parse_limit(flags["memory-limit"]),
    )


def _keeps_bare_addresses(flags: ParsedFlags) -> bool:
    if "advertise-client-url" in flags.changed:
        return True
    return bool(flags["resolver-prefix"]) and not flags["address"]


def _drain_period_s(value: str) -> float:
    try:
        return MAX_AUTO_DRAIN_S if value == "auto" else float(parse_value(DURATION, value) / 1e9)
    except ValueError as error:
        raise BadFlag(f'invalid argument {quoted(value)} for "--drain-period" flag: {error}') from None


def _reject_conflicts(flags: ParsedFlags, name: str, others: Sequence[str]) -> None:
    if name in flags.changed and not flags[name]:  # an unset shell variable must not start a proxy without mTLS
        raise StartFailed(f"--{name} must not be empty")
    for other in others if flags[name] else ():
        if other in flags.changed:
            raise StartFailed(f"--{name} and --{other} cannot be used together")


def _expand_addresses(flags: ParsedFlags) -> None:
    """Sets the flags for which --address and --join stand."""
    _reject_conflicts(flags, "address", ())
    _reject_conflicts(flags, "join", ("endpoints", "discovery-srv"))
    if flags["address"]:
        address = _with_port("--address", flags["address"], PROXY_PORT)
        if address.startswith(("0.0.0.0:", "[::]:")):
            raise StartFailed(
                "--address must be one at which clients reach this proxy; --listen-addr may be a wildcard"
            )
        flags.set_defaults({"listen-addr": _listen_address(flags, address), "advertise-client-url": address})
    if flags["join"]:
        # With the scheme they equal the members' own URLs, so the first sync changes no connection.
        uses_tls = any(flags[name] for name in ("credentials", "cacert", "cert", "insecure-skip-tls-verify"))
        scheme = "https://" if uses_tls else "http://"
        endpoints = [scheme + _with_port("--join", item, MEMBER_PORT) for item in strip_items(flags["join"])]
        flags.set_defaults({"endpoints": endpoints, "endpoints-auto-sync-interval": JOIN_SYNC_NS})


def _listen_address(flags: ParsedFlags, address: str) -> str:
    """Returns the wildcard for a name that only other machines resolve to this one's real address, as members do.

    A proxy that admits clients without a certificate stays on the loopback address.
    """
    host, port = parse_host_port(address, PROXY_PORT)
    has_mtls = flags["credentials"] or flags["trusted-ca-file"]
    return f"0.0.0.0:{port}" if has_mtls and resolves_as_machine_name(host) else address


def _with_port(flag: str, text: str, default_port: int) -> str:
    try:
        host, port = parse_host_port(text, default_port)
    except ValueError:
        raise StartFailed(f"{flag}: {quoted(text)} is not HOST or HOST:PORT, with a port from 1 to 65534") from None
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _expand_credentials(flags: ParsedFlags) -> str:
    """Sets the flags for which --credentials stands. Returns the file of the tenant CA, if any."""
    _reject_conflicts(flags, "credentials", _SET_BY_CREDENTIALS)
    if not flags["credentials"]:
        return ""
    if "serve-keyspaces" in flags.changed and not flags["serve-keyspaces"]:
        raise StartFailed("--credentials and --serve-keyspaces=false cannot be used together")
    files = find_files(flags["credentials"])
    flags.set_defaults({"cacert": files.ca, "cert": files.certificate, "key": files.key, "trusted-ca-file": files.ca})
    flags.set_defaults({"serve-keyspaces": True})
    if not flags.changed & {"cert-file", "key-file"}:
        flags.set_defaults({"cert-file": files.certificate, "key-file": files.key})
    elif not flags["cert-file"]:
        raise StartFailed("--key-file needs --cert-file, and neither may be empty with --credentials")
    return files.tenant_ca


def _check_agent_flags(flags: ParsedFlags) -> None:
    for name, needed in (
        ("agent-ca-file", "credentials"),
        ("agent-ca-file", "agent-name-prefix"),
        ("agent-name-prefix", "agent-ca-file"),
    ):
        _reject_conflicts(flags, name, ())
        if flags[name] and not flags[needed]:
            raise StartFailed(f"--{name} needs --{needed}")
    if (prefix := flags["agent-name-prefix"]) and ("*" in prefix or "root".startswith(prefix)):
        raise StartFailed('--agent-name-prefix must have no "*" and must not match root; for example, use agent-')


def _audit_settings(flags: ParsedFlags) -> AuditSettings | None:
    for name, needed in (
        ("audit-log-reads", "audit-log-path"),
        ("enable-log-rotation", "audit-log-path"),
        ("log-rotation-config-json", "enable-log-rotation"),
    ):
        if flags[name] and not flags[needed]:
            raise StartFailed(f"--{name} needs --{needed}")
    if not flags["audit-log-path"]:
        return None
    settings = flags["log-rotation-config-json"] or "{}"
    rotation = read_rotation(settings) if flags["enable-log-rotation"] else None
    if unknown := unknown_settings(settings):
        raise StartFailed(f"invalid log rotation config: unknown setting {unknown[0]}")
    return AuditSettings(flags["audit-log-path"], flags["audit-log-reads"], rotation)


def _makes_own_calls(flags: ParsedFlags) -> bool:
    names = ("serve-keyspaces", "namespaces-file", "endpoints-auto-sync-interval", "resolver-prefix")
    return any(flags[name] for name in names)


def _operator_login(flags: ParsedFlags) -> tuple[str, str]:
    login = flags["operator-user"] or (os.environ.get(USER_VARIABLE, "") if _makes_own_calls(flags) else "")
    user, colon, password = login.partition(":")
    password = password if colon else os.environ.get(PASSWORD_VARIABLE, "")
    if login and not (user and password):
        raise StartFailed(f"--operator-user needs NAME:PASSWORD, or NAME and the variable {PASSWORD_VARIABLE}")
    if (user + password).encode(errors="replace").decode() != user + password:
        raise StartFailed("the operator's name and password must be valid UTF-8")
    return (user, password) if login else ("", "")


def _listen_tls(flags: ParsedFlags, tenant_ca_file: str) -> ListenTls | None:
    cert_file, key_file = flags["cert-file"], flags["key-file"]
    suites = strip_items(flags["listen-cipher-suites"])
    if not (cert_file or key_file):
        if not flags["auto-tls"]:
            for name in ("trusted-ca-file", "client-crl-file", "listen-cipher-suites"):
                if suites if name == "listen-cipher-suites" else flags[name]:
                    raise StartFailed(f"--{name} needs --cert-file and --key-file")
            if flags["tls-min-version"] == "TLS1.3":
                raise StartFailed("--tls-min-version needs --cert-file and --key-file")
            return None
        cert_file = f"{flags['data-dir']}/fixtures/proxy/cert.pem"
        key_file = f"{flags['data-dir']}/fixtures/proxy/key.pem"
    if bool(cert_file) != bool(key_file):
        raise StartFailed(f"KeyFile and CertFile must both be present[key: {key_file}, cert: {cert_file}]")
    min_version, max_version = flags["tls-min-version"], flags["tls-max-version"]
    for version in (min_version, max_version):
        if version and version not in TLS_VERSIONS:
            raise StartFailed(f'unexpected TLS version "{version}" (must be one of: TLS1.2, TLS1.3)')
    if max_version and max_version < (min_version or TLS_VERSIONS[0]):
        raise StartFailed(f"min version ({min_version}) is greater than max version ({max_version})")
    if min_version == "TLS1.3" and suites:
        raise StartFailed("cipher suites cannot be configured when only TLS1.3 is enabled")
    return ListenTls(
        cert_file=cert_file,
        key_file=key_file,
        trusted_ca_file=flags["trusted-ca-file"],
        crl_file=flags["client-crl-file"],
        ciphers=openssl_ciphers(suites),
        min_version=min_tls_version(suites, min_version, max_version),
        max_version=max_version,
        tenant_ca_file=tenant_ca_file,
        agent_ca_file=flags["agent-ca-file"],
        agent_name_prefix=flags["agent-name-prefix"],
    )


def main(arguments: Sequence[str]) -> NoReturn:
    requirements.exit_unless_supported(requirements.PROXY)
    pin_code()
    status = run(ROOT, arguments, "kvorum grpc-proxy")
    if status < 0:
        exit_by_signal(-status)
    sys.exit(max(status, 0))
