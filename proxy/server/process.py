"""A proxy worker process: runs the services on an event loop and owns the sockets."""

from __future__ import annotations

import asyncio
import random
import ssl
import time
from collections.abc import Awaitable, Callable, Coroutine, Hashable
from functools import partial
from math import inf
from typing import Any, Final, Protocol
from urllib.parse import urlsplit

import orjson

from kvorum import __version__
from kvorum.base.protocol.methods import RANGE
from kvorum.base.quoting import quoted
from kvorum.base.runtime import malloc
from kvorum.base.runtime.collector import YOUNG_INTERVAL_S, Collector, collector_metrics
from kvorum.base.runtime.fd_limits import FdMonitor
from kvorum.base.runtime.memory import shares
from kvorum.base.runtime.server_loop import new_server_loop
from kvorum.base.runtime.side_thread import SideThread
from kvorum.base.telemetry.log import MUTED, Logger
from kvorum.base.telemetry.log_output import dropped_lines
from kvorum.base.telemetry.long_steps import LONGEST_STEP, TickDelay, long_steps
from kvorum.base.telemetry.series import MetricValues, sum_metrics
from kvorum.base.tenancy.time_slices import TimeSlices
from kvorum.base.upstream.endpoints import Endpoints
from kvorum.base.upstream.upstream import Upstream
from kvorum.base.wire.admission.pool import MemoryPool
from kvorum.base.wire.grpc.tenant_input import TenantInput
from kvorum.base.wire.limits import GRPC_OVERHEAD_BYTES, ServerLimits
from kvorum.base.wire.peer import Session
from kvorum.base.wire.server import CLOSED_FOR_VIOLATION, Server
from kvorum.base.wire.tls import Reloadable, ReloadingContext
from kvorum.base.wire.transport.acceptor import Acceptor, RejectionLog, Tls, descriptor_limit
from kvorum.pb.clients_pb2 import ServerProcess
from kvorum.proxy.http.console import ConsoleHttp, UsageEndpoint
from kvorum.proxy.http.routes import HttpRoutes, OperatorRoutes
from kvorum.proxy.metrics.workers import READY_WORKERS, WorkerMetrics
from kvorum.proxy.operator.siblings import DRAINING, LACKS_HOST
from kvorum.proxy.server.auto_drain import drain_if_replaceable
from kvorum.proxy.server.listeners import BoundSocket
from kvorum.proxy.server.services import Services
from kvorum.proxy.server.shedding import shed_while_unreachable
from kvorum.proxy.server.worker_context import DRAIN_S, WorkerContext
from kvorum.proxy.settings.config import ProxyConfig
from kvorum.proxy.settings.credentials import Credential, read_credential
from kvorum.proxy.settings.dialing import dial_options
from kvorum.proxy.settings.tls import reloading_listen_context
from kvorum.proxy.tenants.keyspace_tenant import KeyspaceTenant
from kvorum.server.grpc_metrics import grpc_metrics
from kvorum.server.http_access import HttpAccess, RebindingGuard, one_of
from kvorum.server.json_api.gateway import JsonGateway

TICK_S: Final = 2 * YOUNG_INTERVAL_S

MAX_TENANT_CONNECTIONS: Final = 10_000
"""Of a tenant with a keyspace, per worker. It also leaves half of the descriptors to others."""


class Proxy:
    """One worker's listeners, HTTP endpoints, services and upstream connection."""

    def __init__(self, worker: WorkerContext, logger: Logger) -> None:
        config = self._config = worker.config
        self._worker = worker
        self._logger = logger
        self._loop = asyncio.get_running_loop()
        self._listen_tls = (
            reloading_listen_context(config.listen_tls, logger) if config.listen_tls is not None else None
        )
        self._rejection_log = RejectionLog(logger, "rejected connection on client endpoint", time.monotonic)
        self._tasks: set[asyncio.Task[None]] = set()
        self._listeners: dict[Server, Acceptor] = {}

        self.upstream = Upstream(Endpoints(config.endpoints, random.choice), dial_options(config, logger), logger)
        cert_file = config.upstream_tls.cert_file
        self._credential = Reloadable([cert_file], partial(read_credential, cert_file), MUTED)  # TLS logs each reload
        if config.has_credentials:
            self._credential.current()  # from now on, it has a value even while the file is being replaced
        status = self._status if config.has_credentials else None
        self.services = Services(
            worker, self.upstream, self.spawn, logger, status, lambda: self._credential.current().hosts
        )

        self._worker_metrics = WorkerMetrics(worker.run_dir, worker.index, config.workers, self.metrics)
        self._profiles = None
        if worker.profile_dir is not None:
            from kvorum.server.profiling.routes import ProfileRoutes

            workers = [f"proxy{index}" for index in range(config.workers)]
            self._profiles = ProfileRoutes(worker.profile_dir, workers, SideThread(self._loop), logger)
        keyspaces = self._keyspaces = self.services.keyspaces
        self._prober = keyspaces.probers[0]
        pages = HttpRoutes(config, self.upstream, keyspaces, self._worker_metrics, self._profiles, self.spawn, logger)
        self._pages = pages
        operator_pages = RebindingGuard(_operator_access(config), OperatorRoutes(pages).handle)
        limits = server_limits(config)
        self._side_thread = SideThread(self._loop)
        self._gateway: JsonGateway | None = None
        http: HttpRoutes | ConsoleHttp = pages
        if config.enable_console:
            http = self._build_console(pages, limits)
        self.server = Server(
            unary=self.services.unary,
            streams=self.services.streams,
            limits=limits,
            http1=http,
            # Browsers and curl use non-gRPC HTTP/2 only over TLS (HT21).
            http2=http if self._listen_tls is not None else None,
            on_violation=RejectionLog(logger, CLOSED_FOR_VIOLATION, time.monotonic).report,
            is_ready=self._can_serve,
            pool=self.services.pool,
        )
        if worker.namespaces is not None:
            slices = TimeSlices(self._loop.call_soon, time.monotonic)
            self.server.tenant_input = TenantInput(slices, self.services.callers.tenant_of, max_connections)
        self._metrics_server = Server(unary={}, streams={}, limits=limits, http1=operator_pages, http2=operator_pages)
        self.services.scanner.servers = [self.server]
        if self._listen_tls is not None:
            self.services.scanner.tls_context = self._listen_tls.usable
        if worker.namespaces is not None:
            for server in (self.server, self._metrics_server):
                server.denial_of = self.services.callers.denial_of
                server.on_denied = self.services.denials.report
            self.services.callers.check_clients = self._check_clients

    # Lifecycle.

    async def listen(self) -> None:
        worker = self._worker
        await self._worker_metrics.open()
        if self.services.siblings is not None:
            self.services.siblings.look_up_aliases()
        async with asyncio.TaskGroup() as tasks:  # early clients wait in the accept queue
            tasks.create_task(self.upstream.search.choose_first_endpoint())
            tasks.create_task(self._keyspaces.connections.home.prober.epochs.read_all())
            tasks.create_task(self._keyspaces.catalog.wait_for_first_polls())
        self._serve_socket(self.server, worker.clients, self._listen_tls)
        if self._config.shed_after_s:
            after_s = self._config.shed_after_s
            self.spawn(shed_while_unreachable(self.server, lambda: self._keyspaces.probers, after_s, self._logger))
        if worker.metrics is not None:
            url = worker.config.metrics_addr
            assert url is not None
            self._serve_socket(self._metrics_server, worker.metrics, self._listen_tls if url.is_secure else None)

    async def drain(self) -> None:
        self._pages.is_draining = True  # before the decision, so that two stopping proxies do not rely on each other
        self.services.pools.is_draining = True
        max_s = self._config.drain_period_s
        if not self._config.has_auto_drain:
            self._listeners[self.server].close()
            self._worker.clients.close()
            await self._drain_over(max_s)
            return
        self.server.divert_gateways()
        await drain_if_replaceable(
            self.services.siblings,
            lambda: self.server.clients,
            lambda period_s: self.spawn(self._drain_over(period_s)),
            max_s,
            self.upstream.now,
            self._logger,
        )

    async def _drain_over(self, period_s: float) -> None:
        """Retires the clients' connections evenly over the drain period."""
        self.spawn(self.services.deregister())
        self._logger.info("draining connections", connections=self.server.connections_open, period=f"{period_s:g}s")
        await self.server.retire_all(period_s)

    async def stop(self) -> None:
        """Stop accepting calls, then close the long-lived streams, then wait for the other calls for a while."""
        for listener in self._listeners.values():
            listener.close()
        self._worker.clients.close()
        if self._worker.metrics is not None:
            self._worker.metrics.close()
        self._prober.close()
        self._worker_metrics.close()
        if self._profiles is not None:
            self._profiles.finish_early()
        await self.server.stop_accepting()
        await asyncio.gather(
            self.services.stop(), self.server.shutdown(DRAIN_S), self._metrics_server.shutdown(DRAIN_S)
        )
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)
        await self.upstream.close()
        self._side_thread.close()
        if self._profiles is not None:
            self._profiles.close()
        self.services.close()

    def abort(self) -> None:
        """Drops all client connections after a failure, which the process may outlive."""
        for listener in self._listeners.values():
            listener.abort()
        if self._profiles is not None:
            self._profiles.close()

    def metrics(self) -> MetricValues:
        servers = (self.server,) if self._gateway is None else (self.server, self._gateway)
        calls = [grpc_metrics(server.routes, "Code({})") for server in servers]
        return sum_metrics([self._connection_metrics(), self.services.metrics(), *calls])

    # Internals.

    def _has_tenants(self) -> bool:
        tenants = self.server.tenant_input
        return self._keyspaces.is_used and (tenants is None or tenants.has_tenants)

    def _check_clients(self, session: Session | None) -> None:
        if session is not None:  # not within its handler
            self._loop.call_soon(self.server.check_clients, (session,))
        else:
            self.server.check_clients()
            self._metrics_server.check_clients()

    def _status(self) -> ServerProcess:
        credential = self._credential.current()
        config = self._config
        return ServerProcess(
            name=credential.name,
            address=config.address,
            client_url=url if "://" in (url := config.client_url) else f"https://{url}",
            aliases=sorted(siblings.aliases) if (siblings := self.services.siblings) else (),
            routing=self._keyspaces.routing,
            index=self._worker.index,
            count=config.workers,
            release=__version__,
            certificate_expires_s=credential.expires_s,
            problem=self._problem(credential),
            reload_error=self._reload_error().encode(errors="replace")[-300:].decode(errors="ignore"),
        )

    def _reload_error(self) -> str:
        """Returns the error of a file that cannot be reloaded. It checks TLS files without waiting for a handshake."""
        dialing = (upstream.dial_options.tls for upstream in self._keyspaces.upstreams)
        contexts = self._listen_tls, *(tls.contexts for tls in dialing if isinstance(tls, ReloadingContext))
        return next(filter(None, (files.check() for files in contexts if files)), self.services.reload_error())

    def _problem(self, credential: Credential) -> str:
        config = self._config
        host = urlsplit(f"//{config.advertise_client_url.rpartition('://')[2]}").hostname or ""
        if self._pages.is_draining:
            return DRAINING
        if unread := self._keyspaces.dispatcher.unread_clusters:
            return f"holding new connections until it reads the catalog of {', '.join(map(quoted, unread))}"
        if not self._can_serve():
            return "not ready"
        is_presented = config.listen_tls is not None and config.listen_tls.cert_file == config.upstream_tls.cert_file
        return f"{LACKS_HOST} {host}" if is_presented and not credential.names(host) else ""

    def _can_serve(self) -> bool:
        """The response to a gateway's ping."""
        return self._keyspaces.dispatcher.has_started and any(prober.is_ready for prober in self._keyspaces.probers)

    def _build_console(self, pages: HttpRoutes, limits: ServerLimits) -> ConsoleHttp:
        services = self.services
        now = self._loop.time
        self._gateway = JsonGateway(
            unary=services.unary,
            streams=services.streams,
            call_later=self._loop.call_later,
            run_in_thread=self._side_thread.run,
            message_bytes=limits.message_bytes,
            pool=services.pool,
            json=orjson,
        )
        usage = UsageEndpoint(services.callers, services.unary[RANGE], self._worker_metrics.metrics, self.spawn, now)
        access = self._http_access()
        return ConsoleHttp(access, pages, self._gateway, usage, has_tenants=self._worker.namespaces is not None)

    def _http_access(self) -> HttpAccess:
        config = self._worker.config
        callers = self.services.callers
        is_in_flags = one_of((config.listen_addr, config.advertise_client_url, *config.cors))
        return HttpAccess(
            cors=config.cors,
            hosts=config.host_whitelist,
            tls=self._listen_tls is not None,
            is_own_host=lambda host: is_in_flags(host) or callers.is_tenant_authority(host),
            default_headers=(),
        )

    def _serve_socket(self, server: Server, bound: BoundSocket, contexts: Reloadable[ssl.SSLContext] | None) -> None:
        is_client_port = server is self.server
        acceptor = Acceptor(
            bound.socket(),
            self._logger,
            plain=server.protocol_factory if contexts is None else None,
            tls=None
            if contexts is None
            else Tls(contexts, server.protocol_factory, self._rejection_log, server.ping_protocol_factory),
            is_for_monitoring=not is_client_port,
            has_siblings=is_client_port and self._config.workers > 1,
            has_tenants=self._has_tenants,
            pool=self.services.pool,
        )
        self._listeners[server] = acceptor

    def _connection_metrics(self) -> MetricValues:
        return {
            READY_WORKERS: int(self.server in self._listeners and self._keyspaces.dispatcher.has_started),
            "kvorum_grpc_proxy_endpoint_changes_total": self.upstream.endpoint_changes,
            "kvorum_grpc_proxy_endpoint_serving": int(self.upstream.serving and self._prober.is_ready),
            "kvorum_log_dropped_lines_total": dropped_lines(),
            **collector_metrics(),
            LONGEST_STEP.name: [[[f"proxy{self._worker.index}"], long_steps.longest_s()]],
            "kvorum_grpc_proxy_client_connections": self.server.connections_open,
            "kvorum_grpc_proxy_client_received_bytes_total": self.server.bytes_received,
            "kvorum_grpc_proxy_client_sent_bytes_total": self.server.bytes_sent,
        }

    def spawn(self, coroutine: Awaitable[None]) -> asyncio.Task[None]:
        assert isinstance(coroutine, Coroutine)
        task = self._loop.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)
        return task

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._loop.call_exception_handler({"message": "a task failed", "exception": error})


def max_connections(tenant: Hashable) -> float:
    has_keyspace = isinstance(tenant, KeyspaceTenant)
    return min(MAX_TENANT_CONNECTIONS, descriptor_limit() // 2) if has_keyspace else inf


def server_limits(config: ProxyConfig) -> ServerLimits:
    return ServerLimits(
        turn_bytes=256 << 10,  # other tenants wait while this much of a large response is encrypted
        message_bytes=config.max_send_bytes + GRPC_OVERHEAD_BYTES,
        max_stream_window_bytes=config.max_send_bytes + GRPC_OVERHEAD_BYTES,
        max_concurrent_streams=config.max_concurrent_streams,
        max_age_s=config.max_connection_age_s or None,
        keepalive_min_time_s=config.keepalive.min_time_s,
        keepalive_interval_s=config.keepalive.interval_s,
        keepalive_timeout_s=config.keepalive.timeout_s,
    )


class Control(Protocol):
    def attach(self, stop: Callable[[], None], reload: Callable[[], None]) -> None:
        """Called once the loop runs, before the proxy serves. A second call of `stop` ends the drain period."""

    def ready(self) -> None:
        """Called once the proxy serves."""


def run(worker: WorkerContext, logger: Logger, control: Control) -> None:
    """Run one worker until it is stopped. Fatal errors propagate."""
    limit_bytes = worker.config.memory_limit_bytes or 0
    shares.use(worker.config.memory_plan.sizes(limit_bytes), limit_bytes)  # a worker is spawned, and inherits nothing
    malloc.tune_malloc()
    with asyncio.Runner(loop_factory=new_server_loop) as runner:
        runner.run(_run(worker, logger, control))


def _tick(collector: Collector, fd_monitor: FdMonitor, pool: MemoryPool, delay: TickDelay) -> None:
    delay.tick(time.monotonic())
    collector.tick(time.monotonic())
    fd_monitor.check(time.monotonic())
    pool.tick()
    asyncio.get_running_loop().call_later(TICK_S, _tick, collector, fd_monitor, pool, delay)


async def _run(worker: WorkerContext, logger: Logger, control: Control) -> None:
    loop = asyncio.get_running_loop()
    stopped = asyncio.Event()
    drained = asyncio.Event()
    failures: list[BaseException] = []

    def on_unhandled(_loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        error = context.get("exception")
        failures.append(error if isinstance(error, BaseException) else RuntimeError(str(context.get("message"))))
        stopped.set()
        drained.set()

    loop.set_exception_handler(on_unhandled)
    proxy = Proxy(worker, logger)
    control.attach(lambda: (drained if stopped.is_set() else stopped).set(), proxy.services.reload)
    await proxy.listen()
    control.ready()
    long_steps.log_to(logger, f"proxy{worker.index}")
    _tick(Collector(), FdMonitor(logger), proxy.services.pool, TickDelay(long_steps, TICK_S))
    await stopped.wait()
    if worker.config.drain_period_s and not drained.is_set():
        draining = proxy.spawn(proxy.drain())
        draining.add_done_callback(lambda _: drained.set())
        await drained.wait()
        draining.cancel()
    if failures:
        proxy.abort()
        raise failures[0]
    await proxy.stop()


def _operator_access(config: ProxyConfig) -> HttpAccess:
    """The rules for browsers at --metrics-addr."""
    url = config.metrics_addr
    is_own_host = one_of((config.listen_addr, config.advertise_client_url, url.host if url else ""))
    return HttpAccess(hosts=config.host_whitelist, tls=url is not None and url.is_secure, is_own_host=is_own_host)
