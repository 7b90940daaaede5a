"""Measures each process's CPU per operation, and calculates the throughput if every process had a core of its own.

Three members with mTLS serve the Go client on all endpoints. For each role, the table has the busiest such process of
the cluster, in microseconds per operation. The busiest of all sets the ceiling. Only main threads count: the others do
not hold the GIL for long. Needs Go.
"""

import statistics
from collections import Counter
from collections.abc import Sequence

from loadtest import options
from loadtest.generators.go_load import MEMBER_FLAGS, GoLoad
from loadtest.harness import processes
from loadtest.harness.launcher import Kind, Server
from loadtest.harness.secure_cluster import disposable_cluster
from loadtest.suite.report import format_number

ROLES = ("front", "raft", "apply", "watch")
CALLS = 20_000
WATCHERS = 1000
WRITES = 100


def cpu_ns_by_process(members: Sequence[Server]) -> Counter[tuple[str, int]]:
    """By role and pid."""
    pids = [pid for member in members for pid in processes.tree(member.pid)[1:]]
    return Counter({(processes.role_of(pid), pid): processes.main_thread_cpu_ns(pid) for pid in pids})


def busiest_us(used_ns: Counter[tuple[str, int]], operations: int) -> list[float]:
    """The CPU per operation of the busiest process in each of `ROLES`."""
    return [max(ns for (role, _), ns in used_ns.items() if role == wanted) / operations / 1e3 for wanted in ROLES]


def measure(load: GoLoad, shape: str, operations: int, **flags: object) -> list[float]:
    with load.prepared(shape, **flags) as run:
        before = cpu_ns_by_process(load.servers)
        run()
        used = cpu_ns_by_process(load.servers)
    used.subtract(before)
    return busiest_us(used, operations)


def main() -> None:
    parser = options.new_parser("ceilings", __doc__)
    options.add_sizes(parser, 20_000)
    options.add_count(parser, "--rounds", 3, "rounds of each load, whose median is printed")
    options.add_count(parser, "--front-workers", 1, "fronts per member; only the fan-out has many connections")
    args = parser.parse_args()
    loads: Sequence[tuple[str, str, int, dict[str, int]]] = (
        ("put", "put", CALLS, {"total": CALLS, "rate": 0}),
        ("linearizable get", "get", CALLS, {"total": CALLS}),
        ("listed object", "list", 2 * args.keys, {}),
        ("delivered event", "fan-out", WATCHERS * WRITES, {"clients": WATCHERS, "total": WRITES}),
    )
    flags = MEMBER_FLAGS | {"front-workers": str(args.front_workers)}
    with disposable_cluster(Kind.KVORUM, flags) as cluster:
        load = GoLoad(cluster.members, cluster.tls, args.keys, args.value_size)
        load.measure("fill")
        print(f"{'':18}" + "".join(f"{name:>10}" for name in (*ROLES, "ceiling/s")))
        for name, shape, operations, load_flags in loads:
            rounds = [measure(load, shape, operations, **load_flags) for _ in range(args.rounds)]
            medians = [statistics.median(values) for values in zip(*rounds, strict=True)]
            cells = "".join(f"{format_number(value):>10}" for value in (*medians, 1e6 / max(medians)))
            print(f"{name:18}{cells}", flush=True)
