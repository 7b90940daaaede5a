"""A simulated cluster with --join: machines that create it, lose or damage their data, and rejoin under new IDs."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from kvorum.base.net.urls import parse_url
from kvorum.base.protocol.admission import Admission
from kvorum.node import corruption
from kvorum.node.config import Join
from kvorum.node.corruption import PeerHash, StoreHash
from kvorum.node.identity import encode_bootstrap_entry
from kvorum.node.links.frames import OUTVOTED, Kind, Process, pack_frame, unpack_frame
from kvorum.node.raft.host import JoinHost
from tests.sim.cluster import Cluster, InvariantViolation
from tests.sim.machines import DIVERGENCE, Machine, url_of
from tests.sim.member import SimulatedMember, member_config

MAX_MACHINES = 5
CALL_TIMEOUT_S = 2.0
INIT_TIMEOUT_S = 60.0


class JoinCluster(Cluster):
    def __init__(self, scheduler, settings, base, size, *, traced):
        # A short log makes new members start from a snapshot.
        settings = replace(settings, snapshot_count=20, snapshot_catchup_entries=5)
        super().__init__(scheduler, settings, base, 0, traced=traced)
        self.network.on_snapshot_sent = self._on_snapshot_sent
        self.cluster_id = 0
        self.removed = set()
        self._infected = set()  # the machines that were sent diverged data
        self._disks = {}  # by member ID: the one with which it has sent its first message
        self._listed_urls = tuple(url_of(number + 1) for number in range(size))
        self.machines = {}
        for _ in range(size):
            self.add_machine()

    def add_machine(self):
        machine = Machine(self, len(self.machines) + 1, self._listed_urls)
        self.machines[machine.url] = machine
        self.scheduler.call_after(self.scheduler.random.uniform(0.0, 2.0), machine.start)
        return machine

    def new_member(self, machine):
        identity = machine.identity
        config = replace(
            member_config(self._base, self.settings, machine.name),
            initial_advertise_peer_urls=(parse_url(machine.url),),
            listen_peer_urls=(parse_url(machine.url),),
            join=Join(machine.listed_urls, "", repair_interval_s=3.0),
        )
        remotes = {other.id: other.peer_urls for other in identity.members if other.id != identity.member_id}
        bootstrap = encode_bootstrap_entry(identity)
        member = SimulatedMember(self, config, identity.member_id, bootstrap, remotes, [machine.url])
        member.join_host = JoinHost(
            self.cluster_id,
            lambda: 1.7e9 + self.scheduler.now_s,
            lambda: Admission.AUTOMATIC,
            str,
            machine.save_peers,
            machine.steps,
            machine.save_membership,
            next(urls for id_, _, urls in identity.members if id_ == member.id),
            is_address_confirmed=False,
        )
        member.on_wal_opened = partial(machine.save_candidate, None)
        member.is_reachable = self.members.setdefault(member.id, member) is member
        return member

    def machine_of(self, member):
        return self.machines[member.peer_urls[0]]

    def may_start(self, member):
        return self.machine_of(member).may_start_generation()

    # invariants

    def _on_snapshot_sent(self, sender_id, receiver_id):
        """A leader learns of its divergence only from a check, which must then repair the receiver too."""
        sender, receiver = self.members[sender_id], self.members.get(receiver_id)
        if receiver and self.machine_of(sender).has_diverged and not sender.generation.driver._joining.damage:
            self.machine_of(receiver).may_diverge = True
            self._infected.add(self.machine_of(receiver))

    def _has_intact_quorum(self):
        return 2 * sum(not machine.may_diverge for machine in self.machines.values()) > len(self.machines)

    def on_raft_message(self, member):
        """A reverted member cannot know of its loss until a peer proves it."""
        if (
            self._disks.setdefault(member.id, member.disk) is not member.disk
            and not self.machine_of(member).is_reverted
        ):
            raise InvariantViolation(f"member {member.id:x} takes part in Raft with a second disk")

    def on_fence(self, member, fence):
        machine = self.machine_of(member)
        if not machine.is_reverted and self._disks.get(member.id, member.disk) is member.disk:
            super().on_fence(member, fence)
        machine.is_reverted = False
        machine.save_fence(fence)

    def on_identity(self, identity):
        if self.cluster_id not in (0, identity.cluster_id):
            raise InvariantViolation(f"there are two clusters, {self.cluster_id:x} and {identity.cluster_id:x}")
        if identity.member_id in self.members:
            raise InvariantViolation(f"member {identity.member_id:x} starts without the data that it has voted with")
        self.cluster_id = identity.cluster_id

    def on_entries(self, member, frame):
        super().on_entries(member, frame)
        self._note_removals(self.members[member])

    def _note_removals(self, member):
        """Raft applies only committed changes."""
        if driver := getattr(member.generation, "driver", None):
            self.removed.update(driver.membership.state().removed)

    def on_generation_exit(self, member, reason):
        self._note_removals(member)
        was_alive = member.alive
        super().on_generation_exit(member, reason)
        if was_alive and member.exit_reason is not None:
            self.scheduler.call_after(0.1, self.machine_of(member).start)

    def is_settled(self):
        voters = [member.ID for member in self.membership().values() if not member.isLearner]
        for machine in self.machines.values():
            generation = machine.member and machine.member.generation
            if not generation or machine.member.id not in voters or machine.damage or machine.has_diverged:
                return False
            if generation.driver._joining.damage or generation.driver._joining._outvoted:
                return False
        return len(self.membership()) == len(self.machines) and super().is_settled()

    def provision(self, listed):
        """Machines join by themselves."""

    # the network of the calls of --join

    def send_all(self, calls, on_done):
        results = {}

        def finish(index, result):
            if index not in results:
                results[index] = result
                if len(results) == len(calls):
                    on_done([results[index] for index in range(len(calls))])

        if not calls:
            self.scheduler.call_after(0.0, partial(on_done, []))
        for index, call in enumerate(calls):
            self.scheduler.call_after(CALL_TIMEOUT_S, partial(finish, index, "timed out"))
            self._transmit(call.url, partial(self._deliver, call, partial(finish, index)))

    def _deliver(self, call, finish):
        machine = self.machines[call.url]
        machine.serve(call, lambda response: self._transmit(call.url, partial(finish, response)))
        if machine.member is not None:
            self._note_removals(machine.member)

    def _transmit(self, url, deliver):
        """Under faults, a message is sometimes lost, or arrives long after its call has timed out."""
        random = self.scheduler.random
        draw = random.random() if self.faults_active else 1.0
        if draw > 0.03 and self.scheduler.now_s >= self.machines[url].silent_until_s:
            self.scheduler.call_after(random.uniform(2.0, 6.0) if draw < 0.06 else self.network.delay_s(), deliver)

    # the scenario

    def start_all(self):
        """The first call also creates the cluster, with several attempts at once, among crashes and lost disks."""
        super().start_all()
        if self.cluster_id:
            return
        self._check_stores()
        self.faults_active = True
        self._disturb()
        self.scheduler.run_until(self.scheduler.random.uniform(0.0, 8.0))
        self.faults_active = False
        while not self.cluster_id:
            if self.scheduler.now_s > INIT_TIMEOUT_S:
                raise InvariantViolation("`cluster init` does not succeed without faults")
            self._init_somewhere()
            self.scheduler.run_until(self.scheduler.now_s + 1.0)
        if not self.scheduler.run_until(2 * INIT_TIMEOUT_S, lambda: bool(self.live_members()) and self.is_settled()):
            raise InvariantViolation("the new cluster does not start")

    def _init_somewhere(self):
        machine = self.scheduler.random.choice(list(self.machines.values()))
        if machine.waiting is not None:
            machine.execute(machine.waiting.init())

    def _disturb(self):
        """The operator also runs `cluster init` when the cluster exists."""
        random = self.scheduler.random
        self.scheduler.call_after(random.expovariate(4.0), self._disturb)
        machine, draw = random.choice(list(self.machines.values())), random.random()
        if not self.faults_active:
            return
        if draw < 0.6:
            self._init_somewhere()
        elif draw < 0.8:
            machine.restart_if_waiting()
        elif draw < 0.9:
            machine.silent_until_s = self.scheduler.now_s + random.uniform(0.5, 4.0)
        elif not self.cluster_id:
            machine.wipe()

    def begin_round(self):
        """Schedules as many losses as the settled cluster can survive, and sometimes a new machine."""
        random, machines = self.scheduler.random, list(self.machines.values())
        leader = self.leader()
        first = self.machines[leader.peer_urls[0]] if leader and random.random() < 0.5 else random.choice(machines)
        if len(machines) >= 3 and random.random() < 0.3:
            # Nothing else happens: a member that joins before the check would copy a diverged leader's data.
            self.scheduler.call_after(random.uniform(0.0, 2.0), first.diverge)
            return
        victims = [first, random.choice([machine for machine in machines if machine is not first] or machines)]
        for victim in victims[: (len(machines) - 1) // 2]:
            fault = random.choice(
                (
                    victim.wipe,
                    victim.wipe_while_running,
                    victim.damage_fatally,
                    victim.damage_store,
                    victim.damage_latently,
                )
            )
            self.scheduler.call_after(random.uniform(0.0, 2.0), fault)
        if len(machines) < 3 or (len(machines) < MAX_MACHINES and random.random() < 0.4):
            added = self.add_machine()
            if random.random() < 0.5:  # it is a clone at first, until the operator empties its disk
                added.boot_from(random.choice(machines).take_image())
                self.scheduler.call_after(random.uniform(2.0, 8.0), added.wipe)

    def end_run(self):
        """One member forces a new cluster, and the others learn of that. Then they all restart, while it is down.

        The model lacks the revision bump, so the watches that start over behind it are not checked. The earlier ones
        are: they must get nothing beyond it.
        """
        survivor, *others = self.machines.values()
        earlier_watches = len(self.history.watches)
        for machine in self.machines.values():
            machine.power_off()
        survivor.member.config = replace(survivor.member.config, force_new_cluster=True)
        for machine in self.machines.values():
            machine.power_on()
            self.scheduler.run_until(self.scheduler.now_s + 1.0)
            if machine is not survivor:
                machine.power_off()
        survivor.power_off()
        for machine in others:
            machine.power_on()
        if self.scheduler.run_until(self.scheduler.now_s + 5.0, self.has_leader):
            raise InvariantViolation("the removed members have formed a second cluster")
        del self.history.watches[earlier_watches:]

    def has_leader(self):
        return any(member.generation.driver.is_leader for member in self.live_members())

    def _check_stores(self):
        """Stands in for each member's scrubber, and for the leader's periodic comparison of hashes."""
        self.scheduler.call_after(1.0, self._check_stores)
        hashes = {}
        for machine in self.machines.values():
            if not (generation := machine.member and machine.member.generation):
                continue
            if machine.has_diverged and not machine.may_diverge:
                raise InvariantViolation(f"{machine.name} has received diverged data")
            if machine in self._infected and machine.has_diverged and not self._has_intact_quorum():
                generation.store.database.plant_row(DIVERGENCE, None)  # only an operator can resolve that
            if machine.damage:
                generation.health.on_read_error(Exception("Corruption: block checksum mismatch"))
            hashes[machine.member.id] = PeerHash(StoreHash(machine.has_diverged, -1, 1), 1)
        if leader := self.leader():
            generation = leader.generation
            voters = [member.ID for member in generation.members() if not member.isLearner]
            result = corruption.compare_with_majority(leader.id, hashes.pop(leader.id).store_hash, hashes, voters)
            for member_id in result.corrupt_members if result else ():
                frame = unpack_frame(pack_frame(Process.FRONT, Kind.OUTVOTED, 0, OUTVOTED.pack(member_id)))
                generation.raft.post(partial(generation.driver.on_control, [frame]))
