"""The front's Auth service: user and role management (RBAC), and login.

Changes go through the Raft log and queries go to apply. Authenticate exchanges a password for a token (A6 to A8).
"""

from __future__ import annotations

from base64 import b64decode, b64encode
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, Protocol

from kvorum import errors
from kvorum.base.wire.call import ServerCall
from kvorum.errors import Status
from kvorum.node.front.auth.passwords import PasswordQueue, cost_of
from kvorum.node.front.auth.tokens import Tokens, read_with_retry
from kvorum.node.front.keyspaces.calls import KeyspaceCalls
from kvorum.node.front.member import (
    Caller,
    Handler,
    Member,
    UnaryHandler,
    authorize_unary,
    is_too_large,
    with_admission,
)
from kvorum.node.front.services.kv import parsing, read_handler
from kvorum.node.links.ops import CHANGES_USERS, having
from kvorum.node.links.request_text import request_type
from kvorum.node.links.requests import LINEARIZABLE, MAX_NAME_BYTES, Op
from kvorum.pb.identity_pb2 import AddPatternRequest, AddWithRolesRequest
from kvorum.pb.rpc_pb2 import (
    AuthenticateRequest,
    AuthRoleGetRequest,
    AuthRoleListRequest,
    AuthStatusRequest,
    AuthUserAddRequest,
    AuthUserChangePasswordRequest,
    AuthUserGetRequest,
    AuthUserListRequest,
)

READ_METHODS: Final[dict[Op, tuple[Any, int]]] = {
    Op.AUTH_STATUS: (AuthStatusRequest, 0),
    Op.USER_GET: (AuthUserGetRequest, LINEARIZABLE),
    Op.USER_LIST: (AuthUserListRequest, LINEARIZABLE),
    Op.ROLE_GET: (AuthRoleGetRequest, LINEARIZABLE),
    Op.ROLE_LIST: (AuthRoleListRequest, LINEARIZABLE),
}

_OPERATOR_OPS: Final = (Op.REVOKE_CERTIFICATES, Op.ENABLE_IDENTITIES, Op.EDIT_REVOCATIONS, Op.ENABLE_REVOKED_NAMES)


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

    def add_with_roles(call: ServerCall, caller: Caller, message: bytes, request: AddWithRolesRequest) -> None:
        if len(request.name.encode()) > MAX_NAME_BYTES:
            call.fail(*errors.REQUEST_TOO_LARGE)
        elif request.is_pattern or request.options.no_password:
            propose(Op.USER_ADD_WITH_ROLES, call, caller, message)
        else:
            hash_and_propose(request, Op.USER_ADD_WITH_ROLES, call, caller)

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

    changes = having(CHANGES_USERS).difference(_OPERATOR_OPS)
    handlers = {op: parsing(request_type(op), partial(propose, op)) for op in sorted(changes)} | {
        Op.USER_ADD: parsing(AuthUserAddRequest, add_user),
        Op.USER_ADD_PATTERN: parsing(AddPatternRequest, add_pattern),
        Op.USER_ADD_WITH_ROLES: parsing(AddWithRolesRequest, add_with_roles),
        Op.USER_CHANGE_PASSWORD: parsing(AuthUserChangePasswordRequest, change_password),
        **{op: read_handler(member, request, op, flags) for op, (request, flags) in READ_METHODS.items()},
    }
    return {op.spec.rpc: with_admission(member, handler) for op, handler in handlers.items()}


def login_handler(calls: KeyspaceCalls, tokens: Tokens, passwords: PasswordQueue) -> Handler:
    """The Authenticate method. An unknown user takes as long to reject as a wrong password."""

    def authenticate(call: ServerCall, _caller: Caller, _message: bytes, request: AuthenticateRequest) -> None:
        login = _Login(tokens, passwords, request, call)
        call.on_abandon(login.cancel)
        read_with_retry(calls, Op.PASSWORD, request.name.encode(), LINEARIZABLE, login.on_hash)

    return parsing(AuthenticateRequest, authenticate)


@dataclass(eq=False)
class _Login:
    tokens: Tokens
    passwords: PasswordQueue
    request: AuthenticateRequest
    call: ServerCall
    _cancel_check: Callable[[], None] | None = None
    _is_cancelled: bool = False

    def on_hash(self, result: bytes | Status) -> None:
        """Receives the user's password hash from apply; empty for an unknown user."""
        if isinstance(result, Status):
            self.call.fail(*result)
        elif not self._is_cancelled:
            revision, hashed = int.from_bytes(result[:8], "little"), result[8:]
            on_checked, name = partial(self._on_checked, hashed, revision), self.request.name.encode()
            self._cancel_check = self.passwords.verify(self.request.password, hashed, on_checked, name)

    def cancel(self) -> None:
        self._is_cancelled = True
        if self._cancel_check is not None:
            self._cancel_check()

    def _on_checked(self, hashed: bytes, revision: int, matches: bool | Status) -> None:
        self._cancel_check = None
        if isinstance(matches, Status):
            self.call.fail(*matches)
        elif not matches:
            self.call.fail(*errors.AUTH_FAILED)
        elif not self._is_cancelled:
            self.tokens.issue(self.request.name, hashed, revision, self._respond)

    def _respond(self, result: bytes | Status) -> None:
        if isinstance(result, Status):
            self.call.fail(*result)
        else:
            self.call.reply(result)
