"""The record of a call's client, which every sink, stream and HTTP exchange has as `peer`."""

from typing import Final


class Peer:
    """It never changes, so all calls of a connection share it."""

    __slots__ = ("address", "auth_name", "certificate", "common_name")

    def __init__(
        self, address: str, common_name: str | None = None, certificate: bytes | None = None, *, is_grpc: bool = False
    ) -> None:
        self.address = address
        """`host:port`, or the path of a unix socket."""
        self.common_name = common_name
        """The CN of the verified client certificate. It selects a proxy's tenant and a v2 user, and is audited."""
        self.certificate = certificate
        """The digest of that certificate."""
        self.auth_name = common_name if is_grpc else None
        """The name that may authenticate a v3 call without a token. A JSON or console call never has one (A55)."""

    def for_http(self) -> "Peer":
        """The same client, for a plain HTTP request on its gRPC connection."""
        return Peer(self.address, self.common_name, self.certificate)


NO_PEER: Final = Peer("")
"""The peer of a request that a server makes itself."""
