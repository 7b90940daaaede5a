"""Builds the proxy's TLS contexts for member and client connections."""

from __future__ import annotations

import ssl
from pathlib import Path

from kvorum.base.runtime.lazy_imports import LOAD_ERRORS
from kvorum.base.telemetry.log import Logger
from kvorum.base.wire import tls as wire
from kvorum.base.wire.tls import Reloadable, ReloadingContext, UnusableFile
from kvorum.base.wire.tls.causes import CLIENT, SERVER
from kvorum.base.wire.tls.checks import warn_if_unusable
from kvorum.base.wire.tls.contexts import AgentCa
from kvorum.base.wire.tls.files import read_revoked_serials
from kvorum.base.wire.tls.guard import PeerPolicy
from kvorum.base.wire.tls.pem import leaf_in, load_leaf
from kvorum.proxy.settings.config import ListenTls, ProxyConfig, UpstreamTls
from kvorum.proxy.settings.credentials import read_credential


def upstream_context(tls: UpstreamTls, alpn: tuple[str, ...] = ("h2",)) -> ssl.SSLContext:
    """The context for member connections. Raises UnusableFile, also for a certificate with a common name.

    A member attributes calls without a token to the certificate's CN, so every client would act as that user.
    """
    context = wire.client_context(
        ca=tls.ca_file,
        certificate=tls.cert_file,
        key=tls.key_file,
        verify=not tls.skip_verify,
        alpn=alpn,
    )
    if tls.is_credential:
        read_credential(tls.cert_file)
    if tls.cert_file:
        name = common_name(tls.cert_file)
        if name:
            raise UnusableFile(
                f"cert has non empty Common Name ({name}): {tls.cert_file}; members would take every client for that "
                "user, so issue the proxy's certificate without a common name"
            )
        context.own_certificate = _read_leaf(tls.cert_file)
    return context


def listen_context(tls: ListenTls) -> ssl.SSLContext:
    """The context for client connections. Raises UnusableFile."""
    revoked = read_revoked_serials(Path(tls.crl_file)) if tls.crl_file else None
    return wire.server_context(
        Path(tls.cert_file),
        Path(tls.key_file),
        client_ca=Path(tls.trusted_ca_file) if tls.trusted_ca_file else None,
        tenant_ca=Path(tls.tenant_ca_file) if tls.tenant_ca_file else None,
        agent_ca=AgentCa(Path(tls.agent_ca_file), tls.agent_name_prefix) if tls.agent_ca_file else None,
        ciphers=":".join(tls.ciphers) or None,
        versions=(tls.min_version, tls.max_version or None),
        guard=PeerPolicy(revoked=revoked),
    )


def reloading_upstream_context(tls: UpstreamTls, log: Logger, alpn: tuple[str, ...] = ("h2",)) -> ssl.SSLContext:
    """`upstream_context`, reloaded for new connections. They fail until the files have loaded once."""
    files = (tls.cert_file, tls.key_file, tls.ca_file)
    return ReloadingContext(Reloadable(files, lambda: upstream_context(tls, alpn), log))


def reloading_listen_context(tls: ListenTls, log: Logger) -> Reloadable[ssl.SSLContext]:
    """`listen_context`, reloaded when the files change."""
    files = (tls.cert_file, tls.key_file, tls.trusted_ca_file, tls.tenant_ca_file, tls.agent_ca_file, tls.crl_file)
    return Reloadable(files, lambda: listen_context(tls), log)


def certificate_files(config: ProxyConfig) -> list[tuple[str, str]]:
    """The proxy's certificate files with their keys, for `certificate_metrics`."""
    upstream, listen = config.upstream_tls, config.listen_tls
    files = [(upstream.ca_file, ""), (upstream.cert_file, upstream.key_file)]
    if listen is None:
        return files
    return [(listen.trusted_ca_file, ""), (listen.agent_ca_file, ""), *files, (listen.cert_file, listen.key_file)]


def warn_of_certificates(config: ProxyConfig, log: Logger) -> None:
    upstream, listen = config.upstream_tls, config.listen_tls
    warn_if_unusable(log, CLIENT, upstream.cert_file, upstream.key_file, upstream.ca_file)
    if listen is not None and not config.auto_tls:
        warn_if_unusable(log, SERVER, listen.cert_file, listen.key_file, listen.trusted_ca_file)


def _read_leaf(cert_file: str) -> bytes:
    try:
        return leaf_in(Path(cert_file).read_bytes())
    except ValueError as error:  # it is being replaced
        raise UnusableFile(f"cannot use {cert_file}: {error}") from None


def common_name(cert_file: str) -> str:
    """The last CN of the first certificate in a PEM file, or "". Raises UnusableFile."""
    try:
        from cryptography import x509  # a large import that few proxies need

        certificate = load_leaf(Path(cert_file).read_bytes())
    except (ValueError, *LOAD_ERRORS) as error:
        raise UnusableFile(f"cannot use {cert_file}: {error}") from None
    names = certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
    return str(names[-1].value) if names else ""
