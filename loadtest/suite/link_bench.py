"""Benchmarks large transfers over a long link, where flow-control windows limit throughput. One member, with mTLS."""

import contextlib
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence

from kvorum import Client
from loadtest.generators.go_load import MEMBER_FLAGS, GoLoad
from loadtest.harness.launcher import Kind, Server, server_environment
from loadtest.harness.long_link import long_link
from loadtest.harness.secure_cluster import SecureCluster, disposable_cluster
from loadtest.suite.loads import Measured, Sizes
from loadtest.suite.tool_bench import ctl_path

KEYS = 1000
VALUE_BYTES = 20_000
PUT_BYTES = 1_000_000
PUTS = 5


class LinkBench:
    """The cases `link-Nms`, for a round trip of N milliseconds. Every load starts on a new connection."""

    def __init__(
        self, sizes: Sizes, stores: Mapping[Kind, SecureCluster], scratch: Mapping[Kind, SecureCluster]
    ) -> None:
        """`stores` are read. `scratch` takes the puts, so that the snapshots keep their size."""
        self._keys = max(10, int(KEYS * sizes.share))
        self._stores = stores
        self._scratch = scratch

    def prepare(self, cases: Sequence[str]) -> None:
        for cluster in self._stores.values():
            GoLoad(cluster.members, cluster.tls, self._keys, VALUE_BYTES).measure("fill")
            with Client(cluster.addresses, tls=cluster.tls, timeout=60) as client:
                client.defragment(cluster.addresses[0])  # etcd's snapshot includes free pages

    def measure(self, case: str, kind: Kind) -> Measured:
        """One round of one case, in milliseconds."""
        round_trip_s = int(case.removeprefix("link-").removesuffix("ms")) / 1000
        store, scratch = self._stores[kind], self._scratch[kind]
        with long_link(scratch.addresses[0], round_trip_s) as relay_address:
            puts = GoLoad(scratch.members, scratch.tls, 1, PUT_BYTES, 0, [relay_address])
            put_s = puts.measure("put", total=PUTS, clients=1, rate=0)[0].seconds / PUTS
        with (
            long_link(store.addresses[0], round_trip_s) as relay_address,
            store.proxy({"endpoints": relay_address}) as proxy,
        ):
            return {
                "put 1 MB": put_s * 1e3,
                "list 20 MB": self._list_ms(store, store.members, [relay_address]),
                "list 20 MB, far proxy": self._list_ms(store, [proxy], []),
                "snapshot save": (
                    _run_tool(store, relay_address, "snapshot", "save", "db")
                    - _run_tool(store, relay_address, "version")
                )
                * 1e3,
            }

    def _list_ms(self, cluster: SecureCluster, servers: Sequence[Server], relays: Sequence[str]) -> float:
        """The mean of two lists."""
        return GoLoad(servers, cluster.tls, self._keys, VALUE_BYTES, 0, relays).measure("list")[0].seconds / 2 * 1e3


def _run_tool(cluster: SecureCluster, address: str, *arguments: str) -> float:
    """The seconds that kvorumctl or etcdctl takes."""
    flags = [f"--{name}={value}" for name, value in cluster.client_flags.items()]
    command = [str(ctl_path(cluster.kind)), f"--endpoints=https://{address}", *flags, *arguments]
    started = time.perf_counter()
    subprocess.run(command, capture_output=True, env=server_environment(), cwd=cluster.directory, check=True)
    return time.perf_counter() - started


@contextlib.contextmanager
def link_bench(sizes: Sizes) -> Iterator[LinkBench]:
    with contextlib.ExitStack() as stack:
        stores, scratch = (
            {kind: stack.enter_context(disposable_cluster(kind, MEMBER_FLAGS, size=1)) for kind in Kind}
            for _ in range(2)
        )
        yield LinkBench(sizes, stores, scratch)
