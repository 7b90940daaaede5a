"""Service registration and discovery, compatible with the Go client's naming package."""

from __future__ import annotations

import json
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from kvorum.client import api, values
from kvorum.client.core import Core
from kvorum.client.exceptions import Busy, Compacted, InvalidRequest
from kvorum.client.interfaces import Timeout
from kvorum.client.leases import AsyncLease
from kvorum.client.operations import Put
from kvorum.client.recipes.driver import POLL_INTERVAL_S, RetryingReads
from kvorum.client.recipes.feed import Feed
from kvorum.client.recipes.registration import AsyncRegistration
from kvorum.client.requests import LeaseId, key_range_of
from kvorum.client.values import Text, to_bytes
from kvorum.client.watch import AsyncWatchReplies
from kvorum.errors import Code
from kvorum.pb import mvcc_pb2 as mvcc
from kvorum.pb import rpc_pb2 as rpc


@dataclass(frozen=True, slots=True)
class Address:
    """The address of one instance of a service."""

    address: str
    metadata: Any = None
    """Any JSON value that the instance registered."""


class Instances(dict[Any, Address]):  # with bytes, type checkers would reject `"a" in instances`
    """A service's instances by name. Lookups accept `str` or `bytes`; iteration yields `bytes`."""

    revision: int = 0
    """The service had exactly these instances at this revision."""

    def __getitem__(self, name: Text) -> Address:
        return super().__getitem__(to_bytes(name))

    def __contains__(self, name: object) -> bool:
        return isinstance(name, str | bytes) and super().__contains__(to_bytes(name))

    def get(self, name: Text, default: Any = None, /) -> Address | Any:
        """The instance's address, or `default`."""
        return super().get(to_bytes(name), default)


class AsyncService:
    """The registry of one service's instances."""

    def __init__(self, core: Core, new_lease: Callable[[int], AsyncLease], name: Text) -> None:
        self._new_lease = new_lease
        self._core = core
        self.name = to_bytes(name)
        self._prefix = self.name + b"/"

    def register(
        self, instance: Text, address: str, *, metadata: Any = None, ttl: int = 10, wait: float | None = 0
    ) -> AsyncRegistration:
        """A registration that restores itself after a lost lease: `async with web.register("one", "10.0.0.1:80")`.
        An instance that crashes is removed after `ttl` seconds. During an outage, opening it retries for `wait`
        seconds; None waits forever."""
        key, value = self._prefix + to_bytes(instance), _format_address(address, metadata)
        return AsyncRegistration(self._core, partial(self._new_lease, ttl), key, value.encode(), wait)

    async def add(
        self, instance: Text, address: str, *, metadata: Any = None, lease: LeaseId | None = 0, timeout: Timeout = ...
    ) -> None:
        """Register an instance's address. With `lease`, it is removed when the lease expires."""
        put = Put(self._prefix + to_bytes(instance), _format_address(address, metadata), lease)
        await self._core.call(api.PUT, put.to_request(), timeout=timeout)

    async def remove(self, instance: Text, *, timeout: Timeout = ...) -> None:
        """Deregister an instance."""
        request = rpc.DeleteRangeRequest(key=self._prefix + to_bytes(instance))
        await self._core.call(api.DELETE_RANGE, request, timeout=timeout)

    async def instances(self, *, timeout: Timeout = ...) -> Instances:
        """The registered instances, by name."""
        return _instances_at(*await self._list_instances(self._core, timeout))

    def watch(self) -> AsyncIterator[Instances]:
        """Yield all instances now, and again after each change."""
        return Feed(self._watch)

    async def _watch(self) -> AsyncGenerator[Instances]:
        instances, revision = await self._list_instances(self._core, ...)
        yield _instances_at(instances, revision)
        while True:
            range_start, range_end = key_range_of(prefix=self._prefix)
            replies = AsyncWatchReplies(
                self._core,
                rpc.WatchCreateRequest(key=range_start, range_end=range_end, start_revision=revision + 1),
                seen=revision,
                can_poll=True,
            )
            try:
                while True:
                    for event in (await replies.next()).events:
                        revision = event.kv.mod_revision
                        name = event.kv.key.removeprefix(self._prefix)
                        address = parse_address(event.kv.value) if event.type == mvcc.Event.PUT else None
                        if address is None:
                            instances.pop(name, None)
                        else:
                            instances[name] = address
                    yield _instances_at(instances, revision)
            except (Compacted, Busy) as error:
                is_polling = isinstance(error, Busy)
            finally:
                replies.close()
            if is_polling:
                await self._core.sleep_with_jitter(POLL_INTERVAL_S)
            previous = instances
            instances, revision = await self._list_instances(RetryingReads(self._core), ...)
            if not is_polling or instances != previous:
                yield _instances_at(instances, revision)

    async def _list_instances(self, core: Core, timeout: Timeout) -> tuple[dict[bytes, Address], int]:
        range_start, range_end = key_range_of(prefix=self._prefix)
        page = values.page_from_proto(
            await core.call(api.RANGE, rpc.RangeRequest(key=range_start, range_end=range_end), timeout=timeout)
        )
        parsed = {item.key.removeprefix(self._prefix): parse_address(item.value) for item in page.items}
        return {name: address for name, address in parsed.items() if address is not None}, page.revision


def _instances_at(addresses: dict[bytes, Address], revision: int) -> Instances:
    instances = Instances(addresses)
    instances.revision = revision
    return instances


def _format_address(address: str, metadata: Any) -> str:
    if not address:
        raise InvalidRequest("an instance needs an address", Code.INVALID_ARGUMENT)
    return json.dumps({"Op": 0, "Addr": address, "Metadata": metadata}, separators=(",", ":"))


def parse_address(value: bytes) -> Address | None:
    """Parse a registration. None for a malformed one, which is skipped, as in the Go client."""
    try:
        document = json.loads(value)
    except ValueError, RecursionError:
        return None
    if not isinstance(document, dict) or not isinstance(document.get("Addr"), str):
        return None
    return Address(document["Addr"], document.get("Metadata"))
