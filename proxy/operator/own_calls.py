"""The client core and the loops of the proxy's own calls. No client's call may pass through here."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from kvorum import errors
from kvorum.base.protocol.identities import OWN_CALL
from kvorum.base.telemetry.log import Logger
from kvorum.base.upstream.endpoints import Endpoint
from kvorum.base.upstream.health import FailureDetector
from kvorum.base.upstream.login import is_login_error
from kvorum.base.upstream.upstream import AwaitableCall, Upstream
from kvorum.base.wire.grpc.calls import CallHandler, ClientStream, Fields
from kvorum.client import api
from kvorum.client.auto_sync import endpoints_of
from kvorum.client.core import Core
from kvorum.client.credentials import Credentials
from kvorum.client.exceptions import TOKEN_REJECTED, EtcdError, error_from_status
from kvorum.client.interfaces import DEFAULT_ENDPOINT
from kvorum.client.settings import Settings
from kvorum.pb.rpc_pb2 import AuthenticateRequest, MemberListRequest
from kvorum.proxy.settings.namespaces_file import Account

Spawn = Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]]
"""Starts a task that the worker cancels at its end. An exception in it is fatal."""

OWN_CALL_FIELDS: Final[Fields] = ((OWN_CALL.encode(), b"1"),)
"""With these, a proxy's credential takes the place of the operator's token for a few methods."""


class _Credentials(Credentials):
    """The proxy's own calls require no leader: they wait for an election to finish."""

    def __init__(self, token: str, without_token: Fields) -> None:
        self._without_token = without_token
        super().__init__("", "", token)

    def set_token(self, token: str | None) -> None:
        super().set_token(token)
        self.metadata = self.leaderless_metadata
        self.fields = self.leaderless_fields = self.leaderless_fields or self._without_token


class OwnCore(Core):
    """A client core on a transport that also carries forwarded calls, and that it therefore never fails over or closes.

    Its token stays here. Calls have none until `set_account` names a user.
    """

    retries_calls = False
    token_without_login: str | None = None
    """The token after a failed login. With None, the next call first logs in again."""

    def __init__(self, upstream: Upstream, timeout_s: float | None, token: str = "", *, as_proxy: bool = False) -> None:
        """With `as_proxy`, calls without a token rely on the proxy's credential."""
        super().__init__(
            Settings(DEFAULT_ENDPOINT, tls=None, user=None, password=None, token=None, timeout_s=timeout_s, limits=None)
        )
        self._credentials = _Credentials(token, OWN_CALL_FIELDS if as_proxy else ())
        self._upstream, self._loop = upstream, upstream.loop
        self._failure_detector = FailureDetector(upstream)
        self._failure_detector.close()  # the proxy's health prober takes its place
        self._account: Account | None = None
        self._login_lock = asyncio.Lock()
        self._failed_logins = 0
        self._login_status = 0, ""
        self._streams: dict[str, ClientStream] = {}

    def set_account(self, account: Account | None) -> None:
        if account != self._account:
            self._account = account
            self._credentials.set_token(None)

    async def open(self, path: str, handler: CallHandler) -> tuple[ClientStream, str]:
        """Only one stream per path may be open."""
        await self.log_in(self.timeout_s)
        stream = self._streams[path] = self.upstream.open(path, handler, self.fields)
        return stream, self.current_endpoint

    def cancel_streams(self) -> None:
        """Their owners reopen them at the current endpoint. The previous one may hang."""
        while self._streams:
            self._streams.popitem()[1].cancel()

    def avoid(self, address: str) -> None:
        """Does nothing, because only the health prober may move the clients' calls."""

    def should_fail_over(self, code: int, text: str) -> bool:
        self.should_relogin(text, self.token, 0)  # for the next stream
        return False

    def should_relogin(self, text: str, token: str | None, logins: int) -> bool:
        # Without a token, a denial means that authentication has been enabled since the login.
        is_rejected = text in TOKEN_REJECTED or (not token and text == errors.PERMISSION_DENIED.message)
        return is_rejected and not logins and self._account is not None and self.invalidate_token(token)

    def _error_for(self, outcome: AwaitableCall, maybe_applied: bool, target: Endpoint | None = None) -> EtcdError:
        """The transport has logged why an endpoint is unreachable."""
        return error_from_status(outcome.code, outcome.text or errors.Code(outcome.code).name, "", maybe_applied)

    async def _wait_for_login(self, deadline_at: float | None) -> None:
        """The client's version shares a failed login's exception, which would leave a reference cycle each time."""
        failed_logins = self._failed_logins
        async with self._login_lock:
            if self._failed_logins != failed_logins:  # the login that this call has waited for
                raise error_from_status(*self._login_status)
            while self._credentials.must_log_in:
                account = self._account
                try:
                    token = "" if account is None else await self._token_of(account)
                except EtcdError as error:
                    self._failed_logins += 1
                    self._login_status = error.code, error.message
                    self._credentials.set_token(self.token or self.token_without_login)
                    raise
                if account == self._account:  # otherwise the user has changed meanwhile
                    self._credentials.set_token(token)

    async def _token_of(self, account: Account) -> str:
        """Logs in. The token is empty if authentication is disabled."""
        request = AuthenticateRequest(name=account.user, password=account.password)
        try:
            return (await OwnCore(self.upstream, self.timeout_s).call(api.AUTHENTICATE, request)).token
        except EtcdError as error:
            if error.message != errors.AUTH_NOT_ENABLED.message:
                raise
            return ""


async def repeat(work: Callable[[], Awaitable[object]], pause_s: float, report: Callable[[EtcdError], object]) -> None:
    """Runs the work again after each pause, until it is cancelled. An error that repeats is reported only once."""
    last_error = ""
    while True:
        try:
            await work()
            last_error = ""
        except EtcdError as error:
            if error.message != last_error:
                report(error)
            last_error = error.message
        await asyncio.sleep(pause_s)


def warn_unless_login_error(logger: Logger, message: str, error: EtcdError) -> None:
    """The operator's core logs login errors, with their remedy."""
    if not is_login_error(error.message):
        logger.warn(message, code=int(error.code), error=error.message)


async def sync_endpoints(core: OwnCore, interval_s: float, logger: Logger) -> None:
    """Keeps replacing the endpoints with the members' client URLs. An error or an empty list changes nothing."""
    upstream = core.upstream
    # The member list must not turn TLS off, because the proxy forwards passwords.
    has_tls_flags = upstream.dial_options.tls is not None
    allows_plain = any(not (has_tls_flags if item.secure is None else item.secure) for item in upstream.endpoints.all)

    def replace(endpoints: Sequence[Endpoint]) -> None:
        if set(endpoints) != set(upstream.endpoints.all):
            logger.info("synced endpoints with the member list", endpoints=[endpoint.address for endpoint in endpoints])
            upstream.replace(endpoints)

    async def sync() -> None:
        response = await core.call(api.MEMBER_LIST, MemberListRequest(linearizable=True), timeout=max(1.0, interval_s))
        # An endpoint without a scheme stays: replacing it with its URL would interrupt all watches.
        known = {item.address: item for item in upstream.endpoints.all if item.secure is None}
        listed = [known.get(item.address, item) for item in endpoints_of(response.members)]
        if endpoints := [item for item in listed if item.secure is not False or allows_plain]:
            upstream.search.merge_with_standby(endpoints, replace)

    await asyncio.sleep(interval_s)
    await repeat(sync, interval_s, partial(warn_unless_login_error, logger, "cannot get the members of the cluster"))


async def wait_at_most(event: asyncio.Event, timeout_s: float) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()
