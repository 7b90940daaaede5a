"""Checks that the peer port admits only members, which --join requires while authentication is enabled.

Joining needs no password, and a member receives all data. So a client must not be able to pass as a peer.
"""

import ssl
from pathlib import Path
from typing import Final

from kvorum.base.wire.tls.files import load_ca_bundle
from kvorum.base.wire.tls.standard import StandardContext
from kvorum.node.config import Config
from kvorum.node.tls import requires_certificates

_RULE: Final = "with authentication enabled, --join requires peer mTLS with a CA that the client port does not trust"


def trust_obstacle(config: Config) -> str:
    """The reason why a connection to this member's peer port does not prove membership, or empty."""
    peers, clients = config.peer_tls, config.client_tls
    is_verified = requires_certificates(peers) and peers.trusted_ca_file and not peers.auto
    if not is_verified or not all(url.is_secure for url in config.listen_peer_urls):
        return f"{_RULE}, but the leader does not verify its peers' certificates"
    if clients is None or not clients.trusted_ca_file:
        return ""
    try:
        peer_names, client_names = _names(peers.trusted_ca_file), _names(clients.trusted_ca_file)
    except OSError as error:
        return f"the leader cannot read its CA bundles: {error}"
    if not peer_names or peer_names & client_names:
        return f"{_RULE}, but the leader's --peer-trusted-ca-file and --trusted-ca-file are related"
    return ""


def _names(path: str) -> set[object]:
    """The subjects and issuers of a bundle's CAs. With the issuers, an intermediate CA is related to its root."""
    context = StandardContext(ssl.PROTOCOL_TLS_CLIENT)
    load_ca_bundle(context, Path(path))
    return {certificate[field] for certificate in context.get_ca_certs() for field in ("subject", "issuer")}
