"""The record of a call's client, which every call, stream and HTTP exchange has as `peer`."""

from collections.abc import Iterable, Mapping
from typing import Any, Final

from kvorum.base.protocol.identities import TenantMark
from kvorum.base.wire.admission.accounts import UNCHARGED, Account
from kvorum.errors import Status

MAX_USER_AGENT_CHARS: Final = 128
_NONE_DENIED: Final[Mapping[str | None, Any]] = {}


class Session:
    """What a server learns about a client while it is connected. It also identifies the connection."""

    __slots__ = (
        "account",
        "assignments",
        "denial",
        "denied_authorities",
        "denied_keyspaces",
        "granted_leases",
        "is_unserved",
        "keyspace",
        "user",
        "user_agent",
        "watch_secret",
    )

    def __init__(self, account: Account = UNCHARGED) -> None:
        self.account = account
        self.denial: Status | None = None
        """The error for all further calls."""
        self.denied_authorities: Mapping[str | None, Status] = _NONE_DENIED
        """The errors for the calls with these authorities, while others are still served."""
        self.denied_keyspaces: Mapping[str | None, str] = _NONE_DENIED
        """The keyspaces that those authorities had, for the audit log."""
        self.is_unserved = False
        """Whether a proxy has had no keyspace for it so far. A token or a new keyspace may still change that."""
        self.assignments: Any = None
        """A proxy's record of the keyspaces that it has chosen for the connection."""
        self.user: str | None = None
        """The user of its last token; empty if that is unknown, and None if it has sent no token."""
        self.keyspace = self.user_agent = ""
        self.granted_leases: tuple[int, ...] = ()
        """The last few, which it may hold without having renewed them yet."""
        self.watch_secret = b""
        """A member signs the grants of a proxy's watches with it."""


class Peer:
    """All calls of a connection share it. Only `session` and `caller` change."""

    __slots__ = (
        "address",
        "auth_name",
        "caller",
        "certificate",
        "common_name",
        "is_from_agent_ca",
        "not_after",
        "proxy_name",
        "session",
        "tenant",
    )

    def __init__(
        self,
        address: str,
        common_name: str | None = None,
        certificate: bytes | None = None,
        *,
        is_grpc: bool = False,
        is_from_agent_ca: bool = False,
        not_after: str = "",
        proxy_name: str = "",
        tenant: TenantMark | None = None,
        session: Session | None = None,
    ) -> None:
        self.address = address
        """`host:port`, or the path of a unix socket."""
        self.common_name = None if proxy_name else common_name
        """The CN of the verified client certificate. It selects a proxy's tenant and a v2 user, and is audited. A proxy
        has none, or its anonymous clients would be that user."""
        self.certificate = certificate
        """The digest of that certificate."""
        self.is_from_agent_ca = is_from_agent_ca
        """Whether a proxy's --agent-ca-file has verified it. Such a client gets no tenant."""
        self.not_after = not_after
        """Its expiry, for `ssl.cert_time_to_seconds`."""
        self.auth_name = self.common_name if is_grpc else None
        """The name that may authenticate a v3 call without a token. A JSON or console call never has one (A55)."""
        self.proxy_name = proxy_name if is_grpc else ""
        self.tenant = tenant
        """These two are from the certificate's mark."""
        self.session = session or Session()
        self.caller: Any = None
        """The caller that a proxy has last resolved for it."""

    def for_http(self) -> "Peer":
        """The same client, for a plain HTTP request on its gRPC connection."""
        return Peer(
            self.address,
            self.common_name,
            self.certificate,
            is_from_agent_ca=self.is_from_agent_ca,
            tenant=self.tenant,
            session=self.session,
        )


def user_agent_of(fields: Iterable[tuple[bytes, bytes]]) -> str:
    for name, value in fields:
        if name == b"user-agent":
            return value[:MAX_USER_AGENT_CHARS].decode(errors="replace")
    return ""


NO_PEER: Final = Peer("")
"""The peer of a request that a server makes itself."""
