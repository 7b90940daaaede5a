"""Checks that a caller of /ks/ has the root role in the default keyspace, and caches the result briefly."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvorum.base.protocol import keyspaces
from kvorum.base.timers import CallLater
from kvorum.base.wire.call import CallbackCall
from kvorum.base.wire.exchange import Request
from kvorum.base.wire.grpc.head import Head
from kvorum.base.wire.peer import Peer
from kvorum.errors import Status
from kvorum.node.front.member import BEARER, Caller, Member, authorize, resolve_user
from kvorum.node.links.requests import USER, Op

RECHECK_INTERVAL_S: Final = 1.0
"""A credential in use is checked again this often, so a revoked one works for at most twice as long."""

Credential = tuple[tuple[str | bytes, ...] | None, str | None]
"""The values of the token's metadata field, and the certificate's common name."""

CheckCallback = Callable[[Status | None], None]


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
            self.check(credential, lambda _status: None)
        return credential in self._older

    def cached_name(self, credential: Credential) -> str:
        return self._recent.get(credential) or self._older.get(credential, "")

    def identify(self, credential: Credential, on_done: Callable[[str | Status], None]) -> None:
        """Gives `on_done` the operator's name, or an error. Without authentication, that is its common name if any."""
        if not self._member.calls.auth_enabled:
            on_done(credential[1] or "")
        elif name := self.cached_name(credential):
            on_done(name)
        else:
            self.check(credential, lambda status: on_done(self._recent[credential] if status is None else status))

    def check(self, credential: Credential, on_done: CheckCallback) -> None:
        """Gives `on_done` the error, or None; possibly synchronously."""
        waiting = self._checking.setdefault(credential, [])
        waiting.append(on_done)
        if len(waiting) > 1:
            return
        tokens, name = credential
        caller = Caller(token=str(tokens[0]).removeprefix(BEARER)) if tokens else Caller(common_name=name)

        def on_user(user: bytes) -> None:
            authorize(
                self._member,
                user,
                Op.IS_ROOT,
                b"",
                lambda: self._finish(credential, None, user[USER.size :].decode()),
                lambda code, text: self._finish(credential, Status(code, text)),
            )

        resolve_user(self._member, caller, on_user)

    def _finish(self, credential: Credential, status: Status | None, name: str = "") -> None:
        self._older.pop(credential, None)
        if status is None:
            self._recent[credential] = name
            if not self._has_timer:
                self._has_timer = True
                self._call_later(RECHECK_INTERVAL_S, self._rotate_cache)
        for on_done in self._checking.pop(credential):
            on_done(status)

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
        check_root(member, request, lambda status: on_done(status is None))
    else:
        on_done(request.exchange.peer.certificate is None)  # nothing distinguishes a tenant's certificate


def check_root(member: Member, request: Request, on_done: CheckCallback) -> None:
    """Checks an HTTP client for the root role. It is local, because diagnostics matter most without a quorum."""
    token = request.header(b"authorization")
    caller = (
        Caller(token=token.removeprefix(BEARER)) if token else Caller(common_name=request.exchange.peer.common_name)
    )
    call = CallbackCall(lambda reply: on_done(reply if isinstance(reply, Status) else None))
    resolve_user(member, caller, lambda user: member.calls.read(call, Op.IS_ROOT, b"", 0, user))
