"""The record of a call's client, which every call, stream and HTTP exchange has as `peer`."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from math import inf
from typing import TYPE_CHECKING, Any, Final

from kvorum.base.protocol.identities import TenantMark
from kvorum.base.wire.admission.accounts import UNCHARGED, Account
from kvorum.errors import Status

if TYPE_CHECKING:
    from kvorum.base.tenancy.time_slices import TimeShare
    from kvorum.base.wire.grpc.tenant_input import InputShare
    from kvorum.base.wire.tls.issuers import Issuers

MAX_USER_AGENT_CHARS: Final = 128
SHORT_LIFETIME_S: Final = 86400
"""Shorter certificates are renewed automatically, and healthy connections outlast them."""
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
        "input_share",
        "is_unserved",
        "keyspace",
        "operators",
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
        """The user of its last valid token, if that is known."""
        self.keyspace = self.user_agent = ""
        self.granted_leases: tuple[int, ...] = ()
        """The last few, which it may hold without having renewed them yet."""
        self.operators: tuple[str, ...] = ()
        """The root users of the default keyspace who have opened streams in named keyspaces."""
        self.watch_secret = b""
        """A member signs a proxy's watch grants with it."""
        self.input_share: InputShare | None = None
        """That of the connection's tenant, while it is connected."""

    @property
    def tenant_time(self) -> TimeShare | None:
        """The time in which work for this client runs, if the server shares its time among tenants."""
        return None if self.input_share is None else self.input_share.limited_time


class Peer:
    """All calls of a connection share it. Only `session` and `caller` change."""

    __slots__ = (
        "__weakref__",
        "address",
        "auth_name",
        "caller",
        "certificate",
        "common_name",
        "expires_s",
        "is_from_agent_ca",
        "issuers",
        "lifetime_s",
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
        expires_s: int = 0,
        lifetime_s: int = 0,
        issuers: Issuers | None = None,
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
        self.expires_s, self.lifetime_s = expires_s, lifetime_s
        """Its expiry in Unix time, and the time from its issuance until then."""
        self.issuers = issuers
        self.auth_name = self.common_name if is_grpc else None
        """The name that may authenticate a v3 call without a token. A JSON or console call never has one (A55)."""
        self.proxy_name = proxy_name if is_grpc else ""
        self.tenant = tenant
        """These two are from the certificate's mark."""
        self.session = session or Session()
        self.caller: Any = None
        """The caller that a proxy has last resolved for it."""

    def for_http(self) -> Peer:
        """The same client, for a plain HTTP request on its gRPC connection."""
        return Peer(
            self.address,
            self.common_name,
            self.certificate,
            is_from_agent_ca=self.is_from_agent_ca,
            tenant=self.tenant,
            session=self.session,
        )


class ExpiringClients:
    """Tracks the expiry of clients' certificates. A connection outlasts it, but cannot be opened again."""

    def __init__(self) -> None:
        self._valid: dict[Peer, float] = {}  # Until the expiry, a value is the Unix time at which the state ends.
        self._states: dict[str, dict[Peer, float]] = {"expiring": {}, "expired": {}, "expired_short_lived": {}}
        self._next_change_s = inf
        self._roots: set[Peer] = set()
        self._last_root_expires_s = 0

    def add(self, peer: Peer) -> None:
        if peer.expires_s and not peer.proxy_name:  # A proxy reports its current certificate itself.
            notice_s = peer.lifetime_s / 10 if peer.lifetime_s >= SHORT_LIFETIME_S else 0
            self._valid[peer] = peer.expires_s - notice_s
            self._next_change_s = min(self._next_change_s, self._valid[peer])
        if peer.common_name == "root" and peer.lifetime_s >= SHORT_LIFETIME_S:
            self._roots.add(peer)
            self._last_root_expires_s = peer.expires_s

    def root_expires_s(self, now_unix_s: float) -> int:
        """The next expiry among root's certificates, or 0. The last one also counts, since commands connect briefly."""
        expiries = (self._last_root_expires_s, *(peer.expires_s for peer in self._roots))
        return min((expiry for expiry in expiries if expiry > now_unix_s), default=0)

    def remove(self, peer: Peer) -> None:
        self._roots.discard(peer)
        for peers in (self._valid, *self._states.values()):
            peers.pop(peer, None)

    def by_state(self, now_unix_s: float) -> dict[str, dict[Peer, float]]:
        if now_unix_s <= self._next_change_s:
            return self._states
        expiring = self._states["expiring"]
        for peer in [peer for peer, end_s in self._valid.items() if end_s < now_unix_s]:
            state = "expiring" if peer.lifetime_s >= SHORT_LIFETIME_S else "expired_short_lived"
            self._states[state][peer] = self._valid.pop(peer) + peer.lifetime_s / 10
        for peer in [peer for peer, end_s in expiring.items() if end_s < now_unix_s]:
            self._states["expired"][peer] = expiring.pop(peer)
        self._next_change_s = min(min(peers.values(), default=inf) for peers in (self._valid, expiring))
        return self._states


class ClientsByIssuer:
    """Groups the connected clients by their CAs, so that a status need not visit each."""

    def __init__(self) -> None:
        self.groups: dict[tuple[Issuers, bool], dict[Peer, None]] = {}
        """The second part of a key is whether the clients are proxies."""

    def add(self, peer: Peer) -> None:
        if peer.issuers is not None:
            self.groups.setdefault((peer.issuers, bool(peer.proxy_name)), {})[peer] = None

    def remove(self, peer: Peer) -> None:
        if peer.issuers is None:
            return
        key = peer.issuers, bool(peer.proxy_name)
        peers = self.groups.get(key, {})
        peers.pop(peer, None)
        if not peers:
            self.groups.pop(key, None)


def user_agent_of(fields: Iterable[tuple[bytes, bytes]]) -> str:
    for name, value in fields:
        if name == b"user-agent":
            return value[:MAX_USER_AGENT_CHARS].decode(errors="replace")
    return ""


NO_PEER: Final = Peer("")
"""The peer of a request that a server makes itself."""
