"""Builds a member's TLS contexts for client and peer connections from the configured files."""

import ssl
from collections.abc import Callable, Sequence
from pathlib import Path

from kvorum.base.net.self_signed import CertificateFailed, ensure_certificate
from kvorum.base.net.urls import Url
from kvorum.base.telemetry.log import Logger
from kvorum.base.wire import tls as wire
from kvorum.base.wire.tls import Reloadable, ReloadingContext, UnusableFile
from kvorum.base.wire.tls.causes import CLIENT, SERVER
from kvorum.base.wire.tls.checks import warn_if_unusable
from kvorum.base.wire.tls.files import check_readable, read_revoked_serials
from kvorum.base.wire.tls.guard import PeerPolicy
from kvorum.node.config import Config, ListenerTls, PeerTls


def server_context(tls: ListenerTls) -> ssl.SSLContext:
    """The context of a listener. Raises UnusableFile."""
    return wire.server_context(
        Path(tls.cert_file),
        Path(tls.key_file),
        client_ca=Path(tls.trusted_ca_file) if tls.trusted_ca_file else None,
        ciphers=":".join(tls.cipher_suites) or None,
        versions=(tls.min_version, tls.max_version),
        guard=_guard(tls),
    )


def client_context(tls: PeerTls) -> ssl.SSLContext:
    """The context of outgoing peer connections. Raises UnusableFile."""
    return wire.client_context(
        ca=tls.trusted_ca_file,
        certificate=tls.client_cert_file,
        key=tls.client_key_file,
        verify=not tls.auto,
        ciphers=":".join(tls.cipher_suites) or None,
        versions=(tls.min_version, tls.max_version),
        guard=_guard(tls),
    )


def reloading_server_context(tls: ListenerTls, log: Logger) -> Reloadable[ssl.SSLContext]:
    """As `server_context`, reloaded when the files change."""
    files = (tls.cert_file, tls.key_file, tls.trusted_ca_file, tls.crl_file)
    return Reloadable(files, lambda: server_context(tls), log)


def reloading_client_context(tls: PeerTls, log: Logger) -> ReloadingContext:
    """As `client_context`, reloaded for new connections, which fail until the files have loaded once."""
    files = (tls.client_cert_file, tls.client_key_file, tls.trusted_ca_file, tls.crl_file)
    return ReloadingContext(Reloadable(files, lambda: client_context(tls), log))


def requires_certificates(tls: ListenerTls) -> bool:
    """Whether client certificates are required. Every setting that concerns them needs the CA file."""
    return bool(tls.trusted_ca_file)


def prepare(config: Config, log: Logger) -> None:
    """Issues the member's own certificates if configured, and validates all TLS files before any child starts. Raises
    UnusableFile, and with a cluster secret also StartFailed and DataDirError."""
    if config.join and config.join.issuing_file:
        from kvorum.node.secret_certificates import SecretCertificates  # lazy: only these members need it

        SecretCertificates(config, log).prepare()
    years = config.self_signed_cert_validity_years
    clients, peers = config.client_tls, config.peer_tls
    if clients is not None:
        if config.auto_tls:
            urls = (*config.listen_client_urls, *config.listen_client_http_urls, *config.listen_metrics_urls)
            _ensure_certificate(clients, urls, years, log)
        _check_listener(clients)
        if not config.auto_tls:
            warn_if_unusable(log, SERVER, clients.cert_file, clients.key_file, clients.trusted_ca_file)
    if peers.auto:
        _ensure_certificate(peers, config.listen_peer_urls, years, log)
    check_readable(peers.cert_file, peers.key_file, peers.client_cert_file, peers.client_key_file)
    if peers.cert_file:
        _check_listener(peers)
    if peers.client_cert_file or peers.trusted_ca_file:
        client_context(peers)
    if not peers.auto:
        warn_if_unusable(log, SERVER, peers.cert_file, peers.key_file, peers.trusted_ca_file)
        if requires_certificates(peers):
            warn_if_unusable(log, CLIENT, peers.client_cert_file, peers.client_key_file, peers.trusted_ca_file)


def certificate_renewal(config: Config, log: Logger) -> Callable[[], None]:
    """A function to call about once a second, which renews the certificates of --cluster-secret when they are due or
    the secret has changed. It logs failures, and blocks only for the subprocess of a renewal."""
    if not (config.join and config.join.issuing_file):
        return lambda: None
    from kvorum.node.secret_certificates import SecretCertificates  # lazy: only these members need it

    return SecretCertificates(config, log).renew


def _ensure_certificate(tls: ListenerTls, urls: Sequence[Url], years: int, log: Logger) -> None:
    try:
        ensure_certificate(tls.cert_file, tls.key_file, urls, years, log)
    except CertificateFailed as error:
        raise UnusableFile(str(error)) from None


def _check_listener(tls: ListenerTls) -> None:
    check_readable(tls.cert_file, tls.key_file, tls.trusted_ca_file, tls.crl_file)
    server_context(tls)


def _guard(tls: ListenerTls) -> PeerPolicy:
    revoked = read_revoked_serials(Path(tls.crl_file)) if tls.crl_file else None
    return PeerPolicy(tls.allowed_cns, tls.allowed_hostnames, revoked)
