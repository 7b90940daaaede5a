"""Compares the v2 API of kvorum and etcd 3.5.1: request rates, waiting watchers, and a large delete. Needs Go."""

import statistics
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor

from loadtest import options
from loadtest.suite.v2_bench import FLAGS as FLAGS  # earlier releases offered it here
from loadtest.suite.v2_bench import LOADS, Subject, running_subjects

DELETE_WINDOW_S = 5.0
"""Longer than kvorum takes to delete the rows of 100,000 nodes in the background."""


def compare(name: str, targets: list[Subject], rounds: int, load: Mapping[str, object]) -> None:
    rates = [[subject.rate(**load) for subject in targets] for _ in range(rounds)]
    kvorum_rate, etcd_rate = map(statistics.median, zip(*rates, strict=True))
    print(f"  {name}: kvorum {kvorum_rate:,.0f}/s, etcd {etcd_rate:,.0f}/s, {kvorum_rate / etcd_rate:.2f}x", flush=True)


def measure_delete(subject: Subject, nodes: int) -> None:
    subject.rate(shape="set", keys=nodes, count=nodes)
    before = subject.put_latencies_ms(DELETE_WINDOW_S)
    with ThreadPoolExecutor(1) as pool:
        during = pool.submit(subject.put_latencies_ms, DELETE_WINDOW_S)
        time.sleep(0.5)
        started = time.monotonic()
        subject.call("DELETE", "/v2/keys/bench?recursive=true")
        elapsed_ms = (time.monotonic() - started) * 1000
    print(
        f"  {subject.cluster.kind.value}, delete of {nodes:,} nodes: {elapsed_ms:.0f} ms; "
        f"slowest v3 put {max(during.result()):.0f} ms, and {max(before):.0f} ms before",
        flush=True,
    )


def main() -> None:
    parser = options.new_parser("v2", __doc__)
    options.add_count(parser, "--rounds", 3, "rounds per load")
    options.add_count(parser, "--nodes", 100_000, "nodes in the deleted directory")
    options.add_count(parser, "--value-size", 256, "bytes per value")
    args = parser.parse_args()
    for is_secure in (False, True):
        print("three members with mTLS" if is_secure else "one member", flush=True)
        with running_subjects(is_secure=is_secure) as targets:
            for name, load in LOADS.items():
                compare(name, targets, args.rounds, {**load, "size": args.value_size})
            for subject in targets:
                measure_delete(subject, args.nodes)
                subject.rate(shape="set", count=1000)
                subject.call("PUT", "/v2/auth/users/root", {"user": "root", "password": "secret"})
                subject.call("PUT", "/v2/auth/enable")
            compare(
                "get with a password, 8 in flight",
                targets,
                1,
                {"shape": "get", "clients": 8, "count": 200, "user": "root:secret"},
            )
