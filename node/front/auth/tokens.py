"""Authentication token providers in the front (--auth-token): issue tokens and resolve them to users.

Apply checks the user and permissions on every request, so a front can cache a token's user without granting access.
"""

from __future__ import annotations

import secrets
import string
from collections.abc import Callable
from typing import Final, Protocol

from kvorum import errors
from kvorum.base.timers import CallLater
from kvorum.base.wire.admission.rejections import Reason, reject
from kvorum.base.wire.call import CallbackCall
from kvorum.errors import Status
from kvorum.node.front.keyspaces.calls import KeyspaceCalls
from kvorum.node.links.requests import PROBE, Op
from kvorum.pb.internal_pb2 import Login
from kvorum.pb.rpc_pb2 import AuthenticateResponse, AuthStatusResponse

LETTERS: Final = string.ascii_letters
PREFIX_LETTERS: Final = 16
"""Length of a simple token's random prefix (A10)."""

_LETTER_WEIGHTS: Final = [len(LETTERS) ** position for position in range(PREFIX_LETTERS)]

MAX_WAITING: Final = 10_000

UserCallback = Callable[[bytes | Status], None]


class TokenResolver(Protocol):
    epoch: int
    """Changes whenever cached `cached_user` results must be discarded, to invalidate or refresh them."""

    def cached_user(self, token: str) -> bytes | None:
        """The token's packed user, if cached. Called for every request while authentication is enabled."""

    def resolve(self, token: str, on_done: UserCallback, is_release: bool = False, /) -> None:
        """Resolves a token; may call `on_done` synchronously. Only the memory pool limits the releases that wait."""


class Tokens(TokenResolver, Protocol):
    def issue(self, name: str, hashed: bytes, revision: int, on_done: Callable[[bytes | Status], None]) -> None:
        """Gives `on_done` the AuthenticateResponse for a user whose password has that hash at that auth revision."""


class RejectAllTokens:
    epoch = 0

    def cached_user(self, _token: str) -> None:
        """See TokenResolver."""

    def resolve(self, _token: str, on_done: UserCallback, _is_release: bool = False) -> None:
        on_done(errors.INVALID_AUTH_TOKEN)


class NoTokens(RejectAllTokens):
    def __init__(self, calls: KeyspaceCalls) -> None:
        self._calls = calls

    def issue(self, _name: str, _hashed: bytes, _revision: int, on_done: Callable[[bytes | Status], None]) -> None:
        respond_with_token("", self._calls, on_done)


class SimpleTokenProvider:
    """The provider of simple tokens, which every member's apply process stores.

    Tokens in use are periodically looked up again in the background, so that apply refreshes their TTL.
    """

    def __init__(
        self,
        calls: KeyspaceCalls,
        call_later: CallLater,
        ttl_s: float,
        random_below: Callable[[int], int] = secrets.randbelow,
    ) -> None:
        """`random_below` must be cryptographically secure."""
        self.epoch = 0
        self._random_below = random_below
        self._calls = calls
        self._call_later = call_later
        self._period_s = min(1.0, ttl_s / 10)
        self._recent: dict[str, bytes] = {}  # used in this period
        self._older: dict[str, bytes] = {}  # last used in the previous period
        self._lookups: dict[str, list[UserCallback]] = {}
        self._waiting_count = 0
        self._is_rotating = False

    def cached_user(self, token: str) -> bytes | None:
        user = self._recent.get(token)
        if user is None:
            user = self._older.pop(token, None)
            if user is not None:
                self._recent[token] = user
                if token not in self._lookups:
                    self._start_lookup(token, [])
        return user

    def resolve(self, token: str, on_done: UserCallback, is_release: bool = False) -> None:
        if not token.isascii():
            on_done(errors.INVALID_AUTH_TOKEN)
        elif self._waiting_count >= MAX_WAITING and not is_release:
            on_done(reject(Reason.CALL_LIMIT))
        else:
            self._waiting_count += 1
            if token in self._lookups:
                self._lookups[token].append(on_done)
            else:
                self._start_lookup(token, [on_done])

    def issue(self, name: str, hashed: bytes, _revision: int, on_done: Callable[[bytes | Status], None]) -> None:
        number = self._random_below(len(LETTERS) ** PREFIX_LETTERS)  # one system call instead of one per letter
        prefix = "".join([LETTERS[number // weight % len(LETTERS)] for weight in _LETTER_WEIGHTS])
        login = Login(name=name, hash=hashed, prefix=prefix)
        self._calls.propose(CallbackCall(on_done), Op.AUTHENTICATE, login.SerializeToString())

    def _start_lookup(self, token: str, waiting: list[UserCallback]) -> None:
        self._lookups[token] = waiting
        read_with_retry(self._calls, Op.TOKEN, token.encode(), 0, lambda result: self._on_lookup_result(token, result))

    def _on_lookup_result(self, token: str, result: bytes | Status) -> None:
        waiting = self._lookups.pop(token)
        self._waiting_count -= len(waiting)
        if isinstance(result, bytes):
            self._recent[token] = result
            if not self._is_rotating:
                self._is_rotating = True
                self._call_later(self._period_s, self._rotate_cache)
        elif self._recent.pop(token, None) is not None:
            self.epoch += 1
        for on_done in waiting:
            on_done(result)

    def _rotate_cache(self) -> None:
        self.epoch += 1
        self._older = self._recent
        self._recent = {}
        self._is_rotating = bool(self._older)
        if self._is_rotating:
            self._call_later(self._period_s, self._rotate_cache)


def read_with_retry(calls: KeyspaceCalls, op: Op, body: bytes, flags: int, on_done: UserCallback) -> None:
    """A read that authenticates a client, retried when the leader changes.

    The Go client retries neither a login nor a write that fails with `leader changed`, and a failed login cancels the
    watch that it was resuming.
    """

    def on_response(result: bytes | Status) -> None:
        if result == errors.LEADER_CHANGED:
            read_with_retry(calls, op, body, flags, on_done)
        else:
            on_done(result)

    calls.read(CallbackCall(on_response), op, body, flags)


def respond_with_token(token: str, calls: KeyspaceCalls, on_done: Callable[[bytes | Status], None]) -> None:
    """Builds an AuthenticateResponse for a token issued by the front, with the header of an AuthStatus reply."""

    def on_status(reply: bytes | Status) -> None:
        if isinstance(reply, Status):
            on_done(reply)
        else:
            response = AuthenticateResponse(header=AuthStatusResponse.FromString(reply).header, token=token)
            on_done(response.SerializeToString())

    calls.read(CallbackCall(on_status), Op.AUTH_STATUS, b"", PROBE)  # only the header is used
