"""The gateway's event loop: accepts connections, picks an endpoint for each, and relays.

It uses epoll directly instead of asyncio, so an event costs one dict lookup and two system calls.
"""

from __future__ import annotations

import math
import os
import random
import resource
import select
import signal
import socket
import time
from collections import deque
from collections.abc import Callable, Mapping
from functools import partial
from types import FrameType
from typing import TYPE_CHECKING, Final, NamedTuple

from kvorum.base.cli.greeting import greet
from kvorum.base.net.listeners import listen_tcp
from kvorum.base.protocol.epochs import Epoch
from kvorum.base.runtime.collector import Collector
from kvorum.base.runtime.fd_limits import FdMonitor, raise_fd_limit
from kvorum.base.runtime.systemd import notify_ready, notify_stopping
from kvorum.base.telemetry.log import Logger
from kvorum.gateway import handover
from kvorum.gateway.balance import Balancer, Endpoint
from kvorum.gateway.clusters import Clusters, Readiness
from kvorum.gateway.config import (
    GatewayConfig,
    check_endpoints,
    is_own_address,
    parse_endpoints,
    parse_standby_endpoints,
    resolve_listen_addr,
    resolve_metrics_addr,
)
from kvorum.gateway.dial import EXHAUSTION_ERRNOS, configure_socket, dial_error_text
from kvorum.gateway.health import TICK_S, Target
from kvorum.gateway.names import Names, resolve_host
from kvorum.gateway.pool import EndpointPool
from kvorum.gateway.relay import Relay

if TYPE_CHECKING:
    from kvorum.gateway.metrics import MetricsServer
    from kvorum.gateway.probes import Prober

PIPES_MAX: Final = 64
"""Blocked directions that may each hold a 1 MiB pipe."""

SPARE_FDS: Final = 32
"""Reserved for the loop, logging and DNS lookups."""

PROBE_FDS: Final = 2
"""Reserved for the probes of each address."""

ACCEPT_RETRY_S: Final = 1.0
"""Delay before accepting again after the system ran out of resources."""

ACCEPTS_PER_ITERATION: Final = 64
EVENTS_PER_ITERATION: Final = 512

HOLD_TIMEOUT_S: Final = 10.0
"""How long a new connection waits for a ready member. Closing it would cost a gRPC client a second or more of reconnect
backoff; the client's own connect timeout is 20 s."""

STOP_TIMEOUT_S: Final = 5.0
"""Time to flush buffered data after SIGTERM."""

STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)


class Capacity(NamedTuple):
    connections: int
    pipes: int


def capacity_for(fds_max: int) -> Capacity:
    """Two descriptors per connection; an eighth of all, at most, for pipes. At least one connection."""
    pipes = min(PIPES_MAX, fds_max // 16)
    return Capacity(max((fds_max - SPARE_FDS - 2 * pipes) // 2, 1), pipes)


class Gateway:
    """The gateway server. It owns a listening socket and serves until one of STOP_SIGNALS arrives."""

    def __init__(
        self,
        listener: socket.socket,
        pool: EndpointPool,
        relay: Relay,
        epoll: select.epoll,
        connections_max: int,
        log: Logger,
        on_ready: Callable[[], None],
        on_stopping: Callable[[], None],
        now: Callable[[], float] = time.monotonic,
        prober: Prober | None = None,
        metrics: MetricsServer | None = None,
        on_tick: Callable[[float], None] = lambda _now_s: None,
    ) -> None:
        """With a `prober`, clients wait for a ready member of the active cluster."""
        self._listener = listener
        self._listener_fd = listener.fileno()
        self._pool = pool
        self._dialer = pool.dialer
        self._relay = relay
        self._epoll = epoll
        self._connections_max = connections_max
        self._metrics = metrics
        self._log = log
        self._on_ready = on_ready
        self._on_stopping = on_stopping
        self._on_tick = on_tick
        self._now = now
        self._dialing: set[socket.socket] = set()
        self._tick_at_s = -math.inf
        self._rejected = 0
        self._fd_monitor = FdMonitor(log, self._fds_in_use)
        self._accepting = False
        self._resume_at_s = -math.inf
        self._logged_no_active_endpoint = False
        self._signals: list[int] = []
        self._prober = prober
        self._held: deque[tuple[float, socket.socket]] = deque()
        """Clients that wait for a ready member, with their deadlines. They are also in `_dialing`."""
        if prober is not None:
            epoll.register(prober.wake_fd, select.EPOLLIN)

    def run(self) -> int:
        """Serve until a signal and return its number. The handlers stay installed, so later signals are harmless."""
        wake_reader, wake_writer = socket.socketpair()
        with wake_reader, wake_writer:
            wake_reader.setblocking(False)
            wake_writer.setblocking(False)
            for signal_number in STOP_SIGNALS:
                signal.signal(signal_number, self._on_signal)
            signal.set_wakeup_fd(wake_writer.fileno(), warn_on_full_buffer=False)
            self._epoll.register(wake_reader.fileno(), select.EPOLLIN)
            try:
                self._start_accepting()
                self._tick()
                self._on_ready()  # a signal may follow immediately
                while not self._signals:
                    self._run_once()
                wake_reader.recv(4096)  # any later wake-up is another signal
                self._stop()
            finally:
                signal.set_wakeup_fd(-1)
                self._close()
        return self._signals[0]

    def _on_signal(self, signal_number: int, _: FrameType | None) -> None:
        self._signals.append(signal_number)

    def _run_once(self) -> None:
        relay, dialer = self._relay, self._dialer
        timeout_s = self._tick_at_s - self._now()
        is_tick_due = timeout_s <= 0
        side_of, on_event = relay.sides.get, relay.on_event
        for fd, events in self._epoll.poll(0 if is_tick_due else timeout_s, EVENTS_PER_ITERATION):
            side = side_of(fd)
            if side is not None:
                on_event(side, events)
            elif fd in dialer.pending:
                dialer.on_event(fd)
            elif fd == self._listener_fd:
                self._accept()
            elif fd == relay.wake_fd:
                relay.on_pumps_done()
            elif fd in self._pool.readers:
                self._pool.readers[fd]()
            elif self._prober is not None and fd == self._prober.wake_fd:
                for result in self._prober.results():
                    self._on_readiness(*result)
        if is_tick_due:
            self._tick()
        dialer.deliver_results()
        relay.close_finished()
        if not self._accepting and not self._signals:
            self._maybe_resume_accepting()

    def _tick(self) -> None:
        self._tick_at_s = self._now() + TICK_S
        self._on_tick(self._now())
        self._pool.tick()
        if self._prober is not None:
            self._prober.use_addresses(self._pool.best_addresses())
        self._release_held()
        while self._held and self._held[0][0] <= self._now():
            self._reject(self._held.popleft()[1])
        if self._metrics is not None:
            self._metrics.publish(self._connections, self._connections_max, self._rejected)

    def _accept(self) -> None:
        for _ in range(ACCEPTS_PER_ITERATION):
            if self._connections >= self._connections_max:
                self._pause_accepting(f"all {self._connections_max} connections are in use")
                return
            try:
                client, _ = self._listener.accept()
            except BlockingIOError:
                return
            except OSError as error:
                if error.errno in EXHAUSTION_ERRNOS:
                    self._resume_at_s = self._now() + ACCEPT_RETRY_S
                    self._pause_accepting((error.strerror or str(error)).lower())
                    return
                continue  # it was broken before it was accepted (accept(2), "Error handling")
            configure_socket(client)
            self._dialing.add(client)
            if 2 * self._connections > self._connections_max:
                self._fd_monitor.check(self._now())
            self._dial_backend(client)

    def _fds_in_use(self) -> int:
        """The number of descriptors in use or reserved."""
        return resource.getrlimit(resource.RLIMIT_NOFILE)[0] - 2 * (self._connections_max - self._connections)

    def _pause_accepting(self, reason: str) -> None:
        """Leave further connections in the kernel's queue."""
        self._epoll.unregister(self._listener_fd)
        self._accepting = False
        self._log.warn("paused accepting connections", reason=reason, connections=self._connections)

    def _maybe_resume_accepting(self) -> None:
        """Resume accepting once 2 % of the capacity is free, so that a full gateway does not flood the log."""
        free = self._connections_max - self._connections
        if free < max(self._connections_max // 50, 1) or self._now() < self._resume_at_s:
            return
        self._resume_at_s = -math.inf
        self._log.info("accepting connections again", connections=self._connections)
        self._start_accepting()

    def _start_accepting(self) -> None:
        self._epoll.register(self._listener_fd, select.EPOLLIN)
        self._accepting = True

    @property
    def _connections(self) -> int:
        return self._relay.connections + len(self._dialing)

    def _dial_backend(self, client: socket.socket, tried: tuple[Target, ...] = ()) -> None:
        target = self._pool.pick(tried)
        if target is not None:
            target.dialing_clients += 1
            port = self._pool.states[target.index].endpoint.port
            self._dialer.dial(target.address, port, partial(self._on_dialed, client, (*tried, target)))
        elif self._prober is None:
            self._reject(client)
        else:
            self._held.append((self._now() + HOLD_TIMEOUT_S, client))

    def _on_dialed(
        self, client: socket.socket, tried: tuple[Target, ...], backend: socket.socket | None, code: int
    ) -> None:
        target = tried[-1]
        target.dialing_clients -= 1
        index, state = target.index, self._pool.states[target.index]
        if client not in self._dialing:  # shutting down
            if backend is not None:
                backend.close()
        elif backend is not None and self._prober is not None and index not in self._prober.clusters.current:
            backend.close()  # dialed before a switch
            self._dial_backend(client)
        elif backend is not None:
            self._dialing.remove(client)
            self._logged_no_active_endpoint = False
            state.connections += 1
            try:
                self._relay.add_connection(client, backend, target.traffic)
            except OSError as failure:
                self._log.error("cannot relay a connection", error=str(failure))
        elif code in EXHAUSTION_ERRNOS:
            self._log.error("cannot dial an endpoint", address=str(state.endpoint), error=os.strerror(code).lower())
            self._rejected += 1
            self._close_client(client)
        else:
            self._pool.on_dial_failed(target, code)
            if self._prober is not None and not state.is_active:
                self._on_readiness(index, Readiness.FAILING, dial_error_text(target.address, state.endpoint.port, code))
            self._dial_backend(client, tried)

    def _on_readiness(self, index: int, readiness: Readiness, reason: str, epoch: Epoch | None = None) -> None:
        assert self._prober is not None
        if self._prober.report(index, readiness, reason, epoch):
            self._relay.close_all()
        self._release_held()

    def _release_held(self) -> None:
        """Connect the clients that have waited for a ready member, if there is one."""
        while self._held and self._pool.monitor.candidates():
            self._dial_backend(self._held.popleft()[1])

    def _reject(self, client: socket.socket) -> None:
        self._rejected += 1
        if not self._logged_no_active_endpoint:
            self._logged_no_active_endpoint = True
            self._log.error("no active endpoint; closing client connections")
        self._close_client(client)

    def _close_client(self, client: socket.socket) -> None:
        self._dialing.remove(client)
        client.close()

    def _stop(self) -> None:
        """Flush and close all connections. A second signal closes them immediately."""
        self._on_stopping()
        self._log.info("stopping", signal=signal.Signals(self._signals[0]).name, connections=self._connections)
        if self._accepting:
            self._epoll.unregister(self._listener_fd)
            self._accepting = False
        self._listener.close()
        for client in list(self._dialing):
            self._close_client(client)
        self._held.clear()
        self._relay.shutdown_all()
        self._relay.close_finished()
        until_s = self._now() + STOP_TIMEOUT_S
        while self._relay.connections and self._now() < until_s and len(self._signals) == 1:
            self._run_once()

    def _close(self) -> None:
        self._listener.close()
        self._relay.close()
        self._pool.close()
        for client in list(self._dialing):
            self._close_client(client)
        self._epoll.close()


def is_local_address(address: str) -> bool:
    """Raises OSError if descriptors have run out."""
    try:
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_STREAM) as probe:
            probe.bind((address, 0))
    except OSError as error:
        if error.errno in EXHAUSTION_ERRNOS:
            raise
        return False
    return True


def _find_endpoints(config: GatewayConfig, log: Logger) -> tuple[Endpoint, ...]:
    """Returns the endpoints from DNS if it has any, and otherwise those of --endpoints."""
    endpoints: tuple[Endpoint, ...] = ()
    if config.discovery_srv:
        from kvorum.base.net.srv import srv_records
        from kvorum.gateway.discovery import discover  # imports a large, rarely needed library
        from kvorum.gateway.verify import verifier

        verify = verifier(config.trusted_ca_file, config.discovery_srv)
        endpoints = discover(config, srv_records, verify, log)
    if not endpoints and (config.has_explicit_endpoints or not config.discovery_srv):
        endpoints = parse_endpoints(config.endpoints)
    return endpoints


def _adopt_connections(inherited: list[handover.Pair], pool: EndpointPool, relay: Relay, max_connections: int) -> None:
    """Takes over the previous process's connections, and closes those that cannot be served."""
    while inherited:
        client, backend = inherited.pop()
        if relay.connections >= max_connections or not pool.adopt(client, backend):
            client.close()
            backend.close()


def run(config: GatewayConfig, environ: Mapping[str, str], log: Logger) -> int:
    """Serve until one of STOP_SIGNALS and return its number. Raises StartFailed and ListenFailed."""
    fd_limit = raise_fd_limit()
    inherited = handover.take(config.listen_addr, environ, log)  # First, so that a failure below closes them.
    standby = parse_standby_endpoints(config)
    endpoints = _find_endpoints(config, log) + standby
    listen_address = resolve_listen_addr(config.listen_addr, resolve_host)
    metrics_address = resolve_metrics_addr(config.metrics_addr, resolve_host) if config.metrics_addr else None
    is_own = partial(is_own_address, listen_address, is_local_address)
    names = Names(resolve_host, time.monotonic)
    resolved = names.resolve_at_start((endpoint.host for endpoint in endpoints), is_restart=bool(inherited))
    addresses_by_host = {result.host: result.addresses for result in resolved}
    check_endpoints(endpoints, addresses_by_host, config.listen_addr, is_own)
    addresses = sum(len(addresses_by_host.get(endpoint.host, ())) or 1 for endpoint in endpoints)
    fds_max = fd_limit - PROBE_FDS * addresses
    prober = None
    if standby:
        from kvorum.gateway import probes  # imports TLS and HTTP, which relaying does not need

        clusters = Clusters(len(config.endpoints), len(standby))
        prober = probes.Prober(clusters, probes.probe_connections(config, endpoints, log), log)
        fds_max -= len(endpoints)
    if metrics_address is not None:
        from kvorum.gateway import metrics  # imports asyncio and a large library

        fds_max -= metrics.RESERVED_FDS
    limits = capacity_for(fds_max)
    listener = listen_tcp(*listen_address)
    epoll = select.epoll()
    relay = Relay(epoll, limits.pipes)
    pool = EndpointPool(
        Balancer(endpoints, random.random),
        names,
        relay,
        epoll,
        log,
        time.monotonic,
        retry_delay_s=config.retry_delay_s if prober is None else TICK_S,
        is_eligible=(lambda _index: True) if prober is None else prober.clusters.is_usable,
        is_own=is_own,
    )
    for result in resolved:
        pool.on_resolved(result)
    # With a standby, the active cluster may have changed meanwhile.
    _adopt_connections(inherited, pool, relay, max_connections=0 if standby else limits.connections)
    if relay.connections:
        log.info("resumed the connections of the previous process", connections=relay.connections)
    metrics_server = None if metrics_address is None else metrics.MetricsServer(listen_tcp(*metrics_address), pool, log)

    def on_ready() -> None:
        notify_ready(environ, log)
        address = str(Endpoint(listen_address.address, listener.getsockname()[1]))
        log.info(
            "ready to proxy client requests",
            endpoints=[str(endpoint) for endpoint in endpoints],
            listen_addr=address,
            connections_max=limits.connections,
        )
        greet("gateway", address, has_console=False)

    def on_stopping() -> None:
        notify_stopping(environ, log)
        if handover.is_available(environ) and not standby:
            handover.store(relay.detach_idle(), config.listen_addr, environ, log)

    gateway = Gateway(
        listener,
        pool,
        relay,
        epoll,
        limits.connections,
        log,
        on_ready,
        on_stopping,
        prober=prober,
        metrics=metrics_server,
        on_tick=Collector().tick,
    )
    return gateway.run()
