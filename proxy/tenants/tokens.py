"""Resolves auth tokens to users, so that the proxy can select a tenant.

Only the cluster can validate a token. A token issued through this worker is already known. A JWT's claims are trusted
once the cluster accepts the token for a call that only the named user may make. Other tokens may come from another
worker or proxy, and are probed: a token that cannot get the user root lacks the root role, so the only user that it can
get is its own. An invalid token is rejected with the cluster's error.
"""

from __future__ import annotations

import base64
import binascii
import itertools
from collections import OrderedDict
from collections.abc import Callable, Iterable
from functools import partial
from math import inf
from typing import Final

import orjson
from google.protobuf.message import DecodeError

from kvorum import errors
from kvorum.base.protocol.methods import AUTH_STATUS, USER_GET
from kvorum.base.upstream.interfaces import UnaryTransport
from kvorum.base.wire.admission.rejections import Reason, reject
from kvorum.base.wire.admission.wait_queue import Resume, WaitQueue
from kvorum.base.wire.grpc.calls import Fields
from kvorum.errors import Code, Status
from kvorum.pb.rpc_pb2 import AuthStatusResponse, AuthUserGetRequest

MAX_TOKENS: Final = 65536
MAX_PROBED_USERS: Final = 256
"""Maximum users to probe. If the file has more, unknown tokens are rejected as expired and clients log in again."""

ROOT: Final = "root"
UNLISTED_USER: Final = ""
"""Stands for any user that the file does not list."""

MAX_CHECKS: Final = 256

CHECK_TIMEOUT_S: Final = 5.0
MAX_TOKEN_CHARACTERS: Final = 8192


NOT_CHECKED: Final = Status(Code.UNAVAILABLE, "the token cannot be checked at the moment")


def jwt_username(token: str) -> str | None:
    """The user that a JSON web token names (A14); None for any other token. Nothing is verified."""
    parts = token.split(".")
    if len(parts) != 3 or len(token) > MAX_TOKEN_CHARACTERS:
        return None
    try:
        header, claims = (orjson.loads(base64.urlsafe_b64decode(part + "=" * (-len(part) % 4))) for part in parts[:2])
    except binascii.Error, ValueError:
        return None
    if not (isinstance(header, dict) and "alg" in header and isinstance(claims, dict)):
        return None
    user = claims.get("username")
    return user if isinstance(user, str) and user else None


class Tokens:
    def __init__(self, upstream: UnaryTransport) -> None:
        self._upstream = upstream
        self._users: OrderedDict[str, str] = OrderedDict()
        self._checks: dict[str, list[Resume]] = {}
        self._releases = WaitQueue()

    def remember(self, token: str, user: str) -> None:
        self._users[token] = user
        self._users.move_to_end(token)
        if len(self._users) > MAX_TOKENS:
            self._users.popitem(last=False)

    def user_of(self, token: str) -> str | None:
        user = self._users.get(token)
        if user is not None:
            self._users.move_to_end(token)
        return user

    def evict_unlisted(self) -> None:
        """Drops tokens of unlisted users, whom a reloaded file may now list."""
        for token in [token for token, user in self._users.items() if user == UNLISTED_USER]:
            del self._users[token]

    def identify(self, token: str, listed: Iterable[str], metadata: Fields, retry: Resume, release: object) -> None:
        """Verifies a JWT's user, or finds which of the listed users owns another token, and then calls `retry`. It may
        join a check in flight. At the limit, a release waits until another check ends."""
        claimed = jwt_username(token)
        users = (claimed,) if claimed else (ROOT, *itertools.islice(listed, MAX_PROBED_USERS + 1))
        if len(users) > MAX_PROBED_USERS + 1:
            retry(errors.INVALID_AUTH_TOKEN)
        elif token in self._checks:
            self._checks[token].append(retry)
        elif len(self._checks) < MAX_CHECKS:
            self._checks[token] = [retry]
            check = _TokenCheck(self._upstream, users, metadata, partial(self._end_check, token))
            self._upstream.call(AUTH_STATUS, b"", check.on_status, metadata, CHECK_TIMEOUT_S)
        elif release is not None:
            self._releases.add(retry, inf)
        else:
            reject(Reason.CALL_LIMIT)
            retry(NOT_CHECKED)

    def _end_check(self, token: str, result: str | Status) -> None:
        if isinstance(result, str):
            self.remember(token, result)
        for retry in self._checks.pop(token):
            retry(result if isinstance(result, Status) else None)
        if result == NOT_CHECKED:  # their own checks would fail too, only much later
            self._releases.resume_all(NOT_CHECKED)
        self._releases.resume_while(lambda: len(self._checks) < MAX_CHECKS)


class _TokenCheck:
    """The check of one token, which probes users in order. If root is the first of several, access to it must be
    denied: only then is the token limited to its own user. `end` gets that user, or the error."""

    def __init__(
        self, upstream: UnaryTransport, users: tuple[str, ...], metadata: Fields, end: Callable[[str | Status], None]
    ) -> None:
        self._upstream = upstream
        self._end = end
        self._users = users
        self._metadata = metadata
        self._user_index = 0

    def on_status(self, code: int, _text: str, reply: bytes) -> None:
        # With authentication disabled, members ignore tokens, so success would prove nothing. With it enabled, only
        # root may call AuthStatus before 3.7.
        if code == Code.PERMISSION_DENIED or (code == 0 and _is_enabled(reply)):
            self._try_next()
        else:
            self._end(errors.INVALID_AUTH_TOKEN if code in (0, Code.UNAUTHENTICATED) else NOT_CHECKED)

    def _try_next(self) -> None:
        request = AuthUserGetRequest(name=self._users[self._user_index]).SerializeToString()
        self._upstream.call(USER_GET, request, self._on_user, self._metadata, CHECK_TIMEOUT_S)

    def _on_user(self, code: int, text: str, _reply: bytes) -> None:
        status, is_only_candidate = Status(code, text), len(self._users) == 1
        if code == 0:
            if self._user_index or is_only_candidate:
                self._end(self._users[self._user_index])
            else:
                self._end(errors.INVALID_AUTH_TOKEN)  # it can get any user
        elif code in (Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED):
            self._end(NOT_CHECKED)
        elif status == errors.AUTH_OLD_REVISION:
            self._end(status)
        elif is_only_candidate or status not in (errors.PERMISSION_DENIED, errors.USER_NOT_FOUND):
            self._end(errors.INVALID_AUTH_TOKEN)
        else:
            self._user_index += 1
            if self._user_index < len(self._users):
                self._try_next()
            else:
                self._end(UNLISTED_USER)


def _is_enabled(reply: bytes) -> bool:
    try:
        return AuthStatusResponse.FromString(reply).enabled
    except DecodeError:
        return False
