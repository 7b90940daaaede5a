"""Runs the proxy as a single process, or supervises several workers on one port (--workers).

A worker that dies is restarted. The parent keeps its socket open, so new connections queue instead of being refused.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
import time
import traceback
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Final

from kvorum.base.cli.commands import EXIT_FAILED
from kvorum.base.cli.greeting import greet
from kvorum.base.net.self_signed import CertificateFailed, ensure_certificate
from kvorum.base.net.urls import parse_url
from kvorum.base.runtime.children import Children
from kvorum.base.runtime.collector import collect_after_failure
from kvorum.base.runtime.exit import StartFailed, failure_code, is_permanent
from kvorum.base.runtime.fd_limits import raise_fd_limit
from kvorum.base.runtime.lifeline import ControlMessage, Lifeline, tie_to_parent
from kvorum.base.runtime.liveness import AwakeClock, HangDetector
from kvorum.base.runtime.platforms import signals_blocked
from kvorum.base.runtime.socket_dir import SocketDir, make_socket_dir, safe_temp_dirs
from kvorum.base.runtime.spawn import STOP_SIGNALS, ChildProcess
from kvorum.base.runtime.systemd import notify_ready, notify_stopping
from kvorum.base.telemetry.log import Level, Logger, LogSettings
from kvorum.base.wire.tls import UnusableFile
from kvorum.proxy.server import listeners
from kvorum.proxy.server.listeners import BoundSocket
from kvorum.proxy.server.worker_context import DRAIN_S, WorkerContext, load_namespaces_file
from kvorum.proxy.settings.config import ProxyConfig
from kvorum.proxy.settings.namespaces_file import NamespacesFile
from kvorum.proxy.settings.tls import listen_context, upstream_context, warn_of_certificates
from kvorum.proxy.tenants.tenant_record import read_record, record_path

if TYPE_CHECKING:
    from kvorum.proxy.server.process import Control

READY: Final = "started gRPC proxy"
HEARTBEAT_INTERVAL_S: Final = 1.0
HEARTBEAT_TIMEOUT_S: Final = 10.0
STOP_LIMIT_S: Final = DRAIN_S + 5.0
"""For workers to exit after the drain period."""

END_DRAIN_SIGNAL: Final = signal.SIGUSR1
"""Forwards a second stop signal to a worker, which ignores the original."""

MAX_START_FAILURES: Final = 3
"""Consecutive start-up failures allowed per worker."""

RESTART_WAIT_S: Final = 0.2


def serve(config: ProxyConfig, logger: Logger) -> int:
    """Serve until a signal or failure. Returns an exit code or a negated signal number. Raises StartFailed."""
    # A SIGHUP stays pending until `_handle_hangup`, because the file that it announces may be newer than this read.
    with signals_blocked([signal.SIGHUP]):
        if (namespaces := check_files(config)) is not None:
            namespaces.log_warnings(logger)
        warn_of_certificates(config, logger)
        try:
            return _serve(config, namespaces, logger)
        except StartFailed as error:
            if is_permanent(error, UnusableFile) or (code := failure_code(permanent=False)) == EXIT_FAILED:
                raise
            sys.stderr.write(f"{error}\n")
            return code


def _serve(config: ProxyConfig, namespaces: NamespacesFile | None, logger: Logger) -> int:
    if config.audit is not None:
        config.audit.check_writable()
    config = with_discovered_endpoints(config, logger)
    if config.auto_tls:
        _provide_certificate(config, logger)
    raise_fd_limit()
    config = replace(config, memory_limit_bytes=config.memory_plan.activate(config.memory_limit_bytes, logger))
    # A stop signal stays pending until it has a handler, so that the files of Unix sockets are removed.
    with signals_blocked(STOP_SIGNALS):
        return _listen_and_serve(config, namespaces, logger)


def _listen_and_serve(config: ProxyConfig, namespaces: NamespacesFile | None, logger: Logger) -> int:
    sockets = listeners.bind_clients(config.listen_addr, config.workers)
    metrics = listeners.bind_url(config.metrics_addr) if config.metrics_addr is not None else None
    logger.info("listening for gRPC proxy client requests", address=config.listen_addr)
    try:
        if config.workers == 1:
            worker = WorkerContext(config, 0, None, sockets[0], metrics, namespaces)
            return (_serve_single_with_profiles if config.enable_pprof else _serve_single)(worker, logger)
        return Supervisor(config, sockets, metrics, namespaces, logger).run()
    finally:
        for bound in (*sockets, *([metrics] if metrics is not None else [])):
            bound.close()
        listeners.unlink_socket(config.listen_addr)
        if config.metrics_addr is not None and config.metrics_addr.is_unix:
            listeners.unlink_socket(f"unix:{config.metrics_addr.socket_path}")


def check_files(config: ProxyConfig) -> NamespacesFile | None:
    """Reads the TLS files, the record of tenants and the namespaces file, which it returns. Raises StartFailed."""
    try:
        if config.upstream_tls.is_enabled:
            upstream_context(config.upstream_tls)
        namespaces = load_namespaces_file(config)
        if config.namespaces_file:
            read_record(record_path(config.data_dir, config.namespaces_file))
        if config.listen_tls is not None and not config.auto_tls:
            listen_context(config.listen_tls)
    except OSError as error:
        raise StartFailed(str(error)) from None
    return namespaces


def with_discovered_endpoints(config: ProxyConfig, logger: Logger) -> ProxyConfig:
    """Returns the settings with the endpoints of --discovery-srv, if that is set. Raises StartFailed."""
    if not config.discovery_srv:
        return config
    from kvorum.base.net.srv import srv_records  # imports a large library
    from kvorum.base.upstream.discovery import discover_endpoints

    endpoints = discover_endpoints(
        config.discovery_srv,
        config.discovery_srv_name,
        config.insecure_discovery,
        srv_records,
        logger,
        has_own_ca=bool(config.upstream_tls.ca_file),
    )
    return replace(config, endpoints=endpoints)


def _provide_certificate(config: ProxyConfig, logger: Logger) -> None:
    tls = config.listen_tls
    assert tls is not None
    try:
        urls = [] if config.listen_addr.startswith("unix:") else [parse_url(f"https://{config.listen_addr}")]
        ensure_certificate(tls.cert_file, tls.key_file, urls, config.self_signed_cert_validity_years, logger)
        listen_context(tls)
    except (CertificateFailed, OSError, ValueError) as error:
        raise StartFailed(str(error)) from None


def _make_run_dir(config: ProxyConfig) -> SocketDir:
    """The directory that workers share. Most proxies need no data directory, so that is the last choice."""
    try:
        return make_socket_dir([*safe_temp_dirs(os.environ), Path(config.data_dir)])
    except OSError as error:
        raise StartFailed(str(error)) from None


def run(worker: WorkerContext, logger: Logger, control: Control) -> None:
    """Imports a worker's code, and runs it.

    That import takes half of the start. The sockets listen meanwhile, because a gRPC client that is refused twice
    during a restart waits for another 1.6 s.
    """
    from kvorum.proxy.server import process

    process.run(worker, logger, control)


def _notify_stopping(config: ProxyConfig, logger: Logger) -> None:
    notify_stopping(os.environ, logger, config.drain_period_s and config.drain_period_s + STOP_LIMIT_S)


def _handle_hangup(reload: Callable[[], None]) -> None:
    """The event loop's own handler would make SIGHUP fatal again when the loop closes, as it does for a restart."""
    loop = asyncio.get_running_loop()

    def on_hangup(_number: int, _frame: object) -> None:
        if not loop.is_closed():
            loop.call_soon_threadsafe(reload)

    signal.signal(signal.SIGHUP, on_hangup)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGHUP])


# Single process.


def _announce(config: ProxyConfig, logger: Logger) -> None:
    notify_ready(os.environ, logger)
    scheme = "" if "://" in config.listen_addr else "https://" if config.listen_tls or config.auto_tls else "http://"
    greet("proxy", scheme + config.listen_addr, has_console=config.enable_console)


class _SignalControl:
    def __init__(self, worker: WorkerContext, logger: Logger) -> None:
        self._worker = worker
        self._logger = logger
        self.received: int | None = None
        self.was_ready = False

    def attach(self, stop: Callable[[], None], reload: Callable[[], None]) -> None:
        loop = asyncio.get_running_loop()

        def on_stop(number: int) -> None:
            self._logger.info("received signal; shutting down", signal=signal.Signals(number).name)
            _notify_stopping(self._worker.config, self._logger)
            stop()

        def on_signal(number: int, _frame: object) -> None:
            """The event loop's own handler would lose a signal that arrives while the loop closes for a restart."""
            self.received = number
            if not loop.is_closed():
                loop.call_soon_threadsafe(on_stop, number)

        for number in STOP_SIGNALS:
            signal.signal(number, on_signal)
        if self.received is not None:
            on_stop(self.received)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)
        _handle_hangup(reload)

    def ready(self) -> None:
        self.was_ready = True
        self._logger.info(READY, address=self._worker.config.listen_addr)
        _announce(self._worker.config, self._logger)


def _serve_single(worker: WorkerContext, logger: Logger) -> int:
    """After a failure, drop all connections and restart with fresh state."""
    start_failures, control = 0, _SignalControl(worker, logger)
    while control.received is None:
        control.was_ready = False
        try:
            run(worker, logger, control)
        except Exception as error:
            logger.error("the proxy failed", error=repr(error), stacktrace=traceback.format_exc())
        if control.received is not None:
            break
        start_failures = 0 if control.was_ready else start_failures + 1
        if start_failures == MAX_START_FAILURES:
            logger.fatal("the proxy cannot be started")
            return failure_code(permanent=False)
        collect_after_failure()
        time.sleep(RESTART_WAIT_S)
    return -control.received


def _serve_single_with_profiles(worker: WorkerContext, logger: Logger) -> int:
    from kvorum.server.profiling.agent import start_agent

    directory = _make_run_dir(worker.config)
    try:
        start_agent(directory.address, "proxy0")
        return _serve_single(replace(worker, profile_dir=directory.address), logger)
    finally:
        directory.remove()


# Multiple workers.


class _ParentControl:
    def __init__(self, lifeline: Lifeline) -> None:
        self._lifeline = lifeline

    def attach(self, stop: Callable[[], None], reload: Callable[[], None]) -> None:
        loop = asyncio.get_running_loop()
        lifeline = self._lifeline

        def on_control_message() -> None:
            if lifeline.stop_requested():
                loop.remove_reader(lifeline.fileno())
                stop()

        def beat() -> None:
            lifeline.heartbeat(time.monotonic())
            loop.call_later(HEARTBEAT_INTERVAL_S, beat)

        loop.add_reader(lifeline.fileno(), on_control_message)
        loop.add_signal_handler(END_DRAIN_SIGNAL, stop)
        _handle_hangup(reload)
        beat()

    def ready(self) -> None:
        self._lifeline.report_ready()


def run_worker(worker: WorkerContext, lifeline: Lifeline, parent_pid: int) -> None:
    tie_to_parent(parent_pid, f"kvorum-proxy{worker.index}")
    os.set_inheritable(lifeline.fileno(), False)
    config = worker.config
    logger = Logger.open(LogSettings(level=Level.DEBUG if config.debug else Level.INFO))
    try:
        if worker.profile_dir is not None:
            from kvorum.server.profiling.agent import start_agent

            start_agent(worker.profile_dir, f"proxy{worker.index}", parent_pid if worker.index == 0 else None)
        run(worker, logger, _ParentControl(lifeline))
    except Exception as error:
        lifeline.report_failure(f"{type(error).__name__}: {error}")
        logger.error("a worker failed", worker=worker.index, error=repr(error), stacktrace=traceback.format_exc())
        raise SystemExit(EXIT_FAILED) from None


@dataclass(slots=True)
class _Worker:
    heartbeats: HangDetector
    ready: bool = False


class Supervisor:
    """The parent process: starts workers and restarts those that die, until a signal stops it."""

    def __init__(
        self,
        config: ProxyConfig,
        sockets: list[BoundSocket],
        metrics: BoundSocket | None,
        namespaces: NamespacesFile | None,
        logger: Logger,
    ) -> None:
        self._config = config
        self._sockets = sockets
        self._metrics = metrics
        self._namespaces = namespaces
        self._logger = logger
        self._children: Children[int] = Children()
        self._workers: dict[int, _Worker] = {}
        self._start_failures: dict[int, int] = {}
        self._restart_at: dict[int, float] = {}
        self._reported_ready = False
        self._awake_s = AwakeClock(time.monotonic)
        self._signal: int | None = None

    def run(self) -> int:
        """Returns an exit code or a negated signal number. Raises StartFailed."""
        run_dir = _make_run_dir(self._config)
        with self._children.supervising((*STOP_SIGNALS, signal.SIGHUP)):
            signal.pthread_sigmask(signal.SIG_UNBLOCK, [*STOP_SIGNALS, signal.SIGHUP])
            try:
                return self._run(run_dir)
            finally:
                self._children.kill_all()
                run_dir.remove()

    def _run(self, run_dir: SocketDir) -> int:
        for index in range(self._config.workers):
            self._start(index, run_dir)
        while self._signal is None:
            now = self._awake_s()
            for index in [index for index, restart_at in self._restart_at.items() if restart_at <= now]:
                del self._restart_at[index]
                self._start(index, run_dir)
            if not self._run_once(RESTART_WAIT_S if self._restart_at else HEARTBEAT_INTERVAL_S):
                return failure_code(permanent=False)
        self._logger.info("received signal; shutting down", signal=signal.Signals(self._signal).name)
        _notify_stopping(self._config, self._logger)
        deadline = time.monotonic() + self._config.drain_period_s + STOP_LIMIT_S
        for bound in (*self._sockets, *([self._metrics] if self._metrics is not None else [])):
            bound.close()
        for child in self._children.running.values():
            child.request_stop()
        while self._workers and (remaining_s := deadline - time.monotonic()) > 0:
            self._run_once(min(remaining_s, STOP_LIMIT_S))
        return -self._signal

    def _start(self, index: int, run_dir: SocketDir) -> None:
        def create(lifeline_fd: int) -> ChildProcess:
            profile_dir = run_dir.address if self._config.enable_pprof else None
            worker = WorkerContext(
                self._config, index, run_dir.address, self._sockets[index], self._metrics, self._namespaces, profile_dir
            )
            arguments = (worker, Lifeline(lifeline_fd, HEARTBEAT_INTERVAL_S), os.getpid())
            return ChildProcess(run_worker, arguments, f"kvorum-proxy{index}", run_dir.inherited_fds)

        with signals_blocked([signal.SIGHUP]):  # the worker unblocks it once it can reload
            self._children.start(index, create)
        self._workers[index] = _Worker(HangDetector(self._awake_s(), HEARTBEAT_TIMEOUT_S))

    def _run_once(self, timeout_s: float) -> bool:
        """One loop iteration. Returns False if the proxy must exit."""
        events = self._children.poll(timeout_s)
        for number in events.signals:
            self._on_signal(number)
        now = self._awake_s()
        for index, message, _ in events.messages:
            self._workers[index].heartbeats.on_message(now)
            if message is ControlMessage.READY:
                self._on_ready(index)
        for index in events.exited:
            if not self._on_exited(index, now):
                return False
        for index, child in self._children.running.items():
            heartbeats = self._workers[index].heartbeats
            if heartbeats.is_hung(now, child.activity.is_busy):
                self._logger.error("killing an unresponsive worker", worker=index)
                heartbeats.on_message(now)  # its exit may take a while
                child.process.kill()
        return True

    def _on_signal(self, number: int) -> None:
        if number in STOP_SIGNALS:
            if self._signal is not None and self._config.drain_period_s:
                for child in self._children.running.values():
                    os.kill(child.pid, END_DRAIN_SIGNAL)
            self._signal = self._signal or number
        elif number == signal.SIGHUP:
            self._reload()

    def _reload(self) -> None:
        with contextlib.suppress(StartFailed):  # the workers log the error and keep their configuration
            self._namespaces = load_namespaces_file(self._config)
        for child in self._children.running.values():
            os.kill(child.pid, signal.SIGHUP)

    def _on_ready(self, index: int) -> None:
        self._workers[index].ready = True
        self._start_failures.pop(index, None)
        if not self._reported_ready and all(other.ready for other in self._workers.values()):
            self._reported_ready = True
            self._logger.info(READY, address=self._config.listen_addr, workers=self._config.workers)
            _announce(self._config, self._logger)

    def _on_exited(self, index: int, now: float) -> bool:
        self._children.reap(index)
        worker = self._workers.pop(index)
        if self._signal is not None:
            return True
        failed = 0 if worker.ready else self._start_failures.get(index, 0) + 1
        self._start_failures[index] = failed
        self._logger.error("a worker exited", worker=index, was_ready=worker.ready)
        if failed == MAX_START_FAILURES:
            self._logger.fatal("a worker cannot be started", worker=index)
            return False
        self._restart_at[index] = now + RESTART_WAIT_S
        return True
