"""Registers the proxy under --resolver-prefix, and reads the registered proxies.

A registration is a key with a lease that is renewed while the proxy runs, re-created if lost, and revoked at shutdown
(PX25). The core adds the operator's token, and reports login errors.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

import orjson

from kvorum.base.protocol.ranges import end_of_prefix
from kvorum.base.telemetry.log import Logger
from kvorum.client import api
from kvorum.client.core import Core
from kvorum.client.exceptions import EtcdError
from kvorum.client.leases import AsyncLease, LeaseRenewer
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.mvcc_pb2 import Event
from kvorum.pb.rpc_pb2 import Member
from kvorum.proxy.operator.own_calls import Spawn, repeat, warn_unless_login_error
from kvorum.proxy.operator.own_watches import OwnWatches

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
