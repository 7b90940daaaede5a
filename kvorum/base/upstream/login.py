"""Makes a server's own unary calls as a user: logs in when it has no token, and renews a token that is rejected."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from kvorum import errors
from kvorum.base.protocol.methods import AUTHENTICATE
from kvorum.base.upstream.interfaces import UnaryTransport
from kvorum.base.upstream.replies import parsing_callback
from kvorum.base.wire.grpc.calls import Fields, UnaryDone
from kvorum.errors import Status
from kvorum.pb.rpc_pb2 import AuthenticateRequest, AuthenticateResponse

_REJECTED_TOKEN: Final = (errors.INVALID_AUTH_TOKEN, errors.AUTH_OLD_REVISION, errors.USER_EMPTY)
"""Includes a missing token: the login may have failed while no member was reachable."""


def is_wrong_password(text: str) -> bool:
    """Also true for an unknown user, and for one without a password (A7, A8)."""
    return "authentication failed" in text


def is_login_error(text: str) -> bool:
    """Whether an error, or a watch's cancel reason, means that the caller needs another login."""
    return is_wrong_password(text) or any(item.message in text for item in (*_REJECTED_TOKEN, errors.PERMISSION_DENIED))


class Login:
    """One user's token, and the calls that use it. Calls have no token until `set_user` names a user.

    A login that fails also fails the calls that wait for it. With `on_failure`, which gets the user and the error, they
    are sent without a token instead. It is no failure that authentication is disabled.
    """

    def __init__(
        self, upstream: UnaryTransport, timeout_s: float, on_failure: Callable[[str, str], None] | None = None
    ) -> None:
        self._upstream = upstream
        self._timeout_s = timeout_s
        self._on_failure = on_failure
        self._request = AuthenticateRequest()
        self.token: Fields | None = None
        """The token as metadata, which is empty if the login gave none. While it is None, the next call logs in."""
        self._waiting: list[tuple[Callable[[], None], UnaryDone]] = []  # how to send each call, and how to fail it
        self._is_closed = False

    def set_user(self, user: str, password: str) -> None:
        """An empty `user` means that calls have no token."""
        request = AuthenticateRequest(name=user, password=password)
        if request != self._request:
            self._request, self.token = request, None

    def close(self) -> None:
        """Ignores the responses to all calls in flight."""
        self._is_closed = True

    def call(
        self, path: str, message: bytes, done: UnaryDone, *, timeout_s: float | None = None, is_retry: bool = False
    ) -> None:
        """Makes a unary call. If its token is rejected, it is retried once with a new one."""
        if self._request.name and self.token is None:
            send = partial(self.call, path, message, done, timeout_s=timeout_s, is_retry=is_retry)
            self._waiting.append((send, done))
            if len(self._waiting) == 1:
                on_login = parsing_callback(AuthenticateResponse, partial(self._on_login, self._request))
                self._upstream.call(AUTHENTICATE, self._request.SerializeToString(), on_login, (), self._timeout_s)
            return

        def on_done(code: int, text: str, reply: bytes) -> None:
            if self._is_closed:
                return
            # Without a token, a denial means that authentication has been enabled since the login.
            needs_token = not token and text == errors.PERMISSION_DENIED.message
            if self._request.name and (needs_token or Status(code, text) in _REJECTED_TOKEN):
                if self.token is token:  # otherwise another call has renewed it already
                    self.token = None
                if not is_retry:
                    self.call(path, message, done, timeout_s=timeout_s, is_retry=True)
                    return
            done(code, text, reply)

        token = self.token
        self._upstream.call(path, message, on_done, token or (), timeout_s or self._timeout_s)

    def _on_login(self, request: AuthenticateRequest, code: int, text: str, reply: AuthenticateResponse) -> None:
        if self._is_closed:
            return
        waiting, self._waiting = self._waiting, []
        if code and text != errors.AUTH_NOT_ENABLED.message:
            if self._on_failure is None:
                for _, done in waiting:
                    done(code, text, b"")
                return
            self._on_failure(request.name, text)
        if request == self._request:  # otherwise the user has changed meanwhile, and the calls log in again
            self.token = ((b"token", reply.token.encode()),) if reply.token else ()
        for send, _ in waiting:
            send()
