"""A proxy that crashes restarts on the same socket, and exits if restarts keep failing."""

import asyncio
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvorum.base.net.urls import parse_url
from kvorum.base.runtime.exit import StartFailed
from kvorum.base.telemetry.log import Level, LogFormat, Logger
from kvorum.proxy.server import listeners, supervisor
from kvorum.proxy.server.listeners import BoundSocket
from kvorum.proxy.server.process import Control
from kvorum.proxy.server.worker_context import WorkerContext
from kvorum.proxy.settings.config import ProxyConfig
from loadtest.harness.launcher import Port, server_environment
from tests.proxy.command_line import config_of, started_configs

__all__ = ["started_configs"]

LOG = Logger((), Level.FATAL, LogFormat.JSON)


@pytest.fixture
def bound_socket() -> Iterator[BoundSocket]:
    (bound_socket,) = listeners.bind_clients("127.0.0.1:0", 1)
    yield bound_socket
    bound_socket.close()


class ScriptedWorker:
    """Each run crashes before or after it is ready, or exits on SIGTERM."""

    def __init__(self, *runs: str) -> None:
        self.remaining = list(runs)

    def __call__(self, worker: WorkerContext, logger: Logger, control: Control) -> None:
        outcome = self.remaining.pop(0)
        with worker.clients.socket() as sock:
            sock.listen()
            with socket.create_connection(sock.getsockname()):
                pass
        if outcome != "unready":
            control.ready()
        if outcome != "ends":
            raise RuntimeError(outcome)
        assert isinstance(control, supervisor._SignalControl)
        control.received = signal.SIGTERM


def serve(monkeypatch: pytest.MonkeyPatch, config: ProxyConfig, bound_socket: BoundSocket, runs: ScriptedWorker) -> int:
    monkeypatch.setattr(supervisor, "run", runs)
    monkeypatch.setattr(supervisor, "RESTART_WAIT_S", 0.0)
    monkeypatch.setattr(supervisor, "collect_after_failure", lambda: None)  # it would scan the whole test suite
    return supervisor._serve_single(WorkerContext(config, 0, None, bound_socket, None), LOG)


def test_crashed_worker_is_restarted(
    monkeypatch: pytest.MonkeyPatch, started_configs: list[ProxyConfig], bound_socket: BoundSocket
) -> None:
    runs = ScriptedWorker("fails", "unready", "unready", "fails", "unready", "unready", "ends")
    assert serve(monkeypatch, config_of(started_configs), bound_socket, runs) == -signal.SIGTERM
    assert not runs.remaining


def test_supervisor_exits_after_three_restarts_that_never_become_ready(
    monkeypatch: pytest.MonkeyPatch, started_configs: list[ProxyConfig], bound_socket: BoundSocket
) -> None:
    runs = ScriptedWorker("fails", "unready", "unready", "unready", "ends")
    assert serve(monkeypatch, config_of(started_configs), bound_socket, runs) == 1
    assert runs.remaining == ["ends"]


@pytest.mark.parametrize("moment", ["loop has stopped", "loop has closed", "next run starts"])
def test_stop_signal_during_a_restart_is_not_lost(monkeypatch, started_configs, bound_socket, moment):
    stops = []

    def reach(point):
        if point == moment:
            signal.raise_signal(signal.SIGTERM)

    async def attach(control):
        control.attach(lambda: stops.append(moment), lambda: None)

    def run(_worker, _logger, control):
        if signal.getsignal(signal.SIGTERM) is not signal.SIG_IGN:
            reach("next run starts")
        with asyncio.Runner() as runner:
            runner.run(attach(control))
            reach("loop has stopped")
        reach("loop has closed")
        raise RuntimeError("the worker fails")

    handlers = {number: signal.signal(number, signal.SIG_IGN) for number in (*supervisor.STOP_SIGNALS, signal.SIGHUP)}
    try:
        assert serve(monkeypatch, config_of(started_configs), bound_socket, run) == -signal.SIGTERM
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
    assert stops or moment == "loop has closed"


def test_metrics_listener_cannot_share_client_port(bound_socket: BoundSocket) -> None:
    with socket.socket(fileno=os.dup(bound_socket.fd)) as bound:
        host, port = bound.getsockname()
    with pytest.raises(StartFailed, match=f"listen tcp {host}:{port}: bind: address already in use"):
        listeners.bind_url(parse_url(f"http://{host}:{port}"))


def test_closed_bound_socket_refuses_connections(bound_socket: BoundSocket) -> None:
    sock = bound_socket.socket()
    sock.listen()
    address = sock.getsockname()
    sock.close()
    with socket.create_connection(address):
        pass  # it waits in the socket that is still held
    bound_socket.close()
    bound_socket.close()
    with pytest.raises(ConnectionRefusedError), socket.create_connection(address):
        raise AssertionError("the socket should be closed")


def test_exiting_proxy_keeps_the_unix_socket_of_its_successor(tmp_path: Path) -> None:
    path = tmp_path / "proxy"
    with socket.socket(socket.AF_UNIX) as successor:
        successor.bind(str(path))
        successor.listen()
        listeners.unlink_socket(f"unix://{path}")
        assert path.exists()
    listeners.unlink_socket(f"unix://{path}")
    assert not path.exists()


@pytest.mark.live
@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 2])
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_stop_signal_during_the_start_removes_the_unix_socket(tmp_path, workers, number):
    path = tmp_path / "metrics"
    flags = [f"--metrics-addr=unix://{path}", f"--workers={workers}", f"--data-dir={tmp_path}"]
    with Port() as own, Port() as member:
        flags += [f"--listen-addr=127.0.0.1:{own.number}", f"--endpoints=127.0.0.1:{member.number}"]
        command = [sys.executable, "-m", "kvorum", "grpc-proxy", "start", *flags]
        with subprocess.Popen(command, stderr=subprocess.PIPE, text=True, env=server_environment()) as proxy:
            assert any("listening for gRPC" in line for line in proxy.stderr)
            proxy.send_signal(number)
            log = proxy.stderr.read()
    assert "shutting down" in log and "Traceback" not in log
    assert (proxy.returncode, path.exists()) == (-number, False)
