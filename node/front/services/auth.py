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
from kvorum.base.wire.call import ServerCall
from kvorum.errors import Status, unmarshal_error
from kvorum.node.front.auth.passwords import PasswordQueue, cost_of
from kvorum.node.front.auth.tokens import Tokens, read_with_retry
from kvorum.node.front.keyspaces.calls import KeyspaceCalls
from kvorum.node.front.member import (
    Caller,
    Member,
    UnaryHandler,
    authorize_unary,
    is_too_large,
    with_admission,
)
from kvorum.node.front.services.kv import parsing, read_handler
from kvorum.node.links.request_text import request_type
from kvorum.node.links.requests import LINEARIZABLE, MAX_NAME_BYTES, Op
from kvorum.pb.identity_pb2 import AddPatternRequest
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

PROPOSED_METHODS: Final[dict[str, tuple[Any, Op]]] = {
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
READ_METHODS: Final[dict[str, tuple[Any, Op, int]]] = {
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

    def hash(self, password: str, on_done: Callable[[str | Status], None]) -> None:
        """Gives `on_done` the hash as text."""


def unary_handlers(member: Member, passwords: PasswordHasher) -> dict[str, UnaryHandler]:
    calls = member.calls

    def propose(op: Op, call: ServerCall, caller: Caller, body: bytes, _request: object = None) -> None:
        if is_too_large(member.limits, body):
            call.fail(*errors.REQUEST_TOO_LARGE)
        else:
            calls.propose(call, op, body, caller.user)

    def hash_and_propose(request: Any, op: Op, call: ServerCall, caller: Caller) -> None:
        """Proposes a request with its password replaced by the hash (A51)."""

        def on_hash(result: str | Status) -> None:
            if isinstance(result, Status):
                call.fail(*result)
            else:
                request.hashedPassword = b64encode(result.encode()).decode()
                request.password = ""
                propose(op, call, caller, request.SerializeToString())

        # Only root may spend the member's CPU on hashing.
        start_hashing = partial(passwords.hash, request.password, on_hash)
        authorize_unary(member, caller, Op.IS_ROOT, call, start_hashing)

    def add_user(call: ServerCall, caller: Caller, message: bytes, request: AuthUserAddRequest) -> None:
        if len(request.name.encode()) > MAX_NAME_BYTES:
            call.fail(*errors.REQUEST_TOO_LARGE)
        elif request.options.no_password:
            propose(Op.USER_ADD, call, caller, message)
        else:
            hash_and_propose(request, Op.USER_ADD, call, caller)

    def add_pattern(call: ServerCall, caller: Caller, message: bytes, request: AddPatternRequest) -> None:
        if len(request.name.encode()) > MAX_NAME_BYTES:
            call.fail(*errors.REQUEST_TOO_LARGE)
        else:
            propose(Op.USER_ADD_PATTERN, call, caller, message)

    def change_password(
        call: ServerCall, caller: Caller, message: bytes, request: AuthUserChangePasswordRequest
    ) -> None:
        if request.password:
            hash_and_propose(request, Op.USER_CHANGE_PASSWORD, call, caller)
        elif (cost := _cost_of(request.hashedPassword)) > passwords.max_cost:
            text = f"auth: hashedPassword has cost {cost}, above the maximum of {passwords.max_cost}"
            call.fail(errors.Code.INVALID_ARGUMENT, text)
        else:  # the client may supply a hash, or no password (A52, A53)
            propose(Op.USER_CHANGE_PASSWORD, call, caller, message)

    methods = {
        "UserAdd": parsing(AuthUserAddRequest, add_user),
        "UserChangePassword": parsing(AuthUserChangePasswordRequest, change_password),
        **{name: parsing(request, partial(propose, op)) for name, (request, op) in PROPOSED_METHODS.items()},
        **{name: read_handler(member, *spec) for name, spec in READ_METHODS.items()},
    }
    handlers = {f"/etcdserverpb.Auth/{name}": handler for name, handler in methods.items()} | {
        Op.USER_ADD_PATTERN.spec.rpc: parsing(AddPatternRequest, add_pattern),
        **{
            op.spec.rpc: parsing(request_type(op), partial(propose, op))
            for op in (Op.ROLE_GRANT_PER_USER, Op.ROLE_REVOKE_PER_USER)
        },
    }
    return {path: with_admission(member, handler) for path, handler in handlers.items()}


class Authenticator:
    """The Authenticate service. An unknown user takes as long to reject as a wrong password."""

    def __init__(self, calls: KeyspaceCalls, tokens: Tokens, passwords: PasswordQueue) -> None:
        self.calls = calls
        self.tokens = tokens
        self.passwords = passwords

    def authenticate(self, call: ServerCall, _caller: Caller, message: bytes) -> None:
        try:
            request = AuthenticateRequest.FromString(message)
        except DecodeError as error:
            call.fail(*unmarshal_error(error))
        else:
            login = LoginAttempt(self, request, partial(_respond, call))
            call.on_abandon(login.cancel)
            read_with_retry(self.calls, Op.PASSWORD, request.name.encode(), LINEARIZABLE, login.on_hash)


class LoginAttempt:
    def __init__(
        self, authenticator: Authenticator, request: AuthenticateRequest, on_done: Callable[[bytes | Status], None]
    ) -> None:
        self._authenticator = authenticator
        self._request = request
        self._on_done = on_done
        self._cancel_check: Callable[[], None] | None = None
        self._is_cancelled = False
        self._revision = 0
        self._hash = b""

    def on_hash(self, result: bytes | Status) -> None:
        """Receives the user's password hash from apply; empty for an unknown user."""
        if isinstance(result, Status):
            self._on_done(result)
        elif not self._is_cancelled:
            self._revision, self._hash = int.from_bytes(result[:8], "little"), result[8:]
            self._cancel_check = self._authenticator.passwords.verify(
                self._request.password, self._hash, self._on_checked, self._request.name.encode()
            )

    def cancel(self) -> None:
        self._is_cancelled = True
        if self._cancel_check is not None:
            self._cancel_check()

    def _on_checked(self, matches: bool | Status) -> None:
        self._cancel_check = None
        if isinstance(matches, Status):
            self._on_done(matches)
        elif not matches:
            self._on_done(errors.AUTH_FAILED)
        elif not self._is_cancelled:
            self._authenticator.tokens.issue(self._request.name, self._hash, self._revision, self._on_done)


def _respond(call: ServerCall, result: bytes | Status) -> None:
    if isinstance(result, Status):
        call.fail(*result)
    else:
        call.reply(result)
