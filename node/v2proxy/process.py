"""Starts, runs and stops the proxy."""

import asyncio
import os
import random
import signal
import socket
from collections.abc import Mapping, Sequence
from functools import partial
from math import inf
from typing import Final, NoReturn

from kvorum import __version__
from kvorum.base.net.urls import Url
from kvorum.base.runtime.collector import resume_collections
from kvorum.base.runtime.exit import StartFailed
from kvorum.base.runtime.fd_limits import FdMonitor, raise_fd_limit
from kvorum.base.runtime.server_loop import new_server_loop
from kvorum.base.runtime.spawn import STOP_SIGNALS
from kvorum.base.runtime.systemd import notify_ready, notify_stopping
from kvorum.base.telemetry.log import Logger
from kvorum.base.wire.transport.acceptor import Acceptor, RejectionLog, Tls
from kvorum.node import datadir, tls
from kvorum.node.config import Config, ProxyMode
from kvorum.node.processes import listeners
from kvorum.node.processes.child import Listener, ListenerKind
from kvorum.node.start.discovery import discover
from kvorum.node.v2proxy import contexts, state
from kvorum.node.v2proxy.clients import ClientConnections, Serve
from kvorum.node.v2proxy.endpoints import Endpoints
from kvorum.node.v2proxy.forward import Forwarder
from kvorum.node.v2proxy.metrics import Metrics
from kvorum.node.v2proxy.refresh import Refresher
from kvorum.node.v2proxy.routes import Routes
from kvorum.node.v2proxy.upstream import Pool
from kvorum.server.http_access import HttpAccess, one_of

CONNECTIONS_MAX: Final = 50_000
"""Client connections; fewer if the descriptor limit does not allow a connection to a member for each."""

RESERVED_FDS: Final = 64
TICK_S: Final = 1.0
CLOSE_GRACE_S: Final = 1.0


def run(config: Config, environ: Mapping[str, str], log: Logger) -> int:
    """Runs the proxy, and returns the signal that stopped it.

    Raises StartFailed, DataDirError, ListenFailed, OSError and Interrupted.
    """
    resume_collections()
    datadir.prepare_proxy(config.data_dir, log)
    tls.prepare(config, log)
    addresses = [address for address in listeners.configured_listeners(config) if address[1] is not ListenerKind.PEERS]
    bound = listeners.bind(addresses, config.socket_reuse_port)
    try:
        peers = _initial_peer_urls(config, log)
        lock_fd = datadir.lock_proxy(config.data_dir)
        try:
            listeners.listen(bound)
            with asyncio.Runner(loop_factory=new_server_loop) as runner:
                return runner.run(_serve(config, peers, bound, environ, log))
        finally:
            os.close(lock_fd)
    finally:
        listeners.close(bound)


def _initial_peer_urls(config: Config, log: Logger) -> list[Url]:
    peers = state.read_peers(config.data_dir)
    if peers:
        log.info("using the peer URLs saved in the data directory; bootstrap flags are ignored")
        return peers
    cluster = dict(config.initial_cluster) or discover(config, log, should_register=False)
    peers = sorted({url for urls in cluster.values() for url in urls})
    if not peers:
        raise StartFailed("the proxy found no peer URLs")
    return peers


async def _serve(
    config: Config, peers: Sequence[Url], bound: Sequence[Listener], environ: Mapping[str, str], log: Logger
) -> int:
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(
        lambda _, context: log.error("unexpected error", error=repr(context.get("exception") or context["message"]))
    )
    stopped: asyncio.Future[int] = loop.create_future()

    def on_signal(number: int) -> None:
        if not stopped.done():
            stopped.set_result(number)

    for number in STOP_SIGNALS:
        loop.add_signal_handler(number, on_signal, number)
    settings = config.v2_proxy
    read_only = settings.mode is ProxyMode.READONLY
    endpoints, metrics = Endpoints(settings.failure_wait_s, random.shuffle), Metrics()
    pool = Pool(contexts.member_client_context(config, log), settings)
    forwarder = Forwarder(endpoints, pool, metrics, config.max_request_bytes, log, as_cert_user=settings.as_cert_user)
    routes = Routes(endpoints, forwarder, metrics, read_only=read_only)
    refresher = Refresher(config, peers, endpoints, contexts.dial_context(config.peer_tls, log), log)
    clients = ClientConnections(min(CONNECTIONS_MAX, (raise_fd_limit() - RESERVED_FDS) // 2))
    servers = [
        _serve_socket([listener for listener in bound if listener.fd == fd], clients, routes, config, log)
        for fd in dict.fromkeys(listener.fd for listener in bound)
    ]
    log.info(
        "starting a v2 proxy",
        kvorum_version=__version__,
        read_only=read_only,
        data_dir=config.data_dir,
        peer_urls=[str(url) for url in peers],
        listen_urls=[str(listener.url) for listener in bound],
    )
    if config.enable_pprof:
        log.warn("--enable-pprof has no effect: a v2 proxy serves no profiles")

    def on_ready() -> None:
        log.info("ready to serve client requests")
        notify_ready(environ, log)

    tasks = [loop.create_task(refresher.run(on_ready)), loop.create_task(_tick(clients, pool, log))]
    awaitables: list[asyncio.Future[int] | asyncio.Task[NoReturn]] = [stopped, *tasks]
    await asyncio.wait(awaitables, return_when=asyncio.FIRST_COMPLETED)
    for task in tasks:
        if task.done():
            raise StartFailed(f"the proxy cannot continue: {task.exception()!r}")
        task.cancel()
    log.info("received signal; shutting down", signal=signal.Signals(stopped.result()).name)
    notify_stopping(environ, log)
    for server in servers:
        server.close()
    listeners.release(bound)
    clients.drain()
    await forwarder.stop(config.request_timeout_s)
    await clients.close(CLOSE_GRACE_S)
    pool.expire(inf)
    log.info("closed v2 proxy")
    return stopped.result()


async def _tick(clients: ClientConnections, pool: Pool, log: Logger) -> NoReturn:
    fd_monitor = FdMonitor(log)
    while True:
        await asyncio.sleep(TICK_S)
        now_s = asyncio.get_running_loop().time()
        clients.tick(now_s)
        pool.expire(now_s)
        fd_monitor.check(now_s)


def _serve_socket(
    socket_listeners: Sequence[Listener], clients: ClientConnections, routes: Routes, config: Config, log: Logger
) -> Acceptor:
    """Serves one socket, which a TLS and a plaintext listener may share."""

    def handler(listener: Listener) -> Serve:
        if listener.serves is ListenerKind.METRICS:
            return routes.serve_monitor
        access = HttpAccess(
            cors=config.cors, hosts=config.host_whitelist, tls=listener.is_secure, is_own_host=one_of(config.own_hosts)
        )
        return partial(routes.serve_client, access)

    loop = asyncio.get_running_loop()
    sock = socket.socket(fileno=os.dup(socket_listeners[0].fd))
    factories = {listener.is_secure: partial(clients.protocol, handler(listener)) for listener in socket_listeners}
    tls = None
    if True in factories:
        assert config.client_tls is not None, "a secure listener without TLS settings"
        rejection_log = RejectionLog(log, "rejected connection on client endpoint", loop.time)
        tls = Tls(contexts.listener_context(config.client_tls, log), factories[True], rejection_log)
    return Acceptor(sock, log, plain=factories.get(False), tls=tls)
