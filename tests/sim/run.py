"""One run: a cluster, its clients, trouble, and what must be true afterwards; all of it from a seed."""

from __future__ import annotations

import zlib
from dataclasses import dataclass, replace
from math import inf
from random import Random

from kvorum.pb.rpc_pb2 import CompactionRequest, DeleteRangeRequest
from tests.linearizability import v2 as v2_model
from tests.linearizability.check import check
from tests.linearizability.history import Operation, Session
from tests.sim.administrator import Administrator, Caretaker
from tests.sim.backups import BackupClient
from tests.sim.clients import Client, KvClient, Probe, SlowClient
from tests.sim.cluster import Broken, Cluster
from tests.sim.host import SLOW
from tests.sim.lease_clients import LeaseClient
from tests.sim.limits import small_limits
from tests.sim.liveness import check_one_bad_disk
from tests.sim.member import CLOCK_ERROR, Settings, SimulatedMember, base_config
from tests.sim.network import VotedTwice
from tests.sim.trouble import Theme, Trouble
from tests.sim.users import Registrar, users_of
from tests.sim.v2_clients import V2Client, V2Watcher, compare_v2_snapshot, settle_v2
from tests.sim.watchers import WatchClient

PROBE_S = 20.0
"""Then a put is done within this."""

SETTLE_S = 60.0
"""So long after all trouble has ended everything must work again."""

WATCHERS_S = 20.0
"""So long after that every watcher has seen the last event."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """What a run was."""

    seed: int
    simulated_s: float
    events: int
    operations: int
    answered: int
    revisions: int
    watched: int
    crashes: int
    terms: int
    digest: int
    """Of all that clients were told: equal for equal runs."""
    problems: tuple[str, ...]
    trace: tuple[str, ...]


def settings_of(random: Random) -> Settings:
    """The settings of a run."""
    return Settings(
        election_timeout_s=1.0,
        heartbeat_interval_s=0.1,
        snapshot_count=random.choice((20, 100, 10_000)),
        snapshot_catchup_entries=random.choice((5, 50)),
        max_wals=random.choice((1, 2, 5)),
        segment_bytes=random.choice((8 << 10, 64 << 10)),
        pre_vote=random.random() < 0.7,
        strict_reconfig_check=random.random() < 0.5,
        auto_compaction_revisions=random.choice((0, 0, 0, 10, 100)),
        quota_bytes=random.choice((None,) * 9 + (20_000,)),
        window_bytes=random.choice((1_000, 20_000, 32 << 20)),
        slow_delete_s=random.choice((0.15, 0.6, 2.5)),
    )


def run(seed: int, *, traced: bool = False, theme: Theme | None = None, v2: bool | None = None) -> Outcome:
    """Runs a seed to its end, or to the first fault. Unless they are given, it also decides the theme and whether some
    clients use the v2 API."""
    v2 = seed % 3 != 1 if v2 is None else v2
    shape = Random(f"shape of {seed}")
    if theme is None:
        draw = shape.random()
        theme = Theme.ELECTIONS if draw < 0.1 else Theme.MEMBERS if draw < 0.2 else Theme.ANYTHING
        if draw > 0.95:
            theme = Theme.POWER
    settings = replace(settings_of(shape), lease_checkpoints=seed % 2 == 0, v2=v2)
    size = shape.choice((1, 2, 3, 3, 3, 3, 5))
    if theme is Theme.ELECTIONS:
        settings = replace(settings, pre_vote=False)
        size = 3
    elif theme is Theme.MEMBERS:
        settings = replace(settings, strict_reconfig_check=False)
        size = 2
    elif theme is Theme.POWER:
        size = 1
    cluster = Cluster(seed, settings, base_config(), size, traced=traced)
    clients, watchers = _people(cluster, shape, theme)
    if seed % 4 == 3 and theme is not Theme.ELECTIONS:
        clients += [BackupClient(cluster, 700), BackupClient(cluster, 701)]
    v2_watchers: list[V2Watcher] = []
    if v2:
        clients += [V2Client(cluster, 800), V2Client(cluster, 801)]
        v2_watchers = [V2Watcher(cluster, 900, *watched) for watched in shape.sample(v2_model.WATCHED, 2)]
    problems: list[str] = []
    try:
        with small_limits(shape, fast_syncs=theme is Theme.POWER, v2=v2):
            _play(cluster, shape, theme, clients, watchers, v2_watchers)
    except (Broken, VotedTwice) as error:
        problems.append(str(error))
    cluster.history.operations += cluster.pending.values()
    if settings.auto_compaction_revisions:
        # whatever was compacted may have been so by the cluster itself
        anything = CompactionRequest(revision=1 << 62)
        cluster.history.operations.append(Operation(0.0, inf, Session(0, 0), anything, None))
    problems += check(cluster.history, clock_error=2 * CLOCK_ERROR)
    if not problems:  # the log of an aborted run may lack acknowledged writes
        problems += v2_model.check(cluster.v2)
    history = cluster.history
    return Outcome(
        seed,
        cluster.scheduler.now_s,
        cluster.scheduler.events,
        len(history.operations) + len(cluster.v2.operations),
        sum(operation.outcome is not None for operation in history.operations),
        len(history.revisions),
        sum(len(watch.received) for watch in history.watches),
        cluster.crashes,
        len(cluster.terms),
        zlib.crc32("".join(map(str, (*history.operations, *cluster.v2.operations))).encode()),
        tuple(problems),
        tuple(cluster.trace),
    )


def _people(cluster: Cluster, shape: Random, theme: Theme) -> tuple[list[Client], list[WatchClient]]:
    """Who uses the cluster."""
    few = theme in (Theme.ELECTIONS, Theme.POWER)
    clients: list[Client] = [KvClient(cluster, number) for number in range(1 if few else shape.choice((2, 4, 6)))]
    clients += [LeaseClient(cluster, 100 + number) for number in range(0 if few else shape.choice((0, 1, 2)))]
    if theme is Theme.MEMBERS:
        administrator = Administrator(cluster, 300, most_members=shape.choice((2, 3)))
        administrator.think_s = 0.2
        clients.append(administrator)
    elif not few and shape.random() < 0.4:
        clients.append(Administrator(cluster, 300))
    clients.append(Caretaker(cluster, 400))
    if not few and shape.random() < 0.3:
        clients.append(SlowClient(cluster, 500))
    if not few and shape.random() < 0.4:
        clients += users_of(cluster, readers=shape.choice((1, 3)))
    return clients, [WatchClient(cluster, 200 + number) for number in range(shape.choice((1, 3)))]


def _play(
    cluster: Cluster,
    shape: Random,
    theme: Theme,
    clients: list[Client],
    watchers: list[WatchClient],
    v2_watchers: list[V2Watcher],
) -> None:
    scheduler = cluster.scheduler
    cluster.start_all()
    for one in (*watchers, *v2_watchers):
        one.begin()
    for _ in range(shape.choice((1, 2, 3))):
        cluster.note(0, "clients begin")
        cluster.busy = True
        for watcher in watchers:
            watcher.restless = True
        for client in clients:
            if isinstance(client, SlowClient):
                client.think_s = 2.0
            elif isinstance(client, V2Client):
                client.think_s = 0.2 if theme is Theme.ELECTIONS else shape.choice((0.03, 0.1))
            elif theme is Theme.POWER and isinstance(client, KvClient):
                client.think_s = 0.02
            elif not isinstance(client, Administrator | Caretaker | Registrar | BackupClient):
                client.think_s = 0.2 if theme is Theme.ELECTIONS else shape.choice((0.01, 0.05, 0.2))
            client.begin()
        trouble = Trouble(cluster, shape, theme)
        trouble.begin()
        scheduler.run_until(scheduler.now_s + shape.uniform(3.0, 9.0))
        trouble.end()
        cluster.note(0, "trouble ends")
        scheduler.run_until(scheduler.now_s + shape.uniform(0.5, 3.0))
        cluster.busy = False
        for watcher in watchers:
            watcher.restless = False
        _settle(cluster, watchers, v2_watchers)
    check_one_bad_disk(cluster)
    quiet = Quiet(cluster)
    if not scheduler.run_until(scheduler.now_s + SETTLE_S, quiet):
        raise Broken(f"the cluster did not settle after a bad disk: {quiet.why()}")
    cluster.compare()
    if v2_watchers:
        settle_v2(cluster, v2_watchers)
        compare_v2_snapshot(cluster)
        for v2_watcher in v2_watchers:
            v2_watcher.watch.complete = True


def _settle(cluster: Cluster, watchers: list[WatchClient], v2_watchers: list[V2Watcher]) -> None:
    """Nothing bad happens any more, and nobody asks for anything: all must come to the same, and soon."""
    scheduler = cluster.scheduler
    until_s = scheduler.now_s + SETTLE_S
    cluster.note(0, "all is to settle")
    quiet = Quiet(cluster)
    if not scheduler.run_until(until_s, quiet):
        raise Broken(f"the cluster did not settle: {quiet.why()}")
    while cluster.leases():
        if scheduler.now_s > until_s:
            raise Broken(f"{cluster.leases()} leases that nobody keeps alive do not end")
        cluster.meet_all()
        scheduler.run_until(scheduler.now_s + 1.0, lambda: cluster.leases() == 0)
    if v2_watchers:
        settle_v2(cluster, v2_watchers)
    _probe(cluster)
    if not scheduler.run_until(until_s, Quiet(cluster)):
        raise Broken("the cluster did not settle after a put")
    _end_quiet_hours(cluster)
    if not scheduler.run_until(until_s, Quiet(cluster)):
        raise Broken("the cluster did not settle after a slow request")
    cluster.compare()
    last = cluster.history.revisions[-1].number if cluster.history.revisions else 1

    def seen() -> bool:
        return all(watcher.has_seen(last) for watcher in watchers)

    until_s = min(until_s, scheduler.now_s + WATCHERS_S)
    while not seen():
        if scheduler.now_s > until_s:
            raise Broken(f"a watcher did not come to revision {last}")
        for watcher in watchers:
            if not watcher.has_seen(last):
                watcher.ask_progress()
        scheduler.run_until(scheduler.now_s + 1.0, seen)
    for watcher in watchers:
        watcher.must_have_seen(last)


def _end_quiet_hours(cluster: Cluster) -> None:
    """Nothing was asked for longer than an election timeout; then something comes that takes a while. The leader stays:
    another one would give all leases their full time again."""
    scheduler = cluster.scheduler
    scheduler.run_until(scheduler.now_s + scheduler.random.uniform(1.0, 3.0) * cluster.settings.election_timeout_s)
    term = max(cluster.terms)
    ended: list[object] = []
    Client(cluster, 2000).ask(DeleteRangeRequest(key=SLOW), ended.append)
    scheduler.run_until(inf, lambda: bool(ended))
    if max(cluster.terms) != term:
        raise Broken(f"leadership moved, from term {term} to {max(cluster.terms)}, though nothing was wrong")


def _probe(cluster: Cluster) -> None:
    """A put is done soon; it brings the store to where every watch has begun.

    Where there is no space left, what an operator does about it (a compaction, then the end of the alarms) must help.
    """
    cluster.probes += 1
    probe = Probe(cluster, 1000 + cluster.probes)
    caretaker = Caretaker(cluster, 0)
    caretaker.think_s = 0.1
    cluster.busy = True
    caretaker.begin()
    probe.begin()
    done = cluster.scheduler.run_until(cluster.scheduler.now_s + PROBE_S, lambda: probe.done)
    cluster.busy = False
    if not done:
        raise Broken("a put is not done though nothing is in its way")


class Quiet:
    """Whether the cluster has been settled for a second, so that what was under way has come to its end."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._next_look_s = 0.0
        self._since: tuple[float, int] | None = None

    def __call__(self) -> bool:
        cluster = self._cluster
        now_s = cluster.scheduler.now_s
        if now_s < self._next_look_s:
            return False
        self._next_look_s = now_s + 0.05
        cluster.meet_all()
        if not cluster.settled():
            self._since = None
            return False
        if self._since is None or self._since[1] != cluster.most_entries:
            self._since = (now_s, cluster.most_entries)
        return now_s - self._since[0] > 1.0

    def why(self) -> str:
        """What is missing."""
        return "; ".join(_where(member, self._cluster) for member in self._cluster.members.values())


def _where(member: SimulatedMember, cluster: Cluster) -> str:
    generation = member.generation
    if generation is None:
        return f"{member.id:x} is down ({member.finished})"
    state = generation.driver.state()
    return (
        f"{member.id:x} term {state['term']} leader {state['leader']:x} committed {state['committed']} "
        f"applied {generation.store.cursor.index} of {cluster.most_entries} serving {generation.serving}"
    )
