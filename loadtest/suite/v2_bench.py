"""Benchmarks the v2 API on three members with mTLS. etcd 3.6 removed that API, so the comparison is with 3.5.1."""

import contextlib
import json
import ssl
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from urllib.request import Request, urlopen

from kvorum import Client
from loadtest.generators.go_load import LoadFailed, build
from loadtest.harness.cluster import Cluster, running_cluster
from loadtest.harness.launcher import Kind, packaged_etcd
from loadtest.harness.secure_cluster import SecureCluster, disposable_cluster
from loadtest.suite.loads import Measured, Sizes

FLAGS = {"enable-v2": "true"}
KEYS = 1000
LOADS: dict[str, dict[str, str | int]] = {
    "set, 64 in flight": {"shape": "set", "count": 15_000},
    "get, 64 in flight": {"shape": "get", "count": 30_000},
    "1,000 waiting watchers": {"shape": "watch", "clients": 1000, "count": 20},
}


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
        """Operations per second. Raises LoadFailed."""
        flags |= self._flags | {"endpoints": ",".join(self._urls)}
        arguments = [f"-{name}={value}" for name, value in flags.items()]
        try:
            return float(subprocess.check_output([build("v2load"), *arguments]))
        except subprocess.CalledProcessError as error:
            raise LoadFailed(f"the v2 {flags['shape']} load failed on {self.cluster.kind.value}") from error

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
    with packaged_etcd(), contextlib.ExitStack() as stack:
        clusters = (disposable_cluster(kind, FLAGS) if is_secure else running_cluster(kind, 1, FLAGS) for kind in Kind)
        yield [Subject(stack.enter_context(cluster)) for cluster in clusters]


class V2Bench:
    """The cases `v2-N`, for values of N bytes."""

    def __init__(self, sizes: Sizes, subjects: Mapping[Kind, Subject]) -> None:
        self._share = sizes.share
        self._subjects = subjects

    def prepare(self, cases: Sequence[str]) -> None:
        """Nothing to do: each round sets the keys before it reads them."""

    def measure(self, case: str, kind: Kind) -> Measured:
        """One round, in microseconds per request or delivered event."""
        measured = {}
        keys = int(KEYS * self._share)  # scaled like the sets, which must write every key that the gets read
        for load in LOADS.values():
            count = max(2, int(int(load["count"]) * self._share))
            rate = self._subjects[kind].rate(**{**load, "count": count, "keys": keys, "size": case.removeprefix("v2-")})
            measured[f"{load['shape']}, etcd 3.5.1"] = 1e6 / rate
        return measured


@contextlib.contextmanager
def v2_bench(sizes: Sizes) -> Iterator[V2Bench]:
    with running_subjects(is_secure=True) as subjects:
        yield V2Bench(sizes, {subject.cluster.kind: subject for subject in subjects})
