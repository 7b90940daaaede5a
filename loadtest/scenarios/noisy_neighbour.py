"""Multi-tenant scenario: compares the latency of quiet tenants with and without a noisy tenant.

Only the quiet tenants run during the first half (or for --quiet-for seconds). Once the noisy tenant starts, their calls
and events are reported under different names. With --tenancy=authority, all tenants use the same keys, and the proxy's
namespaces file maps each server name (tenant-0.loadtest, …, noisy.loadtest) to a namespace. With --tenancy=prefix, for
clusters without a proxy, each tenant has its own key prefix. No tenant may see another's data. The noisy tenant's calls
may be rejected by its limits.
"""

import itertools
import random
from collections.abc import Iterable, Mapping

from locust import User, task
from locust.env import Environment

from kvorum.errors import Code
from kvorum.locust.catalog import Option, Spec
from kvorum.locust.checks import ViolationKind
from kvorum.locust.client import ReportingClient
from kvorum.locust.hooks import define
from kvorum.locust.run import Run
from kvorum.locust.scenario import Scenario, ScenarioUser, range_end
from kvorum.locust.settings import Target
from kvorum.locust.streams import Watch, WatchStream
from kvorum.locust.timing import SharedClock
from kvorum.pb.mvcc_pb2 import Event, KeyValue
from kvorum.pb.rpc_pb2 import PutRequest, RangeRequest

_KEYS = 20
_NOISY = "noisy"
_DEFAULT_QUIET_S = 10.0


class Tenants(Scenario):
    spec = Spec(
        "noisy_neighbour",
        "Quiet tenants, joined halfway by a noisy one.",
        (
            Option("tenants", 4, "quiet tenants, over which users are spread", 1),
            Option("tenancy", "prefix", "how tenants are identified", choices=("prefix", "authority")),
            Option("noisy-users", 2, "how many of the users are noisy; 0: half"),
            Option("noise-rate", 200.0, "calls/s per noisy user; 0: unlimited"),
            Option("quiet-for", 0.0, "seconds without noise; 0: half of the run"),
            Option("value-size", 256, "value size in bytes; 16x for the noisy tenant"),
        ),
        user_rate=10.0,
    )
    required = ("Put", "Watch event")

    def __init__(self, environment: Environment, target: Target, clock: SharedClock) -> None:
        super().__init__(environment, target, clock)
        self.quiet_tenants = [f"tenant-{number}" for number in range(self.options.tenants)]
        self.user_numbers = itertools.count(getattr(environment.runner, "worker_index", 0))

    def fixed_users(self) -> Mapping[type[User], int]:
        return {Noisy: self.options.noisy_users}

    def authorities(self) -> Iterable[str]:
        return {self.authority(tenant) for tenant in (*self.quiet_tenants, _NOISY)}

    def prepare(self) -> None:
        """Workers receive this option from the master, but not the run time."""
        run_s = self.options.run_time if isinstance(self.options.run_time, int) else 0  # unset in the web UI
        self.options.noise_from_s = self.options.quiet_for or run_s / 2 or _DEFAULT_QUIET_S

    def authority(self, tenant: str) -> str:
        return f"{tenant}.loadtest" if self.options.tenancy == "authority" else ""

    def prefix_of(self, tenant: str) -> bytes:
        return b"" if self.options.tenancy == "authority" else tenant.encode() + b"/"

    def random_key(self, tenant: str) -> bytes:
        return self.prefix_of(tenant) + b"%d" % random.randrange(_KEYS)

    def put_request(self, tenant: str, size_bytes: int) -> PutRequest:
        return PutRequest(key=self.random_key(tenant), value=(tenant.encode() + b" ").ljust(size_bytes, b"."))

    def check_owner(self, name: str, tenant: str, kv: KeyValue) -> None:
        """Checks that a tenant receives only its own data."""
        owner = kv.value.partition(b" ")[0]
        if owner != tenant.encode():
            self.violated(name, ViolationKind.FOREIGN, f"{tenant} got {kv.key!r} of {owner!r}")

    @property
    def is_noisy(self) -> bool:
        """Whether the noisy tenant has started."""
        return bool(self.elapsed_s >= self.options.noise_from_s)

    def row_name(self, operation: str) -> str:
        """The name under which quiet tenants' calls are reported now."""
        return f"{operation} (beside noise)" if self.is_noisy else f"{operation} (alone)"


class Quiet(ScenarioUser):
    """A user of a quiet tenant: reads, writes and lists its tenant's keys, and watches them."""

    load: Tenants
    _watch: Watch | None = None

    def _connect(self, run: Run) -> ReportingClient:
        assert isinstance(run, Tenants)
        self._tenant = run.quiet_tenants[next(run.user_numbers) % len(run.quiet_tenants)]
        return run.connect(run.authority(self._tenant))

    @task(4)
    def put(self) -> None:
        load, tenant = self.load, self._tenant
        self._watch = self._watch or self._start_watch()
        self.calls.put(load.put_request(tenant, load.options.value_size), load.row_name("Put"), tenant.encode())

    @task(4)
    def get(self) -> None:
        name = self.load.row_name("Range")
        for kv in self.calls.range(RangeRequest(key=self.load.random_key(self._tenant)), name).kvs:
            self.load.check_owner(name, self._tenant, kv)

    @task(1)
    def list(self) -> None:
        name = self.load.row_name("Range (list)")
        for kv in self.calls.list(self.load.prefix_of(self._tenant), name).kvs:
            self.load.check_owner(name, self._tenant, kv)

    def _start_watch(self) -> Watch:
        load, prefix = self.load, self.load.prefix_of(self._tenant)
        check = self.calls.list_for_watch(prefix, self._tenant.encode(), load.row_name("Range (list)"))
        stream = WatchStream(load, self.client)
        return stream.watch(load.row_name("Watch event"), prefix, range_end(prefix), check, on_event=self._on_event)

    def _on_event(self, event: Event) -> None:
        assert self._watch is not None
        self._watch.name = self.load.row_name("Watch event")
        self.load.check_owner("Watch event", self._tenant, event.kv)


class Noisy(ScenarioUser):
    """A user of the noisy tenant: writes large values and lists them."""

    load: Tenants

    def __init__(self, environment: Environment) -> None:
        super().__init__(environment)
        self.calls.rejection = Code.RESOURCE_EXHAUSTED

    def _requested_rate(self) -> float:
        return float(self._run.options.noise_rate)

    def _connect(self, run: Run) -> ReportingClient:
        assert isinstance(run, Tenants)
        return run.connect(run.authority(_NOISY))

    @task
    def call(self) -> None:
        load = self.load
        if not load.is_noisy:
            load.stopped.wait(0.05)
        elif random.random() < 0.5:
            self.calls.put(load.put_request(_NOISY, 16 * load.options.value_size), "Put (noisy)")
        else:
            for kv in self.calls.list(load.prefix_of(_NOISY), "Range (noisy list)").kvs:
                load.check_owner("Range (noisy list)", _NOISY, kv)


define(Tenants)
