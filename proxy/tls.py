"""A proxy's TLS: contexts from the files that its flags name, towards members and clients."""

from __future__ import annotations

import ssl
from pathlib import Path
from typing import Final

from kvorum.proxy.config import ListenTls, UpstreamTls
from kvorum.telemetry.log import Logger
from kvorum.wire import tls as wire
from kvorum.wire.tls import Reloadable, ReloadingContext, UnusableFile
from kvorum.wire.tls.files import read_revoked
from kvorum.wire.tls.guard import Guard

PAGES: Final = ("http/1.1",)
"""The ALPN name of a connection that fetches a page."""


def upstream_context(tls: UpstreamTls, alpn: tuple[str, ...] = ("h2",)) -> ssl.SSLContext:
    """Towards members. Raises UnusableFile for a file that cannot be used, or a certificate with a common name.

    A member takes a call without a token for one of the user that the certificate names: through the proxy that would
    be every client's call.
    """
    context = wire.client_context(
        ca=Path(tls.ca_file) if tls.ca_file else None,
        certificate=Path(tls.cert_file) if tls.cert_file else None,
        key=Path(tls.key_file) if tls.key_file else None,
        verify=not tls.skip_verify,
        alpn=alpn,
    )
    if tls.cert_file:
        name = common_name(tls.cert_file)
        if name:
            raise UnusableFile(f"cert has non empty Common Name ({name}): {tls.cert_file}")
    return context


def listen_context(tls: ListenTls) -> ssl.SSLContext:
    """Towards clients. Raises UnusableFile."""
    revoked = read_revoked(Path(tls.crl_file)) if tls.crl_file else frozenset[int]()
    return wire.server_context(
        Path(tls.cert_file),
        Path(tls.key_file),
        client_ca=Path(tls.trusted_ca_file) if tls.trusted_ca_file else None,
        ciphers=":".join(tls.ciphers) or None,
        versions=(tls.min_version, tls.max_version or None),
        guard=Guard(revoked=revoked),
    )


def connecting(tls: UpstreamTls, log: Logger, alpn: tuple[str, ...] = ("h2",)) -> ssl.SSLContext:
    """The same as `upstream_context`; each connection begins with the newest files, and fails while they were never of
    use."""
    files = (tls.cert_file, tls.key_file, tls.ca_file)
    return ReloadingContext(Reloadable(files, lambda: upstream_context(tls, alpn), log))


def listening(tls: ListenTls, log: Logger) -> Reloadable[ssl.SSLContext]:
    """The same as `listen_context`, as new as the files are."""
    files = (tls.cert_file, tls.key_file, tls.trusted_ca_file, tls.crl_file)
    return Reloadable(files, lambda: listen_context(tls), log)


def common_name(cert_file: str) -> str:
    """The CN of the first certificate of a PEM file, the last of several, or nothing. Raises UnusableFile."""
    from cryptography import x509  # large, and few proxies have a certificate of their own

    try:
        certificate = x509.load_pem_x509_certificate(Path(cert_file).read_bytes())
    except ValueError as error:
        raise UnusableFile(f"cannot use {cert_file}: {error}") from None
    names = certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
    return str(names[-1].value) if names else ""
