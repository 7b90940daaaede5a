"""Connections to other members' client URLs, for the console."""

from __future__ import annotations

import asyncio
import random
import ssl
from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Final

import orjson

from kvorum.base.telemetry.log import Level, LogFormat, Logger
from kvorum.base.upstream.endpoints import Endpoints, parse_endpoint
from kvorum.base.upstream.upstream import DialOptions, Upstream, encode_metadata
from kvorum.base.wire import tls
from kvorum.base.wire.grpc.calls import UnaryDone
from kvorum.base.wire.limits import ClientLimits
from kvorum.errors import Code
from kvorum.node.config import Config
from kvorum.node.front.console.cluster import REPORT
from kvorum.server.console.cluster import ReportDone, parse_report_response

TIMEOUT_S: Final = 1.5
MAX_AGE_S: Final = 60.0
"""A connection must not outlast this member's certificate, or the status would report an expired client."""
MAX_REPORT_BYTES: Final = 4 << 20
"""Thirty minutes of samples take 40 KiB, and the clients of a front or proxy worker 20 KiB."""

NO_SECURE_URL: Final = "it advertises no URL with TLS, so the login is not sent to it"

NULL_LOGGER: Final = Logger((), Level.FATAL, LogFormat.JSON)
"""Raft already logs unreachable members, and an open console would repeat that."""


class MemberClients:
    def __init__(self, config: Config) -> None:
        self._config = config
        self._cached_dial_options: DialOptions | None = None
        self._upstreams: dict[tuple[str, ...], Upstream] = {}
        self._closing: set[asyncio.Task[None]] = set()

    def request_report(self, urls: Sequence[str], since: float, token: str, on_done: ReportDone) -> None:
        request = orjson.dumps(since)
        self.call(urls, REPORT, request, token, TIMEOUT_S, lambda *response: on_done(parse_report_response(*response)))

    def call(
        self, urls: Sequence[str], path: str, request: bytes, token: str, timeout_s: float, done: UnaryDone
    ) -> None:
        if token:
            urls = self._urls_for_token(urls)
            if not urls:
                done(Code.FAILED_PRECONDITION, NO_SECURE_URL, b"")
                return
        key = tuple(urls)
        upstream = self._upstreams.get(key)
        if upstream is None:
            try:
                endpoints = Endpoints([parse_endpoint(url) for url in urls], random.choice)
                upstream = Upstream(endpoints, self._dial_options(), NULL_LOGGER)
            except (ValueError, tls.UnusableFile) as error:
                done(Code.UNKNOWN, str(error), b"")
                return
            self._upstreams[key] = upstream
            self._closing.add(task := asyncio.get_running_loop().create_task(self._expire(key)))
            task.add_done_callback(self._closing.discard)
        upstream.call(path, request, done, encode_metadata({"authorization": (token,)}) if token else None, timeout_s)

    def _urls_for_token(self, urls: Sequence[str]) -> Sequence[str]:
        """A token that may have arrived with TLS leaves with TLS, unless both members advertise a URL without it."""
        own_urls = self._config.advertise_client_urls
        if not any(url.is_secure for url in own_urls):
            return urls
        secure_urls = [url for url in urls if url.startswith(("https:", "unixs:"))]
        if secure_urls or all(url.is_secure for url in own_urls):
            return secure_urls
        return urls

    async def _expire(self, key: tuple[str, ...]) -> None:
        async with AsyncExitStack() as stack:
            stack.push_async_callback(self._upstreams[key].close)
            await asyncio.sleep(MAX_AGE_S)
            del self._upstreams[key]
            await asyncio.sleep(MAX_AGE_S / 6)  # Its calls in flight may finish.

    def _dial_options(self) -> DialOptions:
        if self._cached_dial_options is None:
            client_tls = self._config.client_tls
            files = (client_tls.cert_file, client_tls.key_file, client_tls.trusted_ca_file) if client_tls else ()
            contexts = tls.Reloadable(files, self._tls_context, NULL_LOGGER)  # the listener already logs reloads
            contexts.current()  # report unusable files immediately
            self._cached_dial_options = DialOptions(
                ClientLimits(message_bytes=MAX_REPORT_BYTES), tls_by_scheme=tls.ReloadingContext(contexts)
            )
        return self._cached_dial_options

    def _tls_context(self) -> ssl.SSLContext:
        """Uses the client listener's certificate as the client certificate, as etcd's gRPC gateway does."""
        client_tls = self._config.client_tls
        if client_tls is None:
            return tls.client_context()
        return tls.client_context(
            ca=Path(client_tls.trusted_ca_file) if client_tls.trusted_ca_file else None,
            certificate=Path(client_tls.cert_file),
            key=Path(client_tls.key_file),
            verify=not self._config.auto_tls,
            ciphers=":".join(client_tls.cipher_suites) or None,
            versions=(client_tls.min_version, client_tls.max_version),
        )
