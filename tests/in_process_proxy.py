"""One proxy worker in a thread of the test's process, for tests of proxy and tenant logic.

It reads the real flags and files, and has a real client port. It has no supervisor: tests of signals, several workers,
draining or process metrics need `start_proxy`. So do tests that patch the clock or code that it shares with them.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Mapping, Sequence
from pathlib import Path

from kvorum.base.cli.commands import flags_of
from kvorum.base.cli.flags import parse
from kvorum.base.runtime.collector import YOUNG_INTERVAL_S
from kvorum.base.telemetry.log import Level, LogFormat, Logger
from kvorum.proxy.server import command, listeners, process
from kvorum.proxy.server.supervisor import READY, check_files
from kvorum.proxy.server.worker_context import WorkerContext
from kvorum.proxy.settings.config import check_config
from loadtest.harness.launcher import Kind
from loadtest.harness.proxies import Proxy
from tests.server_thread import ServerThread
from tests.waiting import DEADLINE_S


class InProcessProxy(Proxy):
    """An exception in the proxy stops it, and is raised by `stop` or `close`."""

    def __init__(self, directory: Path, endpoints: Sequence[str], flags: Mapping[str, str]) -> None:
        super().__init__(Kind.KVORUM, directory, endpoints, flags)

    def start(self, timeout: float = DEADLINE_S) -> None:
        arguments = [argument for argument in self.command() if argument.startswith("--")]
        config = command.read_config(parse(flags_of((command.ROOT, command.START)), arguments))
        check_config(config)
        assert config.workers == 1 and not (config.auto_tls or config.discovery_srv), "these need a supervisor"
        log_file = self._resources.enter_context(self.log_path.open("ab", buffering=0))
        logger = Logger((lambda _level, line: log_file.write(line),), Level.INFO, LogFormat.JSON)
        namespaces = check_files(config)
        (clients,) = listeners.bind_clients(config.listen_addr, 1)
        metrics = config.metrics_addr and listeners.bind_url(config.metrics_addr)
        self._thread = ServerThread(logger)
        self._resources.callback(self._thread.stop)
        worker = WorkerContext(config, 0, None, clients, metrics, namespaces)
        assert self._thread.start(self._serving(worker, logger), timeout), self.log_tail()

    def stop(self) -> int:
        self._thread.stop()
        return 0

    def reload(self) -> None:
        """Has the effect of SIGHUP."""
        self._thread.loop.call_soon_threadsafe(self._proxy.services.reload)

    @contextlib.asynccontextmanager
    async def _serving(self, worker: WorkerContext, logger: Logger) -> AsyncIterator[None]:
        proxy = self._proxy = process.Proxy(worker, logger)
        await proxy.listen()
        proxy.spawn(_tick(proxy))
        logger.info(READY)
        self._thread.ready.set_result(None)
        try:
            yield
        finally:
            await proxy.stop()


async def _tick(proxy: process.Proxy) -> None:
    while True:
        proxy.services.pool.tick()
        await asyncio.sleep(2 * YOUNG_INTERVAL_S)
