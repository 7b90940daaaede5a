"""The real proxy worker as a simulated process, configured by its real flags."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from math import inf
from types import SimpleNamespace

from kvorum.base.cli.flags import parse
from kvorum.base.telemetry.log import Level, LogFormat, Logger
from kvorum.proxy.server import command
from kvorum.proxy.server.process import Proxy
from kvorum.proxy.server.worker_context import WorkerContext, load_namespaces_file
from kvorum.proxy.settings.config import check_config
from tests.proxy.watch.invariants import check_invariants
from tests.sim.proxy.certificates import issue_proxy_credentials
from tests.sim.proxy.loop import SimulatedLoop
from tests.sim.proxy.members import ServingCluster
from tests.sim.proxy.world import World

POOL_TICK_S = 0.5


class SimulatedAcceptor:
    """Takes the place of `Acceptor`. Its socket is an address."""

    def __init__(self, address: str, _log, *, tls, pool, **_options) -> None:
        host = asyncio.get_running_loop().host
        host.listen(address, tls.protocol, pool)
        self.close = host.stop_listening


class SimulatedProxy:
    """A proxy across its restarts. It joins one cluster, and its namespaces file lists `clusters`, if there are any."""

    def __init__(self, world: World, number: int, joined: ServingCluster, clusters: Sequence[ServingCluster]) -> None:
        self.name = f"proxy-{number}"
        self._world = world
        self._address = f"192.0.2.{200 + number}"
        self.endpoint = f"{self._address}:{command.PROXY_PORT}"
        directory = world.directory / self.name
        self._certificate = issue_proxy_credentials(directory, self.name, self._address)
        flags = [f"--address={self._address}", f"--join={','.join(joined.addresses)}", f"--credentials={directory}"]
        self._file = directory / "namespaces.yaml"
        self._entries = [{"name": cluster.name, "endpoints": cluster.endpoints} for cluster in clusters]
        if clusters:
            self._file.write_text(json.dumps({"clusters": self._entries}))
            flags.append(f"--namespaces-file={self._file}")
        flags.append(f"--shed-after={world.random_of(self.name).choice(('0', '4s'))}")
        self._config = command.read_config(parse(command.FLAGS, flags))
        check_config(self._config)
        self.started_s = inf
        self.is_serving = False
        self._loop: SimulatedLoop
        self._stop_requested: asyncio.Event
        self._proxy: Proxy

    def start(self) -> None:
        self.started_s = self._world.now_s
        self._world.note(self.name, "starts")
        self._loop, self._stop_requested = self._world.new_process(self.name), asyncio.Event()
        self._loop.host.certificate = self._certificate
        self._task = self._loop.spawn(self._run())

    def reload(self, *more_entries: dict) -> None:
        """As after SIGHUP, with further clusters in the file."""
        self._file.write_text(json.dumps({"clusters": [*self._entries, *more_entries]}))
        self._loop.call_soon(self._proxy.services.reload)

    def cut_connections(self) -> None:
        """As a firewall that loses its state would."""
        for sock in list(self._loop.host.sockets):
            sock.cut()

    def kill(self) -> None:
        self.is_serving = False
        self._loop.kill()

    async def stop(self) -> None:
        """As after SIGTERM."""
        self._loop.call_soon(self._stop_requested.set)
        while not self._task.done():
            await asyncio.sleep(0.1)
        self.kill()

    async def _run(self) -> None:
        clients = SimpleNamespace(socket=lambda: self._address, close=self._loop.host.stop_listening)
        worker = WorkerContext(self._config, 0, None, clients, None, load_namespaces_file(self._config))
        logger = Logger((self._log,), Level.INFO, LogFormat.CONSOLE, lambda: round(self._world.now_s * 1e9))
        proxy = self._proxy = Proxy(worker, logger)
        self._hubs = []
        self._loop.check_step = self._check_watches
        await proxy.listen()
        self.is_serving = True
        self._tick()
        await self._stop_requested.wait()
        await proxy.stop()

    def _check_watches(self) -> None:
        """A hub that has lost its route counts until it has removed its watches."""
        routed = [hub for _, hub in self._proxy.services.keyspaces.routes.hubs]
        self._hubs = routed + [hub for hub in self._hubs if hub.stop_status is not None and hub not in routed]
        check_invariants(self._hubs)

    def _tick(self) -> None:
        self._proxy.services.pool.tick()
        self._loop.call_later(POOL_TICK_S, self._tick)

    def _log(self, level: Level, line: bytes) -> None:
        world, text = self._world, line.decode().split("\t", 1)[1].rstrip()
        if "no member is reachable" in text:  # its clients check that it has a reason
            world.count(self.name, "proxy sheds its clients")
        elif level >= Level.ERROR:
            world.fail(self.name, text)
        else:
            world.note(self.name, text)
