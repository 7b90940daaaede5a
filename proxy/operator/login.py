"""Logs the proxy in as the operator of a cluster, for its own calls. No client's call may pass through here."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final

from google.protobuf.message import Message

from kvorum import errors
from kvorum.base.backoff import Backoff
from kvorum.base.protocol.keyspaces import OPERATOR_TOKEN
from kvorum.base.protocol.methods import AUTHENTICATE, OPERATOR_LIST, OPERATOR_SHARE_RATES
from kvorum.base.telemetry.log import Logger
from kvorum.base.telemetry.log_interface import Log
from kvorum.base.upstream.login import is_login_error, is_wrong_password
from kvorum.base.upstream.upstream import Upstream, encode_metadata
from kvorum.base.wire.grpc.calls import Fields
from kvorum.client import api
from kvorum.client.exceptions import EtcdError, error_from_status
from kvorum.pb.rpc_pb2 import MemberListRequest
from kvorum.proxy.operator.own_calls import OwnCore
from kvorum.proxy.settings.config import ProxyConfig
from kvorum.proxy.settings.namespaces_file import Account, NamespacesFile

TIMEOUT_S: Final = 5.0

LOGIN_BACKOFF: Final = Backoff(0.25, 5.0)
"""The pause after a rejected login. Each attempt costs the member a password hash and a log line."""

_REMEDY: Final = "give --operator-user, or the namespaces file's operator, a login with the root role"
REJECTED_LOGIN: Final = "a cluster rejects the operator's login"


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


def _is_rejection(error: EtcdError) -> bool:
    """Whether the password is wrong, the user has none (A7, A8), lacks the root role, or is missing."""
    is_denied = error.code == errors.Code.PERMISSION_DENIED or error.message == errors.USER_EMPTY.message
    return is_denied or is_wrong_password(error.message)


class Operator(OwnCore):
    """Makes the proxy's own calls to one cluster, and logs each problem with its login once, so that callers need not.

    It logs in only after a call is denied, because the proxy's certificate may suffice. The previous operator serves
    while a reloaded one is rejected, so a password can be configured before it is set.
    """

    token_without_login = ""

    def __init__(self, upstream: Upstream, cluster: str, logger: Logger, *, as_proxy: bool = False) -> None:
        super().__init__(upstream, TIMEOUT_S, as_proxy=as_proxy)
        self._cluster, self._logger, self._as_proxy = cluster, logger, as_proxy
        self.check: tuple[api.Method[Any, Any], Message] = api.MEMBER_LIST, MemberListRequest()
        """A new token is adopted only if this request succeeds with it."""
        self.metadata: Fields = ()
        """The metadata that admits a call to a keyspace."""
        self._working: Account | None = None
        """The account whose token is in use."""
        self._switch_at = self._paused_until = self._pause_s = 0.0
        self._rejection = 0, ""
        """The status that logins get during their pause."""
        self._denied_paths: set[str] = set()
        self._has_logged = False

    @property
    def is_rejected(self) -> bool:
        """Whether the cluster rejects the configured operator. An earlier one may still be logged in."""
        return bool(self._denied_paths)

    def set_account(self, account: Account | None) -> None:
        """The current token stays in use until `switch` replaces it."""
        if account != self._account:
            self._account, self._has_logged = account, False
            self._switch_at = self._paused_until = self._pause_s = 0.0

    async def switch(self) -> None:
        """Tries a reloaded operator, or a mistake would show only when the previous one is deleted."""
        now = self.upstream.now()
        if self._working not in (None, self._account) and now >= self._switch_at:
            self._switch_at = now + LOGIN_BACKOFF.max_s
            with suppress(EtcdError):  # the current token stays in use
                self._credentials.set_token(await self._checked_token_of(self._account))

    async def call[Q: Message, R: Message](self, method: api.Method[Q, R], request: Q, **options: Any) -> R:
        await self.switch()
        try:
            reply = await super().call(method, request, **options)
        except EtcdError as error:
            if is_login_error(error.message):
                self._on_denied(self._account, error, method.path)
            raise
        if self._working in (None, self._account):
            is_root = method.path == OPERATOR_LIST  # this also settles a denied call that is never made again
            self._denied_paths = set() if is_root else self._denied_paths - {method.path, AUTHENTICATE}
            self._has_logged &= self.is_rejected
        return reply

    async def _token_of(self, account: Account) -> str:
        if self.upstream.now() < self._paused_until:
            raise error_from_status(*self._rejection)
        for candidate in dict.fromkeys((account, self._working or account)):
            try:
                return await self._checked_token_of(candidate)
            except EtcdError as error:
                if not _is_rejection(error):
                    raise
                self._rejection = error.code, error.message
        if account == self._account:
            self._pause_s = LOGIN_BACKOFF.after(self._pause_s)
            self._paused_until = self.upstream.now() + self._pause_s
        raise error_from_status(*self._rejection)

    async def _checked_token_of(self, account: Account | None) -> str:
        try:
            token = "" if account is None else await super()._token_of(account)
            if token or account is None:
                await OwnCore(self.upstream, self.timeout_s, token, as_proxy=self._as_proxy).call(*self.check)
        except EtcdError as error:
            if account == self._account and _is_rejection(error):
                self._on_denied(account, error, AUTHENTICATE)
            raise
        if token and account is not None and account != self._working:
            self._logger.info("logged in as the operator", cluster=self._cluster, user=account.user)
        self._working, self._pause_s = account if token else None, 0.0
        self.metadata = encode_metadata({OPERATOR_TOKEN: token}) if token else ()
        return token

    def _on_denied(self, account: Account | None, error: EtcdError, path: str) -> None:
        self._denied_paths.add(path)
        if self._has_logged or (account is None and path in (OPERATOR_LIST, OPERATOR_SHARE_RATES)):
            return  # a poll logs a missing login itself
        self._has_logged = True
        if account is None and self._working is None:
            self._logger.warn("endpoint sync and registration need a login: set --operator-user", error=error.message)
        elif account is None:
            self._logger.warn("a cluster still needs the removed operator's login", cluster=self._cluster)
        else:
            self._logger.error(
                REJECTED_LOGIN, cluster=self._cluster, user=account.user, error=error.message, remedy=_REMEDY
            )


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
