"""A front's copy of the revoked certificates and names, which it reads from apply at its start and after changes."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from kvorum import errors
from kvorum.base.wire.call import CallbackCall
from kvorum.base.wire.peer import Peer
from kvorum.base.wire.server import Server
from kvorum.errors import Status
from kvorum.node.front.core import Front
from kvorum.node.front.dispatch.notices import Access
from kvorum.node.front.member import set_revoked_names
from kvorum.node.links.requests import INTERNAL_USER, Op
from kvorum.pb.operator_pb2 import Catalog, ListRequest
from kvorum.server.clients.denials import DenialLog

RETRY_S: Final = 0.2
_AFTER_ALL_KEYSPACES: Final = (1 << 64) - 1


class Revocations:
    """Makes the servers deny revoked certificates, and those of tenants, which a shared CA would admit."""

    def __init__(self, front: Front, servers: Sequence[Server], denials: DenialLog) -> None:
        self._calls, self._call_later, self._servers = front.member.calls, front.runtime.call_later, servers
        self._revoked: frozenset[bytes] = frozenset()
        self._names: frozenset[str] = frozenset()
        self._member = front.member
        self._digest = 0
        self._has_started = False
        for server in servers:
            server.denial_of, server.on_denied = self._denial_of, denials.report
        self._notify_scopes = front.calls.notices.on_access
        front.calls.notices.on_access = self._on_access

    def start(self, on_loaded: Callable[[], None]) -> None:
        self._has_started = True
        self._read(on_loaded)

    def _denial_of(self, peer: Peer) -> Status | None:
        if peer.tenant is not None:
            return errors.TENANT_AT_MEMBER
        is_revoked = peer.certificate in self._revoked or peer.common_name in self._names
        return errors.CERTIFICATE_REVOKED if is_revoked else None

    def _on_access(self, access: Access) -> None:
        self._notify_scopes(access)
        if self._has_started and not access.keyspace_id:
            self._read(lambda: None)

    def _read(self, on_done: Callable[[], None]) -> None:
        """The read is local, and apply serves such reads in order."""

        def on_response(response: bytes) -> None:
            catalog = Catalog.FromString(response)
            if catalog.HasField("identities"):
                self._revoked = frozenset(entry.digest for entry in catalog.identities.revoked_certificates)
                self._names = frozenset(catalog.identities.revoked_names)
                set_revoked_names(self._member, frozenset(map(str.encode, self._names)))
                self._digest = catalog.identities_digest
                for server in self._servers:
                    server.check_clients()
            on_done()

        def on_error(_status: Status) -> None:  # apply is overloaded or stalled, which it reports itself
            self._call_later(RETRY_S, partial(self._read, on_done))

        request = ListRequest(after_id=_AFTER_ALL_KEYSPACES, known_identities=self._digest).SerializeToString()
        self._calls.read(CallbackCall(on_response, on_error), Op.KEYSPACE_LIST, request, 0, INTERNAL_USER)
