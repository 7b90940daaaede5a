"""Runs one load of `make overload` against a member or a proxy of a new cluster, and checks the outcome."""

import contextlib
import json
import os
import subprocess
import threading
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from kvorum import TLS, Client
from loadtest.generators import go_load
from loadtest.harness import processes
from loadtest.harness.deployment import Deployment
from loadtest.harness.launcher import Kind, Server
from loadtest.harness.secure_cluster import SecureCluster, disposable_cluster
from loadtest.keyspaces.bench import create_keyspaces
from loadtest.overload.loads import Flags, Load, Part

SAMPLE_S: Final = 0.2
KILL_MIB: Final = 6144
"""A server above this is killed, to protect the machine."""

TIMEOUT_S: Final = 900

ARRIVAL_FLAGS: Final = {"timeout": "1s"}


class Settings(NamedTuple):
    kind: Kind
    through_proxy: bool
    member_mib: int = 0
    proxy_mib: int = 0
    """kvorum's memory limits; 0: none."""
    sync_delay_s: float = 0.0


@dataclass
class Result:
    numbers: Counter[str] = field(default_factory=Counter)
    errors: Counter[str] = field(default_factory=Counter)
    quiet: dict[str, float] = field(default_factory=dict)
    peaks: dict[str, dict[str, int]] = field(default_factory=dict)
    """The MiB of each process, at the peak of the largest member and of the proxy."""
    violations: list[str] = field(default_factory=list)

    def peak_mib(self, tier: str) -> int:
        return sum(self.peaks.get(tier, {}).values())


class _Generator:
    def __init__(self, stack: contextlib.ExitStack, server: Server, tls: TLS, flags: Flags) -> None:
        flags = {"endpoint": server.address, "cacert": tls.ca, "cert": tls.certificate, "key": tls.key, **flags}
        command = [str(go_load.build("overload")), *(f"-{name}={value}" for name, value in flags.items())]
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
        stack.enter_context(self._process)
        stack.callback(self._process.kill)
        assert self._process.stdout is not None
        if not self._process.stdout.readline():
            raise go_load.LoadFailed(f"the load {flags['load']} could not start")

    def start(self) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(b"\n")

    def finish(self) -> tuple[dict[str, float], dict[str, int]]:
        """Its numbers, and its errors with their counts."""
        try:
            output = self._process.communicate(timeout=TIMEOUT_S)[0]
        except subprocess.TimeoutExpired:
            raise go_load.LoadFailed(f"a load has not finished within {TIMEOUT_S} s") from None
        if self._process.returncode:
            raise go_load.LoadFailed("a load has failed")
        result = json.loads(output)
        return result["numbers"], result["errors"]


def run_load(load: Load, settings: Settings) -> Result:
    result = Result()
    with contextlib.ExitStack() as stack:
        cluster, target, tls, quiet_tls = _start_servers(stack, load, settings)
        members = cluster.members
        quiet_flags = {"load": "quiet", "timeout": "7s"}
        quiet = _Generator(stack, target, quiet_tls, quiet_flags) if load.has_quorum else None
        generators = [_prepare(stack, cluster, target, tls, number, part) for number, part in enumerate(load.parts)]
        term = _term(cluster, load)
        for member in () if load.has_quorum else members[1:]:
            member.kill()
        with _sampling(result, cluster.running, [target] if settings.through_proxy else []):
            for generator in filter(None, [quiet, *generators]):
                generator.start()
            for generator, part in zip(generators, load.parts, strict=True):
                numbers, errors = generator.finish()
                result.numbers.update(numbers)
                result.errors.update(errors)
                if part.must_complete and numbers.get("completed") != part.clients:
                    result.violations.append(f"a reading client has failed: {errors}")
            if quiet is not None:
                result.quiet, errors = quiet.finish()
                result.violations += [f"the quiet client has failed: {errors}"] if errors else []
        if not all(
            server.running and server.ready_count() == 1 for server in (target, *members[: 1 + 2 * load.has_quorum])
        ):
            result.violations.append("a server has restarted or was killed")
        elif load.has_quorum and _term(cluster, load) != term:
            result.violations.append("there was an election")
    for tier, limit_mib in (("member", settings.member_mib), ("proxy", settings.proxy_mib)):
        if 0 < limit_mib < result.peak_mib(tier):
            result.violations.append(f"the {tier} has exceeded its limit: {result.peaks[tier]}")
    return result


def run_arrivals(part: Part, settings: Settings, seconds: float, rounds: int = 1) -> Result:
    """The generator gets half of the CPUs, so that its extra work does not slow the servers."""
    result, cpus = Result(), sorted(os.sched_getaffinity(0))
    with contextlib.ExitStack() as stack:
        stack.callback(os.sched_setaffinity, 0, cpus)
        go_load.build("overload")
        os.sched_setaffinity(0, cpus[: max(1, len(cpus) // 2)])
        cluster, target, tls, _ = _start_servers(stack, Load("", (part,)), settings)
        os.sched_setaffinity(0, cpus[len(cpus) // 2 :])
        part = part._replace(flags={**part.flags, **ARRIVAL_FLAGS, "duration": f"{seconds}s", "rounds": rounds})
        generator = _prepare(stack, cluster, target, tls, 0, part)
        with _sampling(result, cluster.running, [target] if settings.through_proxy else []):
            generator.start()
            numbers, errors = generator.finish()
    result.numbers.update(numbers)
    result.errors.update(errors)
    return result


def _start_servers(
    stack: contextlib.ExitStack, load: Load, settings: Settings
) -> tuple[SecureCluster, Server, TLS, TLS]:
    """Returns the cluster, the server that gets the load, and the certificates of the load and of the quiet client."""
    is_kvorum = settings.kind is Kind.KVORUM
    flags = go_load.MEMBER_FLAGS | ({"memory-limit": f"{settings.member_mib}MiB"} if is_kvorum else {})
    cluster = stack.enter_context(disposable_cluster(settings.kind, flags, sync_delay_s=settings.sync_delay_s))
    tls = quiet_tls = cluster.tls
    if not settings.through_proxy:
        return cluster, cluster.members[0], tls, quiet_tls
    flags = {"endpoints": cluster.addresses[0]} if not load.has_quorum else {}
    flags |= {"memory-limit": f"{settings.proxy_mib}MiB", "enable-console": "true"} if is_kvorum else {}
    if load.has_keyspaces:
        cluster.enable_auth({})
        deployment = Deployment([cluster])
        names = create_keyspaces(deployment, 0, range(load.parts[0].clients + 1), identified=True)
        deployment.issue_certificates(names)
        quiet_tls = deployment.tls(names[-1])
        deployment.write_file([])
        flags |= {"namespaces-file": str(deployment.file), "serve-keyspaces": "true"}
        tls = TLS(tls.ca, f"{cluster.directory}/t%d.pem", f"{cluster.directory}/t%d.key")
    proxy = stack.enter_context(cluster.proxy(flags))
    stack.callback(lambda: proxy.kill() if proxy.running else None)
    return cluster, proxy, tls, quiet_tls


def _prepare(
    stack: contextlib.ExitStack, cluster: SecureCluster, target: Server, tls: TLS, number: int, part: Part
) -> _Generator:
    data = {"prefix": f"/load{number}/", "keys": part.keys, "size": part.value_bytes}
    if part.keys:
        fill = _Generator(stack, cluster.members[0], cluster.tls, {"load": "fill", **data})
        fill.start()
        fill.finish()
    return _Generator(stack, target, tls, {"load": part.load, "clients": part.clients, **data, **part.flags})


def _term(cluster: SecureCluster, load: Load) -> int:
    with (
        cluster.client(cluster.addresses)
        if load.has_keyspaces
        else Client(cluster.addresses, tls=cluster.tls) as client
    ):
        return max(client.status(address, timeout=30).raft_term for address in cluster.addresses)


@contextlib.contextmanager
def _sampling(result: Result, members: Sequence[Server], proxies: Sequence[Server]) -> Iterator[None]:
    tiers = {"member": members, "proxy": proxies}
    trees = {server: processes.tree(server.pid) for server in (*members, *proxies)}
    roles = {pid: processes.role_of(pid) or "main" for pids in trees.values() for pid in pids}
    done = threading.Event()

    def sample() -> None:
        while not done.wait(SAMPLE_S):
            for tier, server in ((tier, server) for tier, servers in tiers.items() for server in servers):
                sizes = {roles[pid]: processes.own_pss_bytes(pid) >> 20 for pid in trees[server]}
                if sum(sizes.values()) > result.peak_mib(tier):
                    result.peaks[tier] = sizes
                if sum(sizes.values()) > KILL_MIB:
                    server.kill()

    thread = threading.Thread(target=sample)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()
