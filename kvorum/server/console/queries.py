"""Serves the answers that the console's pages only draw, alike at a member, a proxy and `kvorumctl console`.

A query makes ordinary calls with the browser's credentials, so it needs no permission of its own, counts against
a tenant's limits, and reads keys at etcd too. Keys in parameters and responses are Base64.
"""

from __future__ import annotations

import asyncio
from base64 import b64decode
from collections.abc import Awaitable, Callable, Hashable
from importlib import import_module
from typing import Any, Final
from weakref import WeakValueDictionary

from kvorum.base import compact_json
from kvorum.base.protocol.methods import OPERATOR_LIST, RANGE
from kvorum.base.runtime.lazy_imports import LOAD_ERRORS
from kvorum.base.wire.exchange import JSON, Request
from kvorum.base.wire.peer import Peer
from kvorum.base.wire.routes import UnaryRoute
from kvorum.errors import ApiError, Code
from kvorum.pb.operator_pb2 import Catalog, CatalogEntry, ListRequest
from kvorum.server.console.files import NO_STORE, ROOT, SECURITY_HEADERS
from kvorum.server.console.key_search import find_keys
from kvorum.server.console.reader import Reader
from kvorum.server.console.replay import replay_deletions
from kvorum.server.json_api.call import JsonHead, head_of, respond_with_error
from kvorum.server.json_api.gateway import JsonGateway

PATH: Final = f"{ROOT}/api/query/"
"""Followed by the name of a query."""

MAX_RUNNING: Final = 16
"""Further queries wait, because each holds a page and its tally in memory."""
MAX_RUNNING_PER_CALLER: Final = 2
"""A caller's further queries wait without a share of the total, so a slow or rate-limited tenant delays only itself."""


def _text(request: Request, name: str) -> str:
    return request.query.get(name, [""])[0]


def _key(request: Request, name: str) -> bytes:
    try:
        return b64decode(_text(request, name), validate=True)
    except ValueError:
        raise ValueError(f"{name} must be Base64") from None


def _number(request: Request, name: str) -> int:
    text = _text(request, name) or "0"
    if not text.isdecimal() or len(text) > 18:
        raise ValueError(f"{name} must be a whole number, and not negative")
    return int(text)


async def _import(name: str) -> None:
    """Loads a query that needs parts of the client. Those would cost every server memory, and stall its event loop."""
    await asyncio.to_thread(import_module, f"{__package__}.{name}")


async def _rollout(reader: Reader, request: Request) -> dict[str, Any]:
    await _import("rollouts")
    from kvorum.server.console.rollouts import read_rollout

    return await read_rollout(reader, _key(request, "prefix"), _number(request, "expect"))


async def _lock(reader: Reader, request: Request) -> dict[str, Any]:
    await _import("locks")
    from kvorum.server.console.locks import read_lock

    return await read_lock(reader, _key(request, "name"))


async def _keys(reader: Reader, request: Request) -> dict[str, Any]:
    return await find_keys(reader, _key(request, "start"), _key(request, "end"), _key(request, "part"))


async def _revoked_names(reader: Reader, request: Request) -> list[str]:
    keyspace = _text(request, "keyspace")
    catalog = Catalog.FromString(await reader.call(ListRequest(names=[keyspace], known_identities=0)))
    if not keyspace:
        return list(catalog.identities.revoked_names)
    entries = (one.entry for one in catalog.keyspaces if one.entry.state == CatalogEntry.ACTIVE)
    return [name for entry in entries for name in entry.settings.revoked_names]


_QUERIES: Final[dict[str, tuple[str, Callable[[Reader, Request], Awaitable[Any]]]]] = {
    "rollout": (RANGE, _rollout),
    "lock": (RANGE, _lock),
    "keys": (RANGE, _keys),
    "revoked-names": (OPERATOR_LIST, _revoked_names),
}
"""The RPC that each query calls, and its function."""

_TENANT_METADATA: Final = ("authorization", "token", "keyspace", "kvorum-keyspace")


def _serve_deletions(request: Request, gateway: JsonGateway) -> None:
    """It holds no tally, and counts against the limits of watches instead of those of queries."""
    if not request.require_method("GET"):
        return
    try:
        start = _key(request, "start")
        end = _key(request, "end")
        revision = _number(request, "revision")
    except ValueError as error:
        respond_with_error(request, Code.INVALID_ARGUMENT, str(error))
    else:
        replay_deletions(request, gateway, start, end, max(revision, 1))


def _caller_of(peer: Peer, head: JsonHead) -> Hashable:
    """Everything by which a server selects a tenant, so two tenants are never one caller."""
    if peer.tenant is not None:
        return peer.tenant
    selectors = (tuple(head.metadata.get(name, ())) for name in _TENANT_METADATA)
    return peer.common_name, head.authority, *selectors


class Queries:
    """`find_tenant` identifies a caller's tenant, where the server can. All its callers then count as one."""

    def __init__(self, find_tenant: Callable[[Peer, JsonHead], Hashable | None] = lambda _peer, _head: None) -> None:
        self._find_tenant = find_tenant
        self._running = asyncio.Semaphore(MAX_RUNNING)
        self._running_by_caller = WeakValueDictionary[Hashable, asyncio.Semaphore]()
        self._tasks: set[asyncio.Task[None]] = set()

    def serve(self, request: Request, gateway: JsonGateway) -> None:
        """Responds to a request whose path ends in a query's name. `gateway` serves that browser's other calls."""
        name = request.path.rpartition("/")[2]
        if name == "deletions":
            _serve_deletions(request, gateway)
            return
        path, query = _QUERIES.get(name, ("", None))
        route = gateway.routes.get(path)
        if query is None or not isinstance(route, UnaryRoute):
            request.not_found()
            return
        if not request.require_method("GET") or (head := head_of(request, path, None)) is None:
            return
        peer = request.exchange.peer
        caller = self._find_tenant(peer, head) or _caller_of(peer, head)
        task = asyncio.create_task(self._respond(request, query, Reader(route.handler, head, peer), caller))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

        def cancel() -> None:
            task.cancel()

        request.exchange.is_finite = True
        request.exchange.on_disconnect = cancel

    async def _respond(
        self, request: Request, query: Callable[[Reader, Request], Awaitable[Any]], reader: Reader, caller: Hashable
    ) -> None:
        callers_running = self._running_by_caller.setdefault(caller, asyncio.Semaphore(MAX_RUNNING_PER_CALLER))
        try:
            async with callers_running, self._running:
                result = await query(reader, request)
        except ApiError as error:
            respond_with_error(request, *error.status)
        except ValueError as error:
            respond_with_error(request, Code.INVALID_ARGUMENT, str(error))
        except LOAD_ERRORS as error:
            respond_with_error(request, Code.UNAVAILABLE, f"cannot load the query: {error}")
        else:
            request.respond(200, (JSON, NO_STORE, *SECURITY_HEADERS), compact_json.dumps(result))
