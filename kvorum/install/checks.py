"""Runs the servers' own startup checks on settings that are not written yet, without changing anything.

They run as root, so they also report the files and ports for which `sandbox` then checks the unit's access.
"""

import asyncio
import os
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import chdir, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Final

from kvorum.base.cli.commands import Command, CommandFailed, Invocation, parse_command_line
from kvorum.base.cli.flags import BadFlag, ParsedFlags
from kvorum.base.net.cluster_secret import BadSecret, member_files
from kvorum.base.net.urls import Url
from kvorum.base.runtime.exit import StartFailed
from kvorum.base.telemetry.log import JOURNAL, Level, LogFormat, Logger
from kvorum.base.wire import tls as wire_tls
from kvorum.base.wire.tls.causes import CLIENT
from kvorum.base.wire.tls.checks import warn_if_unusable
from kvorum.base.wire.tls.files import read_revoked_serials
from kvorum.ctl.commands import ROOT
from kvorum.ctl.session import Session
from kvorum.ctl.settings import reject_unused_tls, tls_of
from kvorum.ctl.slips import value_warnings
from kvorum.gateway import command as gateway_command
from kvorum.gateway import config as gateway
from kvorum.install import own_host, peer_secret, ports, proxy_credentials, server_file
from kvorum.install.env_file import split_words
from kvorum.install.interfaces import Findings, Handshakes, Values
from kvorum.install.layout import BACKUP, GATEWAY, MEMBER, PROXY, REPLICA, SNAPSHOT, Role
from kvorum.node import datadir, tls
from kvorum.node.config import Config, TokenKind
from kvorum.node.processes.child import ListenerKind
from kvorum.node.processes.listeners import configured_listeners
from kvorum.proxy.server import command as proxy_command
from kvorum.proxy.settings.namespaces_file import NamespacesFile
from kvorum.server.audit.settings import AuditSettings
from kvorum.tools.backup.interfaces import BackupError, StoreUnavailable
from kvorum.tools.backup.stores.keys import read_key_file
from kvorum.tools.backup.stores.urls import directory_of, open_store

BUCKET_TIMEOUT_S: Final = 10.0

_URL_FLAGS: Final = {
    ListenerKind.PEERS: "listen-peer-urls",
    ListenerKind.HTTP: "listen-client-http-urls",
    ListenerKind.METRICS: "listen-metrics-urls",
}
_FILE_VARIABLES: Final = (
    *("SSL_CERT_FILE", "SSL_CERT_DIR", "AWS_CA_BUNDLE"),
    *("AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", "AZURE_FEDERATED_TOKEN_FILE"),
    *("GOOGLE_APPLICATION_CREDENTIALS", "GOOGLE_SERVICE_ACCOUNT", "GOOGLE_SERVICE_ACCOUNT_PATH"),
)
"""These name files that a backup to a bucket reads."""


class _Warnings(Logger):
    """Takes the place of a server's log, and collects its warnings."""

    def __init__(self) -> None:
        super().__init__((), Level.WARN, LogFormat.JSON)
        self.texts: list[str] = []

    def _write(
        self, level: Level, msg: str, fields: dict[str, object], frame: FrameType, *, is_sampled: bool = True
    ) -> None:
        self.texts.append(" ".join([msg, *map(repr, fields.values())]))


def check_member(config: Config, flags: Values, pids: Collection[int]) -> Findings:
    """Raises CommandFailed if the member would not start. `pids` are the processes of its running unit."""
    from kvorum.node.__main__ import check_packages, warn_if_slow_crc32c

    log = _Warnings()
    with _as_in_unit(MEMBER, {}):
        check_packages(config)
        warn_if_slow_crc32c(log)
        datadir.reject_etcd(config.data_dir)
        _check_audit_path(config.audit)
        _check_member_tls(config, log)
        token_keys = _check_token_keys(config, log)
        listeners = configured_listeners(config)
        # An http and an https URL for the same purpose share their socket.
        distinct = {
            (url.host, purpose): (_URL_FLAGS.get(purpose, "listen-client-urls"), url) for url, purpose in listeners
        }
        found = _check_listeners(list(distinct.values()), [], pids)
        mistakes = own_host.member_mistakes(config, flags, log, is_running=bool(pids))
    return found._replace(warnings=log.texts, mistakes=mistakes, files=dict.fromkeys(token_keys, "--auth-token"))


def _check_audit_path(audit: AuditSettings | None) -> None:
    if audit and audit.path == JOURNAL:  # For other paths, the server's check would create the file.
        audit.check_writable()


def _check_member_tls(config: Config, log: Logger) -> None:
    """Validates the operator's files, but does not create those that the member issues to itself."""
    for listener in filter(None, (config.client_tls, config.peer_tls)):
        if listener.crl_file:
            read_revoked_serials(Path(listener.crl_file))
    if config.join and config.join.secret_file:
        try:
            member_files(Path(config.join.secret_file).read_bytes(), config.join.certificate_hosts, time.time(), 1)
        except (BadSecret, OSError) as error:
            reason = error.strerror if isinstance(error, OSError) else error
            raise CommandFailed(f"cannot use the cluster secret {config.join.secret_file}: {reason}") from None
        return
    if config.auto_tls:
        config = replace(config, client_tls=None)
    if config.peer_tls.auto:
        no_files = {"cert_file": "", "key_file": "", "client_cert_file": "", "client_key_file": ""}
        config = replace(config, peer_tls=replace(config.peer_tls, auto=False, **no_files))  # type: ignore[arg-type]
    with peer_secret.temporary_files(config) as with_files:
        tls.prepare(with_files, log)


def _check_token_keys(config: Config, log: Logger) -> list[str]:
    """Returns the files that --auth-token names."""
    tokens = config.auth_tokens
    if tokens.kind is not TokenKind.JWT:
        return []
    from kvorum.node.front.auth.jwt_tokens import check_keys

    check_keys(tokens, log)
    return [path for path in (tokens.public_key_file, tokens.private_key_file) if path]


def _check_listeners(
    urls: Sequence[tuple[str, Url]], addresses: Sequence[tuple[str, str]], pids: Collection[int]
) -> Findings:
    """Returns the ports and sockets of these listeners, each after its flag. An address is HOST:PORT or unix:PATH."""
    tcp = [(flag, address) for flag, address in addresses if not address.startswith("unix:")]
    tcp += [(flag, url.host) for flag, url in urls if not url.is_unix]
    paths = [address.removeprefix("unix:") for _, address in addresses if address.startswith("unix:")]
    sockets = [path.removeprefix("//") for path in paths]
    sockets += [url.socket_path for _, url in urls if url.is_unix]
    return Findings(ports=ports.check_free(tcp, pids), sockets=sockets)


def check_server(
    role: Role, values: Values, variables: Values, pids: Collection[int], *, has_new_store: bool = False
) -> Findings:
    """Raises CommandFailed if a proxy, gateway or backup would not start. `variables` are those of its unit."""
    check = {PROXY: _check_proxy, GATEWAY: _check_gateway, BACKUP: _check_backup}[role]
    log = _Warnings()
    with _as_in_unit(role, variables):
        found = check(server_file.parse_words(role, server_file.to_words(values)), pids, log)
        if has_new_store and directory_of(values["to"]) is None:  # A store's fault must not block an upgrade.
            asyncio.run(_check_bucket(values["to"], log))
    return found._replace(warnings=log.texts)


def _check_proxy(flags: ParsedFlags, pids: Collection[int], log: Logger) -> Findings:
    from kvorum.proxy.server.supervisor import check_files, with_discovered_endpoints
    from kvorum.proxy.settings.config import check_config
    from kvorum.proxy.settings.credentials import read_credential
    from kvorum.proxy.settings.tls import warn_of_certificates

    config = proxy_command.read_config(flags)
    check_config(config)
    proxy_command.warn_of_settings(flags, config, log)
    namespaces = check_files(config) or NamespacesFile(())
    namespaces.log_warnings(log)
    warn_of_certificates(config, log)
    _check_audit_path(config.audit)
    with_discovered_endpoints(config, log)
    if flags["credentials"] and read_credential(flags["cert"]).expires_s < time.time():
        raise CommandFailed(f"{flags['cert']} has expired: issue it again")
    metrics = [("metrics-addr", config.metrics_addr)] if config.metrics_addr else []
    found = _check_listeners(metrics, [("listen-addr", config.listen_addr)], pids)
    files = dict.fromkeys(_files_in(namespaces), config.namespaces_file)
    return found._replace(files=files, mistakes=own_host.proxy_mistakes(config, flags.changed))


def try_credentials(values: Values, variables: Values) -> Handshakes:
    from kvorum.proxy.server.supervisor import with_discovered_endpoints

    with _as_in_unit(PROXY, variables):
        config = proxy_command.read_config(server_file.parse_words(PROXY, server_file.to_words(values)))
        return proxy_credentials.try_members(with_discovered_endpoints(config, _Warnings()))


def _files_in(namespaces: NamespacesFile) -> Iterator[str]:
    for cluster in namespaces.clusters:
        if cluster.tls:
            yield from filter(None, (cluster.tls.ca_file, cluster.tls.cert_file, cluster.tls.key_file))


def _check_gateway(flags: ParsedFlags, pids: Collection[int], log: Logger) -> Findings:
    from kvorum.base.net.srv import srv_records
    from kvorum.gateway.discovery import discover
    from kvorum.gateway.names import resolve_host
    from kvorum.gateway.process import is_local_address
    from kvorum.gateway.verify import verifier

    config = gateway_command.read_config(flags)
    gateway_command.check_ca_file(config)
    gateway_command.warn_of_settings(flags, log)
    endpoints = gateway.parse_endpoints(config.endpoints) + gateway.parse_standby_endpoints(config)
    listen = gateway.resolve_listen_addr(config.listen_addr, resolve_host)
    is_own = partial(gateway.is_own_address, listen, is_local_address)
    # A host name need not resolve yet, because the gateway retries.
    gateway.check_endpoints(endpoints, {each.host: [each.host] for each in endpoints}, config.listen_addr, is_own)
    if config.discovery_srv:
        discover(config, srv_records, verifier(config.trusted_ca_file, config.discovery_srv), log)
    if config.cacert or config.cert:
        wire_tls.client_context(ca=config.cacert, certificate=config.cert, key=config.key)
    addresses = {"listen-addr": listen}
    if config.metrics_addr:
        addresses["metrics-addr"] = gateway.resolve_metrics_addr(config.metrics_addr, resolve_host)
    return _check_listeners([], [(flag, f"[{host}]:{port}") for flag, (host, port) in addresses.items()], pids)


def _check_backup(flags: ParsedFlags, pids: Collection[int], log: Logger) -> Findings:
    from kvorum.base.upstream.endpoints import parse_endpoint
    from kvorum.ctl.admin.backups import read_follow_flags

    read_follow_flags(flags)
    for warning in value_warnings(flags):
        log.warn(warning.removeprefix("Warning: "))
    _check_discovery(Session(Invocation((ROOT, Command("backup", "")), flags), environ={}))
    for endpoint in flags["endpoints"]:
        parse_endpoint(endpoint.strip())
    if flags["user"] and ":" not in flags["user"] and not flags["password"]:
        raise CommandFailed("a service cannot prompt for the password: set KVORUMCTL_USER=NAME:PASSWORD")
    if files := tls_of(flags):
        wire_tls.client_context(ca=files.ca, certificate=files.certificate, key=files.key)
        warn_if_unusable(log, CLIENT, files.certificate, files.key, files.ca)
    if flags["encryption-key-file"]:
        read_key_file(flags["encryption-key-file"])
    read_files = {}
    if directory_of(flags["to"]) is None:
        open_store(flags["to"], create=False)
        read_files = dict(_files_in_variables())
    addresses = [("listen-metrics", flags["listen-metrics"])] if flags["listen-metrics"] else []
    return Findings(files=read_files, ports=ports.check_free(addresses, pids))


def check_job(role: Role, variables: Values) -> None:
    """Raises CommandFailed if the replicator or the snapshot job would reject its connection settings."""
    if role not in (REPLICA, SNAPSHOT):
        return
    words = (
        ["snapshot", "save"] if role == SNAPSHOT else ["replica", "follow", *split_words(variables.get("FLAGS", ""))]
    )
    try:
        session = Session(parse_command_line(ROOT, words), environ=variables)
    except BadFlag as error:
        raise CommandFailed(f"this release rejects the FLAGS in {role.settings_file}: {error}") from None
    if role == REPLICA:
        reject_unused_tls(session.flags)
        reject_unused_tls(session.flags, "source", "source-")
    _check_discovery(session)


def _check_discovery(session: Session) -> None:
    """Raises CommandFailed if --discovery-srv yields no endpoint that the service would accept."""
    if session.flags["discovery-srv"]:
        session.endpoints  # noqa: B018


def _files_in_variables() -> Iterator[tuple[str, str]]:
    """Yields each existing file with its variable. A missing one, such as a token, may come with the unit's start."""
    for name in _FILE_VARIABLES:
        if (path := os.environ.get(name)) and Path(path).exists():
            yield path, name


async def _check_bucket(url: str, log: Logger) -> None:
    """Wrong keys must not replace those that work."""
    try:
        await asyncio.wait_for(anext(open_store(url, create=False).names("manifests"), None), BUCKET_TIMEOUT_S)
    except (StoreUnavailable, TimeoutError) as error:  # The backup retries.
        log.warn(f"cannot check {url}: {str(error) or 'timed out'}")
    except BackupError as error:
        hint = "`kvorum install backup` takes the bucket's variables from your shell only together with --to."
        raise CommandFailed(str(error), hint=hint) from None


@contextmanager
def _as_in_unit(role: Role, variables: Values) -> Iterator[None]:
    """The parsers read the environment and resolve relative paths, so they get those of the unit."""
    own = dict(os.environ)
    os.environ.clear()
    os.environ.update(variables)
    try:
        with chdir(role.state_dir if os.access(role.state_dir, os.X_OK) else "/"):
            yield
    except (StartFailed, datadir.DataDirError, OSError, ValueError) as error:
        raise CommandFailed(str(error)) from None
    finally:
        os.environ.clear()
        os.environ.update(own)
