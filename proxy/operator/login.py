"""Logs the proxy in as the operator of a cluster, for its own calls. No client's call may pass through here."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, ClassVar, Final

from google.protobuf.message import Message

from kvorum import errors
from kvorum.base.protocol.methods import AUTHENTICATE
from kvorum.base.telemetry.log import Logger
from kvorum.base.telemetry.log_interface import Log
from kvorum.base.upstream.login import is_login_error, is_wrong_password
from kvorum.base.upstream.upstream import RETRY_TIMEOUT_S, Upstream
from kvorum.client import api
from kvorum.client.api import Q, R
from kvorum.client.exceptions import EtcdError, error_from_status
from kvorum.pb.rpc_pb2 import MemberListRequest
from kvorum.proxy.operator.own_calls import OwnCore
from kvorum.proxy.settings.config import ProxyConfig
from kvorum.proxy.settings.namespaces_file import Account, NamespacesFile

RETRY_REJECTED_S: Final = 5.0
"""The interval for retrying a rejected operator. Each attempt costs the member a password hash and a log line."""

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
    """Whether the password is wrong, the user has none (A7, A8), or the user lacks the root role."""
    return is_wrong_password(error.message) or error.code == errors.Code.PERMISSION_DENIED


class OperatorCore(OwnCore):
    """Makes calls as the operator of one cluster. A new token is adopted only if the request `check` succeeds with it.

    The previous operator serves while a reloaded one is rejected, so a password can be configured before it is set.
    """

    check: ClassVar[tuple[api.Method[Any, Any], Message]]

    def __init__(
        self, upstream: Upstream, timeout_s: float, cluster: str, logger: Logger, as_proxy: bool = False
    ) -> None:
        super().__init__(upstream, timeout_s, as_proxy=as_proxy)
        self._cluster = cluster
        self._logger = logger
        self._working: Account | None = None
        """The account whose token is in use."""
        self._switch_at = 0.0

    def set_account(self, account: Account | None) -> None:
        """The current token stays in use until `switch` replaces it."""
        if account != self._account:
            self._account, self._switch_at = account, 0.0

    async def switch(self) -> None:
        """Tries a reloaded operator, or a mistake would show only when the previous one is deleted."""
        account, now = self._account, self.upstream.now()
        if account is not None and self._working not in (None, account) and now >= self._switch_at:
            self._switch_at = now + RETRY_REJECTED_S
            with suppress(EtcdError):  # the current token stays in use
                token = await self._checked_token_of(account)
                if self._account is not None:
                    self._credentials.set_token(token)

    async def _token_of(self, account: Account) -> str:
        try:
            return await self._checked_token_of(account)
        except EtcdError as error:
            if not _is_rejection(error) or self._working is None or self._working == account:
                raise
        return await self._checked_token_of(self._working)

    async def _checked_token_of(self, account: Account) -> str:
        try:
            if token := await super()._token_of(account):
                await OwnCore(self.upstream, self.timeout_s, token).call(*self.check)
        except EtcdError as error:
            if _is_rejection(error):
                self._on_rejected(account, error)
            raise
        if token and account != self._working:
            self._logger.info("logged in as the operator", cluster=self._cluster, user=account.user)
        self._working = account if token else None
        return token

    def _on_rejected(self, account: Account, error: EtcdError) -> None:
        raise NotImplementedError


class EndpointsOperator(OperatorCore):
    """The operator of --endpoints, who logs in before the first call. It logs login errors once, so callers do not."""

    check = api.MEMBER_LIST, MemberListRequest()

    def __init__(self, upstream: Upstream, logger: Logger) -> None:
        super().__init__(upstream, RETRY_TIMEOUT_S, "--endpoints", logger)
        self._paused_until = 0.0
        self._denied_paths: set[str] = set()

    def set_account(self, account: Account | None) -> None:
        if account != self._account:
            super().set_account(account)
            self._paused_until, self._denied_paths = 0.0, set()
            if account is None or self._working is None:
                self._working = None
                self._credentials.set_token(None)

    async def call(self, method: api.Method[Q, R], request: Q, **options: Any) -> R:
        await self.switch()
        try:
            reply = await super().call(method, request, **options)
        except EtcdError as error:
            if is_login_error(error.message):
                self._on_rejected(self._account, error, method.path)
            raise
        if self._working in (None, self._account):
            self._denied_paths -= {method.path, AUTHENTICATE}
        return reply

    async def _token_of(self, account: Account) -> str:
        if self.upstream.now() < self._paused_until:
            raise error_from_status(*errors.AUTH_FAILED)
        try:
            return await super()._token_of(account)
        except EtcdError as error:
            if is_wrong_password(error.message) and account == self._account:
                self._paused_until = self.upstream.now() + RETRY_REJECTED_S
            raise

    def _on_rejected(self, account: Account | None, error: EtcdError, path: str = AUTHENTICATE) -> None:
        if not self._denied_paths and account is None:
            self._logger.warn("endpoint sync and registration need a login: set --operator-user", error=error.message)
        elif not self._denied_paths and account is not None:
            remedy = "give --operator-user, or the namespaces file's operator, a login with the root role"
            self._logger.warn(
                REJECTED_LOGIN, cluster=self._cluster, user=account.user, error=error.message, remedy=remedy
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
