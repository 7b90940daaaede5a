"""The loads of `make overload`, as flags of the Go generator (`generators/realload/overload`)."""

from __future__ import annotations

from collections.abc import Mapping
from random import Random
from typing import Final, NamedTuple

MB: Final = 1_000_000

Flags = Mapping[str, object]


class Part(NamedTuple):
    """One generator, with the keys that it needs."""

    load: str
    clients: int
    flags: Flags
    keys: int = 0
    value_bytes: int = MB

    @property
    def must_complete(self) -> bool:
        """Puts may be rejected, but a client that keeps reading must get all of its response."""
        return self.load in ("lists", "delete")

    def scaled(self, clients_factor: float, size_factor: float) -> Part:
        flags = dict(self.flags)
        if "duration" in flags:
            flags["duration"] = f"{max(1.0, float(str(flags['duration'])[:-1]) * size_factor)}s"
        keys = self.keys and max(1, round(self.keys * size_factor))
        return self._replace(clients=max(1, round(self.clients * clients_factor)), flags=flags, keys=keys)


class Load(NamedTuple):
    description: str
    parts: tuple[Part, ...]
    has_quorum: bool = True
    tenants: int = 0
    """The number of keyspaces: one for each part or, if there is only one part, for each client."""
    has_prefix_tenants: bool = False
    """The tenants get prefixes instead of keyspaces."""
    delays_quiet_client: bool = False
    """One request stops the quiet client's keyspace, for a time that depends on the machine's speed. That client then
    has a long timeout, and an ordinary load compares its wait with the baseline's."""
    size: int = 3
    flags: Mapping[str, str] = {}
    leader: int | None = None
    """The index of the member that leads at first. Direct clients connect to member 0."""
    through_proxy: bool = False
    proxy_mib: int = 0
    """For an ordinary load under a limit: the proxy's, if it differs from the members'."""
    has_passwords: bool = False
    round_trip_s: float = 0.0
    sync_delay_s: float = 0.0
    stall_s: float = 0.0
    """How long the leader is suspended. More than 2 s cause an election."""
    stall_at_s: float = 1.0

    def applies_to(self, *, is_kvorum: bool, through_proxy: bool) -> bool:
        """Only kvorum's proxy maps clients to keyspaces, and serves JSON."""
        if self.tenants:
            return is_kvorum and through_proxy
        return is_kvorum or not through_proxy or not any("json" in part.flags for part in self.parts)


def calls(call: str, clients: int = 1, *, keys: int = 0, size: int = 1000, **flags: object) -> Part:
    """A fixed amount of work by etcd's Go client."""
    named = {name.replace("_", "-"): value for name, value in flags.items()}
    return Part("ordinary", clients, {"call": call, **named}, keys, size)


_PUTS: Final = Part("puts", 200, {"in-flight": 8, "duration": "15s"})
_SLOW_LISTS: Final = Part("lists", 12, {"read-rate": 20 * MB}, 3000, 100_000)
_JSON_LISTS: Final = Part("lists", 80, {"json": True, "read-rate": 4 * MB}, 2000, 10_000)
_DELETE: Final = Part("delete", 1, {}, 3000, 100_000)
_STALLED: Final = Part("stalled", 300, {"duration": "15s"}, 10_000, 10_000)

LOADS: Final = {
    "no-quorum": Load(
        "no quorum; 300 connections with 16 puts of 1 MB each",
        (Part("puts", 300, {"in-flight": 16, "duration": "20s", "timeout": "10s"}),),
        has_quorum=False,
    ),
    "puts": Load("200 connections with 8 puts of 1 MB each", (_PUTS,)),
    "keyspaces": Load(
        "one put of 1 MB in each of 1,000 keyspaces", (Part("puts", 1000, {"timeout": "60s"}),), tenants=1000
    ),
    "slow-lists": Load("12 lists of 300 MB, read slowly", (_SLOW_LISTS,)),
    "small-values": Load(
        "600 slow lists of 1.5 MB and 12 of 50 MB, with values too small to be sent by reference",
        (Part("lists", 600, {"read-rate": 500_000}, 2000, 750), Part("lists", 12, {"read-rate": 10 * MB}, 66_000, 750)),
    ),
    "json": Load(
        "a list of 300 MB as JSON, and 80 slow ones of 20 MB",
        (_SLOW_LISTS._replace(clients=1, flags={"json": True}), _JSON_LISTS),
    ),
    "delete": Load("deleting 300 MB with one prev_kv watcher", (_DELETE,)),
    "delete-keys": Load(
        "deleting a million watched keys", (Part("delete", 1, {}, 1_000_000, 16),), delays_quiet_client=True
    ),
    "stalled": Load("300 stalled watchers that start far back", (_STALLED,)),
    "stopped": Load(
        "1,200 watchers that stop reading their sockets, and 1 MB of events for each",
        (Part("stopped", 1200, {"duration": "15s"}), calls("put", repeats=100, size=10_000, rate=10, prefix="/load0/")),
    ),
}


def mix(seed: int) -> Load:
    """Three of the loads at once, each with a random part of its clients and size."""
    random = Random(seed)
    chosen = random.sample([_PUTS, _SLOW_LISTS, _JSON_LISTS, _DELETE, _STALLED], 3)
    parts = tuple(part.scaled(random.uniform(0.3, 1), random.uniform(0.3, 1)) for part in chosen)
    return Load(", ".join(f"{part.clients} {'json ' * ('json' in part.flags)}{part.load}" for part in parts), parts)


ARRIVALS: Final = {
    "put-rate": Part("arrivals", 16, {"call": "put", "in-flight": 16}, 0, 3000),
    "list-rate": Part("arrivals", 16, {"call": "list", "in-flight": 2}, 100, 2600),
    "lock-rate": Part("arrivals", 16, {"call": "lock", "in-flight": 16}, 0, 0),
    "mutex-rate": Part("arrivals", 16, {"call": "mutex", "in-flight": 16}, 0, 0),
}
"""Calls that arrive at three times the peak rate, however many are open."""
LOCK_ARRIVALS: Final = ("lock-rate", "mutex-rate")

CROWD_CLIENTS: Final = 40_000
CROWDS: Final = {
    f"crowd-{connections}": Part("crowd", connections, {"in-flight": CROWD_CLIENTS // connections}, 10, 100)
    for connections in (40, 400, 2000)
}
"""Clients that share these connections to a proxy with half a core. Each retries one list every second."""
