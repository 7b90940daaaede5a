"""Finds the other proxies that serve the same tenants, and this proxy's own further addresses."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Iterable
from contextlib import suppress
from hashlib import sha256
from math import inf
from typing import Any, Final

from kvorum.base.net.urls import split_host_port
from kvorum.base.protocol.methods import CLIENTS_REPORT, MEMBER_LIST
from kvorum.base.upstream.endpoints import Endpoint
from kvorum.base.upstream.replies import parsing_callback
from kvorum.base.upstream.upstream import Upstream
from kvorum.client.auto_sync import endpoints_of
from kvorum.pb.clients_pb2 import ClientQuery, ProxyReport, ServerProcess
from kvorum.pb.rpc_pb2 import Member, MemberListResponse
from kvorum.proxy.operator.own_calls import OWN_CALL_FIELDS, Spawn
from kvorum.proxy.settings.config import ProxyConfig
from kvorum.proxy.settings.namespaces_file import NamespacesFile
from kvorum.proxy.settings.own_names import expand_wildcards, is_alias
from kvorum.server.clients.merge import FORGET_S, QUERY_TIMEOUT_S

CURRENT_S: Final = 1.0
MAX_WAIT_S: Final = 0.5
"""A member or name server that responds later counts only for the next client."""

DRAINING: Final = "draining"
LACKS_HOST: Final = "without a certificate for"
"""Two problems in a status. With the second, a proxy still serves the clients that dial another of its names."""

_LIST_PROXIES: Final = ProxyReport(lists_proxies=True).SerializeToString()


def routing_digest(config: ProxyConfig, file: NamespacesFile) -> bytes:
    """Proxies with the same digest and default cluster give each client the same keys."""
    tenants = sorted(
        (item.namespace, item.keyspace, item.default, *map(sorted, (item.users, item.common_names, item.authorities)))
        for item in file.tenants
    )
    routing = config.namespace, config.leasing_prefix, tenants, max(1, len(file.clusters))
    return sha256(repr(routing).encode()).digest()[:16]


class Siblings:
    """Each proxy reports to only one member, so it queries them all. `hosts` are those of its certificate."""

    def __init__(
        self, upstream: Upstream, status: Callable[[], ServerProcess], hosts: Callable[[], Iterable[str]], spawn: Spawn
    ) -> None:
        self._upstream, self._status, self._hosts, self._spawn = upstream, status, hosts, spawn
        self._reports: dict[tuple[str, str, int], tuple[float, ServerProcess]] = {}
        """By worker, with the time. They outlast the restart of a member, which forgets the proxies that are down."""
        self._current_until = -inf
        self._refreshing: asyncio.Task[None] | None = None
        self._lookup: asyncio.Task[None] | None = None
        self.aliases: set[str] = set()

    @property
    def members(self) -> list[Member]:
        return [_as_member(other) for other in self._others()]

    def member_with_alias(self, address: str) -> Member | None:
        """Returns the other proxy to which this address also leads, if there is one."""
        return next((_as_member(other) for other in self._others() if address in other.aliases), None)

    def _others(self) -> list[ServerProcess]:
        """Returns the last report of each other proxy with the same tenants."""
        own = self._status()
        latest = {other.client_url: other for _, other in sorted(self._reports.values(), key=lambda report: report[0])}
        latest.pop(own.client_url, None)
        return [other for _, other in sorted(latest.items()) if other.routing == own.routing]

    def workers_since(self, since: float) -> list[ServerProcess]:
        """The other proxies' workers that have reported since then. Those of 0.31.0 report no routing."""
        own = self._status()
        recent = (other for reported_at, other in self._reports.values() if reported_at >= since)
        return [other for other in recent if other.address != own.address and other.routing in (own.routing, b"")]

    def poll(self) -> asyncio.Future[list[None]]:
        """Each member's response counts when it arrives. The future is done once all have responded or failed."""
        return asyncio.gather(*map(self._query, self._upstream.endpoints.all), self._query_other_members())

    def when_current(self, callback: Callable[[], None], timeout_s: float | None = None) -> None:
        """After half of its timeout, a client gets the proxies that are known so far."""
        if self._upstream.now() < self._current_until:
            callback()
            return
        if self._refreshing is None or self._refreshing.done():
            self._refreshing = self._spawn(self._refresh())
        self._spawn(_call_after(self._refreshing, timeout_s and timeout_s / 2, callback))

    def look_up_aliases(self) -> asyncio.Task[None]:
        """Updates `aliases` in the background, unless that is in progress."""
        if self._lookup is None or self._lookup.done():
            self._lookup = self._spawn(self._find_aliases())
        return self._lookup

    async def _refresh(self) -> None:
        pending: list[asyncio.Future[Any]] = [self.look_up_aliases(), self.poll()]
        await asyncio.wait(pending, timeout=MAX_WAIT_S)
        now = self._upstream.now()
        self._reports = {key: report for key, report in self._reports.items() if now - report[0] < FORGET_S}
        self._current_until = now + CURRENT_S

    def _query_other_members(self) -> asyncio.Future[None]:
        """The endpoints may lack members: until their first sync, or always if that is disabled."""
        finished = self._upstream.loop.create_future()
        known = {item.address for item in self._upstream.endpoints.all}

        def on_response(_code: int, _text: str, response: MemberListResponse) -> None:
            """After an error the list is empty, and the earlier reports still count."""
            others = [item for item in endpoints_of(response.members) if item.secure and item.address not in known]
            asyncio.gather(*map(self._query, others)).add_done_callback(lambda _: finished.set_result(None))

        done = parsing_callback(MemberListResponse, on_response)
        self._upstream.call(MEMBER_LIST, b"", done, OWN_CALL_FIELDS, QUERY_TIMEOUT_S)
        return finished

    def _query(self, endpoint: Endpoint) -> asyncio.Future[None]:
        finished = self._upstream.loop.create_future()
        sent_at = self._upstream.now()  # a slow response must not make a report look newer

        def on_response(_code: int, _text: str, response: ClientQuery) -> None:
            """An older or failed member lists no proxies, and the earlier reports still count."""
            for status in response.proxies:
                key, reported_at = (status.name, status.address, status.index), sent_at - status.report_age_s
                if reported_at > self._reports.get(key, (-inf,))[0]:
                    self._reports[key] = reported_at, status
            finished.set_result(None)

        done = parsing_callback(ClientQuery, on_response)
        self._upstream.call(CLIENTS_REPORT, _LIST_PROXIES, done, (), QUERY_TIMEOUT_S, endpoint)
        return finished

    async def _find_aliases(self) -> None:
        """A client that has dialed another name of this proxy has no gateway either."""
        host, port = split_host_port(self._status().client_url.removeprefix("https://")) or ("", "")
        hosts = [name.lower() for name in self._hosts()]
        names = [name for name in hosts if "*" not in name]
        if wildcards := [name for name in hosts if name.startswith("*.")]:
            names += await asyncio.to_thread(expand_wildcards, wildcards, host, await _resolve(host))
        own, *others = await asyncio.gather(*map(_resolve, (host, *names)))
        same = [name for name, addresses in zip(names, others, strict=True) if is_alias(name, addresses, host, own)]
        self.aliases = {f"[{name}]:{port}" if ":" in name else f"{name}:{port}" for name in same}


def _as_member(proxy: ServerProcess) -> Member:
    """Returns its entry in the member list, with an address for which it has a certificate."""
    if proxy.problem.startswith(LACKS_HOST) and proxy.aliases:
        return Member(name=proxy.name, clientURLs=[proxy.aliases[0]])
    return Member(name=proxy.name, clientURLs=[proxy.client_url.removeprefix("https://")])


async def _call_after(task: asyncio.Task[None], timeout_s: float | None, callback: Callable[[], None]) -> None:
    await asyncio.wait([task], timeout=timeout_s)
    callback()


async def _resolve(host: str) -> set[str]:
    with suppress(OSError, UnicodeError):  # a certificate may have names that only its clients can resolve
        found = await asyncio.get_running_loop().getaddrinfo(host, None, type=socket.SOCK_STREAM)
        return {str(address[0]) for *_, address in found}
    return set()
