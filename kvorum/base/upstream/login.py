"""Recognizes login errors, and makes a member's calls to the discovery service as a user."""

from __future__ import annotations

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
    """One user's token, for a caller that makes one call at a time. Calls have no token until `set_user` names a user.

    A login that fails also fails its call. It is no failure that authentication is disabled.
    """

    def __init__(self, upstream: UnaryTransport, timeout_s: float) -> None:
        self._upstream = upstream
        self._timeout_s = timeout_s
        self._request = AuthenticateRequest()
        self._token: Fields | None = None
        """The token as metadata, which is empty if the login gave none. While it is None, the next call logs in."""

    def set_user(self, user: str, password: str) -> None:
        """An empty `user` means that calls have no token."""
        self._request = AuthenticateRequest(name=user, password=password)

    def call(self, path: str, message: bytes, done: UnaryDone, *, is_retry: bool = False) -> None:
        """Makes a unary call. If its token is rejected, it is retried once with a new one."""

        def on_login(code: int, text: str, reply: AuthenticateResponse) -> None:
            if code and text != errors.AUTH_NOT_ENABLED.message:
                done(code, text, b"")
            else:
                self._token = ((b"token", reply.token.encode()),) if reply.token else ()
                self.call(path, message, done, is_retry=is_retry)

        def on_done(code: int, text: str, reply: bytes) -> None:
            # Without a token, a denial means that authentication has been enabled since the login.
            needs_token = not self._token and text == errors.PERMISSION_DENIED.message
            if self._request.name and (needs_token or Status(code, text) in _REJECTED_TOKEN):
                self._token = None
                if not is_retry:
                    self.call(path, message, done, is_retry=True)
                    return
            done(code, text, reply)

        if self._request.name and self._token is None:
            login = self._request.SerializeToString()
            self._upstream.call(
                AUTHENTICATE, login, parsing_callback(AuthenticateResponse, on_login), (), self._timeout_s
            )
        else:
            self._upstream.call(path, message, on_done, self._token or (), self._timeout_s)
