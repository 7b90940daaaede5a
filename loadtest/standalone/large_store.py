"""Costs that must grow no faster than the store: lists, compaction, bytes written and database size.

One member with mTLS takes the production load at ten times its usual size. Needs Go.
"""

import statistics
import time
from collections.abc import Iterator

from loadtest import options
from loadtest.generators.go_load import MEMBER_FLAGS, GoLoad, LoadFailed, build
from loadtest.harness import processes
from loadtest.harness.footprint import disk_bytes, footprint
from loadtest.harness.launcher import Kind, Server
from loadtest.harness.secure_cluster import disposable_cluster
from loadtest.suite.report import format_number, save_json

KEY_BYTES = len("/registry/pods/ns-000/pod-00000000")
QUIET_BYTES_PER_S = 1 << 20
QUIET_TIMEOUT_S = 300


def written_when_quiet(member: Server) -> int:
    """Bytes written, once background flushes and compactions have finished."""
    written = processes.written_bytes(member.pid)
    for _ in range(QUIET_TIMEOUT_S):
        time.sleep(1)
        before, written = written, processes.written_bytes(member.pid)
        if written - before < QUIET_BYTES_PER_S:
            return written
    raise LoadFailed(f"the member is still writing {QUIET_TIMEOUT_S} s after the last request")


def measure(kind: Kind, keys: int, value_size: int) -> Iterator[tuple[str, float]]:
    """The figures of one round, as they become known."""
    data_bytes = keys * (KEY_BYTES + value_size)
    with disposable_cluster(kind, MEMBER_FLAGS, size=1) as cluster:
        (member,) = cluster.members
        load = GoLoad([member], cluster.tls, keys, value_size)
        yield "fill, s", load.measure("create", timeout="1h")[0].seconds
        yield "bytes written per byte", written_when_quiet(member) / data_bytes
        database = member.data_dir / "member" / ("db" if kind is Kind.KVORUM else "snap")
        yield "database size / data", disk_bytes(database) / data_bytes
        yield "memory, MiB", footprint([member]).memory
        at_rest_s = mean_list_s(load, "list")
        yield "list at rest, s", at_rest_s
        yield "compaction after the fill, s", load.measure("compact")[0].seconds
        load.measure("update", total=100)
        timing, cpu_s = load.measure("compact")
        yield "compaction after 100 writes, s", timing.seconds
        yield "compaction after 100 writes, CPU s", sum(cpu_s.values())
        busy_s = mean_list_s(load, "busy-list")  # last, because etcd may time out here
        yield "list during writes, s", busy_s
        yield "list during writes / at rest", busy_s / at_rest_s


def mean_list_s(load: GoLoad, shape: str) -> float:
    timing, _ = load.measure(shape)
    return (timing.p50_ms + timing.max_ms) / 2 / 1000  # there are two lists


def main() -> None:
    parser = options.new_parser("large-store", __doc__)
    options.add_sizes(parser, 500_000)
    options.add_count(parser, "--rounds", 1, "rounds, each on a new member")
    options.add_etcd(parser, "measure this etcd instead of kvorum")
    options.add_output(parser)
    args = parser.parse_args()
    kind, server = (Kind.ETCD, args.etcd) if args.etcd else (Kind.KVORUM, "kvorum")
    build()
    path = options.result_path(args.output, "large-store")
    rounds: dict[str, list[float]] = {}
    for index in range(args.rounds):
        print(f"{server}, {args.keys} objects of {args.value_size} bytes: round {index + 1} of {args.rounds}")
        for name, value in measure(kind, args.keys, args.value_size):
            rounds.setdefault(name, []).append(value)
            median = f"  median {format_number(statistics.median(rounds[name]))}" if index else ""
            print(f"  {name:36}{format_number(value):>8}{median}", flush=True)
            save_json({"server": server, "keys": args.keys, "value_size": args.value_size, "rounds": rounds}, path)
    print(f"written to {path}")
