"""Verifies endpoints that the gateway discovered through DNS, unless --insecure-discovery is set.

An endpoint must accept a connection. With --trusted-ca-file it must also present a certificate from that CA for the
discovery domain. (etcd reads the file but checks no certificate.) The system CA bundle is not used, because clusters
without the file have private certificates.
"""

import socket
import ssl
from typing import Final

from kvorum.base.runtime.exit import PermanentFailure
from kvorum.base.wire.tls import UnusableFile, client_context
from kvorum.gateway.balance import Endpoint
from kvorum.gateway.discovery import Verify

TIMEOUT_S: Final = 5.0


def verifier(trusted_ca_file: str, domain: str) -> Verify:
    """Raises StartFailed if the file cannot be used."""
    context: ssl.SSLContext | None = None
    if trusted_ca_file:
        try:
            context = client_context(ca=trusted_ca_file, alpn=())
        except UnusableFile as error:
            raise PermanentFailure(str(error)) from None

    def verify(endpoint: Endpoint) -> None:
        with socket.create_connection((endpoint.host, endpoint.port), TIMEOUT_S) as connection:
            if context is not None:
                with context.wrap_socket(connection, server_hostname=domain.rstrip(".")):
                    return

    return verify
