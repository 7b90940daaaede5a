"""Service registration and discovery, compatible with the Go client's naming package."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any

from kvorum.client import api, values
from kvorum.client.core import Core
from kvorum.client.exceptions import Compacted, InvalidRequest
from kvorum.client.interfaces import Timeout
from kvorum.client.operations import Put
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

    def __getitem__(self, name: Text) -> Address:
        return super().__getitem__(to_bytes(name))

    def __contains__(self, name: object) -> bool:
        return isinstance(name, str | bytes) and super().__contains__(to_bytes(name))

    def get(self, name: Text, default: Any = None, /) -> Address | Any:
        """The instance's address, or `default`."""
        return super().get(to_bytes(name), default)


class AsyncService:
    """The registry of one service's instances."""

    def __init__(self, core: Core, name: Text) -> None:
        self._core = core
        self.name = to_bytes(name)
        self._prefix = self.name + b"/"

    async def add(
        self, instance: Text, address: str, *, metadata: Any = None, lease: LeaseId | None = 0, timeout: Timeout = ...
    ) -> None:
        """Register an instance's address. With `lease`, it is removed when the lease expires."""
        if not address:
            raise InvalidRequest("an instance needs an address", Code.INVALID_ARGUMENT)
        value = json.dumps({"Op": 0, "Addr": address, "Metadata": metadata}, separators=(",", ":"))
        put = Put(self._prefix + to_bytes(instance), value, lease)
        await self._core.call(api.PUT, put.to_request(), timeout=timeout)

    async def remove(self, instance: Text, *, timeout: Timeout = ...) -> None:
        """Deregister an instance."""
        request = rpc.DeleteRangeRequest(key=self._prefix + to_bytes(instance))
        await self._core.call(api.DELETE_RANGE, request, timeout=timeout)

    async def instances(self, *, timeout: Timeout = ...) -> Instances:
        """The registered instances, by name."""
        return Instances((await self._list_instances(timeout))[0])

    async def watch(self) -> AsyncIterator[Instances]:
        """Yield all instances now, and again after each change."""
        while True:
            instances, revision = await self._list_instances(...)
            yield Instances(instances)
            range_start, range_end = key_range_of(prefix=self._prefix)
            replies = AsyncWatchReplies(
                self._core,
                rpc.WatchCreateRequest(key=range_start, range_end=range_end, start_revision=revision + 1),
                seen=revision,
            )
            try:
                while True:
                    for event in (await replies.next()).events:
                        name = event.kv.key.removeprefix(self._prefix)
                        address = parse_address(event.kv.value) if event.type == mvcc.Event.PUT else None
                        if address is None:
                            instances.pop(name, None)
                        else:
                            instances[name] = address
                    yield Instances(instances)
            except Compacted:
                continue
            finally:
                replies.close()

    async def _list_instances(self, timeout: Timeout) -> tuple[dict[bytes, Address], int]:
        range_start, range_end = key_range_of(prefix=self._prefix)
        page = values.page_from_proto(
            await self._core.call(api.RANGE, rpc.RangeRequest(key=range_start, range_end=range_end), timeout=timeout)
        )
        parsed = {item.key.removeprefix(self._prefix): parse_address(item.value) for item in page.items}
        return {name: address for name, address in parsed.items() if address is not None}, page.revision


def parse_address(value: bytes) -> Address | None:
    """Parse a registration. None for a malformed one, which is skipped, as in the Go client."""
    try:
        document = json.loads(value)
    except ValueError:
        return None
    if not isinstance(document, dict) or not isinstance(document.get("Addr"), str):
        return None
    return Address(document["Addr"], document.get("Metadata"))
