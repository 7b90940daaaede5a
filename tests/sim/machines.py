"""A simulated cluster with --join: machines that create it, lose or damage their data, and rejoin under new IDs.

A *machine* has an address and a disk. It runs a waiting member, or a `SimulatedMember` under its current ID.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from kvorum.base.net.urls import parse_url
from kvorum.base.telemetry.log import Level, LogFormat, Logger
from kvorum.errors import ApiError
from kvorum.node import corruption
from kvorum.node.config import Join
from kvorum.node.corruption import PeerHash, StoreHash
from kvorum.node.identity import encode_bootstrap_entry
from kvorum.node.join import waiting
from kvorum.node.join.steps import StepLog
from kvorum.node.join.waiting import Call, OldData, WaitingMember
from kvorum.node.links.frames import OUTVOTED, Kind, Process, pack_frame, unpack_frame
from kvorum.node.raft.host import JoinHost
from kvorum.pb.join_pb2 import JoinStatusRequest
from tests.sim.cluster import Cluster, InvariantViolation
from tests.sim.member import SimulatedMember, member_config

MAX_MACHINES = 5
CALL_TIMEOUT_S = 2.0
INIT_TIMEOUT_S = 60.0

DIVERGENCE = b"x"
"""A row that stands for diverged data. Snapshots carry it along, but no client reads it."""


class Machine:
    """It is also the `Disk` of its waiting member."""

    def __init__(self, cluster, number, listed_urls):
        self.cluster, self.scheduler = cluster, cluster.scheduler
        self.name, self.url, self.listed_urls = f"m{number}", url_of(number), listed_urls
        self.candidate = self.identity = self.member = self.waiting = None
        self.known = waiting.KnownPeers()
        self.damage = ""
        """`fatal` keeps the member from starting, whereas it keeps running with `latent`."""
        self.may_diverge = False
        self.silent_until_s = 0.0
        logger = Logger((cluster.log_sink(0),), Level.INFO, LogFormat.CONSOLE, lambda: 0)
        self.steps = StepLog(logger)

    # the disk

    def save_candidate(self, candidate):
        self.candidate = candidate

    def save_identity(self, identity):
        self.cluster.on_identity(identity)
        self.identity, self.candidate = identity, None

    def save_peers(self, urls):
        self.known = waiting.KnownPeers(self.cluster.cluster_id, urls)

    def discard_obstacle(self):
        return ""

    def discard(self, member_id):
        if member_id not in self.cluster.removed:
            raise InvariantViolation(f"{self.name} discards the data of {member_id:x} before its removal is committed")
        self._erase()

    def _erase(self):
        self.candidate = self.identity = self.member = None
        self.damage, self.may_diverge = "", False

    @property
    def has_diverged(self):
        generation = self.member and self.member.generation
        return bool(generation) and generation.store.database.get(DIVERGENCE) is not None

    # faults

    def wipe(self):
        self.cluster.note(0, f"{self.name} loses its disk")
        self._stop("wiped")
        self._erase()
        # Without its disk it has only its list, which the operator has kept current.
        self.known, self.listed_urls = waiting.KnownPeers(), tuple(self.cluster.machines)
        self.scheduler.call_after(self.scheduler.random.uniform(0.0, 3.0), self.start)

    def damage_fatally(self):
        self.cluster.note(0, f"{self.name} cannot start any more")
        self._stop("damaged")
        self.damage = "fatal"
        self.scheduler.call_after(self.scheduler.random.uniform(0.0, 3.0), self.start)

    def damage_latently(self):
        self.cluster.note(0, f"{self.name} has a bad block")
        self.damage = "latent"

    def diverge(self):
        if generation := self.member.generation:
            self.cluster.note(0, f"{self.name} diverges")
            self.may_diverge = True
            generation.store.database.plant_row(DIVERGENCE, b"1")

    def restart_if_waiting(self):
        if self.waiting is not None:
            self.waiting = None
            self.scheduler.call_after(self.scheduler.random.uniform(0.0, 1.0), self.start)

    def _stop(self, reason):
        self.waiting = None
        if self.member is not None:
            self.member.exit_reason = reason
            if self.member.alive:
                self.member.kill(reason, power_lost=True)

    # the process

    def start(self):
        if self.waiting is not None or (self.member is not None and self.member.exit_reason is None):
            return
        if self.identity is None:
            self.wait(self.candidate)
        elif self.damage == "fatal":
            self.wait(OldData(self.identity, "a checksum failed", has_served=False))
        else:
            self._run_member()

    def wait(self, state):
        settings = waiting.Settings(self.name, (self.url,), self.listed_urls, self.known)
        self.waiting = WaitingMember(settings, state, self, lambda: self.scheduler.random.getrandbits(63), self.steps)
        self._poll(self.waiting)

    def _poll(self, process):
        if process is not self.waiting:
            return
        if process.identity is not None:
            self.waiting = None
            self._run_member()
        else:
            self.execute(process.poll(), partial(self.scheduler.call_after, 0.5, partial(self._poll, process)))

    def _run_member(self):
        if self.member is None:
            self.member = self.cluster.new_member(self)
        self.member.exit_reason = None
        self.member.start()

    def execute(self, steps, on_done=lambda: None, responses=None, process=None):
        """Runs a generator of the waiting member, unless that process exits meanwhile."""
        process = process or self.waiting
        if process is not self.waiting:
            return
        try:
            calls = steps.send(responses)
        except (StopIteration, ApiError):
            on_done()
        else:
            self.cluster.send_all(calls, lambda results: self.execute(steps, on_done, results, process))

    def serve(self, call, respond):
        generation = self.member and self.member.generation
        if self.waiting is not None:
            handlers = {waiting.JOIN_AGREE: self.waiting.agree, waiting.JOIN_COMMIT: self.waiting.commit}
            try:
                if call.method == waiting.JOIN_REQUEST:
                    respond("it is waiting")
                else:
                    respond(handlers[call.method](call.request) if call.method in handlers else self.waiting.status())
            except ApiError as error:
                respond(error.status.message)
        elif not generation:
            respond("connection refused")
        elif call.method != waiting.JOIN_REQUEST:
            generation.raft.post(lambda: respond(generation.driver.join_status()))
        else:

            def decide(statuses):
                reached = [url for url, found in zip(urls, statuses, strict=True) if getattr(found, "id", 0) == id_]
                generation.raft.post(lambda: respond(generation.driver.on_join_request(call.request, reached)))

            urls, id_ = call.request.peer_urls, call.request.id
            self.cluster.send_all([Call(url, waiting.JOIN_STATUS, JoinStatusRequest()) for url in urls], decide)


def url_of(number):
    return f"http://m{number}:2380"


class JoinCluster(Cluster):
    def __init__(self, seed, settings, base, size, *, traced):
        # A short log makes new members start from a snapshot.
        super().__init__(seed, replace(settings, snapshot_count=20, snapshot_catchup_entries=5), base, 0, traced=traced)
        self.cluster_id = 0
        self.removed = set()
        self._listed_urls = tuple(url_of(number + 1) for number in range(size))
        self.machines = {}
        for _ in range(size):
            self._add_machine()

    def _add_machine(self):
        machine = Machine(self, len(self.machines) + 1, self._listed_urls)
        self.machines[machine.url] = machine
        self.scheduler.call_after(self.scheduler.random.uniform(0.0, 2.0), machine.start)

    def new_member(self, machine):
        identity = machine.identity
        config = replace(
            member_config(self._base, self.settings, machine.name),
            initial_advertise_peer_urls=(parse_url(machine.url),),
            join=Join(machine.listed_urls, "", repair_interval_s=3.0),
        )
        remotes = {other.id: other.peer_urls for other in identity.members if other.id != identity.member_id}
        bootstrap = encode_bootstrap_entry(identity)
        member = SimulatedMember(self, config, identity.member_id, bootstrap, remotes, [machine.url])
        member.join_host = JoinHost(
            self.cluster_id, lambda: 1.7e9 + self.scheduler.now_s, str, str, machine.save_peers, machine.steps
        )
        self.members[member.id] = member
        return member

    # invariants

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
            machine = self.machines[member.peer_urls[0]]
            machine.wait(OldData(machine.identity, "", has_served=True))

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
            fault = random.choice((victim.wipe, victim.wipe, victim.damage_fatally, victim.damage_latently))
            self.scheduler.call_after(random.uniform(0.0, 2.0), fault)
        if len(machines) < 3 or (len(machines) < MAX_MACHINES and random.random() < 0.3):
            self._add_machine()

    def _check_stores(self):
        """Stands in for each member's scrubber, and for the leader's periodic comparison of hashes."""
        self.scheduler.call_after(1.0, self._check_stores)
        hashes = {}
        for machine in self.machines.values():
            if not (generation := machine.member and machine.member.generation):
                continue
            if machine.has_diverged and not machine.may_diverge:
                raise InvariantViolation(f"{machine.name} has received diverged data")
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
