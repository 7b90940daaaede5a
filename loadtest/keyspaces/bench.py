"""Measures the cost of keyspaces through a proxy, with mTLS and an operator login."""

import itertools
import os
import ssl
import statistics
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import uvloop

from kvorum.base.wire.tls import client_context
from kvorum.client import api
from kvorum.client.operator_api import CREATE, PROVISION
from kvorum.pb.operator_pb2 import CreateRequest, Settings
from kvorum.pb.rpc_pb2 import PutRequest, RequestOp, TxnRequest
from loadtest import options
from loadtest.harness.deployment import Deployment, running_deployment, tenant
from loadtest.harness.launcher import Server
from loadtest.harness.processes import cpu_s, pss_bytes
from loadtest.harness.replicas import root_client
from loadtest.keyspaces.load import measure_fan_out, measure_mixed

ROUNDS = 3
CALLS = 12_000
IDLE_S = 8.0


def create_keyspaces(
    deployment: Deployment, cluster_index: int, numbers: Iterable[int], *, identified: bool = False
) -> list[str]:
    """Creates keyspaces with hourly auto-compaction, and returns their names, which may be common names too."""
    settings = Settings(quota_bytes=4 << 30, retention_seconds=3600)
    requests = [CreateRequest(name=f"t{n}", nonce=n + 1, lineage=n + 1, settings=settings) for n in numbers]
    for request in requests if identified else ():
        request.settings.common_names.append(request.name)
    with root_client(deployment.clusters[cluster_index]) as client, ThreadPoolExecutor(8) as pool:
        create = partial(client.call, PROVISION if identified else CREATE)
        return [created.entry.name for created in pool.map(create, requests)]


def tls_context(deployment: Deployment, name: str) -> ssl.SSLContext:
    tls = deployment.tls(name)
    return client_context(ca=Path(str(tls.ca)), certificate=Path(str(tls.certificate)), key=Path(str(tls.key)))


def read_cpu_s(deployment: Deployment, proxy: Server, clusters: int = 1) -> list[float]:
    return [
        cpu_s(proxy.pid),
        sum(cpu_s(member.pid) for cluster in deployment.clusters[:clusters] for member in cluster.members),
    ]


def compare(unit: str, runs: Mapping[str, Callable[[], list[float]]]) -> None:
    """Alternates between the runs, and prints their medians and their ratios to the first."""
    rounds = [[run() for run in runs.values()] for _ in range(ROUNDS)]
    medians = [[statistics.median(samples) for samples in zip(*run, strict=True)] for run in zip(*rounds, strict=True)]
    for name, (proxy, members) in zip(runs, medians, strict=True):
        ratio = (proxy + members) / sum(medians[0])
        print(f"  {name}: proxy {proxy:.1f} us, members {members:.1f} us per {unit}; {ratio:.2f}x", flush=True)


def run_mixed(
    deployment: Deployment, proxy: Server, contexts: Sequence[ssl.SSLContext], clusters: int = 1
) -> list[float]:
    return uvloop.run(measure_mixed(proxy.address, contexts, CALLS, partial(read_cpu_s, deployment, proxy, clusters)))


def bench_active(members: int) -> None:
    """100 connections to one keyspace, or to one each."""
    with running_deployment(1, members) as deployment:
        names = create_keyspaces(deployment, 0, range(100))
        deployment.write_file([tenant(name) for name in names])
        contexts = [tls_context(deployment, name) for name in names]
        with deployment.proxy() as proxy:
            loads = {"1 keyspace": contexts[:1] * 100, "100 keyspaces": contexts}
            compare("request", {name: partial(run_mixed, deployment, proxy, load) for name, load in loads.items()})


def bench_idle(members: int) -> None:
    """Memory and CPU of the busiest member, with empty keyspaces."""
    with running_deployment(1, members) as deployment:
        pids = [member.pid for member in deployment.clusters[0].members]
        for start, count in itertools.pairwise((0, 0, 1000, 10_000)):
            create_keyspaces(deployment, 0, range(start, count))
            time.sleep(2)
            before = {pid: cpu_s(pid) for pid in pids}
            time.sleep(IDLE_S)
            cpu = max(cpu_s(pid) - before[pid] for pid in pids) / IDLE_S
            print(f"  {count}: {max(map(pss_bytes, pids)) >> 20} MiB, {cpu:.1%} of a core", flush=True)


def bench_watches(members: int) -> None:
    """1,000 watches on 100 connections. Neither tenant has users."""
    with running_deployment(1, members) as deployment:
        (name,) = create_keyspaces(deployment, 0, range(1))
        with root_client(deployment.clusters[0]) as client:
            client.disable_auth()
        deployment.write_file([tenant(name), {"name": "prefix", "namespace": "prefix/", "common_names": ["prefix"]}])
        with deployment.proxy() as proxy:

            def run(name: str) -> list[float]:
                return uvloop.run(
                    measure_fan_out(
                        proxy.address,
                        [tls_context(deployment, name)] * 100,
                        150,
                        partial(read_cpu_s, deployment, proxy),
                    )
                )

            compare("event", {"prefix": partial(run, "prefix"), "keyspace": partial(run, name)})


def clusters(_members: int) -> None:
    """32 connections per cluster. Clusters have one member each, to fit on one machine."""
    with running_deployment(8) as deployment:
        names = [
            name for cluster_index in range(8) for name in create_keyspaces(deployment, cluster_index, [cluster_index])
        ]
        deployment.write_file([tenant(name) for name in names])
        contexts = [tls_context(deployment, name) for name in names]
        with deployment.proxy() as proxy:
            compare(
                "request", {str(n): partial(run_mixed, deployment, proxy, contexts[:n] * 32, n) for n in (1, 2, 4, 8)}
            )


def bench_move(megabytes: int, members: int, sync_delay_s: float = 0.0) -> None:
    """The slowest put of one client while a keyspace of incompressible 10 kB values moves."""
    with running_deployment(2, members, sync_delay_s=sync_delay_s) as deployment:
        (name,) = create_keyspaces(deployment, 0, range(1))
        deployment.write_file([tenant(name)])
        with deployment.proxy() as proxy, deployment.client(proxy, name) as client, ThreadPoolExecutor(1) as pool:
            for batch in range(megabytes):
                puts = [PutRequest(key=b"%d/%d" % (batch, n), value=os.urandom(10_000)) for n in range(100)]
                client.call(api.TXN, TxnRequest(success=[RequestOp(request_put=put) for put in puts]))
            stop = threading.Event()

            def write() -> float:
                slowest_s = 0.0
                while not stop.wait(0.005):
                    started = time.monotonic()
                    client.put("k", "v")
                    slowest_s = max(slowest_s, time.monotonic() - started)
                return slowest_s

            started, writing = time.monotonic(), pool.submit(write)
            try:
                print(" ", deployment.run(0, "move", name, to=1), end="")
            finally:
                stop.set()
            print(f"  {time.monotonic() - started:.1f} s; slowest put {writing.result() * 1000:.0f} ms", flush=True)


CASES: dict[str, Callable[[int], None]] = {
    "active": bench_active,
    "idle": bench_idle,
    "fan-out": bench_watches,
    "clusters": clusters,
    "move-10MB": partial(bench_move, 10),
    "move-slow-disk": partial(bench_move, 100, sync_delay_s=0.01),
    "move-1GB": partial(bench_move, 1000),
}


def main() -> None:
    parser = options.new_parser("keyspaces", __doc__)
    parser.add_argument("--case", action="append", choices=CASES, help="may be repeated (default: all)")
    options.add_count(parser, "--members", 3, "members per cluster", highest=5)
    args = parser.parse_args()
    for name in args.case or CASES:
        print(name, flush=True)
        CASES[name](args.members)
