"""What each of the processes that serve together is given."""

from __future__ import annotations

from dataclasses import dataclass

from kvorum.proxy.config import ProxyConfig
from kvorum.proxy.listeners import BoundSocket
from kvorum.proxy.tenants.namespaces_file import NamespacesFile, NamespacesFileError
from kvorum.proxy.tenants.service import read_namespaces_file
from kvorum.runtime.exit import StartFailed


@dataclass(frozen=True, slots=True)
class WorkerContext:
    """One of `config.workers` processes."""

    config: ProxyConfig
    index: int
    run_dir: str | None
    """The directory in which workers meet; None when there is one."""
    clients: BoundSocket
    metrics: BoundSocket | None
    namespaces: NamespacesFile | None = None
    """What the namespaces file says, as it was when it could be used last."""


def knows_certificates(config: ProxyConfig) -> bool:
    """Whether each client has shown a certificate of an authority that is trusted."""
    return config.listen_tls is not None and bool(config.listen_tls.trusted_ca_file)


def namespaces_file(config: ProxyConfig) -> NamespacesFile | None:
    """What `--namespaces-file` says. Raises StartFailed."""
    if not config.namespaces_file:
        return None
    try:
        return read_namespaces_file(config.namespaces_file, knows_certificates=knows_certificates(config))
    except NamespacesFileError as error:
        raise StartFailed(str(error)) from None
