"""Reports a worker's status to a member, and responds to that member's queries for the worker's clients."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Final

from google.protobuf.message import DecodeError

from kvorum.base.protocol.methods import CLIENTS_REPORT
from kvorum.base.telemetry.log import Logger
from kvorum.base.upstream.upstream import Upstream
from kvorum.base.wire.grpc import codec
from kvorum.base.wire.grpc.calls import ClientStream
from kvorum.base.wire.tls import ReloadingContext
from kvorum.base.wire.tls.guard import certificate_digest
from kvorum.base.wire.tls.issuers import secret_ca_of
from kvorum.errors import Code
from kvorum.pb.clients_pb2 import ClientQuery, ProxyReport, ServerProcess
from kvorum.proxy.forward.calls import StreamCallbacks
from kvorum.proxy.watch.cohort import CohortPhase, count_of
from kvorum.proxy.watch.hub import WatchHub
from kvorum.proxy.watch.stream import WatchStream
from kvorum.server.clients.scan import ClientScanner, Watches

INTERVAL_S: Final = 1.0

_STATUS_ONLY: Final = ClientQuery(servers_only=True)


class Reporter:
    """One worker's stream to the current member of one cluster."""

    def __init__(
        self, upstream: Upstream, scanner: ClientScanner, status: Callable[[], ServerProcess], logger: Logger
    ) -> None:
        self._upstream, self._scanner, self._status, self._logger = upstream, scanner, status, logger
        self._stream: ClientStream | None = None
        self._last_error = ""
        self.ignores_catalog = False
        self._timer: asyncio.Handle | None = asyncio.get_running_loop().call_soon(self._report)
        upstream.add_change_listener(self._reconnect)

    def close(self) -> None:
        """The last report keeps the member from listing this worker as unreachable."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
            if self._stream is not None:
                report = ProxyReport(status=self._status())
                report.status.has_stopped = True
                self._stream.send(report.SerializeToString())
                self._stream.half_close()

    def _report(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(INTERVAL_S, self._report)
        if self._stream is None:
            self._stream = self._upstream.open(CLIENTS_REPORT, StreamCallbacks(self._on_query, self._on_end), ())
        elif not self._stream.writable:
            return  # a status is skipped while the stream is full
        self._scanner.start(_STATUS_ONLY, self._status(), partial(self._send, self._stream))

    def _send(self, stream: ClientStream, report: ProxyReport) -> None:
        if stream is self._stream and self._timer is not None:
            report.status.ignores_catalog = self.ignores_catalog
            self._add_certificate(report.status)
            stream.send(report.SerializeToString())

    def _add_certificate(self, status: ServerProcess) -> None:
        """Describes the certificate for the next connection to this cluster, which may have a secret of its own."""
        tls = self._upstream.dial_options.tls
        context = tls.contexts.usable() if isinstance(tls, ReloadingContext) else tls
        if certificate := getattr(context, "own_certificate", b""):
            status.certificate_digest = certificate_digest(certificate)
            status.certificate_ca = secret_ca_of(certificate)
        if status.certificate_ca not in status.secret_cas:
            status.ClearField("secret_cas")
            status.ClearField("outgoing_ca")

    def _reconnect(self) -> None:
        if self._timer is not None:
            stream, self._stream = self._stream, None
            if stream is not None:
                stream.cancel()
            self._timer.cancel()
            self._timer = asyncio.get_running_loop().call_soon(self._report)

    def _on_query(self, message: bytes) -> None:
        try:
            query = ClientQuery.FromString(message)
        except DecodeError as error:
            self._logger.warn("cannot report to a cluster", error=f"malformed query: {error}")
            return
        if self._stream is not None and self._timer is not None:
            self._scanner.start(query, self._status(), partial(self._send, self._stream))

    def _on_end(self, code: int, text: str, _trailers: codec.Metadata) -> None:
        """The next report opens another stream. The upstream logs the loss of a connection itself."""
        self._stream = None
        if code not in (Code.OK, Code.UNAVAILABLE, Code.CANCELLED) and text != self._last_error:
            self._last_error = text
            self._logger.warn("cannot report to a cluster", error=text)


class ProxyWatches:
    """See WatchSource. It takes the hubs with the names of their keyspaces."""

    def __init__(self, hubs: Iterable[tuple[str, WatchHub]]) -> None:
        self._hubs = list(hubs)

    def prepare(self) -> Iterator[None]:
        return iter(())

    def watches(self) -> Iterator[Watches]:
        for keyspace, hub in self._hubs:
            for stream in list(hub.subscribers):
                if not isinstance(stream, WatchStream):
                    continue
                for cohort in dict.fromkeys(stream.watches.values()):
                    if cohort is not None and (ids := cohort.members.get(stream)) is not None:
                        group = cohort.group
                        revision = max(group.position, hub.progress_revision)
                        lag = 0 if cohort.phase is CohortPhase.LIVE else max(0, revision + 1 - cohort.next_revision)
                        yield Watches(stream.wire.peer.session, keyspace, *group.spec[:2], count_of(ids), lag)
