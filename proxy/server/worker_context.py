"""The start-up parameters that the proxy passes to each worker process."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from kvorum.proxy.server.listeners import BoundSocket
from kvorum.proxy.settings.config import ProxyConfig
from kvorum.proxy.settings.namespaces_file import NamespacesFile, read_namespaces_file

DRAIN_S: Final = 5.0
"""How long a worker's shutdown waits for calls in flight."""


@dataclass(frozen=True, slots=True)
class WorkerContext:
    config: ProxyConfig
    index: int
    run_dir: str | None
    """The directory that workers share; None with a single worker."""
    clients: BoundSocket
    metrics: BoundSocket | None
    namespaces: NamespacesFile | None = None
    """The last valid contents of the namespaces file."""
    profile_dir: str | None = None
    """With --enable-pprof, the directory of the profiling sockets."""


def load_namespaces_file(config: ProxyConfig) -> NamespacesFile | None:
    """Loads `--namespaces-file`. None for a proxy without tenants. Raises StartFailed."""
    if not config.namespaces_file:
        return NamespacesFile(()) if config.serve_keyspaces else None
    return read_namespaces_file(
        config.namespaces_file,
        requires_client_cert=config.requires_client_cert,
        needs_tenants=not config.serve_keyspaces,
    )
