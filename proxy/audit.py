"""Identifies a proxy's clients for the audit log. Keys are logged as the cluster has them, with the namespace."""

from __future__ import annotations

from collections import OrderedDict

from kvorum.base.protocol.identities import FORWARDED_TOKEN
from kvorum.base.protocol.methods import AUTHENTICATE, WATCH
from kvorum.base.wire.grpc.head import Head
from kvorum.base.wire.grpc.server_connection import ServerConnection
from kvorum.errors import ApiError
from kvorum.pb.rpc_pb2 import AuthenticateRequest, AuthenticateResponse
from kvorum.proxy.callers import Callers
from kvorum.proxy.namespaces.response_filter import AdmissionPending
from kvorum.proxy.tenants.tokens import MAX_TOKENS, Tokens, strip_bearer
from kvorum.server.audit.calls import Auditor
from kvorum.server.audit.log import AuditLog
from kvorum.server.audit.records import Call


class ProxyAuditor(Auditor):
    """A user is known if its certificate names it, if it logged in through this worker, or if `tokens` has checked it
    to find its tenant."""

    def __init__(self, log: AuditLog, callers: Callers, tokens: Tokens | None, proxy_name: str = "") -> None:
        super().__init__(log)
        self._proxy_name = proxy_name
        self._callers = callers
        self._tokens = tokens
        self._users: OrderedDict[tuple[str, str], str] = OrderedDict()  # by keyspace and token

    def identify(self, call: Call, connection: ServerConnection, head: Head) -> None:
        call.proxy = self._proxy_name
        if not self._resolve(call, connection, head):
            call.unresolved = connection, head

    def _resolve(self, call: Call, connection: ServerConnection, head: Head) -> bool:
        """False while the token is being checked."""
        try:
            caller = self._callers.resolve_or_wait(connection, head)
        except ApiError:
            return True  # the call is denied
        except AdmissionPending:
            return False
        if caller.tenant is not None:
            call.tenant, call.keyspace = caller.tenant.name, caller.keyspace
        if caller.namespace is not None and call.path != WATCH:  # a watch reports the keys of the cluster
            call.interval = caller.namespace.interval
        if caller.token.startswith(FORWARDED_TOKEN):
            call.user = caller.token.removeprefix(FORWARDED_TOKEN)
        elif token := strip_bearer(caller.token):
            user = self._users.get((caller.keyspace, token))
            if user is None and self._tokens is not None and not caller.keyspace:
                user = self._tokens.user_of(token)
            call.user = user or ""
        return True

    def finish(self, call: Call, code: int, text: str) -> None:
        if call.unresolved is not None:
            source, call.unresolved = call.unresolved, None
            self._resolve(call, *source)
        if call.path == AUTHENTICATE and not code and len(call.reply) == call.reply_bytes:
            token = AuthenticateResponse.FromString(call.reply).token
            self._users[call.keyspace, token] = AuthenticateRequest.FromString(call.request).name
            if len(self._users) > MAX_TOKENS:
                self._users.popitem(last=False)
        super().finish(call, code, text)
