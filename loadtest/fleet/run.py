"""One run of a fleet: starts the servers, takes the agents through the steps, and measures each step."""

import contextlib
import math
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final, NamedTuple

from kvorum import Client
from kvorum.tools.scrape import http_context, read_metrics, sum_series
from loadtest.fleet.agents import AGENTS_PER_PROCESS, Agents, running_agents
from loadtest.generators.go_load import LoadFailed
from loadtest.harness import processes
from loadtest.harness.deployment import Deployment, tenant
from loadtest.harness.launcher import Kind, Server, server_environment, wait_until
from loadtest.harness.proxies import running_gateway
from loadtest.harness.replicas import tool_path
from loadtest.harness.secure_cluster import PASSWORD, SecureCluster, disposable_cluster
from loadtest.suite.loads import Measured

USER: Final = "agent"
AGENT_COMMANDS: Final = (
    "user add agent-* --pattern",
    "role add agent",
    "role grant-permission agent readwrite /agents/{user}/ --prefix --per-user",
    "role grant-permission agent read /services/ --prefix",
    "user grant-role agent-* agent",
)
FAILOVER_DELAY_S: Final = 0.2
"""The leader is killed this long after a step begins."""

EXPIRY_MARGIN_S: Final = 2.0

MEMBER_COUNTERS: Final = {"ranges": "etcd_mvcc_range_total", "events": "etcd_debugging_mvcc_events_total"}

FAILOVER_MESSAGES: Final = (
    "endpoint in use changed",
    "no member is reachable; closing client connections",
    "closing the connections to a failed endpoint",
)


class Fleet(NamedTuple):
    """The agents, their load and their servers. Without `proxies`, agents connect to the member."""

    agents: int = 4000
    proxies: int = 1
    workers: int = 1
    keys: int = 200
    """Objects of 1,000 bytes in the list."""
    ttl_s: int = 30
    join_rate: int = 0
    """Agents per second; 0: all at once."""
    write_interval_s: float = 0.5
    idle_s: float = 20.0
    steady_writes: int = 30
    burst_writes: int = 100
    passwords: bool = False
    certificates: bool = False
    keyspace: bool = False
    failover: bool = False
    """Three members, whose leader is killed during every step."""
    gateway: bool = False
    """Agents connect through a gateway, and there are three members, so that each tier could fail over."""


def run_fleet(kind: Kind, fleet: Fleet) -> Iterator[tuple[str, Measured]]:
    """Yields each step's name and results. Raises LoadFailed if an agent misses an event or gets one twice."""
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(disposable_cluster(kind, {}, size=3 if fleet.failover or fleet.gateway else 1))
        tls, proxy_flags = cluster.tls, {"workers": str(fleet.workers)} if fleet.workers > 1 else {}
        if fleet.keyspace:
            cluster.enable_auth({})
            deployment = Deployment([cluster])
            deployment.run(0, "create", USER)
            deployment.write_file([tenant(USER)])
            tls = deployment.tls(USER)
            proxy_flags["namespaces-file"] = str(deployment.file)
        flags: dict[str, object] = {"cacert": tls.ca, "cert": tls.certificate, "key": tls.key}
        flags |= {"keys": fleet.keys, "ttl": fleet.ttl_s, "lean": fleet.agents > AGENTS_PER_PROCESS}
        if fleet.passwords:
            cluster.enable_auth({USER: "/"})
            flags |= {"user": USER, "password": PASSWORD}
        if fleet.certificates:
            flags |= _add_identities(cluster, fleet.agents)
        # Only a proxy maps a client to its keyspace, so the writer then gets one of its own.
        proxies = []
        for number in range(fleet.proxies + fleet.keyspace):
            credentials = cluster.proxy_credentials(f"proxy{number}") if fleet.certificates else {}
            proxies.append(stack.enter_context(cluster.proxy(proxy_flags | credentials)))
            stack.callback(proxies[-1].kill)
        targets, writer_targets = (
            proxies[: fleet.proxies] or cluster.members,
            proxies[fleet.proxies :] or cluster.members,
        )
        if fleet.gateway:
            targets = [stack.enter_context(running_gateway(kind, [target.address for target in targets]))]
        agents = stack.enter_context(running_agents(fleet.agents, _urls(targets), _urls(writer_targets), flags))
        yield from _Steps(fleet, cluster, proxies, targets if fleet.gateway else [], agents).run()


def _add_identities(cluster: SecureCluster, agents: int) -> dict[str, str]:
    """Enables authentication, with a certificate for the writer and for each agent. Returns the generators' flags."""
    directory = cluster.directory / "agents"
    directory.mkdir()
    for name in ("root", *(f"agent-{number}" for number in range(agents))):
        cluster.issue(directory / name, name)
    tls_flags = [f"--{name}={value}" for name, value in cluster.client_flags.items()]
    for line in AGENT_COMMANDS:
        command = [tool_path("kvorumctl"), f"--endpoints=https://{cluster.addresses[0]}", *tls_flags, *line.split()]
        subprocess.run(command, env=server_environment(), stdout=subprocess.DEVNULL, check=True)
    cluster.enable_auth({})
    return {"certificates": str(directory), "cert": f"{directory}/root.pem", "key": f"{directory}/root.key"}


def check_events(kind: Kind, measured: Measured) -> None:
    """Raises LoadFailed. Nothing is compacted, so no watch should be cancelled, but etcd's proxy does under load."""
    if measured["wrong_events"]:
        raise LoadFailed(f"{measured['wrong_events']:.0f} events were out of sequence")
    if measured["relists"] and kind is Kind.KVORUM:
        raise LoadFailed(f"{measured['relists']:.0f} watches were cancelled, and their agents skipped events")


def _urls(servers: Sequence[Server]) -> list[str]:
    return [f"https://{server.address}" for server in servers]


class _Steps:
    def __init__(
        self,
        fleet: Fleet,
        cluster: SecureCluster,
        proxies: Sequence[Server],
        gateways: Sequence[Server],
        agents: Agents,
    ) -> None:
        self._fleet = fleet
        self._cluster = cluster
        self._agents = agents
        self._servers = [*proxies, *cluster.members, *gateways]
        self._intermediaries = [*proxies, *gateways]
        self._restarted_address: str | None = None
        self._killed_cpu_s: dict[Server, float] = {}

    def run(self) -> Iterator[tuple[str, Measured]]:
        fleet, agents, interval_s = self._fleet, self._agents, self._fleet.write_interval_s
        join_s = fleet.agents / fleet.join_rate if fleet.join_rate else 0.0

        def join() -> None:
            agents.join(fleet.join_rate)
            agents.write(max(10, math.ceil(join_s / interval_s) + 1), interval_s)

        def storm() -> None:
            agents.probe()
            agents.disconnect()
            agents.write(4, min(interval_s, 0.5))

        def rejoin() -> None:
            self._servers[0].launch()
            agents.write(4, interval_s)

        agents.write(fleet.keys, 0)
        agents.report()
        empty_mib = self._pss_mib()
        joined = self._measure(join)
        if not fleet.failover:  # otherwise a member's memory is missing
            joined["KiB per agent"] = (joined["MiB"] - empty_mib) * 1024 / fleet.agents
        yield "join", joined
        if fleet.certificates and (admitted := agents.intrude()):
            raise LoadFailed(f"{admitted:.0f} changes to another agent's key or lease were not denied")
        yield "idle", self._measure(lambda: time.sleep(fleet.idle_s))
        yield "steady", self._measure(lambda: agents.write(fleet.steady_writes, interval_s))
        yield "burst", self._measure(lambda: agents.write(fleet.burst_writes, 0))
        if not fleet.join_rate:  # a fleet that must join gradually cannot reconnect all at once either
            yield "storm", self._measure(storm)
        self._servers[0].kill()
        self._restarted_address = self._servers[0].address
        yield "rejoin", self._measure(rejoin)
        time.sleep(fleet.ttl_s + EXPIRY_MARGIN_S)  # only now has a lease expired that was not renewed since
        yield "leases", {"lost_leases": fleet.agents - agents.count_registered()}

    def _measure(self, step: Callable[[], None]) -> Measured:
        """A server that starts during the step counts with its start."""
        leader = self._find_leader() if self._fleet.failover else None
        counted, before = self._member_counters(), self._cpu_s()
        failovers = self._count_failovers()
        began = time.perf_counter()
        with ThreadPoolExecutor(1) as pool:
            failover = pool.submit(self._kill_soon, leader) if leader is not None else None
            step()
            self._agents.await_writes()
        if failover is not None:
            failover.result()
        elapsed_s = time.perf_counter() - began
        used = {server: cpu_s - before.get(server, 0.0) for server, cpu_s in self._cpu_s().items()}
        measured = {"time": elapsed_s, "CPU": sum(used.values()), "MiB": self._pss_mib()}
        measured["member CPU"] = sum(used[member] for member in self._cluster.members)
        measured |= self._agents.report() | {"failovers": self._count_failovers() - failovers}
        check_events(self._cluster.kind, measured)
        if leader is not None:
            self._killed_cpu_s.clear()
            leader.start()
        else:
            measured |= {name: value - counted.get(name, 0.0) for name, value in self._member_counters().items()}
        return measured

    def _count_failovers(self) -> int:
        """A gateway may leave the server that the last step restarts."""
        return sum(
            record.get("address", "") != self._restarted_address
            for server in self._intermediaries
            for text in FAILOVER_MESSAGES
            for record in server.log_records(text)
        )

    def _find_leader(self) -> Server:
        with Client(self._cluster.addresses, tls=self._cluster.tls, timeout=30) as client:
            by_id = {client.status(member.address).member_id: member for member in self._cluster.members}
            wait_until(lambda: client.status().leader in by_id, "a leader", 30)
            return by_id[client.status().leader]

    def _kill_soon(self, member: Server) -> None:
        time.sleep(FAILOVER_DELAY_S)
        self._killed_cpu_s[member] = processes.cpu_s(member.pid)
        member.kill()

    def _cpu_s(self) -> dict[Server, float]:
        return {server: processes.cpu_s(server.pid) for server in self._servers if server.running} | self._killed_cpu_s

    def _pss_mib(self) -> float:
        return sum(processes.pss_bytes(server.pid) for server in self._servers if server.running) / 2**20

    def _member_counters(self) -> Measured:
        context = http_context(self._cluster.tls)
        samples = [sample for member in self._cluster.running for sample in read_metrics(member.address, context, 30)]
        return {name: sum_series(samples, series) for name, series in MEMBER_COUNTERS.items()}
