"""python-etcd3's endpoints, and the TLS settings that they ask for."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from kvorum.client.settings import TLS

GrpcOptions = Iterable[tuple[str, Any]] | None


class Endpoint(NamedTuple):
    """A member's address. `creds` is the result of `get_secure_creds`, or a `kvorum.TLS`, and implies `secure`.

    Of `opts`, only `grpc.ssl_target_name_override` applies. `time_retry` does not, because failover has no fixed pause.
    """

    host: str
    port: int
    secure: bool = False
    creds: object = None
    time_retry: float = 300.0
    opts: GrpcOptions = None

    @property
    def netloc(self) -> str:
        return f"{self.host}:{self.port}"

    @property
    def protocol(self) -> str:
        return "https" if self.secure or self.creds is not None else "http"


def tls_of(endpoints: Sequence[Endpoint]) -> TLS | None:
    """The settings that the secure endpoints share; None if there are none. Raises ValueError."""
    settings = {_tls(endpoint) for endpoint in endpoints if endpoint.protocol == "https"}
    if len(settings) > 1:
        raise ValueError("all endpoints must have the same TLS credentials and server name")
    return settings.pop() if settings else None


def _tls(endpoint: Endpoint) -> TLS:
    tls = TLS() if endpoint.creds is None else endpoint.creds
    if not isinstance(tls, TLS):
        raise ValueError(
            f"cannot read certificates from creds of type {type(tls).__name__}: "
            "use MultiEndpointEtcd3Client.get_secure_creds(ca_cert, cert_key, cert_cert)"
        )
    return tls._replace(server_name=dict(endpoint.opts or ()).get("grpc.ssl_target_name_override", tls.server_name))
