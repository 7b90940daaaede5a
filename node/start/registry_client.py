"""The gRPC client of the discovery service, used at bootstrap (see `registry`)."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, TypeVar

from google.protobuf.message import Message

from kvorum.base.backoff import Backoff
from kvorum.base.protocol import methods
from kvorum.base.protocol.ranges import end_of_prefix
from kvorum.base.runtime.exit import StartFailed
from kvorum.base.telemetry.log import Logger
from kvorum.base.upstream.endpoints import Endpoints, parse_endpoint
from kvorum.base.upstream.login import Login
from kvorum.base.upstream.replies import parsing_callback
from kvorum.base.upstream.upstream import DialOptions, Upstream
from kvorum.base.wire import tls as wire
from kvorum.base.wire.limits import ClientLimits
from kvorum.errors import Code
from kvorum.node.config import Discovery
from kvorum.node.start import registry
from kvorum.node.start.first_start import Members
from kvorum.node.start.registry import Registration
from kvorum.pb.rpc_pb2 import (
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
)

M = TypeVar("M", bound=Message)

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


class RegistryClient:
    """A `Service` that retries each call until it gets a response."""

    def __init__(self, discovery: Discovery, log: Logger) -> None:
        self._log = log
        endpoints = tuple(parse_endpoint(endpoint) for endpoint in discovery.endpoints)
        self._upstream = Upstream(Endpoints(endpoints, random.choice), _dial_options(discovery), log)
        self._login = Login(self._upstream, discovery.request_timeout_s)
        self._login.set_user(discovery.user, discovery.password)

    async def close(self) -> None:
        await self._upstream.close()

    async def get(self, key: str) -> str | None:
        reply = await self._call(methods.RANGE, RangeRequest(key=key.encode()), RangeResponse)
        return _text(reply.kvs[0].value) if reply.kvs else None

    async def get_prefix(self, prefix: str) -> Sequence[Registration]:
        request = RangeRequest(key=prefix.encode(), range_end=end_of_prefix(prefix.encode()))
        reply = await self._call(methods.RANGE, request, RangeResponse)
        return [Registration(kv.create_revision, _text(kv.key), _text(kv.value)) for kv in reply.kvs]

    async def put(self, key: str, value: str) -> None:
        await self._call(methods.PUT, PutRequest(key=key.encode(), value=value.encode()), PutResponse)

    async def _call(self, path: str, request: Message, response_type: type[M]) -> M:
        """Retries the call, and the login before it, until it succeeds. Raises StartFailed for a permanent error."""
        backoff_s = BACKOFF.first_s
        while True:
            code, text, reply = await self._call_once(path, request, response_type)
            if not code:
                return reply
            if code in PERMANENT_CODES:
                raise StartFailed(f"discovery: {text}")
            self._log.warn("retry connecting to discovery service", reason=text, backoff_s=backoff_s)
            await asyncio.sleep(backoff_s)
            backoff_s = BACKOFF.after(backoff_s)

    async def _call_once(self, path: str, request: Message, response_type: type[M]) -> tuple[int, str, M]:
        future: asyncio.Future[tuple[int, str, M]] = asyncio.get_running_loop().create_future()
        done = parsing_callback(response_type, lambda *result: future.set_result(result))
        self._login.call(path, request.SerializeToString(), done)
        return await future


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
