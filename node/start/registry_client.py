"""The gRPC client of the discovery service, used at bootstrap (see `registry`)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from google.protobuf.message import Message

from kvorum.base.backoff import Backoff
from kvorum.base.protocol.ranges import end_of_prefix
from kvorum.base.runtime.exit import StartFailed
from kvorum.base.telemetry.log import Logger
from kvorum.base.upstream.endpoints import parse_endpoint
from kvorum.base.upstream.upstream import DialOptions, Upstream
from kvorum.base.wire import tls as wire
from kvorum.base.wire.limits import ClientLimits
from kvorum.client import api
from kvorum.client.core import Core
from kvorum.client.exceptions import EtcdError
from kvorum.client.interfaces import DEFAULT_ENDPOINT
from kvorum.client.settings import Settings
from kvorum.errors import PERMISSION_DENIED, Code
from kvorum.node.config import Discovery
from kvorum.node.start import registry
from kvorum.node.start.first_start import Members
from kvorum.node.start.registry import Registration
from kvorum.pb.rpc_pb2 import PutRequest, RangeRequest

PERMANENT_CODES: Final = frozenset(
    (
        *(Code.INVALID_ARGUMENT, Code.FAILED_PRECONDITION, Code.UNIMPLEMENTED),
        *(Code.PERMISSION_DENIED, Code.UNAUTHENTICATED),
    )
)
"""Permanent errors; all others are retried."""

BACKOFF: Final = Backoff(1.0, 30.0)


def discover(discovery: Discovery, member_id: int, registration: str, log: Logger) -> Members:
    """See `registry.join`. Raises StartFailed, and UnusableFile for a TLS file."""
    token = discovery.token
    return asyncio.run(
        _run(discovery, log, lambda client: registry.join(token, member_id, registration, client, asyncio.sleep, log))
    )


def observe(discovery: Discovery, log: Logger) -> Members:
    """See `registry.observe`. Raises as `discover`."""
    return asyncio.run(
        _run(discovery, log, lambda client: registry.observe(discovery.token, client, asyncio.sleep, log))
    )


async def _run(discovery: Discovery, log: Logger, protocol: Callable[[RegistryClient], Awaitable[Members]]) -> Members:
    client = RegistryClient(discovery, log)
    try:
        return await protocol(client)
    finally:
        await client.close()


class RegistryClient(Core):
    """A `Service` that retries each call until it gets a response."""

    def __init__(self, discovery: Discovery, log: Logger) -> None:
        user, password = (discovery.user, discovery.password) if discovery.user else (None, None)
        timeout_s = discovery.request_timeout_s
        settings = Settings(
            DEFAULT_ENDPOINT, tls=None, user=user, password=password, token=None, timeout_s=timeout_s, limits=None
        )
        settings.endpoints = tuple(map(parse_endpoint, discovery.endpoints))  # their schemes may differ
        super().__init__(settings)
        self._dial_options, self._log = _dial_options(discovery), log

    def _new_upstream(self) -> Upstream:
        return Upstream(self._new_endpoints(), self._dial_options, self._log)

    def should_relogin(self, text: str, token: str | None, logins: int) -> bool:
        """Without a token, a denial means that authentication has been enabled since the login."""
        needs_token = not token and not logins and text == PERMISSION_DENIED.message
        return self.invalidate_token(token) if needs_token else super().should_relogin(text, token, logins)

    async def get(self, key: str) -> str | None:
        reply = await self._call(api.RANGE, RangeRequest(key=key.encode()))
        return _text(reply.kvs[0].value) if reply.kvs else None

    async def get_prefix(self, prefix: str) -> Sequence[Registration]:
        request = RangeRequest(key=prefix.encode(), range_end=end_of_prefix(prefix.encode()))
        reply = await self._call(api.RANGE, request)
        return [Registration(kv.create_revision, _text(kv.key), _text(kv.value)) for kv in reply.kvs]

    async def put(self, key: str, value: str) -> None:
        await self._call(api.PUT, PutRequest(key=key.encode(), value=value.encode()))

    async def _call[Q: Message, R: Message](self, method: api.Method[Q, R], request: Q) -> R:
        """Retries the call, and the login before it, until it succeeds. Raises StartFailed for a permanent error."""
        backoff_s = BACKOFF.first_s
        while True:
            try:
                return await self.call(method, request)
            except EtcdError as error:
                if error.code in PERMANENT_CODES:
                    raise StartFailed(f"discovery: {error.message}") from None
                self._log.warn("retry connecting to discovery service", reason=error.message, backoff_s=backoff_s)
            await asyncio.sleep(backoff_s)
            backoff_s = BACKOFF.after(backoff_s)


def _text(value: bytes) -> str:
    return value.decode("utf-8", "replace").strip()


def _dial_options(discovery: Discovery) -> DialOptions:
    limits = ClientLimits(
        connect_timeout_s=discovery.dial_timeout_s,
        keepalive_interval_s=discovery.keepalive_time_s,
        keepalive_timeout_s=discovery.keepalive_timeout_s,
    )
    tls = wire.client_context(
        ca=discovery.ca_file,
        certificate=discovery.cert_file,
        key=discovery.key_file,
        verify=not discovery.insecure_skip_tls_verify,
    )
    wants_tls = bool(discovery.cert_file or discovery.ca_file) or not discovery.insecure_transport
    return DialOptions(limits, tls if wants_tls else None, tls)
