"""Identifies a proxy's clients for the audit log. Keys are logged as the cluster has them, with the namespace."""

from __future__ import annotations

from collections import OrderedDict

from kvorum.base.protocol.identities import strip_bearer
from kvorum.base.protocol.methods import AUTHENTICATE, WATCH
from kvorum.base.wire.grpc.head import Head
from kvorum.base.wire.peer import Peer
from kvorum.errors import ApiError
from kvorum.pb.rpc_pb2 import AuthenticateRequest, AuthenticateResponse
from kvorum.proxy.callers.resolver import CERTIFICATE, Callers
from kvorum.proxy.namespaces.response_filter import AdmissionPending
from kvorum.proxy.tenants.tokens import MAX_TOKENS, Tokens
from kvorum.server.audit.calls import Auditor
from kvorum.server.audit.log import AuditLog
from kvorum.server.audit.records import Record


class ProxyAuditor(Auditor):
    """A user is known if its certificate names it, if it logged in through this worker, or if `tokens` has checked it
    to find its tenant."""

    def __init__(self, log: AuditLog, callers: Callers, tokens: Tokens, proxy_name: str = "") -> None:
        super().__init__(log)
        self._proxy_name = proxy_name
        self._callers = callers
        self._tokens = tokens
        self._users: OrderedDict[tuple[str, str], str] = OrderedDict()  # by keyspace and token

    def identify(self, record: Record, peer: Peer, head: Head) -> None:
        record.proxy = self._proxy_name
        if not self._resolve(record, peer, head):
            record.unresolved = peer, head

    def _resolve(self, record: Record, peer: Peer, head: Head) -> bool:
        """False if the call is denied, or waits for the check of its token or for a catalog."""
        try:
            caller = self._callers.resolve_or_wait(peer, head)
        except ApiError, AdmissionPending:
            record.keyspace = self._callers.keyspace_of(peer, head.authority)
            return False
        record.keyspace = caller.keyspace
        if caller.tenant is not None:
            record.tenant = caller.tenant.name
        if caller.namespace is not None and record.path != WATCH:  # a watch reports the keys of the cluster
            record.interval = caller.namespace.interval
        if caller.kind is CERTIFICATE:
            record.user = caller.credential
        elif token := strip_bearer(caller.credential):
            user = self._users.get((caller.keyspace, token))
            if user is None and not caller.keyspace:
                user = self._tokens.user_of(token)
            record.user = user or ""
        return True

    def finish(self, record: Record, code: int, text: str) -> None:
        if record.unresolved is not None:
            source, record.unresolved = record.unresolved, None
            self._resolve(record, *source)
        if record.path == AUTHENTICATE and not code and len(record.reply) == record.reply_bytes:
            token = AuthenticateResponse.FromString(record.reply).token
            self._users[record.keyspace, token] = AuthenticateRequest.FromString(record.request).name
            if len(self._users) > MAX_TOKENS:
                self._users.popitem(last=False)
        super().finish(record, code, text)
