"""Keeps the proxy's endpoints current by reading /members at the cluster's peer URLs."""

import asyncio
import ssl
from collections.abc import Callable, Sequence
from typing import Final, NoReturn

import h11

from kvorum.base.net.urls import Url, parse_url
from kvorum.base.telemetry.log import Logger
from kvorum.node.config import Config
from kvorum.node.datadir import DataDirError
from kvorum.node.remote.remote_cluster import RemoteMember, read_members
from kvorum.node.v2proxy import state
from kvorum.node.v2proxy.endpoints import Endpoints, client_urls
from kvorum.node.v2proxy.upstream import CONNECTION_ERRORS, connect, error_text, host_header

RETRY_S: Final = 1.0
"""The refresh interval while no endpoint is known."""

TIMEOUT_S: Final = 5.0
MEMBERS_MAX_BYTES: Final = 1 << 20


class Refresher:
    """A failed refresh keeps the previous endpoints."""

    def __init__(
        self, config: Config, peers: Sequence[Url], endpoints: Endpoints, tls: ssl.SSLContext, log: Logger
    ) -> None:
        self._config = config
        self._peers = list(peers)
        self._saved: list[Url] = []
        self._endpoints = endpoints
        self._tls = tls
        self._log = log
        member_tls = config.v2_proxy.tls or config.peer_tls
        self._prefers_tls = bool(member_tls.trusted_ca_file) or member_tls.auto
        self._errors: dict[Url, str] = {}  # a lasting error is logged once

    async def run(self, on_ready: Callable[[], None]) -> NoReturn:
        """Calls `on_ready` when the first endpoint is known."""
        interval_s = self._config.v2_proxy.refresh_interval_s
        is_ready = False
        while True:
            await self._refresh()
            if self._endpoints.urls and not is_ready:
                is_ready = True
                on_ready()
            await asyncio.sleep(interval_s if self._endpoints.urls else min(interval_s, RETRY_S))

    async def _refresh(self) -> None:
        for peer in self._peers:
            try:
                members = await self._fetch_members(peer)
                urls = client_urls(members, prefers_tls=self._prefers_tls)
            except (*CONNECTION_ERRORS, ValueError, h11.LocalProtocolError) as error:
                if self._errors.get(peer) != error_text(error):
                    self._log.warn("failed to get cluster response", address=f"{peer}/members", error=error_text(error))
                self._errors[peer] = error_text(error)
                continue
            self._errors.pop(peer, None)
            if not urls:  # this member is still starting
                continue
            if set(urls) != set(self._endpoints.urls):
                self._log.info("proxy endpoints changed", endpoints=sorted(map(str, urls)))
            self._endpoints.replace(urls)
            self._peers = sorted({parse_url(url) for member in members for url in member.peer_urls}) or self._peers
            self._errors = {url: error for url, error in self._errors.items() if url in self._peers}
            await self._save()
            return

    async def _fetch_members(self, peer: Url) -> tuple[RemoteMember, ...]:
        async with asyncio.timeout(TIMEOUT_S):
            connection = await connect(peer, self._tls, self._config.v2_proxy, self._config.peer_tls.local_host)
            try:
                request = h11.Request(method="GET", target="/members", headers=[(b"Host", host_header(peer))])
                response = await connection.send_request(request, b"")
                if response.status_code != 200:
                    raise ValueError(f"status {response.status_code}")
                return read_members(await connection.read_all(MEMBERS_MAX_BYTES))
            finally:
                connection.close()

    async def _save(self) -> None:
        if self._peers != self._saved:
            try:
                await asyncio.to_thread(state.write_peers, self._config.data_dir, self._peers)
                self._saved = self._peers
            except DataDirError as error:  # forwarding does not need the file; the next refresh tries again
                self._log.warn("failed to save the cluster's peer URLs", error=str(error))
