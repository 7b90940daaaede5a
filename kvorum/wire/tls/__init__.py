"""TLS: contexts from files, who is let in, and files that are renewed while they are in use.

    contexts = Reloadable(paths, lambda: server_context(certificate, key, client_ca=ca), log)
    listener = TlsListener(sock, contexts, server.protocol_factory, refusals, log)

`TlsListener` is in a module of its own, which only those import who have an event loop.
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
