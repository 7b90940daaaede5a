"""Checks that a caller of /ks/ has the root role in the default keyspace, and caches the result briefly."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from kvorum.base.protocol import keyspaces
from kvorum.base.protocol.identities import strip_bearer
from kvorum.base.timers import CallLater
from kvorum.base.wire.call import CallbackCall
from kvorum.base.wire.exchange import Request
from kvorum.base.wire.grpc.head import Head
from kvorum.base.wire.peer import Peer
from kvorum.errors import Status
from kvorum.node.front.member import Caller, Member, http_caller, resolve_user
from kvorum.node.links.requests import USER, Op

RECHECK_INTERVAL_S: Final = 1.0
"""A credential in use is checked again this often, so a revoked one works for at most twice as long."""

Credential = tuple[tuple[str | bytes, ...] | None, str | None]
"""The values of the token's metadata field, and the certificate's common name."""

CheckCallback = Callable[[str | Status], None]
"""Gets the name of a user with the root role, or the error."""


class OperatorAuth:
    """`member` is that of the default keyspace."""

    def __init__(self, member: Member, call_later: CallLater) -> None:
        self._member = member
        self._call_later = call_later
        self._recent: dict[Credential, str] = {}  # with the user's name
        self._older: dict[Credential, str] = {}
        self._checking: dict[Credential, list[CheckCallback]] = {}
        self._has_timer = False

    def is_cached_valid(self, credential: Credential) -> bool:
        if credential in self._recent:
            return True
        if credential in self._older and credential not in self._checking:
            self.check(credential, lambda _result: None)
        return credential in self._older

    def cached_name(self, credential: Credential) -> str:
        return self._recent.get(credential) or self._older.get(credential, "")

    def identify(self, credential: Credential, on_done: CheckCallback) -> None:
        """Gives `on_done` the operator's name, or an error. Without authentication, that is its common name if any."""
        if not self._member.calls.auth_enabled:
            on_done(credential[1] or "")
        elif name := self.cached_name(credential):
            on_done(name)
        else:
            self.check(credential, on_done)

    def check(self, credential: Credential, on_done: CheckCallback) -> None:
        """Checks whether the credential is root's. `on_done` may be called synchronously."""
        waiting = self._checking.setdefault(credential, [])
        waiting.append(on_done)
        if len(waiting) > 1:
            return
        tokens, name = credential
        caller = Caller(token=strip_bearer(str(tokens[0]))) if tokens else Caller(common_name=name)
        _check_root(self._member, caller, partial(self._finish, credential))

    def _finish(self, credential: Credential, result: str | Status) -> None:
        self._older.pop(credential, None)
        if isinstance(result, str):
            self._recent[credential] = result
            if not self._has_timer:
                self._has_timer = True
                self._call_later(RECHECK_INTERVAL_S, self._rotate_cache)
        for on_done in self._checking.pop(credential):
            on_done(result)

    def forget(self, name: str) -> None:
        """Drops the credentials of a user who has lost the root role."""
        self._recent = {credential: user for credential, user in self._recent.items() if user != name}
        self._older = {credential: user for credential, user in self._older.items() if user != name}

    def _rotate_cache(self) -> None:
        self._older, self._recent = self._recent, {}
        self._has_timer = bool(self._older)
        if self._has_timer:
            self._call_later(RECHECK_INTERVAL_S, self._rotate_cache)


def credential_of(peer: Peer, head: Head, is_operator: bool) -> Credential:
    """A tenant's call has the operator's token in a field of its own."""
    metadata = head.metadata
    token = (
        metadata.get("token") or metadata.get("authorization")
        if is_operator
        else metadata.get(keyspaces.OPERATOR_TOKEN)
    )
    return token, peer.auth_name


def may_list_keyspaces(member: Member, request: Request, on_done: Callable[[bool], None]) -> None:
    """Whether a scraper is an operator."""
    if member.calls.auth_enabled:
        check_root(member, request, lambda result: on_done(isinstance(result, str)))
    else:
        on_done(request.exchange.peer.certificate is None)  # nothing distinguishes a tenant's certificate


def check_root(member: Member, request: Request, on_done: CheckCallback) -> None:
    """Checks an HTTP client for the root role. It is local, because diagnostics matter most without a quorum."""
    _check_root(member, http_caller(request, request.exchange.peer.common_name), on_done)


def _check_root(member: Member, caller: Caller, on_done: CheckCallback) -> None:
    def on_user(user: bytes) -> None:
        call = CallbackCall(lambda _reply: on_done(user[USER.size :].decode()), on_done)
        member.calls.read(call, Op.IS_ROOT, b"", user=user)

    resolve_user(member, caller, on_user)
