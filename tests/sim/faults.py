"""Fault injection: crashes, cut links, lost messages, slow and hung disks, suspended processes."""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum
from random import Random

from tests.sim.cluster import Cluster
from tests.sim.member import SimulatedMember


class Theme(Enum):
    """The kind of faults that a run focuses on."""

    ANYTHING = 0
    ELECTIONS = 1
    """Restarts during elections, with some links cut, and without pre-vote."""
    MEMBERS = 2
    """Constant membership changes, often with one or two members, and without the strict reconfiguration check."""
    DISKS = 3
    """Syncs fail, and soon after the machine loses power. Only for planted faults: no seed selects it."""
    POWER = 4
    """A single member with a fast disk applies requests during their WAL sync, and loses power before it returns."""
    TENANTS = 5
    """Named keyspaces too. Each member slices and parks requests at random, while alarms come and go."""
    JOIN = 6
    """Members run with --join. Disks are wiped, stores are damaged or diverge, and machines are added."""


class FaultInjector:
    """Injects random faults; `scenario_rng` decides their kinds and frequency."""

    def __init__(self, cluster: Cluster, scenario_rng: Random, theme: Theme) -> None:
        self._cluster = cluster
        self._scheduler = cluster.scheduler
        self._random = cluster.scheduler.random
        self._mean_interval_s = scenario_rng.choice((0.3, 1.0, 3.0))
        self._is_active = False
        all_faults: list[Callable[[], None]] = [
            self._crash,
            self._crash,
            self._stop_gracefully,
            self._crash_during_disk_operation,
            self._crash_all,
            self._restart_storm,
            self._isolate_member,
            self._partition,
            self._cut_one_way,
            self._cut_pair,
            self._heal,
            self._heal,
            self._lose_messages,
            self._slow_disk,
            self._hung_disk,
            self._lose_power_during_a_sync,
            self._full_disk,
            self._failing_disk,
            self._suspend_process,
            self._suspend_machine,
            self._slow_network,
            self._reorder_and_duplicate,
        ]
        self._kinds = scenario_rng.sample(all_faults, scenario_rng.randint(3, len(all_faults)))
        self._theme = theme
        if theme is Theme.DISKS and scenario_rng.random() < 0.5:
            self._kinds = [self._failing_disk, self._failing_disk, self._crash, self._crash_all]
        elif theme is Theme.DISKS:
            self._kinds = [self._failing_disk]
            self._mean_interval_s = 1.0
            cluster.restarts_after_log_failure = True
        if theme is Theme.TENANTS:
            self._kinds += [self._crash, self._crash_during_disk_operation] * (1 + len(self._kinds) // 4)
        if theme is Theme.POWER:
            self._kinds = [self._lose_power_during_a_sync]
            self._mean_interval_s = 0.4
            for member in cluster.members.values():
                member.disk.sync_s = 0.0002
        if theme is Theme.MEMBERS:
            cluster.network.on_removal_reported = self._on_removal_reported
        if theme is Theme.ELECTIONS:
            self._kinds = [self._restart_storm]
            self._mean_interval_s = 4.0
            cluster.network.on_vote = self._on_vote

    def start(self) -> None:
        self._is_active = True
        self._cluster.faults_active = True
        self._schedule_next()

    def stop(self) -> None:
        """Also heals all faults."""
        self._is_active = False
        cluster = self._cluster
        cluster.faults_active = False
        self._heal()
        for member in cluster.members.values():
            member.disk.sync_s = 0.002
            member.disk.crash_after = None
            member.disk.fails_sync = False
            member.disk.free_space()
        cluster.start_all()

    def _schedule_next(self) -> None:
        if self._is_active:
            self._scheduler.call_after(self._random.expovariate(1 / self._mean_interval_s), self._inject_next)

    def _inject_next(self) -> None:
        if self._is_active:
            self._random.choice(self._kinds)()
            self._schedule_next()

    def _note(self, text: str) -> None:
        self._cluster.note(0, text)

    def _pick_member(self) -> SimulatedMember | None:
        """A running member, with a bias towards the leader."""
        leader = self._cluster.leader()
        if leader is not None and self._random.random() < 0.4:
            return leader
        running = self._cluster.live_members()
        return self._random.choice(running) if running else None

    # members

    def _crash(self) -> None:
        member = self._pick_member()
        if member is not None:
            self._cluster.crash(member, "killed")

    def _stop_gracefully(self) -> None:
        member = self._pick_member()
        if member is not None and member.generation is not None:
            self._note(f"{member.id:x} stops gracefully")
            member.generation.stop_gracefully()

    def _crash_during_disk_operation(self) -> None:
        member = self._pick_member()
        if member is not None:
            member.disk.crash_after = self._random.randint(0, 30)

    def _crash_all(self) -> None:
        """As in a data centre power outage."""
        power_lost = self._random.random() < 0.8
        for member in self._cluster.live_members():
            downtime_s = self._random.uniform(0.0, 0.3)
            self._cluster.crash(member, "killed with all others", power_lost=power_lost, downtime_s=downtime_s)

    def _restart_storm(self) -> None:
        """Elections among members that keep restarting between votes."""
        self._note("a storm of restarts")
        self._heal()
        self._cut_pair()
        self._cluster.network.latency_s = 0.05
        self._cluster.network.loss = self._random.choice((0.0, 0.4))
        self._crash_all()
        for _ in range(15):
            self._scheduler.call_after(self._random.uniform(0.0, 4.0), self._restart_random_member)

    def _restart_random_member(self) -> None:
        running = self._cluster.live_members()
        if self._is_active and running:
            self._restart(self._random.choice(running))

    def _on_vote(self, voter: int) -> None:
        """Restarts a member that has just voted, while a second candidate may still request its vote in the same
        term."""
        if self._is_active and self._random.random() < 0.5:
            self._scheduler.call_after(
                self._random.uniform(0.0, 0.1), lambda: self._restart(self._cluster.members[voter])
            )

    def _on_removal_reported(self, reporter: int) -> None:
        """A member loses power just after it has made a removed member exit. It must remember the removal, or else it
        waits for that member's vote."""
        if self._is_active and self._random.random() < 0.5:
            member = self._cluster.members[reporter]
            self._scheduler.call_after(self._random.uniform(0.0, 0.02), lambda: self._lose_power(member))

    def _restart(self, member: SimulatedMember) -> None:
        if member.alive:
            self._cluster.crash(member, "restarts", downtime_s=self._random.uniform(0.002, 0.02))

    def _suspend_process(self) -> None:
        member = self._pick_member()
        if member is not None and member.generation is not None:
            worker = self._random.choice(list(member.generation.workers.values()))
            seconds = self._random.choice((0.02, 0.3, 2.0, 4.0))
            self._note(f"{worker.name} of {member.id:x} is suspended for {seconds} s")
            worker.pause(seconds)

    def _suspend_machine(self) -> None:
        member = self._pick_member()
        if member is not None and member.generation is not None:
            seconds = self._random.choice((0.5, 2.0, 6.0))
            self._note(f"{member.id:x} is suspended for {seconds} s")
            member.generation.pause(seconds)

    def _slow_disk(self) -> None:
        member = self._pick_member()
        if member is not None:
            member.disk.sync_s = self._random.choice((0.001, 0.02, 0.3))
            self._note(f"syncs of {member.id:x} take {member.disk.sync_s} s")

    def _hung_disk(self) -> None:
        member = self._pick_member()
        if member is not None:
            seconds = self._random.choice((0.5, 3.0, 8.0))
            self._note(f"the disk of {member.id:x} hangs for {seconds} s")
            member.disk.hang(seconds)

    def _lose_power_during_a_sync(self) -> None:
        """The sync lasts long enough for a premature response to reach its client."""
        member = self._pick_member()
        if member is None:
            return

        def lose_power() -> None:
            if self._is_active and member.alive:
                self._cluster.crash(member, "killed during a sync", power_lost=True, downtime_s=0.05)

        member.disk.hang(0.25)
        self._scheduler.call_after(0.2, lose_power)

    def _full_disk(self) -> None:
        member = self._pick_member()
        if member is not None:
            self._note(f"the disk of {member.id:x} is full")
            member.disk.fill()
            self._scheduler.call_after(self._random.uniform(0.5, 5.0), member.disk.free_space)

    def _failing_disk(self) -> None:
        """A sync fails, and the member with it. The writes since the last sync may not be on disk, but can still be
        read, and the member restarts with them."""
        member = self._pick_member()
        if member is not None:
            member.disk.fails_sync = True
            if self._theme is Theme.DISKS:
                self._scheduler.call_after(self._random.uniform(0.5, 3.0), lambda: self._lose_power(member))

    def _lose_power(self, member: SimulatedMember) -> None:
        """Data that was only in the page cache is lost."""
        if self._is_active and member.alive:
            self._cluster.crash(member, "killed", power_lost=True, downtime_s=0.05)

    # the network

    def _isolate_member(self) -> None:
        member = self._pick_member()
        if member is not None:
            self._note(f"{member.id:x} is cut off")
            for other in self._cluster.members:
                if other != member.id:
                    self._cluster.network.cut(member.id, other)
                    self._cluster.network.cut(other, member.id)

    def _partition(self) -> None:
        members = list(self._cluster.members)
        self._random.shuffle(members)
        split_index = self._random.randint(0, len(members))
        self._note(
            f"cut apart: {[f'{one:x}' for one in members[:split_index]]} "
            f"{[f'{one:x}' for one in members[split_index:]]}"
        )
        for first in members[:split_index]:
            for other in members[split_index:]:
                self._cluster.network.cut(first, other)
                self._cluster.network.cut(other, first)

    def _cut_one_way(self) -> None:
        if len(self._cluster.members) > 1:
            first, other = self._random.sample(list(self._cluster.members), 2)
            self._note(f"cut: {first:x} to {other:x}")
            self._cluster.network.cut(first, other)

    def _cut_pair(self) -> None:
        """Two members cannot reach each other, but the others reach both."""
        if len(self._cluster.members) > 1:
            first, other = self._random.sample(list(self._cluster.members), 2)
            self._note(f"cut: {first:x} and {other:x}")
            self._cluster.network.cut(first, other)
            self._cluster.network.cut(other, first)

    def _heal(self) -> None:
        network = self._cluster.network
        network.heal()
        network.loss = 0.0
        network.latency_s = 0.0005
        network.reorders_and_duplicates = False
        self._note("the network is healed")

    def _lose_messages(self) -> None:
        self._cluster.network.loss = self._random.choice((0.01, 0.1, 0.3))
        self._note(f"loss {self._cluster.network.loss}")

    def _slow_network(self) -> None:
        self._cluster.network.latency_s = self._random.choice((0.005, 0.05))
        self._note(f"latency {self._cluster.network.latency_s} s")

    def _reorder_and_duplicate(self) -> None:
        self._cluster.network.reorders_and_duplicates = True
        self._note("messages are repeated and overtake each other")
