"""Lists the built-in load tests (*scenarios*), with their command-line options, defaults and limits.

It does not import locust, so that `kvorumctl` can show them without it. `Spec.validate` rejects a number outside its
option's limits. Nothing here contacts a cluster.
"""

import math
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

MISSING_EXTRA: Final = "load tests need locust. With the path of kvorum's source: pip install './kvorum[loadtest]'"
FINE_PERCENTILES: Final = "KVORUM_LOADTEST_FINE_PERCENTILES"
"""The variable with which a comparison has its rounds measure more exactly than in whole milliseconds."""

DEFAULT_PREFIX: Final = "loadtest/"
EMPTY_PREFIX: Final = "--prefix must not be empty: it separates temporary keys from your data"

RESULT_OPTIONS: Final = {
    "fail-on-retry": "count retries and lost connections as failures",
    "figures": "JSON file for the results",
}


class Option(NamedTuple):
    """A command-line option. Its type is that of its default, and the limits apply only to numbers."""

    name: str
    default: int | float | str
    help: str
    minimum: float = 0
    maximum: float = math.inf
    choices: tuple[str, ...] | None = None


class Spec(NamedTuple):
    """The name, summary and options of one scenario."""

    name: str
    summary: str
    own_options: tuple[Option, ...] = ()
    user_rate: float = 0.0
    """The default of --user-rate."""

    @property
    def options(self) -> tuple[Option, ...]:
        """The scenario's own options, and those that every scenario has."""
        return (
            *self.own_options,
            Option("user-rate", self.user_rate, "tasks per second per user; 0: unlimited"),
            Option("min-rate", 0.9, "fail below this fraction of the requested tasks or users; 0: never", 0, 1),
            Option("connections", 0, "connections that the users of a process share; 0: one per user"),
        )

    def validate(self, values: Mapping[str, Any]) -> None:
        """Raises ValueError for a number outside its limits. The keys of `values` have underscores, as in argparse."""
        for option in self.options:
            value = values[option.name.replace("-", "_")]
            if not isinstance(option.default, str) and not option.minimum <= value <= option.maximum:
                upper = f" and at most {option.maximum:g}" if option.maximum < math.inf else ""
                raise ValueError(f"--{option.name} must be at least {option.minimum:g}{upper}; got {value}")


CUSTOM: Final = Spec("load test", "A user's own locustfile.")

FLEET: Final = Spec(
    "fleet",
    "Agents connect, log in, hold a lease, list and watch; in a storm, all reconnect at once.",
    (
        Option("writers", 1, "users that write, at --user-rate; the others are agents", 1),
        Option("keys", 20, "keys that every agent lists and watches", 1),
        Option("value-size", 1024, "value size in bytes"),
        Option("ttl", 60, "lease TTL in seconds; agents renew at a third of it", 1),
        Option("storm-interval", 4.0, "seconds between reconnect storms; 0: no storms"),
    ),
    user_rate=2.0,
)
KUBERNETES_MIX: Final = Spec(
    "kubernetes_mix",
    "A Kubernetes control plane: paginated lists, watches and guarded transactions.",
    (
        Option("informers", 3, "users that list and watch; the others are nodes; 0: half of the users"),
        Option("pods", 10, "approximate number of pods per node"),
        Option("object-size", 1024, "object size in bytes"),
        Option("page", 500, "objects per list page; 0: unlimited"),
        Option("progress-interval", 0.1, "seconds between watch progress requests; 0: disabled"),
    ),
    user_rate=10.0,
)
LEASE_KEEP_ALIVE: Final = Spec(
    "lease_keep_alive",
    "Users renew leases, and replace some.",
    (
        Option("leases", 10, "leases per user", 1),
        Option("ttl", 60, "lease TTL in seconds; the server may raise it"),
        Option("interval", 0.0, "seconds between keep-alives; 0: TTL / 3"),
        Option("turnover", 0.1, "fraction of renewals that replace the lease", 0, 1),
    ),
)
LOCK_CONTENTION: Final = Spec(
    "lock_contention",
    "Users contend for locks.",
    (
        Option("locks", 1, "number of contended locks", 1),
        Option("hold", 0.005, "seconds that a holder keeps its lock"),
    ),
)
MIXED_KV: Final = Spec(
    "mixed_kv",
    "Single-key reads and writes.",
    (
        Option("read-ratio", 0.9, "fraction of calls that are reads", 0, 1),
        Option("serializable-ratio", 0.0, "fraction of serializable reads", 0, 1),
        Option("keys", 1000, "number of keys", 1),
        Option("key-size", 64, "key size in bytes, including the prefix"),
        Option("value-size", 256, "value size in bytes"),
    ),
)
WATCH_FAN_OUT: Final = Spec(
    "watch_fan_out",
    "A few users write, and all others watch.",
    (
        Option("writers", 1, "users that write; the others watch; 0: half of the users"),
        Option("watches", 1, "watches per watching user, on one stream; 0: only writes"),
        Option("keys", 10, "keys in the watched range", 1),
        Option("value-size", 256, "value size in bytes"),
    ),
    user_rate=10.0,
)

SCENARIOS: Final = {
    spec.name: spec for spec in (FLEET, KUBERNETES_MIX, LEASE_KEEP_ALIVE, LOCK_CONTENTION, MIXED_KV, WATCH_FAN_OUT)
}
