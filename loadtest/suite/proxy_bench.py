"""Benchmark cases for kvorum's and etcd's gRPC proxies, each in front of a member of the same implementation."""

import contextlib
import math
import sys
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from loadtest.harness import processes
from loadtest.harness.launcher import Kind, Server, running
from loadtest.harness.proxies import running_proxy
from loadtest.suite.loads import LOADS, MIB, Load, Measured, Sizes, measure_fan_out, run_builtin_load

CASE_LOADS: Mapping[str, Load] = {
    "proxy-put": LOADS["put"],
    "proxy-get": LOADS["get"],
    "proxy-cached-get": LOADS["serializable-get"],
    "proxy-put-serial": LOADS["put-serial"],
    "proxy-get-serial": LOADS["get-serial"],
}

FAN_OUTS: Mapping[str, tuple[int, int]] = {
    "proxy-fan-out-one-stream": (1, 1000),
    "proxy-fan-out-streams": (100, 10),
    "proxy-fan-out-connections": (1000, 1),
}
"""Connections, and watchers on each."""

WATCHERS: Final = {f"watchers-{number}": number for number in (10, 100, 1_000, 10_000, 100_000)}
"""The number of watchers per case, to show how the cost of an event scales."""

STREAMS: Final = 100
DELIVERIES: Final = 200_000


class ProxyBench:
    def __init__(self, sizes: Sizes, members: Mapping[Kind, Server], proxies: Mapping[Kind, Server]) -> None:
        self._sizes = sizes
        self._members = members
        self._proxies = proxies

    def prepare(self, cases: Sequence[str]) -> None:
        for proxy in self._proxies.values():
            run_builtin_load([proxy], LOADS["put"]._replace(requests=200))

    def measure(self, case: str, kind: Kind) -> Measured:
        """One round of one case through one proxy; only the proxy's CPU is counted."""
        proxy, sizes = self._proxies[kind], self._sizes
        if case == "proxy-idle":
            return {"memory (PSS)": processes.pss_bytes(proxy.pid) / MIB}
        if case in FAN_OUTS:
            connections, watchers = FAN_OUTS[case]
            return measure_fan_out(proxy, min(connections, sizes.connections_fan_out), watchers, sizes.puts_fan_out)
        if case in WATCHERS:
            connections, watchers, puts = split_watchers(WATCHERS[case], sizes.share)
            return {
                f"{component} CPU": _cpu_per_delivery(server, connections, watchers, puts)
                for component, server in (("member", self._members[kind]), ("proxy", proxy))
            }
        load = CASE_LOADS[case]
        return run_builtin_load([proxy], load._replace(requests=max(20, int(load.requests * sizes.share))))


def _cpu_per_delivery(server: Server, connections: int, watchers: int, puts: int) -> float:
    """NaN if etcd's proxy closes a stream, as it does when a response is not consumed within 50 ms (PX15)."""
    try:
        return measure_fan_out(server, connections, watchers, puts)["server CPU"]
    except SystemExit as error:
        if server.kind is Kind.KVORUM:
            raise
        print(f"no result, etcd closed a watch: {error}", file=sys.stderr)
        return math.nan


def split_watchers(watchers: int, share: float) -> tuple[int, int, int]:
    """Splits `watchers` into (connections, watchers on each, puts), with at most 100 streams and similar total work."""
    connections = max(1, min(STREAMS, watchers // 10))
    return connections, watchers // connections, max(2, min(200, int(DELIVERIES * share) // watchers))


@contextlib.contextmanager
def proxy_bench(sizes: Sizes) -> Iterator[ProxyBench]:
    with contextlib.ExitStack() as stack:
        members = {kind: stack.enter_context(running(kind)) for kind in Kind}
        proxies = {kind: stack.enter_context(running_proxy(kind, [members[kind].address])) for kind in Kind}
        yield ProxyBench(sizes, members, proxies)
