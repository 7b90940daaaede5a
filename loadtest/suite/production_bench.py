"""The production cases: three members, mTLS, the Go client, and guarded transactions on many objects."""

import contextlib
import sys
from collections.abc import Mapping
from typing import NamedTuple

from loadtest.generators.go_load import MEMBER_FLAGS, SETTLE_S, GoLoad
from loadtest.harness.footprint import footprint
from loadtest.harness.launcher import Kind
from loadtest.harness.secure_cluster import PASSWORD, SecureCluster, disposable_cluster
from loadtest.suite.loads import Measured
from loadtest.suite.report import format_number

USER = "apiserver"
SYNC_DELAY_S = 0.002
FAN_OUT_WRITES = 200


class Step(NamedTuple):
    """One load. `calls` is 0 where the number of keys decides."""

    shape: str
    in_flight: int
    calls: int
    watched_member: int | None = None
    """The position of the member that serves its watch. That member then has the latest events in memory."""


STEPS = {
    "create": Step("create", 64, 0),
    "update-1": Step("update", 1, 2000, watched_member=0),
    "update-8": Step("update", 8, 8000, watched_member=0),
    "update-64": Step("update", 64, 20000, watched_member=0),
    "replay-watched": Step("replay", 1, 20000, watched_member=0),
    "replay": Step("replay", 1, 20000, watched_member=-1),
    "get-8": Step("get", 8, 20000),
    "get-64": Step("get", 64, 40000),
    "list": Step("list", 1, 0),
    "mixed": Step("mixed", 64, 4000),
    "lease": Step("lease", 64, 20000),
    "stm": Step("stm", 32, 4000),
    "compact": Step("compact", 1, 0),
}

Round = dict[Kind, Measured]


class ProductionBench(NamedTuple):
    """Each round starts new clusters. Both run each step before the next, so both see the same machine conditions."""

    keys: int
    value_size: int
    scale: float
    connections: int
    settle_s: float = SETTLE_S

    def measure_both(self, case: str) -> Round:
        """One round, printed step by step. Raises LoadFailed and Unsupported."""
        delay_s = SYNC_DELAY_S if case == "production-slow-disk" else 0.0
        with contextlib.ExitStack() as stack:
            clusters = [
                stack.enter_context(disposable_cluster(kind, MEMBER_FLAGS, sync_delay_s=delay_s)) for kind in Kind
            ]
            if case == "production-fan-out":
                by_kind = {cluster.kind: self._fan_out(cluster) for cluster in clusters}
                _print_comparison("fan-out", by_kind)
                return by_kind
            return self._steps(clusters, auth=case == "production-auth")

    def _steps(self, clusters: list[SecureCluster], *, auth: bool) -> Round:
        results: Round = {kind: {} for kind in Kind}

        def record(step: str, by_kind: Round) -> None:
            _print_comparison(step, by_kind)
            for kind, measured in by_kind.items():
                results[kind] |= {f"{step} {name}": value for name, value in measured.items()}

        if auth:
            for cluster in clusters:
                cluster.enable_auth({USER: "/registry/"})
        for name, step in STEPS.items():
            record(name, {cluster.kind: self._step(cluster, step, auth=auth) for cluster in clusters})
        record("total", {cluster.kind: footprint(cluster.members)._asdict() for cluster in clusters})
        return results

    def _step(self, cluster: SecureCluster, step: Step, *, auth: bool) -> Measured:
        flags = {"user": "root" if step.shape == "compact" else USER, "password": PASSWORD} if auth else {}
        if step.watched_member is not None:
            flags["watch-endpoint"] = f"https://{cluster.members[step.watched_member].address}"
        load = GoLoad(cluster.members, cluster.tls, self.keys, self.value_size, self.settle_s)
        timing, cpu_s = load.measure(step.shape, clients=step.in_flight, total=self._scaled(step.calls), **flags)
        measured = dict(zip(("time", "p50", "p99", "max"), timing, strict=True)) | {"CPU": sum(cpu_s.values())}
        if cluster.kind is Kind.KVORUM:
            measured |= {f"CPU of {role}": seconds for role, seconds in cpu_s.items()}
        return measured

    def _fan_out(self, cluster: SecureCluster) -> Measured:
        writes = self._scaled(FAN_OUT_WRITES)
        with cluster.proxy() as proxy:
            load = GoLoad([proxy], cluster.tls, self.keys, self.value_size, self.settle_s)
            timing, cpu_s = load.measure("fan-out", clients=self.connections, total=writes)
        per_event_us = sum(cpu_s.values()) / (writes * self.connections) * 1e6
        return {"proxy CPU": per_event_us, "p50": timing.p50_ms, "p99": timing.p99_ms}

    def _scaled(self, calls: int) -> int:
        return max(1, round(calls * self.scale))


def _print_comparison(step: str, by_kind: Mapping[Kind, Measured]) -> None:
    """Prints kvorum/etcd=ratio for each figure, and kvorum's CPU by process role."""
    kvorum, etcd = by_kind[Kind.KVORUM], by_kind[Kind.ETCD]
    cells = [
        f"{name} {format_number(kvorum[name])}/{format_number(value)}"
        + (f"={kvorum[name] / value:.2f}" if value else "")
        for name, value in etcd.items()
    ]
    print(f"  {step:14}", "  ".join(cells), file=sys.stderr)
    shares = {name.removeprefix("CPU of "): kvorum[name] / kvorum["CPU"] for name in kvorum if name not in etcd}
    if shares:
        print(
            " " * 16, ", ".join(f"{role} {part:.0%}" for role, part in shares.items() if part >= 0.01), file=sys.stderr
        )
