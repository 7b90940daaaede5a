"""The proxy's TLS contexts: a member's, but for HTTP/1.1 only. All are reloaded when their files change."""

import ssl
from dataclasses import replace
from pathlib import Path

from kvorum.base.telemetry.log import Logger
from kvorum.base.wire.tls import Reloadable, ReloadingContext
from kvorum.base.wire.tls.causes import CLIENT
from kvorum.base.wire.tls.checks import warn_if_unusable
from kvorum.base.wire.tls.pem import load_leaf
from kvorum.node import tls
from kvorum.node.config import Config, ListenerTls, PeerTls


def listener_context(settings: ListenerTls, log: Logger) -> Reloadable[ssl.SSLContext]:
    files = (settings.cert_file, settings.key_file, settings.trusted_ca_file, settings.crl_file)
    return Reloadable(files, lambda: _with_http1_alpn(tls.server_context(settings)), log)


def dial_context(settings: PeerTls, log: Logger) -> ssl.SSLContext:
    """Raises UnusableFile."""
    files = (settings.client_cert_file, settings.client_key_file, settings.trusted_ca_file, settings.crl_file)
    contexts = Reloadable(files, lambda: _with_http1_alpn(tls.client_context(settings)), log)
    contexts.current()
    return ReloadingContext(contexts)


def member_client_context(config: Config, log: Logger) -> ssl.SSLContext:
    """Raises UnusableFile."""
    # The allow-lists name peer certificates, which client URLs do not present.
    settings = replace(config.v2_proxy.tls or config.peer_tls, allowed_cns=(), allowed_hostnames=())
    context = dial_context(settings, log)
    warn_if_unusable(log, CLIENT, settings.client_cert_file, settings.client_key_file, settings.trusted_ca_file)
    if settings.client_cert_file and (name := _common_name(settings.client_cert_file)):
        members = "members" if config.v2_proxy.as_cert_user else "members of etcd, or of kvorum before 0.37.0,"
        log.warn(
            f"{members} with --client-cert-auth treat requests without credentials as the user that the proxy's "
            "certificate names, if that user exists",
            common_name=name,
            cert_file=settings.client_cert_file,
        )
    return context


def _common_name(cert_file: str) -> str:
    from cryptography import x509  # lazy: slow to import

    subject = load_leaf(Path(cert_file).read_bytes()).subject
    return ",".join(str(attribute.value) for attribute in subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME))


def _with_http1_alpn(context: ssl.SSLContext) -> ssl.SSLContext:
    context.set_alpn_protocols(["http/1.1"])
    return context
