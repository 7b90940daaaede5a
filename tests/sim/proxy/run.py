"""One run of proxies and members from a seed, and its final checks."""

from __future__ import annotations

import re
import tempfile
import zlib
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import patch

from kvorum.node.apply.machine import named
from kvorum.proxy.server import process
from tests.linearizability.check import check
from tests.linearizability.replay import Replay
from tests.sim.cluster import InvariantViolation
from tests.sim.host import ObservedNamedStore
from tests.sim.member import CLOCK_ERROR
from tests.sim.proxy.clients import Keyspace
from tests.sim.proxy.faults import Faults
from tests.sim.proxy.limits import small_limits
from tests.sim.proxy.loop import deterministic
from tests.sim.proxy.proxies import SimulatedAcceptor
from tests.sim.proxy.site import Site
from tests.sim.proxy.workloads import lock_holder
from tests.sim.proxy.world import World

TIMEOUT_S = 120.0
_PADDING = re.compile(" {1000,}")  # of large values

_REPLACEMENTS = ((process, "Acceptor", SimulatedAcceptor), (named, "NamedStore", ObservedNamedStore))


@dataclass(frozen=True, slots=True)
class RunResult:
    seed: int
    simulated_s: float
    operations: int
    revisions: int
    crashes: int
    counts: Counter[str]
    digest: int
    """A checksum of the clients' lines of the trace: equal for equal runs."""
    problems: tuple[str, ...]
    trace: tuple[str, ...]


def run(seed: int, *, traced: bool = False) -> RunResult:
    """Runs a seed to its end, or to the first violation. If `traced`, the trace also has the members' logs."""
    with ExitStack() as stack:
        world = World(seed, Path(stack.enter_context(tempfile.TemporaryDirectory())), traced=traced)
        for target, name, value in (*_REPLACEMENTS, *small_limits(world.random_of("limits"))):
            stack.enter_context(patch.object(target, name, value))
        stack.enter_context(deterministic(world.scheduler))
        stack.callback(world.close)
        site = Site(world)
        scenario = site.operator.loop.spawn(_scenario(world, site))
        try:
            if not world.scheduler.run_until(TIMEOUT_S, lambda: world.problems or scenario.done()):
                world.fail("site", f"the run has not finished after {TIMEOUT_S:g} s")
        except InvariantViolation as error:
            world.fail("member", str(error))
        problems, trace = [*world.problems], tuple(world.trace)
    for keyspace in site.keyspaces:
        found = (*check(keyspace.history, clock_error=2 * CLOCK_ERROR), *_check_locks(keyspace))
        problems += [f"keyspace {keyspace.name!r}: {problem}" for problem in found]
    return RunResult(
        seed,
        world.now_s,
        sum(len(keyspace.history.operations) for keyspace in site.keyspaces),
        sum(len(keyspace.history.revisions) for keyspace in site.keyspaces),
        sum(cluster.crashes for cluster in site.clusters) + world.counts["proxy is killed"],
        +world.counts,
        zlib.crc32("".join(line for line in trace if "#" in line).encode()),
        tuple(_PADDING.sub("…", problem) for problem in problems),
        trace,
    )


async def _scenario(world: World, site: Site) -> None:
    await site.start()
    site.start_workloads()
    await Faults(world, site).run()


def _check_locks(keyspace: Keyspace) -> Iterator[str]:
    """When a client acquires a lock, all older keys of that lock have been deleted."""
    replay = Replay(keyspace.history.revisions)
    for key, revision in keyspace.locks:
        if replay.value_at(key, revision) is not None and (holder := lock_holder(replay, revision)) != key:
            yield f"{key!r} acquired the lock at revision {revision}, while {holder!r} held it"
