"""Checks whether the peer port admits only members. If not, a join needs root's permission under authentication.

Joining needs no password, and a member receives all data. So a client must not be able to join as a peer.
"""

import ssl
from collections.abc import Callable
from functools import partial
from pathlib import Path

from kvorum.base.protocol.admission import Admission
from kvorum.base.telemetry.log_interface import Log
from kvorum.base.wire.tls import Reloadable
from kvorum.base.wire.tls.files import load_ca_bundle
from kvorum.base.wire.tls.standard import StandardContext
from kvorum.node.config import Config
from kvorum.node.tls import requires_certificates


def admission_with_auth(config: Config) -> Admission:
    """How this member admits others while authentication is enabled. Raises OSError for an unusable CA bundle."""
    peers, clients = config.peer_tls, config.client_tls
    is_verified = requires_certificates(peers) and not peers.auto
    if not is_verified or not all(url.is_secure for url in config.listen_peer_urls):
        return Admission.UNVERIFIED
    if clients is None or not clients.trusted_ca_file:
        return Admission.AUTOMATIC
    peer_names = _names(peers.trusted_ca_file)
    if peer_names and peer_names.isdisjoint(_names(clients.trusted_ca_file)):
        return Admission.AUTOMATIC
    return Admission.ALLOWED_NAMES if peers.allowed_cns or peers.allowed_hostnames else Admission.SHARED_CA


def reloading_admission(config: Config, log: Log) -> Callable[[], Admission]:
    """As `admission_with_auth`, but reads the bundles only when they change. Like a listener, it keeps the last usable
    ones."""
    files = (config.peer_tls.trusted_ca_file, config.client_tls.trusted_ca_file if config.client_tls else "")
    admission = Reloadable(files, partial(admission_with_auth, config), log)
    return lambda: admission.usable() or Admission.UNVERIFIED


def _names(path: str) -> set[object]:
    """The subjects and issuers of a bundle's CAs. With the issuers, an intermediate CA is related to its root."""
    context = StandardContext(ssl.PROTOCOL_TLS_CLIENT)
    load_ca_bundle(context, Path(path))
    return {certificate[field] for certificate in context.get_ca_certs() for field in ("subject", "issuer")}
