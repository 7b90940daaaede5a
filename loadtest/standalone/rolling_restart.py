"""Restart the members of a secure cluster in turn, under watches, keep-alives and puts, direct and through a proxy.

etcdctl, and thus the Go client, holds the watches and leases. The exit status is 1 if a put fails or takes more than a
second, an event is late by more than a second, or a watch or a lease is lost.
"""

import contextlib
import subprocess
import threading
import time
from collections.abc import Sequence
from typing import NamedTuple

from kvorum import EtcdError
from loadtest import options
from loadtest.harness.launcher import wait_until
from loadtest.harness.secure_cluster import SecureCluster, running_secure_cluster

LEASE_TTL_S = 10
PUT_INTERVAL_S = 0.005
MAX_PAUSE_S = 1.0


class Outcome(NamedTuple):
    puts: int
    slowest_put_s: float
    slowest_event_s: float
    failures: list[str]


class Clients:
    """A writer of the key `name`, a watch of it, and a lease that is kept alive, all at the same endpoints."""

    def __init__(
        self, stack: contextlib.ExitStack, cluster: SecureCluster, name: str, endpoints: Sequence[str]
    ) -> None:
        self.name = name
        self._client = stack.enter_context(cluster.client(endpoints))
        self._failures: list[str] = []
        self._acknowledged: list[tuple[int, float]] = []
        self._seen: list[tuple[int, float]] = []
        self._slowest_put_s = 0.0
        self._stopping = threading.Event()
        lease = subprocess.check_output(
            cluster.etcdctl(endpoints, "lease", "grant", str(LEASE_TTL_S)), text=True
        ).split()[1]
        self._client.put(f"{name}-leased", "alive", lease=int(lease, 16))
        self._keep_alive = _spawn(stack, cluster.etcdctl(endpoints, "lease", "keep-alive", lease), subprocess.DEVNULL)
        self._watch = _spawn(stack, cluster.etcdctl(endpoints, "watch", "--rev=1", name), subprocess.PIPE)
        threading.Thread(target=self._read_events).start()
        self._writer = threading.Thread(target=self._write)
        self._writer.start()
        stack.callback(self._stop_writing)
        self.await_events()
        self._first_measured = len(self._acknowledged)  # earlier events waited for etcdctl to start

    def await_events(self) -> None:
        """Wait until some more puts have reached the watch, unless that is lost."""
        expected = len(self._acknowledged) + 20
        wait_until(lambda: len(self._seen) >= expected or self._watch.poll() is not None, f"events of {self.name}")

    def outcome(self) -> Outcome:
        """Stop writing, and compare the events with the puts."""
        self._stop_writing()
        puts, events, failures = self._acknowledged, self._seen, self._failures
        wait_until(lambda: len(events) >= len(puts) or self._watch.poll() is not None, "the last event")
        if [number for number, _ in events] != [number for number, _ in puts]:
            failures.append(f"the {len(events)} events differ from the {len(puts)} puts")
        if self._keep_alive.poll() is not None or self._client.get(f"{self.name}-leased") is None:
            failures.append("the lease was lost")
        seen_at = dict(events)
        delays = [seen_at[number] - acked_at for number, acked_at in puts[self._first_measured :] if number in seen_at]
        return Outcome(len(puts), self._slowest_put_s, max(delays, default=0.0), failures)

    def _write(self) -> None:
        number = 0
        while not self._stopping.wait(PUT_INTERVAL_S):
            number += 1
            started = time.monotonic()
            try:
                self._client.put(self.name, str(number))
            except EtcdError as error:
                self._failures.append(f"put {number}: {error}")
            else:
                self._acknowledged.append((number, time.monotonic()))
            self._slowest_put_s = max(self._slowest_put_s, time.monotonic() - started)

    def _stop_writing(self) -> None:
        self._stopping.set()
        self._writer.join()

    def _read_events(self) -> None:
        assert self._watch.stdout is not None
        with self._watch.stdout as lines:
            for line in lines:
                if line.strip().isdigit():
                    self._seen.append((int(line), time.monotonic()))


def _spawn(stack: contextlib.ExitStack, command: list[str], stdout: int) -> subprocess.Popen[bytes]:
    process = subprocess.Popen(command, stdout=stdout)
    stack.callback(process.wait)
    stack.callback(process.kill)
    return process


def rolling_restart(cluster: SecureCluster, restarts: int) -> dict[str, Outcome]:
    with contextlib.ExitStack() as stack:
        proxy = stack.enter_context(cluster.proxy())
        routes = {"direct": cluster.addresses, "proxy": [proxy.address]}
        clients = [Clients(stack, cluster, name, addresses) for name, addresses in routes.items()]
        for number in range(restarts):
            cluster.members[number % len(cluster.members)].restart()
            for route_clients in clients:
                route_clients.await_events()
        return {route_clients.name: route_clients.outcome() for route_clients in clients}


def main() -> int:
    parser = options.new_parser("restarts", __doc__)
    options.add_count(parser, "--restarts", 30, "member restarts")
    restarts = parser.parse_args().restarts
    with running_secure_cluster({}) as cluster:
        outcomes = rolling_restart(cluster, restarts)
    passed = True
    for name, (puts, put_s, event_s, failures) in outcomes.items():
        print(f"{name}: {puts} puts, slowest put {put_s:.2f} s, slowest event {event_s:.2f} s", *failures, sep="\n  ")
        passed = passed and not failures and max(put_s, event_s) <= MAX_PAUSE_S
    return 0 if passed else 1
