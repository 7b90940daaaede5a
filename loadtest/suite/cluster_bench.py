"""Benchmark cases for local three-member clusters of kvorum and etcd."""

import contextlib
import itertools
import signal
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple, Self

from loadtest.harness import processes
from loadtest.harness.cluster import Cluster, RejectedError, call_json, running_cluster
from loadtest.harness.launcher import Kind, Server, wait_until
from loadtest.suite.loads import LOADS, Load, Measured, Sizes, measure_idle, run_builtin_load

WRITERS = 2  # per targeted member
WRITE_TIMEOUT_S = 0.25
WRITES_AROUND = 20
PUT = {"key": "aw==", "value": "dg=="}


class AckedWrite(NamedTuple):
    started_s: float
    ended_s: float


class Writers:
    """One sequential writer per given member. The cluster counts as available while any write succeeds."""

    def __init__(self, members: Sequence[Server]) -> None:
        self._acked: list[AckedWrite] = []
        self._stop = threading.Event()
        self._threads = [
            threading.Thread(target=self._write, args=(member.address,)) for member in members for _ in range(WRITERS)
        ]

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()

    def _write(self, address: str) -> None:
        while not self._stop.is_set():
            started_s = time.perf_counter()
            try:
                call_json(address, "/v3/kv/put", PUT, WRITE_TIMEOUT_S)
            except OSError, RejectedError:  # no leader, or a timeout
                self._stop.wait(0.002)
            else:
                self._acked.append(AckedWrite(started_s, time.perf_counter()))

    def longest_pause(self, event: Callable[[], object]) -> float:
        """Runs `event` and returns the longest gap between acknowledged writes, in seconds. The measurement lasts from
        its start until writes that began after its end are acknowledged."""
        acked = self._acked
        wait_until(lambda: len(acked) >= WRITES_AROUND, "writes before the event")
        started_s = time.perf_counter()
        event()
        event_done_s = time.perf_counter()
        wait_until(
            lambda: sum(write.started_s > event_done_s for write in acked[-2 * WRITES_AROUND :]) >= WRITES_AROUND,
            "writes after the event",
        )
        ends_s = sorted(write.ended_s for write in list(acked))
        return longest_gap(started_s, ends_s)


def longest_gap(started_s: float, ends_s: Sequence[float]) -> float:
    times_s = [started_s, *(moment for moment in ends_s if moment > started_s)]
    return max(later - earlier for earlier, later in itertools.pairwise(times_s))


def kill_without_waiting(member: Server) -> None:
    """Sends SIGKILL to all of a member's processes. Unlike `Server.kill`, it does not wait for them."""
    for pid in processes.tree(member.pid):
        processes.send_signal(pid, signal.SIGKILL)


class ClusterBench:
    def __init__(self, sizes: Sizes, pair: dict[Kind, Cluster]) -> None:
        self._sizes = sizes
        self._pair = pair

    def prepare(self, _: Sequence[str]) -> None:
        for cluster in self._pair.values():
            run_builtin_load([cluster.wait_for_leader()], LOADS["put"]._replace(requests=200))

    def measure(self, case: str, kind: Kind) -> Measured:
        cluster = self._pair[kind]
        leader = cluster.wait_for_leader()
        followers = [member for member in cluster.members if member is not leader]
        match case:
            case "cluster-idle":
                return measure_idle(cluster.members, self._sizes.idle_s)
            case "cluster-put-leader":
                return self._measure_load(cluster, "put", [leader])
            case "cluster-put-serial":
                return self._measure_load(cluster, "put-serial", [leader])
            case "cluster-get-serial":
                return self._measure_load(cluster, "get-serial", [leader])
            case "cluster-put-spread":
                return self._measure_load(cluster, "put", cluster.members)
            case "cluster-get-leader":
                return self._measure_load(cluster, "get", [leader])
            case "cluster-get-follower":
                return self._measure_load(cluster, "get", followers[:1])
            case "cluster-leader-killed":
                return self._measure_pause(cluster, followers, lambda: kill_without_waiting(leader))
            case "cluster-leader-stopped":
                return self._measure_pause(cluster, followers, leader.stop)
            case "cluster-leader-moved":
                return self._measure_pause(
                    cluster, followers, lambda: cluster.move_leader(followers[0], timeout_s=10.0)
                )
            case _:
                raise ValueError(case)

    def _measure_load(self, cluster: Cluster, name: str, targets: Sequence[Server]) -> Measured:
        load: Load = LOADS[name]
        requests = max(20, int(load.requests * self._sizes.share))
        connections = load.connections + -load.connections % len(targets)
        return run_builtin_load(targets, load._replace(requests=requests, connections=connections), cluster.members)

    def _measure_pause(self, cluster: Cluster, targets: Sequence[Server], event: Callable[[], object]) -> Measured:
        with Writers(targets) as writers:
            pause_s = writers.longest_pause(event)
        for member in cluster.running:
            if not processes.is_alive(member.pid):
                member.kill()  # reaps the processes
        cluster.start()
        return {"pause of writes": pause_s}


@contextlib.contextmanager
def cluster_bench(sizes: Sizes) -> Iterator[ClusterBench]:
    with running_cluster(Kind.KVORUM) as kvorum, running_cluster(Kind.ETCD) as etcd:
        yield ClusterBench(sizes, {Kind.KVORUM: kvorum, Kind.ETCD: etcd})
