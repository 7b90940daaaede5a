"""Compares the v2 API of kvorum and etcd 3.5.1: request rates, waiting watchers, and a large delete. Needs Go."""

import contextlib
import json
import ssl
import statistics
import subprocess
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from urllib.request import Request, urlopen

from kvorum import Client
from loadtest import options
from loadtest.generators.go_load import build
from loadtest.harness.cluster import Cluster, running_cluster
from loadtest.harness.launcher import Kind
from loadtest.harness.secure_cluster import SecureCluster, disposable_cluster

FLAGS = {"enable-v2": "true"}
LOADS = {
    "set, 64 in flight": {"shape": "set", "count": 15_000},
    "get, 64 in flight": {"shape": "get", "count": 30_000},
    "1,000 waiting watchers": {"shape": "watch", "clients": 1000, "count": 20},
}
DELETE_WINDOW_S = 5.0
"""Longer than kvorum takes to delete the rows of 100,000 nodes in the background."""


class Subject:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self._flags: dict[str, str] = {}
        self._context = None
        self.tls = cluster.tls if isinstance(cluster, SecureCluster) else None
        if isinstance(cluster, SecureCluster):
            flags = self._flags = dict(cluster.client_flags)
            self._context = ssl.create_default_context(cafile=flags["cacert"])
            self._context.load_cert_chain(flags["cert"], flags["key"])
        self._urls = [f"{'https' if self.tls else 'http'}://{address}" for address in cluster.addresses]

    def rate(self, **flags: object) -> float:
        """Operations per second."""
        flags |= self._flags | {"endpoints": ",".join(self._urls)}
        return float(subprocess.check_output([build("v2load"), *(f"-{name}={value}" for name, value in flags.items())]))

    def call(self, method: str, path: str, body: object = None) -> None:
        """Raises HTTPError."""
        data = None if body is None else json.dumps(body).encode()
        with urlopen(Request(self._urls[0] + path, data, method=method), context=self._context, timeout=60) as response:
            response.read()

    def put_latencies_ms(self, seconds: float) -> list[float]:
        latencies, deadline = [], time.monotonic() + seconds
        with Client(self.cluster.addresses[:1], tls=self.tls, timeout=60) as client:
            client.put("k", "v")
            while (started := time.monotonic()) < deadline:
                client.put("k", "v")
                latencies.append((time.monotonic() - started) * 1000)
        return latencies


@contextlib.contextmanager
def running_subjects(*, is_secure: bool) -> Iterator[list[Subject]]:
    with contextlib.ExitStack() as stack:
        clusters = (disposable_cluster(kind, FLAGS) if is_secure else running_cluster(kind, 1, FLAGS) for kind in Kind)
        yield [Subject(stack.enter_context(cluster)) for cluster in clusters]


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
    parser = options.new_parser(__doc__)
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


if __name__ == "__main__":
    options.run_program(main)
