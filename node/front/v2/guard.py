"""The checks that precede a v2 request in the front.

They depend on a member's flags and on its release, so apply cannot make them when it executes a logged request.

- While v3 has authentication and v2 has none, keys are denied unless they are in use, and only a root of v3 manages the
  v2 users. Otherwise any client could make itself the root of v2.
- A guest behind a v2 proxy also needs the permission of the proxy's own user. Any client can claim to be such a proxy,
  and must gain nothing by that.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

import orjson

from kvorum import errors
from kvorum.base.protocol.v2_exposure import Exposure
from kvorum.base.wire.call import CallbackCall, ServerCall
from kvorum.errors import Code, Status
from kvorum.node.front.auth.passwords import PasswordQueue
from kvorum.node.front.auth.tokens import read_with_retry
from kvorum.node.front.member import Caller, Member, cached_user_of, check_root
from kvorum.node.front.v2.credentials import Credentials
from kvorum.node.links import v2
from kvorum.node.links.requests import LINEARIZABLE, AuthMethod, Op, pack_user
from kvorum.node.links.v2 import REPLY, Action, HttpError, KeysError, Request

KEYS_DENIED: Final = (
    "v3 authentication is enabled, so v2 keys need authentication too: "
    "enable it, or start the members with --allow-v2-without-auth"
)
NEEDS_V3_ROOT: Final = (
    "v3 authentication is enabled, so only its root can set up v2 authentication: "
    "send that user's password or certificate"
)

_KEY_ACTIONS: Final = v2.KEY_WRITES | {Action.GET, Action.WATCH}
_ENABLE: Final = b"enable"
_NO_PERMISSIONS: Final = {"grant": None, "revoke": None, "permissions": {"read": None, "write": None}}
_ADD_GUEST: Final = Request(Action.CHANGE_AUTH, b"roles/guest", value=orjson.dumps(_NO_PERMISSIONS))


class Guard:
    def __init__(self, member: Member, passwords: PasswordQueue, *, allows_no_auth: bool) -> None:
        self.member = member
        self.passwords = passwords
        self._allows_no_auth = allows_no_auth

    @property
    def requires_auth(self) -> bool:
        return not self._allows_no_auth and self.member.calls.auth_enabled

    def admit(self, request: Request, credentials: Credentials, call: ServerCall, proceed: Callable[[], None]) -> None:
        """Calls `proceed`, or else gives `call` a reply or failure as apply would."""
        if credentials.proxy or self.requires_auth:
            _Admission(self, request, credentials, call, proceed).start()
        else:
            proceed()


@dataclass(eq=False, slots=True)
class _Admission:
    guard: Guard
    request: Request
    credentials: Credentials
    call: ServerCall
    proceed: Callable[[], None]

    def start(self) -> None:
        request = self.request
        if self.credentials.proxy and request.action in _KEY_ACTIONS:
            query = Request(Action.IS_PERMITTED, request.path, request.flags, number=request.action)
            self._query(query, self.credentials.proxy, 0, self._on_proxy_checked)
        else:
            self._check_exposure()

    def _query(self, query: Request, caller: bytes, flags: int, on_reply: Callable[[bytes], None]) -> None:
        def on_done(result: bytes | Status) -> None:
            if isinstance(result, Status):
                self.call.fail(*result)
            else:
                on_reply(result)

        read_with_retry(self.guard.member.calls, Op.V2_READ, v2.pack_request(query, caller), flags, on_done)

    def _deny(self, status: int, body: bytes) -> None:
        self.call.reply(REPLY.pack(status, 0, 0) + body)

    def _on_proxy_checked(self, reply: bytes) -> None:
        if REPLY.unpack_from(reply)[0] == 200:
            self._check_exposure()
        else:
            self.call.reply(reply)

    # v3 authentication without v2 authentication

    def _check_exposure(self, flags: int = 0) -> None:
        if self.guard.requires_auth and (_concerns_keys(self.request) or _concerns_accounts(self.request)):
            self._query(Request(Action.EXPOSURE), v2.MEMBER, flags, partial(self._on_exposure, flags))
        else:
            self.proceed()

    def _on_exposure(self, flags: int, reply: bytes) -> None:
        exposure = Exposure(reply[REPLY.size :].decode())
        concerns_keys = _concerns_keys(self.request)
        if exposure in (Exposure.NONE, Exposure.GUEST) or (exposure is Exposure.IN_USE and concerns_keys):
            self.proceed()
        elif not flags & LINEARIZABLE:  # This member may not have applied the last change yet.
            self._check_exposure(LINEARIZABLE)
        elif concerns_keys:
            error = KeysError(v2.UNAUTHORIZED, KEYS_DENIED)
            self._deny(error.status, error.body(0))
        else:
            self._check_certificate()

    def _check_certificate(self) -> None:
        member = self.guard.member
        user = cached_user_of(member, Caller(common_name=self.credentials.common_name))
        check_root(member, user or b"", self._on_certificate_checked)

    def _on_certificate_checked(self, is_root: bool) -> None:
        if is_root or not self.credentials.user:
            self._on_root_checked(is_root)
        else:
            name = v2.as_text(self.credentials.user).encode()
            read_with_retry(self.guard.member.calls, Op.PASSWORD, name, LINEARIZABLE, self._on_password_hash)

    def _on_password_hash(self, result: bytes | Status) -> None:
        if not isinstance(result, Status):
            auth_revision, password_hash = int.from_bytes(result[:8], "little"), result[8:]
            on_checked = partial(self._on_password_checked, auth_revision)
            password = v2.as_text(self.credentials.password)
            self.guard.passwords.verify(password, password_hash, on_checked, self.credentials.user)
        elif result.code == Code.UNKNOWN or result == errors.AUTH_NOT_ENABLED:  # The user cannot log in.
            self._on_root_checked(is_root=False)
        else:
            self.call.fail(*result)

    def _on_password_checked(self, auth_revision: int, matches: bool | Status) -> None:
        if isinstance(matches, Status):
            self.call.fail(*matches)
        elif matches:
            user = pack_user(v2.as_text(self.credentials.user), auth_revision, AuthMethod.LOGIN)
            check_root(self.guard.member, user, self._on_root_checked)
        else:
            self._on_root_checked(is_root=False)

    def _on_root_checked(self, is_root: bool) -> None:
        request = self.request
        if not is_root:
            self._deny(401, HttpError(401, NEEDS_V3_ROOT).body)
        elif request.action == Action.CHANGE_AUTH and request.path == _ENABLE and request.value:
            self._add_guest_role()
        else:
            self.proceed()

    def _add_guest_role(self) -> None:
        """Adds the role without permissions, unless it exists. Enabling would otherwise add it with all of them."""
        added = CallbackCall(self._on_guest_role, lambda status: self.call.fail(*status))
        self.guard.member.calls.propose(added, Op.V2_WRITE, v2.pack_request(_ADD_GUEST, v2.MEMBER))

    def _on_guest_role(self, reply: bytes) -> None:
        if REPLY.unpack_from(reply)[0] in (201, 409):
            self.proceed()
        else:
            self.call.reply(reply)


def _concerns_keys(request: Request) -> bool:
    return request.action in _KEY_ACTIONS or request.action == Action.RAISE_INDEX


def _concerns_accounts(request: Request) -> bool:
    """Anyone may learn whether authentication is enabled. The members' routes, without a path, have v3's own check."""
    if request.action in (Action.GET_AUTH, Action.IS_ROOT):
        return request.path not in (_ENABLE, b"")
    return request.action == Action.CHANGE_AUTH
