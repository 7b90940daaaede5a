"""Resolves a proxy request's credentials, tenant and namespace, with a cache per connection."""

from __future__ import annotations

from collections.abc import Hashable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final, cast

from kvorum.base.protocol.identities import FORWARDED_TOKEN, FORWARDED_USER, strip_bearer
from kvorum.base.protocol.methods import AUTHENTICATE
from kvorum.base.upstream.upstream import encode_metadata
from kvorum.base.wire.call import ServerCall
from kvorum.base.wire.grpc import codec
from kvorum.base.wire.grpc.calls import Fields
from kvorum.base.wire.grpc.head import Head
from kvorum.base.wire.grpc.server_calls import ServerStream
from kvorum.base.wire.grpc.server_connection import ServerConnection
from kvorum.base.wire.peer import NO_PEER, Peer
from kvorum.errors import ApiError
from kvorum.proxy.namespaces.namespace import Namespace
from kvorum.proxy.namespaces.response_filter import AdmissionPending, ResponseFilter, rewrite_request
from kvorum.proxy.tenants.tenant import PUBLIC_METHODS, Credentials, Tenant
from kvorum.proxy.tenants.tenants import NO_TENANT, REASSIGNED, Tenants
from kvorum.proxy.tenants.tokens import NOT_CHECKED, Tokens

FORWARDED_METADATA: Final = ("token", "authorization", "hasleader", "client-api-version")
"""Metadata keys that are forwarded to members."""

_BLANKS: Final = " \t\v\f"
"""Whitespace around a value is insignificant (gRPC over HTTP/2, "ASCII-Value") and must not be forwarded."""

MAX_CALLERS: Final = 4096


class Caller:
    """A client identity. Calls with equal identities may share upstream calls."""

    __slots__ = (
        "certificate_user",
        "credentials",
        "hasleader",
        "is_unscoped",
        "keyspace",
        "metadata",
        "namespace",
        "tenant",
        "token",
    )

    def __init__(
        self,
        token: str,
        hasleader: bool,
        metadata: Fields,
        namespace: Namespace | None,
        tenant: Tenant | None,
        credentials: Credentials | None = None,
        certificate_user: str | None = None,
    ) -> None:
        if certificate_user:
            token = FORWARDED_TOKEN + certificate_user
            metadata += encode_metadata({FORWARDED_USER: certificate_user.encode()})
        self.certificate_user = certificate_user
        """The name that is forwarded for a client without a token."""
        self.token = token
        """A forwarded name counts as one, with the prefix FORWARDED_TOKEN."""
        self.hasleader = hasleader
        self.metadata = metadata
        """For the upstream: token, hasleader, version."""
        self.namespace = namespace
        self.tenant = tenant
        self.credentials = credentials
        """Only with a tenant."""
        self.keyspace = "" if tenant is None else tenant.keyspace
        self.is_unscoped = namespace is None and tenant is None
        """Whether calls can skip `admit`, because it would change nothing."""

    @property
    def prefix(self) -> bytes:
        return b"" if self.namespace is None else self.namespace.prefix

    def budget_client(self, call: ServerCall | ServerStream) -> Hashable:
        """Whose share of the reply budget this call uses."""
        return self.tenant or call.connection or call

    def admit(self, path: str, message: bytes) -> tuple[bytes, ResponseFilter | None]:
        """Admits a call. Returns the upstream request and an optional response filter.

        Raises ApiError if the call is denied, and AdmissionPending if the decision must wait.
        """
        if self.tenant is not None:
            return self.tenant.admit(path, message)
        return (message, None) if self.namespace is None else rewrite_request(self.namespace, path, message)


@dataclass(slots=True)
class _CachedCaller:
    """A connection's most recent caller, and the data that identified it."""

    metadata: codec.Metadata
    authority: str
    generation: int
    caller: Caller


class Callers:
    def __init__(
        self,
        prefix: bytes = b"",
        tenants: Tenants | None = None,
        tokens: Tokens | None = None,
        *,
        has_credentials: bool = False,
    ) -> None:
        """`prefix` is the namespace of all callers without a tenant, if any. With `tenants`, each caller gets its
        tenant's namespace, and `tokens` maps tokens to users. With `has_credentials`, certificates name users, and
        callers without a tenant get the default keyspace."""
        self._has_credentials = has_credentials
        assert (tenants is None) == (tokens is None)
        self._namespace = Namespace(prefix) if prefix else None
        self._tenants = tenants
        self._tokens = tokens
        self._callers: dict[tuple[Fields, str, str | None], Caller] = {}
        self.generation = 0
        """Changes when cached resolutions become invalid."""

    def resolve(self, peer: Peer, head: Head) -> Caller:
        """The caller. Raises ApiError if it is denied or not yet identified."""
        try:
            return self.resolve_or_wait(peer, head)
        except AdmissionPending as pending:
            pending.enqueue(lambda _status: None, None)  # the check goes on, for the client's next attempt
            raise ApiError(NOT_CHECKED) from None

    def resolve_or_wait(self, peer: Peer, head: Head) -> Caller:
        """The caller. Raises ApiError if it is denied, and AdmissionPending if it is not yet identified."""
        cached = peer.caller
        # Equal header blocks share one decoded head, so an identity check suffices (0.1 us; hashing takes 0.9 us).
        if (
            cached is not None
            and cached.metadata is head.metadata
            and cached.authority is head.authority
            and cached.generation == self.generation
        ):
            caller: Caller = cached.caller
            return caller
        caller = self._find(peer, head)
        if caller.tenant is not None or self._tenants is None or head.path not in PUBLIC_METHODS:
            peer.caller = _CachedCaller(head.metadata, head.authority, self.generation, caller)
            session = peer.session
            session.keyspace = caller.keyspace
            if caller.tenant is not None and peer is not NO_PEER:
                session.account.move_to(caller.tenant)
            if session.user is None and caller.token and not caller.certificate_user:
                session.user = ""  # only a member knows it, unless the client has logged in on this connection
        return caller

    def tenant_of(self, connection: ServerConnection) -> Hashable:
        """The tenant of a connection's last call, or else of its certificate; otherwise its common name."""
        peer = connection.peer
        tenants, name = self._tenants, peer.common_name
        if peer.caller is not None and (tenant := peer.caller.caller.tenant) is not None:
            return cast(Tenant, tenant)
        if self._has_credentials and peer.caller is not None:
            return ""  # the agents of a fleet are one tenant, as they are at a member
        if tenants is not None and name is not None:
            with suppress(ApiError):  # its calls will fail with that
                # A revoked certificate must not use the tenant's connections.
                credentials = Credentials(name, peer.certificate, "", peer.tenant)
                owner = tenants.find_keyspace_tenant(credentials) or tenants.find(None, name, "")
                if owner is not None and owner is not tenants.find(None, None, ""):
                    return owner
        return "" if self._has_credentials else name or ""

    def for_keyspace(self, keyspace: str) -> Callers:
        """A view that admits only the callers of this keyspace; "" is the default one."""
        return _KeyspaceCallers(self, keyspace)

    def invalidate(self) -> None:
        self.generation += 1
        self._callers.clear()

    def _find(self, peer: Peer, head: Head) -> Caller:
        metadata = head.metadata
        forwarded = {
            name: [str(value).strip(_BLANKS) for value in metadata[name]]
            for name in FORWARDED_METADATA
            if name in metadata
        }
        fields, tenants = encode_metadata(forwarded), self._tenants
        token = next((forwarded[name][0] for name in FORWARDED_METADATA[:2] if name in forwarded), None)
        hasleader = "true" in forwarded.get("hasleader", ())
        user = peer.auth_name if self._has_credentials and token is None else None
        token = token or ""
        if tenants is not None:
            credentials = Credentials(peer.common_name, peer.certificate, head.authority, peer.tenant)
            owner = tenants.find_keyspace_tenant(credentials)
            if owner is not None:  # its users and tokens mean nothing in the default keyspace
                # A name that selects the keyspace, or comes with its authority, is not one of that keyspace's users.
                return Caller(token, hasleader, fields, None, owner, credentials, None if peer.tenant is None else user)
            may_log_in = tenants.serves_default_keyspace or self._has_credentials
            if head.path in PUBLIC_METHODS and (head.path != AUTHENTICATE or may_log_in):
                return Caller(token, hasleader, fields, None, None)
        elif peer.tenant is not None:
            raise ApiError(NO_TENANT)
        key = (fields, head.authority, peer.common_name)
        caller = None if user else self._callers.get(key)  # a fleet has too many names to share callers
        if caller is None:
            namespace, tenant, shared_credentials = self._namespace, None, None
            if tenants is not None and (tenant := self._find_tenant(peer, head, token, fields, user)):
                namespace, shared_credentials = tenant.namespace, Credentials(peer.common_name, None, head.authority)
            caller = Caller(token, hasleader, fields, namespace, tenant, shared_credentials, user)
            if not user:
                if len(self._callers) >= MAX_CALLERS:
                    self._callers.clear()
                self._callers[key] = caller
        return caller

    def _find_tenant(self, peer: Peer, head: Head, token: str, fields: Fields, user: str | None) -> Tenant | None:
        """`user` is the forwarded name, if any. None means the default keyspace, without a namespace."""
        tenants, tokens = self._tenants, self._tokens
        assert tenants is not None
        assert tokens is not None
        if token and tenants.has_user_tenants:
            bare_token = strip_bearer(token)
            user = tokens.user_of(bare_token)
            if user is None:
                raise AdmissionPending(partial(tokens.identify, bare_token, tenants.users, fields))
        tenant = tenants.find(user, peer.common_name, head.authority)
        # The default keyspace holds the keys of all prefix tenants.
        if tenant is None and not (self._has_credentials and tenants.is_loaded and not tenants.has_prefix_tenants):
            raise ApiError(tenants.unknown_caller_error)
        return tenant


class _KeyspaceCallers(Callers):
    """Streams and queued calls resolve their caller after dispatch, and a reload may have come in between."""

    def __init__(self, callers: Callers, keyspace: str) -> None:
        self._all = callers
        self._keyspace = keyspace

    def resolve_or_wait(self, peer: Peer, head: Head) -> Caller:
        caller = self._all.resolve_or_wait(peer, head)
        if caller.keyspace != self._keyspace:
            raise ApiError(REASSIGNED)
        return caller

    def invalidate(self) -> None:
        self._all.invalidate()
