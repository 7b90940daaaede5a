"""Identifies a member's callers for the audit log, by what the member itself has verified."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from kvorum.base.protocol import keyspaces
from kvorum.base.wire.grpc.head import Head
from kvorum.base.wire.peer import Peer
from kvorum.node.front.keyspaces.operators import OperatorAuth, credential_of
from kvorum.node.front.keyspaces.router import STREAMS
from kvorum.node.front.member import ANONYMOUS, Member, resolve_user, with_credentials
from kvorum.node.links.requests import USER, AuthMethod
from kvorum.server.audit.calls import Auditor
from kvorum.server.audit.log import AuditLog
from kvorum.server.audit.records import Record

if TYPE_CHECKING:
    from kvorum.node.front.keyspaces.scope import Scope

_REJECTED: Final = int(AuthMethod.REJECTED)
_NAME_AT: Final = USER.size
_IN_KEYSPACE: Final = keyspaces.ROUTES + "/"


class MemberAuditor(Auditor):
    """`member` is that of the default keyspace. `name_of` gives the name of a keyspace by its address."""

    def __init__(self, log: AuditLog, member: Member, operators: OperatorAuth) -> None:
        super().__init__(log)
        self._member = member
        self._operators = operators
        self.name_of: Callable[[int, int], str] = lambda _keyspace_id, _epoch: ""

    def identify(self, record: Record, peer: Peer, head: Head) -> None:
        record.proxy = peer.proxy_name
        if head.path.startswith(_IN_KEYSPACE):
            record.keyspace = head.path  # until the router admits it
        else:
            _find_user(self._member, record, peer, head)

    def on_failure(self, record: Record) -> None:
        if record.keyspace.startswith(_IN_KEYSPACE):
            keyspace_id, epoch, _ = keyspaces.split_path(record.keyspace) or (0, 0, "")
            record.keyspace = self.name_of(keyspace_id, epoch) or f"id:{keyspace_id:x}"

    def wrap_scoped(self, scope: Scope, method: str, handler: Callable[..., Any]) -> Callable[..., Any]:
        """Completes the identity of a call that the router has admitted to a named keyspace."""
        member, name, is_operator = scope.member, scope.name, scope.is_operator
        is_stream = method in STREAMS

        def handle(source: Any, head: Head, *message: bytes) -> Any:
            record = source.record if is_stream else source.hooks.audit.record
            record.keyspace = name
            operator = self._operators.cached_name(credential_of(source.peer, head, is_operator))
            if is_operator:
                record.user = operator
            else:
                record.operator = operator
                _find_user(member, record, source.peer, head)
            return handler(source, head, *message)

        return handle


def _find_user(member: Member, record: Record, peer: Peer, head: Head) -> None:
    """A token that is not cached is looked up once, for this and for the handler, and this gets the result first."""
    if member.calls.auth_enabled:
        cached = member.metadata_cache.get((id(head.metadata), peer.auth_name))
        if cached is not None and cached.epoch == member.tokens.epoch:
            record.user = cached.caller.user[_NAME_AT:].decode()
        else:
            resolve_user(member, with_credentials(member, ANONYMOUS, head, peer), partial(_set_user, record))


def _set_user(record: Record, user: bytes) -> None:
    if user and user[0] != _REJECTED:
        record.user = user[_NAME_AT:].decode()
