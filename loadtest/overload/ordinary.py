"""Loads that a healthy system serves: named ones that limits have harmed before, and those drawn from seeds."""

from random import Random
from typing import Final

from loadtest.overload.loads import MB, Load, Part, calls

_SLOW_UPLOADS: Final = calls("put", 40, size=MB, write_rate=60_000, timeout="40s")
_LEAK: Final = calls("watch", in_flight=20, repeats=2500, timeout="5s")

ORDINARY: Final = {
    "import": Load(
        "1,000 workers import with syncs of 200 ms, and the member stalls for 0.7 s",
        (calls("put", in_flight=1000, repeats=12, timeout="1.8s"),),
        size=1,
        sync_delay_s=0.2,
        stall_s=0.7,
    ),
    "goroutines": Load(
        "5,000 goroutines import values of 3 KB with deadlines of 5 s and syncs of 0.6 s",
        (calls("put", in_flight=5000, repeats=4, size=3000, timeout="5s"),),
        size=1,
        sync_delay_s=0.6,
    ),
    "slow-uploads": Load(
        "puts of 100 KB while 40 clients upload 1 MB at 60 KB/s",
        (calls("put", in_flight=20, size=100_000, rate=2, timeout="5s"), _SLOW_UPLOADS),
        size=1,
    ),
    "unlocks": Load(
        "60 locks a second with syncs of 0.6 s, and a timeout of 1 s for the unlock",
        (calls("lock", in_flight=720, rate=60, timeout="1s"),),
        size=1,
        sync_delay_s=0.6,
    ),
    "burst-100": Load("100 clients with a watch each put 1 MB", (calls("put", 100, size=MB, watches=1),), size=1),
    "burst-300": Load("300 clients with a watch each put 1 MB", (calls("put", 300, size=MB, watches=1),), size=1),
    "newest": Load("the newest 1,000 of 15,000 keys of 4 KB", (calls("newest", keys=15_000, size=4096),), size=1),
    "large-puts": Load(
        "puts of 9 MiB, with --max-request-bytes of 10 MiB",
        (calls("put", repeats=5, size=9 << 20),),
        flags={"max-request-bytes": str(10 << 20)},
        leader=0,
    ),
    "slow-tenant": Load(
        "a tenant lists 3 MB while another has 12 slow readers, through a proxy of 256 MiB",
        (
            calls("list", in_flight=10, keys=30, size=100_000, rate=1, timeout="5s"),
            Part("lists", 12, {"read-rate": 150_000}, 19, 100_000),
        ),
        size=1,
        tenants=2,
        through_proxy=True,
        proxy_mib=256,
    ),
    "watch-leak": Load(
        "a client reconnects every second while another leaks 50,000 watches",
        (calls("reconnect", repeats=12, rate=1, timeout="2s"), _LEAK),
        size=1,
    ),
    "added-watch": Load(
        "a client with 50 watches adds one every second while another leaks 50,000",
        (calls("watch", repeats=12, watches=50, rate=1, timeout="3s"), _LEAK),
        size=1,
    ),
    "login": Load(
        "a client with a password and watches reconnects while 8,000 workers put with syncs of 0.4 s",
        (
            calls("reconnect", repeats=10, watches=5, rate=2),
            calls("put", 20, in_flight=400, repeats=4, size=500, rate=12_000),
        ),
        size=1,
        sync_delay_s=0.4,
        has_passwords=True,
    ),
    "mass-delete": Load(
        "500,000 small keys are deleted under one reading watcher and 20 stopped ones",
        (Part("delete", 1, {}, 500_000, 16), Part("stopped", 20, {"prefix": "/load0/"})),
        delays_quiet_client=True,
        size=1,
    ),
}


def draw(seed: int) -> Load:
    """Two or three kinds of work at once, in a random environment."""
    random = Random(seed)
    pick = random.choice
    kinds = {
        "import": calls("put", pick((1, 4)), in_flight=pick((50, 250, 1000)), repeats=8, size=pick((100, 3000))),
        "burst": calls("put", pick((20, 50, 100)), size=pick((30_000, 300_000, MB)), watches=pick((0, 1))),
        "lists": calls("list", pick((2, 8)), in_flight=pick((1, 4)), repeats=3, keys=pick((100, 2000)), size=2000),
        "locks": calls("lock", pick((1, 10)), in_flight=pick((5, 40)), repeats=3),
        "watches": calls("put", pick((5, 40)), repeats=10, watches=pick((1, 50)), size=pick((100, 5000))),
    }
    parts, words = [], []
    for name in random.sample(list(kinds), pick((2, 3))):
        client = pick(("Go", "traced Go", "Python"))
        flags = {**kinds[name].flags, "timeout": pick(("5s", "10s", "30s")), "tracing": client == "traced Go"}
        parts.append(kinds[name]._replace(load="python" if client == "Python" else "ordinary", flags=flags))
        words.append(f"{name} by {parts[-1].clients} {client} clients")
    environment = {
        "through_proxy": pick((False, True)),
        "has_passwords": pick((False, True)),
        "round_trip_s": pick((0, 0, 0.03, 0.15)),
        "sync_delay_s": pick((0, 0.02, 0.2)),
        "stall_s": pick((0, 0.7, 3)),
        "leader": pick((0, 2)),
    }
    words += [f"{name}={value}" for name, value in environment.items() if value]
    return Load(", ".join(words), tuple(parts), stall_at_s=random.uniform(0.1, 0.6))._replace(**environment)  # type: ignore[arg-type]
