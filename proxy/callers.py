"""Resolves a proxy request's credentials, tenant and namespace, with a cache per connection."""

from __future__ import annotations

from collections.abc import Hashable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final, cast

from kvorum.base.protocol.methods import AUTHENTICATE
from kvorum.base.upstream.upstream import encode_metadata
from kvorum.base.wire.grpc import codec
from kvorum.base.wire.grpc.calls import Fields
from kvorum.base.wire.grpc.head import Head
from kvorum.base.wire.grpc.server_connection import ServerConnection
from kvorum.errors import ApiError, Status
from kvorum.proxy.namespaces.namespace import Namespace
from kvorum.proxy.namespaces.response_filter import AdmissionPending, ResponseFilter, rewrite_request
from kvorum.proxy.tenants.tenant import PUBLIC_METHODS, Credentials, Tenant
from kvorum.proxy.tenants.tenants import REASSIGNED, Tenants
from kvorum.proxy.tenants.tokens import NOT_CHECKED, Tokens, jwt_username, strip_bearer

FORWARDED_METADATA: Final = ("token", "authorization", "hasleader", "client-api-version")
"""Metadata keys that are forwarded to members."""

_BLANKS: Final = " \t\v\f"
"""Whitespace around a value is insignificant (gRPC over HTTP/2, "ASCII-Value") and must not be forwarded."""

MAX_CALLERS: Final = 4096


class Caller:
    """A client identity. Calls with equal identities may share upstream calls."""

    __slots__ = ("credentials", "hasleader", "is_unscoped", "keyspace", "metadata", "namespace", "tenant", "token")

    def __init__(
        self,
        token: str,
        hasleader: bool,
        metadata: Fields,
        namespace: Namespace | None,
        tenant: Tenant | None,
        credentials: Credentials | None = None,
    ) -> None:
        self.token = token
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

    def budget_client(self, connection: ServerConnection) -> Hashable:
        """Whose share of the reply budget a call on this connection uses."""
        return self.tenant or connection.grpc_connection or connection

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
    def __init__(self, prefix: bytes = b"", tenants: Tenants | None = None, tokens: Tokens | None = None) -> None:
        """`prefix` is the namespace of all callers, if any. With `tenants`, each caller gets its tenant's namespace,
        and `tokens` maps tokens to users."""
        assert (tenants is None) == (tokens is None)
        self._namespace = Namespace(prefix) if prefix else None
        self._tenants = tenants
        self._tokens = tokens
        self._callers: dict[tuple[Fields, str, str | None], Caller] = {}
        self.generation = 0
        """Changes when cached resolutions become invalid."""

    def resolve(self, connection: ServerConnection, head: Head) -> Caller:
        """The caller. Raises ApiError if it is denied or not yet identified."""
        try:
            return self.resolve_or_wait(connection, head)
        except AdmissionPending as pending:
            pending.enqueue(_ignore_retry, 0)
            raise ApiError(NOT_CHECKED) from None

    def resolve_or_wait(self, connection: ServerConnection, head: Head) -> Caller:
        """The caller. Raises ApiError if it is denied, and AdmissionPending if it is not yet identified."""
        cached = connection.context
        # Equal header blocks share one decoded head, so an identity check suffices (0.1 us; hashing takes 0.9 us).
        if (
            cached is not None
            and cached.metadata is head.metadata
            and cached.authority is head.authority
            and cached.generation == self.generation
        ):
            caller: Caller = cached.caller
            return caller
        caller = self._find(connection, head)
        if caller.tenant is not None or self._tenants is None:  # otherwise it is valid only for public methods
            connection.context = _CachedCaller(head.metadata, head.authority, self.generation, caller)
        return caller

    def tenant_of(self, connection: ServerConnection) -> Hashable:
        """The tenant of a connection's last call, or else of its certificate; otherwise its common name."""
        tenants, name = self._tenants, connection.peer.common_name
        if connection.context is not None and (tenant := connection.context.caller.tenant) is not None:
            return cast(Tenant, tenant)
        if tenants is not None and name is not None:
            with suppress(ApiError):  # its calls will fail with that
                # A revoked certificate must not use the tenant's connections.
                credentials = Credentials(name, connection.peer.certificate, "")
                owner = tenants.find_keyspace_tenant(credentials) or tenants.find(None, name, "")
                if owner is not None and owner is not tenants.find(None, None, ""):
                    return owner
        return name or ""

    def for_keyspace(self, keyspace: str) -> Callers:
        """A view that admits only the callers of this keyspace; "" is the default one."""
        return _KeyspaceCallers(self, keyspace)

    def invalidate(self) -> None:
        self.generation += 1
        self._callers.clear()

    def _find(self, connection: ServerConnection, head: Head) -> Caller:
        metadata = head.metadata
        forwarded = {
            name: [str(value).strip(_BLANKS) for value in metadata[name]]
            for name in FORWARDED_METADATA
            if name in metadata
        }
        fields = encode_metadata(forwarded)
        token = next((forwarded[name][0] for name in FORWARDED_METADATA[:2] if name in forwarded), "")
        hasleader = "true" in forwarded.get("hasleader", ())
        if self._tenants is not None:
            credentials = Credentials(connection.peer.common_name, connection.peer.certificate, head.authority)
            owner = self._tenants.find_keyspace_tenant(credentials)
            if owner is not None:  # its users and tokens mean nothing in the default keyspace
                return Caller(token, hasleader, fields, None, owner, credentials)
            if head.path in PUBLIC_METHODS and (head.path != AUTHENTICATE or self._tenants.serves_default_keyspace):
                return Caller(token, hasleader, fields, None, None)
        key = (fields, head.authority, connection.peer.common_name)
        caller = self._callers.get(key)
        if caller is None:
            namespace, tenant, shared_credentials = self._namespace, None, None
            if self._tenants is not None:
                tenant = self._find_tenant(connection, head, token, fields)
                namespace = tenant.namespace
                shared_credentials = Credentials(connection.peer.common_name, None, head.authority)
            if len(self._callers) >= MAX_CALLERS:
                self._callers.clear()
            caller = self._callers[key] = Caller(token, hasleader, fields, namespace, tenant, shared_credentials)
        return caller

    def _find_tenant(self, connection: ServerConnection, head: Head, token: str, fields: Fields) -> Tenant:
        tenants, tokens = self._tenants, self._tokens
        assert tenants is not None
        assert tokens is not None
        user = None
        if token and tenants.has_user_tenants:
            bare_token = strip_bearer(token)
            user = tokens.user_of(bare_token)
            if user is None:
                claimed_user = jwt_username(bare_token)
                if claimed_user is None:
                    raise AdmissionPending(partial(tokens.probe_users, bare_token, tenants.users, fields))
                raise AdmissionPending(partial(tokens.verify_user, bare_token, claimed_user, fields))
        tenant = tenants.find(user, connection.peer.common_name, head.authority)
        if tenant is None:
            raise ApiError(tenants.unknown_caller_error)
        return tenant


class _KeyspaceCallers(Callers):
    """Streams and queued calls resolve their caller after dispatch, and a reload may have come in between."""

    def __init__(self, callers: Callers, keyspace: str) -> None:
        self._all = callers
        self._keyspace = keyspace

    def resolve_or_wait(self, connection: ServerConnection, head: Head) -> Caller:
        caller = self._all.resolve_or_wait(connection, head)
        if caller.keyspace != self._keyspace:
            raise ApiError(REASSIGNED)
        return caller

    def invalidate(self) -> None:
        self._all.invalidate()


def _ignore_retry(_status: Status | None) -> None:
    """No-op callback for a call that failed before its caller was identified."""
