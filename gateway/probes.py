"""The gateway's readiness probes. Each member has a thread, so that TLS and HTTP stay out of the relay loop.

A probe requests /health, which every etcd release serves without a user. Unlike a read, it also fails under the CORRUPT
alarm that freezes etcd during a migration.
"""

import http.client
import ssl
import threading
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from kvorum.base.net.http import Connection
from kvorum.base.protocol import epochs
from kvorum.base.runtime.exit import PermanentFailure
from kvorum.base.telemetry.log import Logger
from kvorum.base.wire.tls import HTTP1_ALPN, Reloadable, ReloadingContext, UnusableFile, client_context
from kvorum.base.wire.tls.causes import CLIENT
from kvorum.base.wire.tls.checks import warn_if_unusable
from kvorum.errors import NOT_ACTIVE
from kvorum.gateway.balance import Endpoint
from kvorum.gateway.clusters import Clusters, Readiness
from kvorum.gateway.config import GatewayConfig
from kvorum.gateway.wakeup import Wakeup

PATH: Final = f"/health?exclude=NOSPACE&{epochs.QUERY}=true"
"""A full cluster still serves reads, and the deletes that free space."""

TIMEOUT_S: Final = 2.0

MAX_BODY_BYTES: Final = 1024


class Result(NamedTuple):
    readiness: Readiness
    reason: str
    """Empty if the member is ready."""
    epoch: epochs.Epoch | None = None


def probe(connection: http.client.HTTPConnection) -> Result:
    """Probes a member. The connection stays open if possible."""
    reused = connection.sock is not None
    try:
        connection.request("GET", PATH)
        with connection.getresponse() as response:
            body = response.read(MAX_BODY_BYTES).decode(errors="replace").strip()
            if not response.isclosed():
                connection.close()
    except (OSError, ValueError, http.client.HTTPException) as error:
        connection.close()
        if reused and not isinstance(error, TimeoutError):
            return probe(connection)  # the member may have closed an idle connection
        return Result(Readiness.FAILING, str(error))
    epoch = epochs.parse_epoch(response.getheader(epochs.HEADER, ""))
    if response.status == http.client.OK:
        return Result(Readiness.READY, "", epoch)
    for status in NOT_ACTIVE:
        if status.message in body:
            return Result(Readiness.INACTIVE, status.message, epoch)
    return Result(Readiness.FAILING, f"status {response.status}: {body}", epoch)


def probe_connections(config: GatewayConfig, endpoints: Sequence[Endpoint], log: Logger) -> list[Connection]:
    """An unopened connection for the probes of each endpoint. Raises StartFailed."""
    files = (config.cacert, config.cert, config.key)

    def load() -> ssl.SSLContext:
        return client_context(ca=config.cacert, certificate=config.cert, key=config.key, alpn=HTTP1_ALPN)

    try:
        load()
    except UnusableFile as error:
        raise PermanentFailure(str(error)) from None
    warn_if_unusable(log, CLIENT, config.cert, config.key, config.cacert)
    connections: list[Connection] = []
    for text, endpoint in zip((*config.endpoints, *config.standby_endpoints), endpoints, strict=True):
        is_secure = text.startswith("https://") or (any(files) and not text.startswith("http://"))
        context = ReloadingContext(Reloadable(files, load, log)) if is_secure else None
        connections.append(Connection((endpoint.host, endpoint.port), TIMEOUT_S, context))
    return connections


class Prober:
    """Probes the members of `clusters` until the process exits.

    The event loop takes `results` when `wake_fd` is readable, and passes each to `report`.
    """

    def __init__(self, clusters: Clusters, members: Sequence[Connection], log: Logger) -> None:
        self.clusters = clusters
        self._loop_wakeup = Wakeup()
        self.wake_fd = self._loop_wakeup.fd
        self._log = log
        self._members = members
        self._addresses = [str(Endpoint(member.host, member.port)) for member in members]
        self._logged = [Readiness.UNKNOWN] * len(members)
        self._results: deque[tuple[int, Readiness, str, epochs.Epoch | None]] = deque()
        self._has_logged_superseded = False
        self._intervals_s = [clusters.probe_interval_s(index) for index in range(len(members))]
        self._wakeups = [threading.Event() for _ in members]
        for index, member in enumerate(members):
            threading.Thread(target=self._run, args=(index, member), daemon=True).start()

    def use_addresses(self, addresses: Mapping[int, str]) -> None:
        """Later connections go to these addresses, instead of the first one that DNS returns."""
        for index, address in addresses.items():
            self._members[index].dial_host = address

    def results(self) -> Iterator[tuple[int, Readiness, str, epochs.Epoch | None]]:
        self._loop_wakeup.clear()
        while self._results:
            yield self._results.popleft()

    def report(self, index: int, readiness: Readiness, reason: str, epoch: epochs.Epoch | None) -> bool:
        """Record and log a result, and reschedule the probes. Returns whether the other cluster has come into use."""
        clusters = self.clusters
        switched = clusters.report(index, readiness, epoch)
        if readiness is not self._logged[index]:
            self._logged[index] = readiness
            if readiness is Readiness.READY:
                self._log.info("endpoint is ready", address=self._addresses[index], in_use=clusters.is_usable(index))
            else:
                log_at_level = self._log.info if readiness is Readiness.INACTIVE else self._log.warn
                log_at_level("endpoint is not ready", address=self._addresses[index], reason=reason)
        if switched:
            self._log.warn("switched to the other cluster", endpoints=[self._addresses[i] for i in clusters.current])
        is_old_source = readiness is Readiness.READY and index not in clusters.current and clusters.is_other_superseded
        if is_old_source and not self._has_logged_superseded:
            self._log.warn(epochs.SUPERSEDED, address=self._addresses[index])
        self._has_logged_superseded = clusters.is_other_superseded and (is_old_source or self._has_logged_superseded)
        for member, previous_s in enumerate(self._intervals_s):
            self._intervals_s[member] = clusters.probe_interval_s(member)
            if self._intervals_s[member] < previous_s:
                self._wakeups[member].set()
        return switched

    def _run(self, index: int, connection: Connection) -> None:
        wakeup = self._wakeups[index]
        while True:
            wakeup.clear()
            self._results.append((index, *probe(connection)))
            self._loop_wakeup.set()
            wakeup.wait(self._intervals_s[index])
