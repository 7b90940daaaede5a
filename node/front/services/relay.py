"""The service with which a proxy authorizes its clients' open watches again, without their tokens (W24)."""

from __future__ import annotations

from functools import partial
from typing import Final

from kvorum.base.protocol import methods
from kvorum.base.protocol.access_losses import MAX_CHECKS
from kvorum.base.protocol.identities import strip_bearer
from kvorum.base.protocol.relayed_renewals import FORWARDED_NAME, MAX_TOKEN_BYTES
from kvorum.base.wire.call import CallbackCall, ServerCall
from kvorum.errors import Code, Status
from kvorum.node.front.member import Caller, Member, UnaryHandler, is_proxy, resolve_user, with_admission
from kvorum.node.front.services.kv import parsing
from kvorum.node.front.watch.watch_grants import WatchGrants
from kvorum.node.links.requests import INTERNAL_USER, AuthMethod, Op
from kvorum.node.links.watch_checks import Check, encode_checks, name_of, without_token
from kvorum.pb.relay_pb2 import CheckWatchesRequest, CheckWatchesResponse, WatchCheck, WatchVerdict

NOT_A_RELAY: Final = Status(Code.FAILED_PRECONDITION, "kvorum: only a proxy's connection can check watches")
TOO_MANY_CHECKS: Final = Status(Code.INVALID_ARGUMENT, f"kvorum: a request can check at most {MAX_CHECKS} watches")

_Credentials = tuple[bytes, bytes]
"""The identity and the token of a check."""


def unary_handlers(member: Member) -> dict[str, UnaryHandler]:
    def handle(call: ServerCall, caller: Caller, _message: bytes, request: CheckWatchesRequest) -> None:
        if not call.peer.session.account.is_shared:
            call.fail(*NOT_A_RELAY)
        elif len(request.checks) > MAX_CHECKS:
            call.fail(*TOO_MANY_CHECKS)
        else:
            _CheckWatches(member, call, caller, request).start()

    return {methods.CHECK_WATCHES: with_admission(member, parsing(CheckWatchesRequest, handle))}


class _CheckWatches:
    """One call. It finds the users of all checks, and then has apply authorize them."""

    def __init__(self, member: Member, call: ServerCall, caller: Caller, request: CheckWatchesRequest) -> None:
        self._member = member
        self._call = call
        self._caller = caller
        self._checks = list(request.checks)
        self._watch_grants = WatchGrants(call.peer.session, member.calls)
        self._credentials = dict.fromkeys(map(_credentials_of, self._checks))
        self._users: dict[_Credentials, bytes] = {}
        self._valid_identities: set[bytes] = set()

    def start(self) -> None:
        if not self._credentials:
            self._call.reply(b"")
        for identity, token in self._credentials:
            on_user = partial(self._on_user, (identity, token))
            if (user := self._watch_grants.user_of(identity)) is not None:
                self._valid_identities.add(identity)
                on_user(user)
            else:
                resolve_user(self._member, self._caller_with(token), on_user)

    def _caller_with(self, token: bytes) -> Caller:
        """The caller that a token or forwarded name stands for. A client with neither is the proxy's own user."""
        if not token:
            return self._caller
        text = token.decode("latin-1")
        if text.startswith(FORWARDED_NAME) and is_proxy(self._member, self._call.peer):
            return Caller(forwarded_name=token[len(FORWARDED_NAME) :])
        return Caller(token=strip_bearer(text)) if len(token) <= MAX_TOKEN_BYTES else Caller()

    def _on_user(self, credentials: _Credentials, user: bytes) -> None:
        # Any change of users outdates a JWT, so its signature must suffice. Apply checks a simple token's validity.
        is_jwt = bool(user) and user[0] == AuthMethod.CLAIM
        self._users[credentials] = without_token(user) if is_jwt else user
        if len(self._users) == len(self._credentials):
            checks = [Check(self._users[_credentials_of(item)], item.key, item.range_end) for item in self._checks]
            read = CallbackCall(partial(self._respond, checks), lambda status: self._call.fail(*status))
            self._member.calls.read(read, Op.CHECK_WATCHES, encode_checks(checks), user=INTERNAL_USER)

    def _respond(self, checks: list[Check], verdicts: bytes) -> None:
        response = CheckWatchesResponse()
        for requested, check, verdict in zip(self._checks, checks, verdicts, strict=True):
            result = response.results.add(verdict=verdict)
            if verdict == WatchVerdict.ALLOWED and requested.identity not in self._valid_identities:
                result.identity = self._watch_grants.identity_of(without_token(check.user))
                result.user = name_of(check.user) or b""
        self._call.reply(response.SerializeToString())


def _credentials_of(check: WatchCheck) -> _Credentials:
    return check.identity, check.token
