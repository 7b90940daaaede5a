"""Makes the proxy's own calls to --endpoints as the operator. No client's call may pass through here."""

from __future__ import annotations

from functools import partial
from typing import Final

from kvorum.base.protocol.identities import OWN_CALL
from kvorum.base.protocol.methods import MEMBER_LIST
from kvorum.base.telemetry.log_interface import Log
from kvorum.base.timers import CallLater
from kvorum.base.upstream.interfaces import BasicTransport, Stream
from kvorum.base.upstream.login import Login, is_login_error, is_wrong_password
from kvorum.base.upstream.upstream import RETRY_TIMEOUT_S
from kvorum.base.wire.grpc import codec
from kvorum.base.wire.grpc.calls import CallHandler, Fields, UnaryDone, ignore
from kvorum.proxy.calls import StreamCallbacks
from kvorum.proxy.config import ProxyConfig
from kvorum.proxy.namespaces_file import Account, NamespacesFile

OWN_CALL_FIELDS: Final[Fields] = ((OWN_CALL.encode(), b"1"),)
"""With these, a proxy's credential takes the place of the operator's token for a few methods."""

WRONG_PASSWORD_PAUSE_S: Final = 5.0
"""Each attempt costs the member a password hash and a log line."""


def default_operator(config: ProxyConfig, file: NamespacesFile | None) -> Account | None:
    """The operator of the clusters that have none of their own."""
    if file is not None and file.operator is not None:
        return file.operator
    return Account(config.operator_user, config.operator_password) if config.operator_user else None


def endpoints_operator(config: ProxyConfig, file: NamespacesFile | None) -> Account | None:
    """The operator of --endpoints, which the file may also list as a cluster."""
    addresses = {endpoint.address for endpoint in config.endpoints}
    for cluster in file.clusters if file is not None else ():
        if cluster.operator is not None and any(endpoint.address in addresses for endpoint in cluster.endpoints):
            return cluster.operator
    return default_operator(config, file)


class OperatorTransport:
    """A BasicTransport that adds the operator's token. It logs login errors, once, so its callers do not.

    Only one worker has a `logger`, since all get the same errors.
    """

    def __init__(self, upstream: BasicTransport, call_later: CallLater, logger: Log | None) -> None:
        self._upstream = upstream
        self._call_later = call_later
        self._logger = logger
        self._account: Account | None = None
        self._login = Login(upstream, RETRY_TIMEOUT_S)
        self._working: Login | None = None
        """The login of the last successful call. It serves while a reloaded one is rejected."""
        self._wrong_password: dict[Login, tuple[int, str]] = {}
        self._denied_paths: set[str] = set()

    def set_account(self, account: Account | None) -> None:
        if account == self._account:
            return
        self._account, self._login = account, Login(self._upstream, RETRY_TIMEOUT_S)
        self._denied_paths.clear()
        if account is None:
            self._working = None
        else:
            self._login.set_user(account.user, account.password)
        if self._working is not None:
            self.call(MEMBER_LIST, b"", ignore)  # or a mistake would show only when the previous user is deleted

    def call(
        self, path: str, message: bytes, done: UnaryDone, metadata: Fields | None = None, timeout_s: float | None = None
    ) -> None:
        assert not metadata
        self._call_as(self._login, path, message, done, timeout_s)

    def open(self, path: str, handler: CallHandler, metadata: Fields | None = None) -> Stream:
        """If the token is rejected, the stream ends after a new login, so that its owner can reopen it at once."""
        assert not metadata
        login = self._working or self._login

        def on_end(code: int, text: str, trailers: codec.Metadata) -> None:
            if is_login_error(text):
                login.token = None
                self.call(MEMBER_LIST, b"", lambda _code, _text, _reply: handler.on_end(code, text, trailers))
            else:
                handler.on_end(code, text, trailers)

        callbacks = StreamCallbacks(handler.on_message, on_end, handler.on_writable)
        return self._upstream.open(path, callbacks, login.token or ())

    def _call_as(self, login: Login, path: str, message: bytes, done: UnaryDone, timeout_s: float | None) -> None:
        paused_error = self._wrong_password.get(login)

        def on_done(code: int, text: str, reply: bytes) -> None:
            if is_wrong_password(text) and paused_error is None and login not in self._wrong_password:
                self._wrong_password[login] = code, text
                self._call_later(WRONG_PASSWORD_PAUSE_S, partial(self._wrong_password.__delitem__, login))
            if login is self._login and not code:
                self._on_success(path)
            elif login is self._login and is_login_error(text):
                self._on_denied(path, text)
                if self._working is not None and self._working is not login:
                    self._call_as(self._working, path, message, done, timeout_s)
                    return
            done(code, text, reply)

        if paused_error is None:
            login.call(path, message, on_done, timeout_s=timeout_s)
        else:
            self._call_later(0, partial(on_done, *paused_error, b""))

    def _on_success(self, path: str) -> None:
        if self._working is not self._login and self._login.token and self._account and self._logger:
            self._logger.info("logged in as the operator", cluster="--endpoints", user=self._account.user)
        self._working = self._login
        self._denied_paths.discard(path)

    def _on_denied(self, path: str, text: str) -> None:
        if self._logger is not None and not self._denied_paths:
            if self._account is None:
                self._logger.warn("endpoint sync and registration need a login: set --operator-user", error=text)
            else:
                user = self._account.user
                self._logger.warn(
                    "a cluster rejects the operator's login",
                    cluster="--endpoints",
                    user=user,
                    error=text,
                    remedy="give --operator-user, or the namespaces file's operator, a login with the root role",
                )
        self._denied_paths.add(path)


class LeasingLog:
    """Reports once that authentication prevents a leasing session.

    Leasing must not use the operator's login: owned keys are served only to clients without a token, and those must
    lose access when authentication is enabled.
    """

    def __init__(self, logger: Log) -> None:
        self._logger = logger
        self._is_denied = False

    def warn(self, msg: str, **fields: object) -> None:
        self._logger.warn(msg, **fields)

    def info(self, msg: str, **fields: object) -> None:
        was_denied, self._is_denied = self._is_denied, is_login_error(str(fields.get("reason", "")))
        if not self._is_denied:
            self._logger.info(msg, **fields)
        elif not was_denied:
            self.warn("--experimental-leasing-prefix serves no reads while authentication is enabled")
