"""TLS: contexts from files, peer certificate checks, and reloading after a certificate rotation.

    contexts = Reloadable(paths, lambda: server_context(certificate, key, client_ca=ca), log)
    listener = TlsListener(sock, contexts, server.protocol_factory, rejections, log)

`TlsListener` is not imported here, because it needs asyncio.
"""

from kvorum.wire.tls.contexts import client_context, server_context
from kvorum.wire.tls.files import UnusableFile
from kvorum.wire.tls.reload import Reloadable, ReloadingContext

__all__ = [
    "Reloadable",
    "ReloadingContext",
    "UnusableFile",
    "client_context",
    "server_context",
]
