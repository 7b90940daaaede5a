"""One run from a seed: a cluster, its clients, faults, and the final checks."""

from __future__ import annotations

import zlib
from dataclasses import dataclass, replace
from itertools import chain
from math import inf
from random import Random

from kvorum.pb.rpc_pb2 import CompactionRequest, DeleteRangeRequest
from tests.linearizability import v2 as v2_model
from tests.linearizability.check import check
from tests.linearizability.history import Operation, Session
from tests.sim.administrator import Administrator, AlarmDisarmer
from tests.sim.backups import BackupClient
from tests.sim.clients import Client, KvClient, Probe, SlowClient
from tests.sim.clock import Scheduler
from tests.sim.cluster import Cluster, InvariantViolation
from tests.sim.faults import FaultInjector, Theme
from tests.sim.host import SLOW_KEY
from tests.sim.isolation import check_isolation
from tests.sim.join_cluster import JoinCluster
from tests.sim.lease_clients import LeaseClient
from tests.sim.limits import small_limits
from tests.sim.liveness import check_one_bad_disk
from tests.sim.member import CLOCK_ERROR, Settings, SimulatedMember, base_config
from tests.sim.network import VotedTwice
from tests.sim.tenants import AlarmRaiser, BulkClient, CatalogClient, Tenant, disarm_shared_alarms
from tests.sim.users import UserAdmin, create_auth_clients
from tests.sim.v2_clients import V2Client, V2Watcher, compare_v2_snapshot, settle_v2
from tests.sim.watchers import WatchClient

PROBE_TIMEOUT_S = 20.0

SETTLE_TIMEOUT_S = 60.0
"""The cluster must recover within this time after the last fault."""

WATCHERS_TIMEOUT_S = 20.0
"""Watchers must see the last event within this further time."""


@dataclass(frozen=True, slots=True)
class RunResult:
    seed: int
    simulated_s: float
    events: int
    operations: int
    responses: int
    revisions: int
    watch_responses: int
    crashes: int
    starts_with_parked: int
    alarms_while_parked: int
    terms: int
    digest: int
    """A checksum of all client operations: equal for equal runs."""
    problems: tuple[str, ...]
    trace: tuple[str, ...]


def random_settings(random: Random) -> Settings:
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


def run(seed: int, *, traced: bool = False, theme: Theme | None = None, v2: bool | None = None) -> RunResult:
    """Runs a seed to its end, or to the first violation. By default the seed also decides the theme and whether some
    clients use the v2 API."""
    v2 = seed % 3 != 1 if v2 is None else v2
    scenario_rng = Random(f"shape of {seed}")
    if theme is None:
        draw = scenario_rng.random()
        theme = Theme.ELECTIONS if draw < 0.1 else Theme.MEMBERS if draw < 0.2 else Theme.ANYTHING
        if draw > 0.95:
            theme = Theme.POWER
        elif draw > 0.7:
            theme = Theme.TENANTS
        elif draw > 0.6:
            theme = Theme.JOIN
    settings = replace(random_settings(scenario_rng), lease_checkpoints=seed % 2 == 0, v2=v2)
    settings = replace(settings, slices_randomly=theme is Theme.TENANTS)
    size = scenario_rng.choice((1, 2, 3, 3, 3, 3, 5))
    if theme is Theme.ELECTIONS:
        settings = replace(settings, pre_vote=False)
        size = 3
    elif theme is Theme.MEMBERS:
        settings = replace(settings, strict_reconfig_check=False)
        size = 2
    elif theme is Theme.POWER:
        size = 1
    new_cluster = JoinCluster if theme is Theme.JOIN else Cluster
    cluster = new_cluster(Scheduler(seed), settings, base_config(), size, traced=traced)
    clients, watchers = _create_clients(cluster, scenario_rng, theme)
    if seed % 4 == 3 and theme is not Theme.ELECTIONS:
        clients += [BackupClient(cluster, 700), BackupClient(cluster, 701)]
    tenants = [Tenant(cluster, number) for number in (1, 2)][: seed % 5] if theme is Theme.TENANTS else []
    if theme is Theme.TENANTS:
        clients += [BulkClient(cluster, 50), AlarmRaiser(cluster, 450), *chain(*map(Tenant.clients, tenants))]
        clients += [CatalogClient(cluster, 460)] if tenants else []
        watchers += [WatchClient(tenant, 250) for tenant in tenants]
    v2_watchers: list[V2Watcher] = []
    if v2:
        clients += [V2Client(cluster, 800), V2Client(cluster, 801)]
        v2_watchers = [V2Watcher(cluster, 900, *path) for path in scenario_rng.sample(v2_model.WATCHED, 2)]
    problems: list[str] = []
    try:
        # Half of all seeds are paced, but not the low ones, whose runs are known to detect the planted faults.
        with small_limits(scenario_rng, fast_syncs=theme is Theme.POWER, v2=v2, paced=seed % 8192 >= 4096):
            cluster.start_all()
            for tenant in tenants:
                tenant.create()
            _run_scenario(cluster, scenario_rng, theme, clients, watchers, v2_watchers)
    except (InvariantViolation, VotedTwice) as error:
        problems.append(str(error))
    cluster.history.operations += cluster.pending.values()
    if settings.auto_compaction_revisions:
        # whatever was compacted may have been so by the cluster itself
        any_compaction = CompactionRequest(revision=1 << 62)
        cluster.history.operations.append(Operation(0.0, inf, Session(0, 0), any_compaction, None))
    problems += check(cluster.history, clock_error=2 * CLOCK_ERROR)
    for tenant in tenants:
        tenant.history.operations += tenant.pending.values()
        problems += [
            f"{tenant.request.name}: {problem}" for problem in check(tenant.history, clock_error=2 * CLOCK_ERROR)
        ]
    if not problems:  # the log of an aborted run may lack acknowledged writes
        problems += v2_model.check(cluster.v2)
    history = cluster.history
    return RunResult(
        seed,
        cluster.scheduler.now_s,
        cluster.scheduler.event_count,
        len(history.operations) + len(cluster.v2.operations),
        sum(operation.outcome is not None for operation in history.operations),
        len(history.revisions),
        sum(len(watch.received) for watch in history.watches),
        cluster.crashes,
        cluster.starts_with_parked,
        cluster.alarms_while_parked,
        len(cluster.leaders_by_term),
        zlib.crc32("".join(map(str, (*history.operations, *cluster.v2.operations))).encode()),
        tuple(problems),
        tuple(cluster.trace),
    )


def _create_clients(cluster: Cluster, scenario_rng: Random, theme: Theme) -> tuple[list[Client], list[WatchClient]]:
    is_minimal = theme in (Theme.ELECTIONS, Theme.POWER)
    clients: list[Client] = [
        KvClient(cluster, number) for number in range(1 if is_minimal else scenario_rng.choice((2, 4, 6)))
    ]
    clients += [
        LeaseClient(cluster, 100 + number) for number in range(0 if is_minimal else scenario_rng.choice((0, 1, 2)))
    ]
    if theme is Theme.MEMBERS:
        administrator = Administrator(cluster, 300, max_members=scenario_rng.choice((2, 3)))
        administrator.think_time_s = 0.2
        clients.append(administrator)
    elif not is_minimal and theme is not Theme.JOIN and scenario_rng.random() < 0.4:
        clients.append(Administrator(cluster, 300))
    clients.append(AlarmDisarmer(cluster, 400))
    if not is_minimal and scenario_rng.random() < 0.3:
        clients.append(SlowClient(cluster, 500))
    if not is_minimal and scenario_rng.random() < 0.4:
        clients += create_auth_clients(cluster, readers=scenario_rng.choice((1, 3)))
    return clients, [WatchClient(cluster, 200 + number) for number in range(scenario_rng.choice((1, 3)))]


def _run_scenario(
    cluster: Cluster,
    scenario_rng: Random,
    theme: Theme,
    clients: list[Client],
    watchers: list[WatchClient],
    v2_watchers: list[V2Watcher],
) -> None:
    scheduler = cluster.scheduler
    for any_watcher in (*watchers, *v2_watchers):
        any_watcher.schedule_next()
    for _ in range(scenario_rng.choice((1, 2, 3))):
        cluster.note(0, "clients begin")
        cluster.clients_active = True
        for watcher in watchers:
            watcher.is_erratic = True
        for client in clients:
            if isinstance(client, SlowClient):
                client.think_time_s = 2.0
            elif isinstance(client, V2Client):
                client.think_time_s = 0.2 if theme is Theme.ELECTIONS else scenario_rng.choice((0.03, 0.1))
            elif theme is Theme.POWER and isinstance(client, KvClient):
                client.think_time_s = 0.02
            elif not isinstance(client, Administrator | AlarmDisarmer | UserAdmin | BackupClient):
                client.think_time_s = 0.2 if theme is Theme.ELECTIONS else scenario_rng.choice((0.01, 0.05, 0.2))
            client.schedule_next()
        faults = FaultInjector(cluster, scenario_rng, theme)
        cluster.begin_round()
        faults.start()
        scheduler.run_until(scheduler.now_s + scenario_rng.uniform(3.0, 9.0))
        faults.stop()
        cluster.note(0, "faults end")
        scheduler.run_until(scheduler.now_s + scenario_rng.uniform(0.5, 3.0))
        cluster.clients_active = False
        for watcher in watchers:
            watcher.is_erratic = False
        _settle(cluster, watchers, v2_watchers)
    if theme is Theme.TENANTS:
        check_isolation(cluster)
        if not scheduler.run_until(scheduler.now_s + SETTLE_TIMEOUT_S, SettledCheck(cluster)):
            raise InvariantViolation("the cluster did not settle after a long write")
    check_one_bad_disk(cluster)
    is_settled = SettledCheck(cluster)
    if not scheduler.run_until(scheduler.now_s + SETTLE_TIMEOUT_S, is_settled):
        raise InvariantViolation(f"the cluster did not settle after a bad disk: {is_settled.describe()}")
    cluster.check_stores_equal()
    if v2_watchers:
        settle_v2(cluster, v2_watchers)
        compare_v2_snapshot(cluster)
        for v2_watcher in v2_watchers:
            v2_watcher.watch.complete = True
    cluster.end_run()


def _settle(cluster: Cluster, watchers: list[WatchClient], v2_watchers: list[V2Watcher]) -> None:
    """Without faults and requests, all members must converge soon."""
    scheduler = cluster.scheduler
    until_s = scheduler.now_s + SETTLE_TIMEOUT_S
    cluster.note(0, "waiting for the cluster to settle")
    # Under an injected CORRUPT alarm the leader retries the revocation of each expired lease, so the log is never idle.
    if cluster.settings.slices_randomly and scheduler.run_until(until_s, SettledCheck(cluster, idle_s=0.0)):
        disarm_shared_alarms(cluster)
    is_settled = SettledCheck(cluster)
    if not scheduler.run_until(until_s, is_settled):
        raise InvariantViolation(f"the cluster did not settle: {is_settled.describe()}")
    while cluster.lease_count():
        if scheduler.now_s > until_s:
            raise InvariantViolation(f"{cluster.lease_count()} leases without keep-alives do not expire")
        cluster.provision_all()
        scheduler.run_until(scheduler.now_s + 1.0, lambda: cluster.lease_count() == 0)
    if v2_watchers:
        settle_v2(cluster, v2_watchers)
    check_put_succeeds(cluster)
    for watcher in watchers:
        if isinstance(watcher.cluster_view, Tenant):
            watcher.cluster_view.check_put_succeeds()
    if not scheduler.run_until(until_s, SettledCheck(cluster)):
        raise InvariantViolation("the cluster did not settle after a put")
    _check_leader_stable_after_idle(cluster)
    if not scheduler.run_until(until_s, SettledCheck(cluster)):
        raise InvariantViolation("the cluster did not settle after a slow request")
    cluster.check_stores_equal()
    last = {watcher: 1 + len(watcher.cluster_view.history.revisions) for watcher in watchers}

    def lagging() -> list[WatchClient]:
        return [watcher for watcher in watchers if not watcher.has_seen(last[watcher])]

    until_s = min(until_s, scheduler.now_s + WATCHERS_TIMEOUT_S)
    while lagging():
        if scheduler.now_s > until_s:
            raise InvariantViolation(f"a watcher did not come to revision {last[lagging()[0]]}")
        for watcher in lagging():
            watcher.request_progress()
        scheduler.run_until(scheduler.now_s + 1.0, lambda: not lagging())
    for watcher in watchers:
        watcher.expect_seen_up_to(last[watcher])


def _check_leader_stable_after_idle(cluster: Cluster) -> None:
    """After an idle period longer than an election timeout, a slow request must not change the leader: a new one would
    extend all leases to their full TTL."""
    scheduler = cluster.scheduler
    scheduler.run_until(scheduler.now_s + scheduler.random.uniform(1.0, 3.0) * cluster.settings.election_timeout_s)
    term = max(cluster.leaders_by_term)
    outcomes: list[object] = []
    Client(cluster, 2000).send_request(DeleteRangeRequest(key=SLOW_KEY), outcomes.append)
    scheduler.run_until(inf, lambda: bool(outcomes))
    if max(cluster.leaders_by_term) != term:
        raise InvariantViolation(
            f"leadership moved, from term {term} to {max(cluster.leaders_by_term)}, though nothing was wrong"
        )


def check_put_succeeds(cluster: Cluster) -> None:
    """A put must succeed soon; it also advances the store to every watch's start revision.

    Under NOSPACE, compacting and disarming the alarms must suffice.
    """
    cluster.probes += 1
    probe = Probe(cluster, 1000 + cluster.probes)
    disarmer = AlarmDisarmer(cluster, 0)
    disarmer.think_time_s = 0.1
    cluster.clients_active = True
    disarmer.schedule_next()
    probe.schedule_next()
    scheduler = cluster.scheduler
    until_s = scheduler.now_s + PROBE_TIMEOUT_S
    while scheduler.now_s < until_s and not scheduler.run_until(min(until_s, scheduler.now_s + 1), lambda: probe.done):
        cluster.provision_all()  # A hung disk can delay a MemberAdd until now, and the quorum may need that member.
    cluster.clients_active = False
    if not probe.done:
        raise InvariantViolation("a put does not succeed without faults")


class SettledCheck:
    """Whether the cluster has been settled for `idle_s`, so that work in flight has finished."""

    def __init__(self, cluster: Cluster, idle_s: float = 1.0) -> None:
        self._cluster = cluster
        self._idle_s = idle_s
        self._next_check_s = 0.0
        self._since: tuple[float, int] | None = None

    def __call__(self) -> bool:
        cluster = self._cluster
        now_s = cluster.scheduler.now_s
        if now_s < self._next_check_s:
            return False
        self._next_check_s = now_s + 0.05
        cluster.provision_all()
        if not cluster.is_settled():
            self._since = None
            return False
        if self._since is None or self._since[1] != cluster.max_delivered_index:
            self._since = (now_s, cluster.max_delivered_index)
        return now_s - self._since[0] > self._idle_s

    def describe(self) -> str:
        return "; ".join(_describe_member(member, self._cluster) for member in self._cluster.members.values())


def _describe_member(member: SimulatedMember, cluster: Cluster) -> str:
    generation = member.generation
    if generation is None:
        return f"{member.id:x} is down ({member.exit_reason})"
    state = generation.driver.state()
    return (
        f"{member.id:x} term {state['term']} leader {state['leader']:x} committed {state['committed']} "
        f"applied {generation.store.cursor.index} of {cluster.max_delivered_index} serving {generation.serving}"
    )
