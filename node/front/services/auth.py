"""The front's Auth service: user and role management (RBAC), and login.

Changes go through the Raft log and queries go to apply. Authenticate exchanges a password for a token (A6 to A8).
"""

from __future__ import annotations

from base64 import b64decode, b64encode
from collections.abc import Callable
from functools import partial
from typing import Any, Final, Protocol

from google.protobuf.message import DecodeError

from kvorum import errors
from kvorum.errors import Status, unmarshal_error
from kvorum.node.front.auth.passwords import PasswordQueue, cost_of
from kvorum.node.front.auth.tokens import Tokens, look_up
from kvorum.node.front.dispatch.calls import Sink
from kvorum.node.front.dispatch.interfaces import Calls
from kvorum.node.front.member import Caller, GuardedHandler, Handler, Member, guarded, if_allowed, too_large
from kvorum.node.front.services.kv import parse_error
from kvorum.node.links.requests import LINEARIZABLE, MAX_NAME_BYTES, Op
from kvorum.pb.rpc_pb2 import (
    AuthDisableRequest,
    AuthEnableRequest,
    AuthenticateRequest,
    AuthRoleAddRequest,
    AuthRoleDeleteRequest,
    AuthRoleGetRequest,
    AuthRoleGrantPermissionRequest,
    AuthRoleListRequest,
    AuthRoleRevokePermissionRequest,
    AuthStatusRequest,
    AuthUserAddRequest,
    AuthUserChangePasswordRequest,
    AuthUserDeleteRequest,
    AuthUserGetRequest,
    AuthUserGrantRoleRequest,
    AuthUserListRequest,
    AuthUserRevokeRoleRequest,
)

LOGGED: Final[dict[str, tuple[Any, Op]]] = {
    "AuthEnable": (AuthEnableRequest, Op.AUTH_ENABLE),
    "AuthDisable": (AuthDisableRequest, Op.AUTH_DISABLE),
    "UserDelete": (AuthUserDeleteRequest, Op.USER_DELETE),
    "UserGrantRole": (AuthUserGrantRoleRequest, Op.USER_GRANT_ROLE),
    "UserRevokeRole": (AuthUserRevokeRoleRequest, Op.USER_REVOKE_ROLE),
    "RoleAdd": (AuthRoleAddRequest, Op.ROLE_ADD),
    "RoleDelete": (AuthRoleDeleteRequest, Op.ROLE_DELETE),
    "RoleGrantPermission": (AuthRoleGrantPermissionRequest, Op.ROLE_GRANT_PERMISSION),
    "RoleRevokePermission": (AuthRoleRevokePermissionRequest, Op.ROLE_REVOKE_PERMISSION),
}
READ: Final[dict[str, tuple[Any, Op, int]]] = {
    "AuthStatus": (AuthStatusRequest, Op.AUTH_STATUS, 0),
    "UserGet": (AuthUserGetRequest, Op.USER_GET, LINEARIZABLE),
    "UserList": (AuthUserListRequest, Op.USER_LIST, LINEARIZABLE),
    "RoleGet": (AuthRoleGetRequest, Op.ROLE_GET, LINEARIZABLE),
    "RoleList": (AuthRoleListRequest, Op.ROLE_LIST, LINEARIZABLE),
}


def _cost_of(text: str) -> int:
    """The bcrypt cost of a base64 hash; 0 if it is invalid, which apply reports."""
    try:
        return cost_of(b64decode(text, validate=True))
    except ValueError:
        return 0


class PasswordHasher(Protocol):
    """The part of `PasswordQueue` that hashes passwords."""

    max_cost: int
    """The highest bcrypt cost that logins accept."""

    def hash(self, password: str, done: Callable[[str | Status], None]) -> None:
        """Gives `done` the hash as text."""


def unary(member: Member, passwords: PasswordHasher) -> dict[str, GuardedHandler]:
    """The unary methods of etcdserverpb.Auth by path."""
    calls = member.calls

    def propose(op: Op, sink: Sink, token: int, caller: Caller, body: bytes) -> None:
        if too_large(member.limits, body):
            sink.fail(token, *errors.REQUEST_TOO_LARGE)
        else:
            calls.propose(sink, token, op, body, caller.user)

    def logged(message_type: Any, op: Op) -> Handler:
        def handle(sink: Sink, token: int, caller: Caller, message: bytes) -> None:
            status = parse_error(message_type, message)
            if status is None:
                propose(op, sink, token, caller, message)
            else:
                sink.fail(token, *status)

        return handle

    def read(message_type: Any, op: Op, flags: int) -> Handler:
        def handle(sink: Sink, token: int, caller: Caller, message: bytes) -> None:
            status = parse_error(message_type, message)
            if status is None:
                calls.read(sink, token, op, message, flags, caller.user)
            else:
                sink.fail(token, *status)

        return handle

    def hashed(request: Any, op: Op, sink: Sink, token: int, caller: Caller) -> None:
        """Proposes a request with its password replaced by the hash (A51)."""

        def on_hash(found: str | Status) -> None:
            if isinstance(found, Status):
                sink.fail(token, *found)
            else:
                request.hashedPassword = b64encode(found.encode()).decode()
                request.password = ""
                propose(op, sink, token, caller, request.SerializeToString())

        # Only root may spend the member's CPU on hashing.
        hash_it = partial(passwords.hash, request.password, on_hash)
        if_allowed(member, caller, Op.IS_ROOT, sink, token, hash_it)

    def add(sink: Sink, token: int, caller: Caller, message: bytes) -> None:
        try:
            request = AuthUserAddRequest.FromString(message)
        except DecodeError as error:
            sink.fail(token, *unmarshal_error(error))
            return
        if len(request.name.encode()) > MAX_NAME_BYTES:
            sink.fail(token, *errors.REQUEST_TOO_LARGE)
        elif request.options.no_password:
            propose(Op.USER_ADD, sink, token, caller, message)
        else:
            hashed(request, Op.USER_ADD, sink, token, caller)

    def change_password(sink: Sink, token: int, caller: Caller, message: bytes) -> None:
        try:
            request = AuthUserChangePasswordRequest.FromString(message)
        except DecodeError as error:
            sink.fail(token, *unmarshal_error(error))
            return
        if request.password:
            hashed(request, Op.USER_CHANGE_PASSWORD, sink, token, caller)
        elif (cost := _cost_of(request.hashedPassword)) > passwords.max_cost:
            text = f"auth: hashedPassword has cost {cost}, above the maximum of {passwords.max_cost}"
            sink.fail(token, errors.Code.INVALID_ARGUMENT, text)
        else:  # the client may supply a hash, or no password (A52, A53)
            propose(Op.USER_CHANGE_PASSWORD, sink, token, caller, message)

    methods = {
        "UserAdd": add,
        "UserChangePassword": change_password,
        **{name: logged(*one) for name, one in LOGGED.items()},
        **{name: read(*one) for name, one in READ.items()},
    }
    return {f"/etcdserverpb.Auth/{name}": guarded(member, handler) for name, handler in methods.items()}


class Authenticator:
    """The Authenticate service. An unknown user takes as long to reject as a wrong password."""

    def __init__(self, calls: Calls, tokens: Tokens, passwords: PasswordQueue) -> None:
        self.calls = calls
        self.tokens = tokens
        self.passwords = passwords

    def authenticate(self, sink: Any, token: int, _caller: Caller, message: bytes) -> None:
        """Handles Authenticate, which any caller may use."""
        try:
            request = AuthenticateRequest.FromString(message)
        except DecodeError as error:
            sink.fail(token, *unmarshal_error(error))
        else:
            login = Login(self, request, partial(_answer, sink, token))
            sink.when_gone(token, login.give_up)
            look_up(self.calls, Op.PASSWORD, request.name.encode(), LINEARIZABLE, login.on_hash)


class Login:
    """A login in progress."""

    def __init__(
        self, logins: Authenticator, request: AuthenticateRequest, done: Callable[[bytes | Status], None]
    ) -> None:
        self._logins = logins
        self._request = request
        self._done = done
        self._leave: Callable[[], None] | None = None
        self._gone = False
        self._revision = 0
        self._hash = b""

    def on_hash(self, found: bytes | Status) -> None:
        """Receives the user's password hash from apply; empty for an unknown user."""
        if isinstance(found, Status):
            self._done(found)
        elif not self._gone:
            self._revision, self._hash = int.from_bytes(found[:8], "little"), found[8:]
            self._leave = self._logins.passwords.check(self._request.password, self._hash, self._on_checked)

    def give_up(self) -> None:
        """Cancels the queued password check because the client has disconnected."""
        self._gone = True
        if self._leave is not None:
            self._leave()

    def _on_checked(self, is_right: bool | Status) -> None:
        self._leave = None
        if isinstance(is_right, Status):
            self._done(is_right)
        elif not is_right:
            self._done(errors.AUTH_FAILED)
        elif not self._gone:
            self._logins.tokens.issue(self._request.name, self._hash, self._revision, self._done)


def _answer(sink: Any, token: int, answer: bytes | Status) -> None:
    if isinstance(answer, Status):
        sink.fail(token, *answer)
    else:
        sink.reply(token, answer)
