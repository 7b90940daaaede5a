"""Registers the proxy under --resolver-prefix and serves MemberList with the registered proxies.

Without `--resolver-prefix` a proxy lists only itself; without `--advertise-client-url` it forwards the call (PX1). A
registration is a key with a lease that is renewed while the proxy runs, re-created if lost, and revoked at shutdown
(PX25). The core adds the operator's token, and reports login errors.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

import orjson

from kvorum.base.protocol.methods import MEMBER_LIST
from kvorum.base.protocol.ranges import end_of_prefix
from kvorum.base.telemetry.log import Logger
from kvorum.base.upstream.interfaces import UnaryTransport
from kvorum.base.upstream.replies import parsing_callback
from kvorum.base.wire.call import ServerCall
from kvorum.base.wire.routes import UnaryHandler
from kvorum.client import api
from kvorum.client.core import Core
from kvorum.client.exceptions import EtcdError
from kvorum.client.leases import AsyncLease, LeaseRenewer
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.mvcc_pb2 import Event
from kvorum.pb.rpc_pb2 import Member, MemberListResponse
from kvorum.proxy.callers.resolver import Caller, Callers
from kvorum.proxy.forward.calls import with_admission
from kvorum.proxy.operator.own_calls import Spawn, repeat, warn_unless_login_error
from kvorum.proxy.operator.own_watches import OwnWatches
from kvorum.proxy.settings.config import DEFAULT_ADDRESS
from kvorum.server.json_api.call import JsonHead

MAX_PROXIES: Final = 10_000
RETRY_S: Final = 1.0
REVOKE_TIMEOUT_S: Final = 1.0

_ADD: Final = 0


def encode_registration(address: str, name: str) -> bytes:
    metadata = orjson.dumps({"name": name}).decode()
    return orjson.dumps({"Op": _ADD, "Addr": address, "Metadata": metadata})


def decode_registration(value: bytes) -> Member | None:
    try:
        update = orjson.loads(value)
        if not isinstance(update, dict) or update.get("Op", _ADD) != _ADD:
            return None
        address, metadata = update.get("Addr"), update.get("Metadata")
        fields = orjson.loads(metadata) if isinstance(metadata, str) and metadata else {}
    except orjson.JSONDecodeError:
        return None
    name = fields.get("name", "") if isinstance(fields, dict) else ""
    if not isinstance(address, str) or not isinstance(name, str):
        return None
    return Member(name=name, clientURLs=[address])


class MemberList:
    """MemberList with the registered proxies, or only this one. A member checks the login and supplies the header."""

    def __init__(self, address: str, name: str, registry: Registry | None, *, uses_tls: bool) -> None:
        self._scheme = "https" if uses_tls else "http"
        self._self = Member(name=name, clientURLs=[address])
        self._registry = registry

    def handler(self, upstream: UnaryTransport, callers: Callers) -> UnaryHandler:
        """The handler for the callers of one keyspace."""

        def serve(call: ServerCall, head: Any, message: bytes, caller: Caller, *_admitted: object) -> None:
            def respond(code: int, text: str, listed: MemberListResponse) -> None:
                members = (self._registry.members if self._registry is not None else []) or [self._self]
                if not code and isinstance(head, JsonHead):
                    members = self._for_http(members, head, partial(callers.tenant_at, call.peer))
                call.respond(code, text, MemberListResponse(header=listed.header, members=members).SerializeToString())

            upstream.call(
                MEMBER_LIST, message, parsing_callback(MemberListResponse, respond), caller.metadata, head.timeout_s
            )

        return with_admission(callers, MEMBER_LIST, serve)

    def _for_http(self, members: list[Member], head: JsonHead, tenant_at: Callable[[Any], object]) -> list[Member]:
        """HTTP clients such as Patroni replace their endpoints with these, by default. So each must be a URL that
        was configured and leads to the same tenant. Without one, the client stays at the address that it has used."""
        authority, tenant, usable = head.authority, tenant_at(head), []
        for member in members:
            scheme, _, address = member.clientURLs[0].rpartition("://")
            if address != DEFAULT_ADDRESS and tenant_at(head._replace(authority=address.rstrip("/"))) is tenant:
                usable.append(Member(name=member.name, clientURLs=[f"{scheme or self._scheme}://{address}"]))
        return usable or [Member(name=self._self.name, clientURLs=[f"{self._scheme}://{authority or DEFAULT_ADDRESS}"])]


class Registry:
    """A watched view of the registered proxies. It re-lists when the watch is lost: the list is small, and the cluster
    may have been restored from a backup."""

    def __init__(self, core: Core, prefix: bytes, logger: Logger) -> None:
        """`prefix` includes the namespace and the trailing `/`."""
        self._core = core
        self._prefix = prefix
        self._logger = logger
        self._members: dict[bytes, Member] = {}
        self._watches = OwnWatches(core)
        self.on_deleted: Callable[[bytes], None] = lambda _key: None

    @property
    def members(self) -> list[Member]:
        return [self._members[key] for key in sorted(self._members)]

    async def run(self) -> None:
        report = partial(warn_unless_login_error, self._logger, "cannot read the registered proxies")
        await repeat(self._list_and_watch, RETRY_S, report)

    async def _list_and_watch(self) -> None:
        start, end = self._prefix, end_of_prefix(self._prefix)
        listed = await self._core.call(api.RANGE, rpc.RangeRequest(key=start, range_end=end, limit=MAX_PROXIES))
        previous, self._members = self._members, {}
        for kv in listed.kvs:
            self._put(kv.key, kv.value)
        for key in sorted(previous.keys() - self._members.keys()):
            self.on_deleted(key)
        create = rpc.WatchCreateRequest(key=start, range_end=end, start_revision=listed.header.revision + 1)
        await self._watches.run(create, self._on_response)

    def _on_response(self, response: rpc.WatchResponse) -> None:
        for event in response.events:
            if event.type == Event.PUT:
                self._put(event.kv.key, event.kv.value)
            else:
                self._members.pop(event.kv.key, None)
                self.on_deleted(event.kv.key)

    def _put(self, key: bytes, value: bytes) -> None:
        member = decode_registration(value)
        if member is None:
            self._logger.warn("invalid proxy registration", key=key.decode("utf-8", "backslashreplace"))
        elif key in self._members or len(self._members) < MAX_PROXIES:
            self._members[key] = member


class Registration:
    """This proxy's key, which it keeps until `stop`."""

    def __init__(self, core: Core, key: bytes, value: bytes, ttl_s: int, spawn: Spawn, logger: Logger) -> None:
        self._core = core
        self._request = rpc.PutRequest(key=key, value=value)
        self._ttl_s = ttl_s
        self._logger = logger
        self._renewer = LeaseRenewer(core)
        self._wake = asyncio.Event()
        report = partial(warn_unless_login_error, logger, "failed to register")
        self._task = spawn(repeat(self._register, RETRY_S, report))

    async def stop(self) -> None:
        """Deregisters. After an error or a short timeout, the lease is left to expire."""
        self._task.cancel()
        if self._request.lease:
            with suppress(EtcdError, TimeoutError):
                async with asyncio.timeout(REVOKE_TIMEOUT_S):  # this also limits a login
                    await self._core.call(api.LEASE_REVOKE, rpc.LeaseRevokeRequest(ID=self._request.lease))

    def on_deleted(self, key: bytes) -> None:
        """Handle the deletion of a registration, which may be this proxy's."""
        if key == self._request.key:
            self._wake.set()

    async def _register(self) -> None:
        """Writes the key with a new lease, and again whenever it is deleted. Returns when the lease is lost."""
        lease = await AsyncLease(self._core, self._renewer, self._ttl_s).open()
        try:
            self._request.lease = lease.id
            lease.when_lost(self._wake.set)
            while not lease.lost.is_set():
                self._wake.clear()
                await self._core.call(api.PUT, self._request)
                key = self._request.key.decode("utf-8", "backslashreplace")
                self._logger.info("registered session", key=key, lease_ttl=self._ttl_s)
                await self._wake.wait()
            self._logger.warn("session expired; possible network partition or server restart")
        finally:
            await lease.leave()
