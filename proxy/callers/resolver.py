"""The one place that decides whether a connection is served, in which keyspace, and who makes each of its calls.

A connection's keyspace never changes, nor does the prefix of any of its callers. The keyspace is *assigned* when the
certificate selects one, or else by the first call with each `:authority`. If a certificate is revoked or an assignment
no longer holds, the connection is denied and closed.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Hashable
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from functools import partial
from typing import Final, NamedTuple, cast

from kvorum.base.protocol.identities import FORWARDED_USER, strip_bearer
from kvorum.base.protocol.methods import AUTHENTICATE
from kvorum.base.protocol.relayed_renewals import FORWARDED_NAME
from kvorum.base.upstream.interfaces import client_fields
from kvorum.base.upstream.upstream import encode_metadata
from kvorum.base.wire.call import ServerCall
from kvorum.base.wire.grpc import codec
from kvorum.base.wire.grpc.calls import Fields
from kvorum.base.wire.grpc.head import Head
from kvorum.base.wire.grpc.server_calls import ServerStream
from kvorum.base.wire.grpc.tenant_input import Connection
from kvorum.base.wire.peer import NO_PEER, Peer, Session
from kvorum.errors import CERTIFICATE_REVOKED, ApiError, Code, Status
from kvorum.proxy.namespaces.namespace import Namespace
from kvorum.proxy.namespaces.response_filter import AdmissionPending, ResponseFilter, rewrite_request
from kvorum.proxy.tenants.tenant import PUBLIC_METHODS, Tenant
from kvorum.proxy.tenants.tenants import NO_TENANT, NOT_LOADED, OTHER_LINEAGE, REASSIGNED, RELEASED, Tenants
from kvorum.proxy.tenants.tokens import NOT_CHECKED, Tokens

FORWARDED_METADATA: Final = ("token", "authorization", "hasleader", "client-api-version")
"""Metadata keys that are forwarded to members."""

_BLANKS: Final = " \t\v\f"
"""Whitespace around a value is insignificant (gRPC over HTTP/2, "ASCII-Value") and must not be forwarded."""

SPARE_ASSIGNMENTS: Final = 64
MAX_AUTHORITY_CHARS: Final = 512
"""They bound a connection's record. A load balancer's connection may have another authority for each tenant."""

TOO_MANY_AUTHORITIES: Final = Status(Code.UNAVAILABLE, "kvorum: too many or too long authorities on this connection")
OTHER_KEYSPACE: Final = Status(Code.PERMISSION_DENIED, "kvorum: the caller now belongs to another keyspace")
"""Final, or the client would resume its watches there, at revisions of the previous keyspace."""
OTHER_PREFIX: Final = Status(Code.PERMISSION_DENIED, "kvorum: the caller now belongs to another namespace")
AGENT_SELECTS_TENANT: Final = Status(
    Code.PERMISSION_DENIED, "kvorum: a certificate from --agent-ca-file cannot select a tenant"
)
_UNSERVED: Final = (NO_TENANT, RELEASED, AGENT_SELECTS_TENANT)


class CredentialKind(Enum):
    ANONYMOUS = "nothing"
    TOKEN = "a token, which only a member can check"
    CERTIFICATE = "the name in its certificate, which the proxy forwards"


ANONYMOUS, TOKEN, CERTIFICATE = CredentialKind

_Forwarded = tuple[Fields, str | None, bool]
"""A call's metadata for the upstream, its token, and whether it requires a leader."""


class Caller:
    """A client identity. Calls with equal identities may share upstream calls."""

    __slots__ = ("credential", "hasleader", "is_unscoped", "keyspace", "kind", "metadata", "namespace", "tenant")

    def __init__(
        self,
        credential: str,
        hasleader: bool,
        metadata: Fields,
        namespace: Namespace | None,
        tenant: Tenant | None,
        kind: CredentialKind = TOKEN,
    ) -> None:
        self.kind = kind if credential else ANONYMOUS
        self.credential = credential
        """The token or the name."""
        self.hasleader = hasleader
        self.metadata = metadata
        """For the upstream: the credential, hasleader, version."""
        self.namespace = namespace
        self.tenant = tenant
        self.keyspace = "" if tenant is None else tenant.keyspace
        self.is_unscoped = namespace is None and tenant is None
        """Whether calls can skip `admit`, because it would change nothing."""

    @property
    def prefix(self) -> bytes:
        return b"" if self.namespace is None else self.namespace.prefix

    @property
    def relayed_token(self) -> str:
        """The credential as it is sent within a message that serves many callers."""
        return FORWARDED_NAME + self.credential if self.kind is CERTIFICATE else self.credential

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


class Assignment(NamedTuple):
    keyspace: str
    scope: int | str | None
    """A named keyspace's lineage, once it is known. In the default keyspace, the name of the prefix tenant, "" for the
    whole keyspace, or None while tokens select the tenant."""
    prefixes: dict[str | int | None, bytes] | None = None
    """The prefix that each caller has had: by user, by the hash of an unknown user's token, or by None."""


@dataclass(slots=True)
class _CachedCaller:
    """A connection's most recent caller, and the data that identified it."""

    metadata: codec.Metadata
    authority: str
    generation: int
    caller: Caller


def _allowed_tenant(peer: Peer, tenant: Tenant | None) -> Tenant | None:
    """Raises ApiError. The agent CA is trusted only for users of the default keyspace."""
    if tenant is not None and peer.is_from_agent_ca:
        raise ApiError(AGENT_SELECTS_TENANT)
    return tenant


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
        self._namespace = Namespace(prefix) if prefix else None
        self._has_tenants = tenants is not None
        self._tenants = tenants or Tenants(time.monotonic)
        self._tenants.on_change = self.invalidate
        self._tokens = tokens
        self._last_metadata = codec.NO_METADATA
        self._last_forwarded: _Forwarded = (), None, False
        """The latest without a token, which is the same for all agents of a fleet."""
        self._generation = 0
        """Changes when cached resolutions become invalid."""
        self._changed: Collection[str] | None = None
        self.revoked: frozenset[bytes] = frozenset()
        """The digests of the certificates that any of the clusters has revoked. Call `invalidate` after a change."""
        self.check_clients: Callable[[Session | None], None] = lambda _session: None
        """Makes the servers call `denial_of`: soon for one connection, or now for all."""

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
            and cached.generation == self._generation
        ):
            caller: Caller = cached.caller
            return caller
        session = peer.session
        if denial := session.denial or session.denied_authorities.get(head.authority):
            raise ApiError(denial)
        # A client that alternates between methods has a head for each. Only a public method changes its caller.
        if (
            cached is not None
            and (cached.generation, cached.authority) == (self._generation, head.authority)
            and cached.metadata == head.metadata
            and head.path not in PUBLIC_METHODS
        ):
            cached.metadata, cached.authority = head.metadata, head.authority
            return cast(Caller, cached.caller)
        try:
            caller = self._find(peer, head)
            if peer is NO_PEER or (caller.tenant is None and head.path in PUBLIC_METHODS):
                return caller
            if self._has_tenants:
                self._assign(peer, head.authority, caller.tenant, is_by_user=self._is_listed_user(caller))
                if caller.tenant is not None and not caller.keyspace:
                    self._keep_prefix(session, head.authority, caller)
        except ApiError as error:
            if peer is not NO_PEER:
                self._note_denial(peer, head, error)
            raise
        peer.caller = _CachedCaller(head.metadata, head.authority, self._generation, caller)
        if caller.tenant is not None:
            session.account.move_to(caller.tenant)
        return caller

    def _note_denial(self, peer: Peer, head: Head, error: ApiError) -> None:
        """Marks a connection that this error shows to be of no use to its client."""
        session = peer.session
        # Only a new connection helps against these. The first is from the keyspace that the authority selects.
        is_final = error.status in (CERTIFICATE_REVOKED, TOO_MANY_AUTHORITIES, OTHER_LINEAGE)
        if is_final and not session.denied_authorities:
            self._deny(peer, head.authority, error.status)
            self.check_clients(session)
        elif error.status in _UNSERVED and not (session.assignments or session.is_unserved):
            session.is_unserved = True
            self.check_clients(session)

    def tenant_at(self, peer: Peer, head: Head) -> Tenant | Status | None:
        """The tenant or the error that a call would get. It assigns nothing."""
        try:
            return self._find(peer, head).tenant
        except ApiError as error:
            return error.status
        except AdmissionPending:
            return NOT_CHECKED

    def keyspace_of(self, peer: Peer, authority: str | None) -> str:
        """The keyspace under which a denial is reported: the assigned one, or else the one that the client selects."""
        session = peer.session
        if authority in session.denied_keyspaces:
            return session.denied_keyspaces[authority]
        if authority in (session.assignments or ()):
            return cast(str, session.assignments[authority].keyspace)
        if peer.tenant is not None:
            return peer.tenant.keyspace
        with suppress(ApiError):
            if tenant := _allowed_tenant(peer, self._tenants.find(None, peer.common_name, authority)):
                return tenant.keyspace
        return ""

    def is_tenant_authority(self, authority: str) -> bool:
        return self._tenants.has_authority(authority)

    def is_assigned(self, peer: Peer, head: Head) -> bool:
        return head.authority in (peer.session.assignments or ())

    def tenant_of(self, connection: Connection) -> Hashable:
        """The tenant of a connection's last call, or else of its certificate; otherwise its common name."""
        peer = connection.peer
        if peer.caller is not None and (tenant := peer.caller.caller.tenant) is not None:
            return cast(Tenant, tenant)
        if self._has_credentials and peer.caller is not None:
            return ""  # the agents of a fleet are one tenant, as they are at a member
        with suppress(ApiError):  # a revoked certificate must not use the tenant's connections
            if (owner := self._select(peer, None)) is not None:
                return owner
        return "" if self._has_credentials else peer.common_name or ""

    def for_keyspace(self, keyspace: str) -> Callers:
        """A view that admits only the callers of this keyspace; "" is the default one."""
        return _KeyspaceCallers(self, keyspace) if self._has_tenants else self

    # Assignments.

    def invalidate(self, keyspaces: Collection[str] | None = None) -> None:
        """Checks the connections after a change that concerns only the clients of these keyspaces, or any."""
        self._generation += 1
        self._changed = keyspaces
        self.check_clients(None)
        self._changed = None

    def denial_of(self, peer: Peer) -> Status | None:
        """Why a new or open connection is not served. One with several authorities loses only those concerned."""
        session, changed, tenants = peer.session, self._changed, self._tenants
        if peer.certificate in self.revoked:
            session.keyspace = session.keyspace or self.keyspace_of(peer, None)
            return CERTIFICATE_REVOKED
        if session.assignments is None and changed is None:
            try:
                if (tenant := self._select(peer, None)) is not None and tenant.keyspace:
                    self._assign(peer, None, tenant)
            except ApiError as error:
                # Other errors may end without a renewal.
                if error.status in (CERTIFICATE_REVOKED, OTHER_LINEAGE, AGENT_SELECTS_TENANT):
                    self._deny(peer, None, error.status)
        elif session.assignments:
            for authority, old in list(session.assignments.items()):
                if changed is None or old.keyspace in changed:
                    if isinstance(new := self._confirm(peer, authority, old), Status):
                        self._deny(peer, authority, new)
                        del session.assignments[authority]
                    else:
                        session.assignments[authority] = new
        if peer.tenant is not None and session.assignments and tenants.serves_catalog:
            session.is_unserved = tenants.is_loaded and peer.tenant.keyspace not in tenants.directory.listings
        denials = list(session.denied_authorities.values())
        return denials[-1] if denials and not session.assignments else None

    def _deny(self, peer: Peer, authority: str | None, status: Status) -> None:
        session = peer.session
        session.keyspace = self.keyspace_of(peer, authority)
        session.denied_keyspaces = {**session.denied_keyspaces, authority: session.keyspace}
        session.denied_authorities = {**session.denied_authorities, authority: status}

    def _assign(self, peer: Peer, authority: str | None, tenant: Tenant | None, *, is_by_user: bool = False) -> None:
        """Raises ApiError."""
        assignments = peer.session.assignments = peer.session.assignments or {}
        if (old := assignments.get(authority)) is None and (
            len(assignments) >= SPARE_ASSIGNMENTS + self._tenants.count or len(authority or "") > MAX_AUTHORITY_CHARS
        ):
            raise ApiError(TOO_MANY_AUTHORITIES)
        new = self._assignment_to(tenant)
        if old is None or old.scope is None:
            is_by_token = not new.keyspace and (is_by_user or tenant is not self._select(peer, authority))
            assignments[authority] = Assignment(
                new.keyspace, None if is_by_token else new.scope, old.prefixes if old else None
            )
        if not peer.session.denied_authorities:  # the denial is reported under its own keyspace
            peer.session.keyspace = new.keyspace
        peer.session.is_unserved &= peer.tenant is not None  # a mark is assigned even without its keyspace

    def _keep_prefix(self, session: Session, authority: str, caller: Caller) -> None:
        """Raises ApiError if the caller has had another prefix on this connection."""
        assignment = session.assignments[authority]
        prefixes, token = assignment.prefixes or {}, strip_bearer(caller.credential)
        key: str | int | None = caller.credential or None
        if caller.kind is TOKEN:
            key = (self._tokens and self._tokens.user_of(token)) or hash(token)
        # The user of a token becomes known when a reload lists it.
        if prefixes.setdefault(key, prefixes.pop(hash(token), caller.prefix)) != caller.prefix:
            raise ApiError(OTHER_PREFIX)
        if len(prefixes) > SPARE_ASSIGNMENTS:
            del prefixes[next(iter(prefixes))]
        session.assignments[authority] = assignment._replace(prefixes=prefixes)

    def _check_prefixes(self, peer: Peer, authority: str | None, old: Assignment) -> Status | None:
        """The denial if all callers have lost their prefix. A load balancer's other users keep its connection, and
        `_keep_prefix` then denies the single calls."""
        denial = None
        for key, prefix in (old.prefixes or {}).items():
            user = key if isinstance(key, str) else None
            tenant = self._tenants.find(user, peer.common_name, authority, is_assigned=True)
            if tenant is not None and tenant.namespace is not None and tenant.namespace.prefix == prefix:
                return None
            denial = NO_TENANT if tenant is None else OTHER_KEYSPACE if tenant.keyspace else OTHER_PREFIX
        return denial

    def _is_listed_user(self, caller: Caller) -> bool:
        if caller.kind is not TOKEN or caller.tenant is None or self._tokens is None:
            return False
        return self._tenants.for_user(self._tokens.user_of(strip_bearer(caller.credential)) or "") is caller.tenant

    def _assignment_to(self, tenant: Tenant | None) -> Assignment:
        if tenant is None or not tenant.keyspace:
            return Assignment("", "" if tenant is None else tenant.name)
        listing = self._tenants.directory.listings.get(tenant.keyspace)
        if listing is None or listing.is_ambiguous or not listing.is_serving:  # no member serves it meanwhile
            return Assignment(tenant.keyspace, None)
        return Assignment(tenant.keyspace, listing.route.lineage)

    def _confirm(self, peer: Peer, authority: str | None, old: Assignment) -> Assignment | Status:
        """The assignment, if it would be made again, and otherwise the denial."""
        try:
            tenant, lost_prefix = self._select(peer, authority), self._check_prefixes(peer, authority, old)
        except ApiError as error:
            return old if error.status.code == Code.UNAVAILABLE else error.status
        new = self._assignment_to(tenant)
        if old.scope is None and old.keyspace == new.keyspace == "":
            # Its tokens must not get the whole keyspace.
            return NO_TENANT if self._serves_unknown_clients else lost_prefix or old
        if tenant is None and self._tenants.is_released(None, peer.common_name):
            return RELEASED
        if tenant is None and not self._serves_unknown_clients:
            return NO_TENANT
        if new.keyspace != old.keyspace or (None not in (old.scope, new.scope) and new.scope != old.scope):
            return OTHER_KEYSPACE
        if old.keyspace and old.scope is not None and old.keyspace not in self._tenants.directory.listings:
            return Status(Code.PERMISSION_DENIED, f'kvorum: keyspace "{old.keyspace}" does not exist')
        return lost_prefix or (new if old.scope is None else old)

    def _select(self, peer: Peer, authority: str | None) -> Tenant | None:
        """The tenant of an assigned connection's calls without a token. Raises ApiError."""
        tenants, name = self._tenants, peer.common_name
        owner = tenants.find_keyspace_tenant(peer, authority, is_assigned=True)
        tenant = owner or tenants.find(name if self._has_credentials else None, name, authority, is_assigned=True)
        return _allowed_tenant(peer, tenant)

    # Calls.

    @property
    def _serves_unknown_clients(self) -> bool:
        """They get the whole default keyspace, which holds the keys of all prefix tenants."""
        return not self._has_tenants or (self._has_credentials and not self._tenants.released.has_had_prefix_tenants)

    def _find(self, peer: Peer, head: Head) -> Caller:
        fields, token, hasleader = self._forwarded(head.metadata)
        tenants, is_assigned = self._tenants, self.is_assigned(peer, head)
        name = peer.auth_name if self._has_credentials and token is None else None
        if tenant := tenants.find_keyspace_tenant(peer, head.authority, is_assigned=is_assigned):
            # A name that selects the keyspace, or comes with its authority, is not one of that keyspace's users.
            name = None if peer.tenant is None else name
        elif head.path in PUBLIC_METHODS and (head.path != AUTHENTICATE or self._may_log_in(peer)):
            name = None
        else:
            user = self._user_of(token, fields) if token and tenants.has_user_tenants else name
            tenant = tenants.find(user, peer.common_name, head.authority, is_assigned=is_assigned)
            if tenant is None and not (tenants.is_loaded or is_assigned):
                raise ApiError(NOT_LOADED)
            if tenant is None and tenants.is_released(user, peer.common_name):
                raise ApiError(RELEASED)
            if tenant is None and not self._serves_unknown_clients:
                raise ApiError(NO_TENANT)
        tenant = _allowed_tenant(peer, tenant)
        namespace = self._namespace if tenant is None else tenant.namespace
        if name:
            fields += encode_metadata({FORWARDED_USER: name.encode()})
        if self._has_tenants:
            fields = client_fields(fields, peer.session, head.authority)
        return Caller(name or token or "", hasleader, fields, namespace, tenant, CERTIFICATE if name else TOKEN)

    def _may_log_in(self, peer: Peer) -> bool:
        """Whether a client without a keyspace may log in. Only a listed user can give a released name a tenant."""
        tenants = self._tenants
        if tenants.is_released(None, peer.common_name) and not tenants.has_user_tenants:
            return False
        return tenants.serves_default_keyspace or self._has_credentials

    def _forwarded(self, metadata: codec.Metadata) -> _Forwarded:
        if metadata == self._last_metadata:
            return self._last_forwarded
        values = {
            name: [str(value).strip(_BLANKS) for value in metadata[name]]
            for name in FORWARDED_METADATA
            if name in metadata
        }
        token = next((values[name][0] for name in FORWARDED_METADATA[:2] if name in values), None)
        forwarded = encode_metadata(values), token, "true" in values.get("hasleader", ())
        if token is None:
            self._last_metadata, self._last_forwarded = metadata, forwarded
        return forwarded

    def _user_of(self, token: str, fields: Fields) -> str:
        """Raises AdmissionPending."""
        assert self._tokens is not None
        token = strip_bearer(token)
        if (user := self._tokens.user_of(token)) is None:
            raise AdmissionPending(partial(self._tokens.identify, token, self._tenants.users, fields))
        return user


class _KeyspaceCallers(Callers):
    """Streams and queued calls resolve their caller after dispatch, and it may have had no assignment until then."""

    def __init__(self, callers: Callers, keyspace: str) -> None:
        self._all = callers
        self._keyspace = keyspace
        self.tenant_at = callers.tenant_at  # type: ignore[method-assign]  # for any keyspace

    def resolve_or_wait(self, peer: Peer, head: Head) -> Caller:
        caller = self._all.resolve_or_wait(peer, head)
        if caller.keyspace != self._keyspace:
            raise ApiError(REASSIGNED)
        return caller
