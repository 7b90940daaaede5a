"""Connections to other members' client URLs, for the console."""

from __future__ import annotations

import asyncio
import random
import ssl
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import orjson

from kvorum.client.transport.endpoints import Endpoints, parse_endpoint
from kvorum.client.transport.upstream import DialOptions, Upstream, encode
from kvorum.node.config import Config
from kvorum.node.front.console.cluster import REPORT, ReportDone, said
from kvorum.telemetry.log import Level, LogFormat, Logger
from kvorum.wire import tls
from kvorum.wire.limits import ClientLimits

PATIENCE_S: Final = 1.5
MOST_BYTES: Final = 1 << 20
"""Maximum report size. Thirty minutes of samples take 40 KiB."""

QUIET: Final = Logger((), Level.FATAL, LogFormat.JSON)
"""Raft already logs unreachable members, and an open console would repeat that."""


class MemberClients:
    """The `MemberTransport` that uses gRPC connections to client URLs."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self._dialing: DialOptions | None = None
        self._upstreams: dict[tuple[str, ...], Upstream] = {}
        self._closing: set[asyncio.Task[None]] = set()

    def ask(self, urls: Sequence[str], since: float, token: str, done: ReportDone) -> None:
        """See MemberTransport."""
        key = tuple(urls)
        upstream = self._upstreams.get(key)
        if upstream is None:
            try:
                endpoints = Endpoints([parse_endpoint(url) for url in urls], random.choice)
                upstream = Upstream(endpoints, self._dial(), QUIET)
            except (ValueError, tls.UnusableFile) as error:
                done(str(error))
                return
            self._upstreams[key] = upstream
        upstream.call(
            REPORT,
            orjson.dumps(since),
            lambda code, text, message: done(said(code, text, message)),
            encode({"authorization": (token,)}) if token else None,
            PATIENCE_S,
        )

    def forget(self, but: Sequence[Sequence[str]]) -> None:
        """See MemberTransport."""
        kept = {tuple(urls) for urls in but}
        for key in [one for one in self._upstreams if one not in kept]:
            task = asyncio.get_running_loop().create_task(self._upstreams.pop(key).close())
            self._closing.add(task)
            task.add_done_callback(self._closing.discard)

    def _dial(self) -> DialOptions:
        if self._dialing is None:
            own = self._config.client_tls
            files = (own.cert_file, own.key_file, own.trusted_ca_file) if own else ()
            contexts = tls.Reloadable(files, self._context, QUIET)  # the listener already logs reloads
            contexts.current()  # report unusable files immediately
            self._dialing = DialOptions(
                ClientLimits(message_bytes=MOST_BYTES), tls_by_scheme=tls.ReloadingContext(contexts)
            )
        return self._dialing

    def _context(self) -> ssl.SSLContext:
        """Uses the client listener's certificate as the client certificate, as etcd's gRPC gateway does."""
        own = self._config.client_tls
        if own is None:
            return tls.client_context()
        return tls.client_context(
            ca=Path(own.trusted_ca_file) if own.trusted_ca_file else None,
            certificate=Path(own.cert_file),
            key=Path(own.key_file),
            verify=not self._config.auto_tls,
            ciphers=":".join(own.cipher_suites) or None,
            versions=(own.min_version, own.max_version),
        )
