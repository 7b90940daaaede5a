"""Runs one load of `make overload` against a member or a proxy of a new cluster, and checks the outcome."""

import contextlib
import json
import os
import re
import ssl
import subprocess
import sys
import threading
import time
import urllib.request
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple
from unittest import mock

from kvorum import Client
from loadtest.generators import go_load, python_calls
from loadtest.harness import processes, source_trees
from loadtest.harness.deployment import Deployment
from loadtest.harness.launcher import Kind, Server
from loadtest.harness.long_link import long_link
from loadtest.harness.secure_cluster import PASSWORD, SecureCluster, disposable_cluster
from loadtest.keyspaces.bench import create_keyspaces
from loadtest.overload.loads import Flags, Load, Part

SAMPLE_S: Final = 0.2
KILL_MIB: Final = 6144
"""A server above this is killed, to protect the machine."""

TIMEOUT_S: Final = 900
QUIET_TIMEOUT_S: Final = 7
DELAYED_QUIET_TIMEOUT_S: Final = 300

ARRIVAL_FLAGS: Final = {"timeout": "1s"}
MAX_RECOVERY_S: Final = 5
CROWD_S: Final = 60
ELECTION: Final = "there was an election"
ELECTION_STALL_S: Final = 2
"""A leader that stalls for longer is replaced."""
LOST_WRITE: Final = "due to previous leader"
"""From the error of a write that was lost with its leader. The generators cut off its end."""
RAFT_TROUBLE: Final = {
    "etcd_server_leader_changes_seen_total": ELECTION,
    "etcd_network_peer_sent_failures_total": "a member has dropped messages to a peer",
}


class Settings(NamedTuple):
    kind: Kind
    through_proxy: bool
    member_mib: int | None = None
    proxy_mib: int | None = None
    """The values of --memory-limit; None for a server without that flag."""
    sync_delay_s: float = 0.0
    tree: Path | None = None
    """The servers' source, if it is not this checkout."""
    tenant: str | None = None
    """For arrivals through the proxy: whether the client is a "keyspace" or a "prefix" tenant."""
    has_front_core: bool = False
    """For arrivals at a member: its front runs on the generator's CPUs, and so starts more than the rest can finish."""

    @property
    def limits(self) -> dict[str, int | None]:
        return {"member": self.member_mib, "proxy": self.proxy_mib}


@dataclass
class Result:
    numbers: Counter[str] = field(default_factory=Counter)
    errors: Counter[str] = field(default_factory=Counter)
    quiet: dict[str, float] = field(default_factory=dict)
    seconds: list[float] = field(default_factory=list)
    """The time that each part took."""
    stall_s: float = 0.0
    """The time for which the load suspended a member."""
    parts_with_lost_writes: set[int] = field(default_factory=set)
    """The indexes of the parts whose writes timed out because the load's stall had caused an election."""
    expected_errors: Counter[str] = field(default_factory=Counter)
    """The errors of those writes, which are also in `errors`."""
    delay_s: float = 0.0
    """The quiet client's longest wait, if the load is expected to delay it."""
    peaks: dict[str, dict[str, int]] = field(default_factory=dict)
    """The MiB of each process and of the socket queues, at the peak of the largest member and of the proxy."""
    violations: list[str] = field(default_factory=list)

    def peak_mib(self, tier: str) -> int:
        return sum(self.peaks.get(tier, {}).values())


class _Generator:
    def __init__(self, stack: contextlib.ExitStack, flags: Flags) -> None:
        is_python = flags["load"] == "python"
        command = [sys.executable, "-m", python_calls.__name__] if is_python else [str(go_load.build("overload"))]
        command += [f"-{name}={value}" for name, value in flags.items()]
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
    result = Result(stall_s=load.stall_s)
    with contextlib.ExitStack() as stack:
        cluster, target = _start_servers(stack, load, settings)
        members = cluster.members
        address = stack.enter_context(long_link(target.address, load.round_trip_s)) if load.round_trip_s else ""
        generators = [_prepare(stack, cluster, target, load, number, address) for number in range(len(load.parts))]
        timeout_s = DELAYED_QUIET_TIMEOUT_S if load.delays_quiet_client else QUIET_TIMEOUT_S
        quiet_flags = {**_access(cluster, target, load, load.tenants), "load": "quiet", "timeout": f"{timeout_s}s"}
        quiet = _Generator(stack, quiet_flags) if load.has_quorum else None
        before = _raft_trouble(cluster)
        for member in () if load.has_quorum else members[1:]:
            member.kill()
        with _sampling(result, cluster.running, [target] if settings.through_proxy else [], settings):
            for generator in filter(None, [quiet, *generators]):
                generator.start()
            if load.stall_s:
                time.sleep(load.stall_at_s)
                members[load.leader or 0].suspend()
                time.sleep(load.stall_s)
                members[load.leader or 0].resume()
            for index, (generator, part) in enumerate(zip(generators, load.parts, strict=True)):
                numbers, errors = generator.finish()
                result.seconds.append(numbers.pop("seconds"))
                result.numbers.update(numbers)
                result.errors.update(errors)
                if stall_explains_lost_writes(load, part, errors):
                    result.parts_with_lost_writes.add(index)
                    result.expected_errors.update({text: count for text, count in errors.items() if LOST_WRITE in text})
                if part.must_complete and numbers.get("completed") != part.clients:
                    result.violations += [f"a reading client has failed: {text}" for text in errors]
            if quiet is not None:
                result.quiet, errors = quiet.finish()
                result.violations += [f"the quiet client has failed: {text}" for text in errors]
                if load.delays_quiet_client:
                    result.delay_s = result.quiet["max_ms"] / 1000
        # A proxy that has failed just now is not ready again yet.
        result.violations += [f"the proxy failed: {line['error']}" for line in target.log_records('"the proxy failed"')]
        if not all(
            server.running and server.ready_count() == 1 for server in (target, *members[: 1 + 2 * load.has_quorum])
        ):
            result.violations.append("a server has restarted or was killed")
        elif load.has_quorum and not load.stall_s:
            trouble = _raft_trouble(cluster) - before
            result.errors.update(trouble)
            result.violations += trouble.keys() & {ELECTION}
    return result


def stall_explains_lost_writes(load: Load, part: Part, errors: Mapping[str, int]) -> bool:
    """One election loses at most the writes that are in flight."""
    lost = sum(count for text, count in errors.items() if LOST_WRITE in text)
    return load.stall_s > ELECTION_STALL_S and 0 < lost <= part.clients * int(str(part.flags.get("in-flight", 1)))


def run_arrivals(part: Part, settings: Settings, seconds: float, rounds: int = 1) -> Result:
    """The generator gets half of the CPUs, so that its extra work does not slow the servers."""
    result, cpus = Result(), sorted(os.sched_getaffinity(0))
    with contextlib.ExitStack() as stack:
        stack.callback(os.sched_setaffinity, 0, cpus)
        go_load.build("overload")
        os.sched_setaffinity(0, cpus[: max(1, len(cpus) // 2)])
        flags = {**part.flags, **ARRIVAL_FLAGS, "duration": f"{seconds}s", "rounds": rounds}
        load = Load("", (part._replace(flags=flags),), tenants=int(bool(settings.tenant)))
        load = load._replace(has_prefix_tenants=settings.tenant == "prefix")
        cluster, target = _start_servers(stack, load, settings)
        os.sched_setaffinity(0, cpus[len(cpus) // 2 :])
        if settings.has_front_core:
            fronts = [pid for pid in processes.tree(target.pid) if processes.role_of(pid).startswith("front")]
            _pin(fronts, cpus[len(cpus) // 2 :])
        generator = _prepare(stack, cluster, target, load, 0)
        with _sampling(result, cluster.running, [target] if settings.through_proxy else [], settings):
            generator.start()
            numbers, errors = generator.finish()
    result.numbers.update(numbers)
    result.errors.update(errors)
    if numbers["recovery_s"] > MAX_RECOVERY_S:
        result.violations.append(
            f"calls still failed {MAX_RECOVERY_S} s after the overload: that round offered "
            f"{numbers['recovery_offered_per_s']:,.0f}/s, of which {numbers['recovery_completed_per_s']:,.0f}/s "
            f"completed, and the lowest peak of all rounds was {numbers['min_peak_per_s']:,.0f}/s"
        )
    return result


def run_crowd(part: Part, settings: Settings) -> Result:
    """The proxy shares one CPU with a busy loop. The members and the generator have the others."""
    result = Result()
    cpus = sorted(os.sched_getaffinity(0))
    load = Load("", (part._replace(flags={**part.flags, **ARRIVAL_FLAGS, "duration": f"{CROWD_S}s"}),))
    with contextlib.ExitStack() as stack:
        stack.callback(os.sched_setaffinity, 0, cpus)
        os.sched_setaffinity(0, cpus[1:] or cpus)
        cluster, proxy = _start_servers(stack, load, settings)
        _pin(processes.tree(proxy.pid), cpus[:1])
        generator = _prepare(stack, cluster, proxy, load, 0)
        busy_loop = stack.enter_context(subprocess.Popen([sys.executable, "-c", "while True: pass"]))
        stack.callback(busy_loop.kill)
        _pin([busy_loop.pid], cpus[:1])
        with _sampling(result, cluster.running, [proxy], settings):
            generator.start()
            numbers, errors = generator.finish()
    result.seconds.append(numbers.pop("seconds"))
    result.numbers.update(numbers)
    result.errors.update(errors)
    if errors:
        result.violations.append(f"the crowd was not done after {CROWD_S} s")
    return result


def _pin(pids: Sequence[int], cpus: Sequence[int]) -> None:
    """Moves the main threads of these processes."""
    for pid in pids:
        os.sched_setaffinity(pid, cpus)


def _start_servers(stack: contextlib.ExitStack, load: Load, settings: Settings) -> tuple[SecureCluster, Server]:
    """Returns the cluster, and the server that gets the load."""
    limits = {tier: {} if mib is None else {"memory-limit": f"{mib}MiB"} for tier, mib in settings.limits.items()}
    flags = {**go_load.MEMBER_FLAGS, "bcrypt-cost": "4", **load.flags, **limits["member"]}
    delay_s = settings.sync_delay_s + load.sync_delay_s
    # Only the servers inherit the tree, so that all trees get the same clients.
    with mock.patch.dict(os.environ, source_trees.environment(settings.tree)):
        cluster = stack.enter_context(disposable_cluster(settings.kind, flags, size=load.size, sync_delay_s=delay_s))
        if load.leader is not None:
            with Client(cluster.addresses, tls=cluster.tls, timeout=30) as client:
                client.move_leader(client.status(cluster.addresses[load.leader]).member_id)
        if (load.tenants and not load.has_prefix_tenants) or load.has_passwords:
            cluster.enable_auth({})
        if not settings.through_proxy:
            return cluster, cluster.members[0]
        # The errors of a stall depend on the member that the proxy uses, which it would choose at random.
        flags = limits["proxy"] | ({} if load.has_quorum and not load.stall_s else {"endpoints": cluster.addresses[0]})
        if load.has_prefix_tenants:
            flags |= {"namespaces-file": str(_create_prefix_tenants(cluster, load.tenants + 1))}
        elif load.tenants:
            deployment = Deployment([cluster])
            deployment.issue_certificates(create_keyspaces(deployment, 0, range(load.tenants + 1), identified=True))
            deployment.write_file([])
            flags |= {"namespaces-file": str(deployment.file), "serve-keyspaces": "true"}
        proxy = stack.enter_context(cluster.proxy(flags))
    stack.callback(lambda: proxy.kill() if proxy.running else None)
    return cluster, proxy


def _create_prefix_tenants(cluster: SecureCluster, count: int) -> Path:
    """Issues their certificates, and returns the proxy's namespaces file."""
    names = [f"t{number}" for number in range(count)]
    deployment = Deployment([cluster])
    deployment.issue_certificates(names)
    tenants = [{"name": name, "namespace": f"/{name}/", "common_names": [name]} for name in names]
    deployment.file.write_text(json.dumps({"tenants": tenants}))
    return deployment.file


def _access(cluster: SecureCluster, server: Server, load: Load, tenant: object) -> Flags:
    """The flags with which a generator connects."""
    flags = {"endpoint": server.address, **cluster.client_flags}
    if load.tenants:
        flags |= {"cert": f"{cluster.directory}/t{tenant}.pem", "key": f"{cluster.directory}/t{tenant}.key"}
    return flags | ({"user": f"root:{PASSWORD}"} if load.has_passwords else {})


def _prepare(
    stack: contextlib.ExitStack, cluster: SecureCluster, target: Server, load: Load, number: int, relay: str = ""
) -> _Generator:
    part, tenant = load.parts[number], number if len(load.parts) > 1 else "%d"
    if part.load == "arrivals":  # all of its connections belong to one tenant
        tenant = 0
    data = {"prefix": f"/load{number}/", "keys": part.keys, "size": part.value_bytes}
    if part.keys:
        access = _access(cluster, target if load.tenants else cluster.members[0], load, tenant)
        fill = _Generator(stack, {**access, "load": "fill", **data})
        fill.start()
        fill.finish()
    access = {**_access(cluster, target, load, tenant), "endpoint": relay or target.address}
    return _Generator(stack, {**access, "load": part.load, "clients": part.clients, **data, **part.flags})


def _raft_trouble(cluster: SecureCluster) -> Counter[str]:
    """The members' counts of events that a healthy cluster does not have."""
    context = ssl.create_default_context(cafile=cluster.client_flags["cacert"])
    context.load_cert_chain(cluster.client_flags["cert"], cluster.client_flags["key"])
    counts = Counter[str]()
    for address in cluster.addresses:
        with urllib.request.urlopen(f"https://{address}/metrics", timeout=30, context=context) as response:
            metrics = response.read().decode()
        for name, text in RAFT_TROUBLE.items():
            counts[text] += sum(int(float(value)) for value in re.findall(rf"^{name}\S* (\S+)", metrics, re.M))
    return counts


@contextlib.contextmanager
def _sampling(
    result: Result, members: Sequence[Server], proxies: Sequence[Server], settings: Settings
) -> Iterator[None]:
    tiers = {"member": members, "proxy": proxies}
    trees = {server: processes.tree(server.pid) for server in (*members, *proxies)}
    roles = {pid: processes.role_of(pid) or "main" for pids in trees.values() for pid in pids}
    done = threading.Event()

    def sample() -> None:
        is_last = False
        while not is_last:
            is_last = done.wait(SAMPLE_S)
            for tier, server in ((tier, server) for tier, servers in tiers.items() for server in servers):
                sizes = {roles[pid]: processes.own_pss_bytes(pid) >> 20 for pid in trees[server]}
                sizes["sockets"] = processes.socket_queue_bytes(trees[server]) >> 20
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
    for tier, limit_mib in settings.limits.items():
        if limit_mib and limit_mib < result.peak_mib(tier):
            result.violations.append(f"the {tier} has exceeded its limit: {result.peaks[tier]}")
