"""A simulated machine with --join. It has an address and a disk, and runs a waiting member, a witness or a member."""

from __future__ import annotations

from functools import partial

from kvorum.base.telemetry.log import Level, LogFormat, Logger
from kvorum.errors import ApiError
from kvorum.node import eligibility
from kvorum.node.eligibility import NO_FINDING, Action, DiskState, Fence, FenceCause, Finding, Problem
from kvorum.node.join import waiting
from kvorum.node.join.steps import StepLog
from kvorum.node.join.waiting import Call, WaitingMember
from kvorum.node.raft import witness
from kvorum.node.raft.wal.errors import LogFailed, LogFull
from kvorum.node.raft.wal.log import contains_wal
from kvorum.pb.join_pb2 import JoinStatusRequest
from tests.sim.cluster import InvariantViolation
from tests.sim.disk import MemberDisk
from tests.sim.member import Generation
from tests.sim.worker import Crash

DIVERGENCE = b"x"
"""A row that stands for diverged data. Snapshots carry it along, but no client reads it."""


FINDINGS = {
    "WAL": Finding(Problem.WAL_DAMAGED, "a checksum failed"),
    "store": Finding(Problem.STORE_DAMAGED, "a checksum failed"),
}


class Witness(Generation):
    """The raft process alone. It is not its member's `generation`, because it has no store and serves no clients."""

    def __init__(self, machine):
        super().__init__(machine.member, 0)
        self.machine = machine

    def start(self):
        try:
            self._start_raft()
            point = witness.starting_point(self.machine.membership, self._log, self.member.id)
            if point is None:
                self.machine.damage = "WAL"
                self.on_crash()
            else:
                self.raft.post(partial(self.driver.start_as_witness, point, "a checksum failed"))
        except Crash, OSError, LogFull, LogFailed:
            self.on_crash()

    def _raft_streams(self, links):
        return witness.NoLinks()

    def on_crash(self):
        self.machine.reboot()

    def on_failure(self, process, error):
        if isinstance(error, LogFailed):
            self.on_crash()
        else:
            super().on_failure(process, error)

    def _finish(self, reason):
        self.on_crash()

    def _restart(self, reason):
        self.member.disk.finish_inline_sync()
        if "snapshot" in reason:  # it replaces the damaged store
            self.machine.damage = ""
        self.on_crash()


class Machine:
    """It stands for the main process and the supervisor, and is also the `Disk` of its waiting member."""

    def __init__(self, cluster, number, listed_urls):
        self.cluster, self.scheduler = cluster, cluster.scheduler
        self.name, self.url, self.listed_urls = f"m{number}", url_of(number), listed_urls
        self.candidate = self.identity = self.member = self.waiting = self.witness = None
        self.fences, self.membership = (), b""
        self.is_off = self.is_reverted = False
        self._new_disk = None  # it has replaced the one whose files the running member has open
        self.known = waiting.KnownPeers()
        self.damage = ""
        """A key of `FINDINGS` keeps the member from starting, whereas it keeps running with `latent`."""
        self.may_diverge = False
        self.silent_until_s = 0.0
        logger = Logger((cluster.log_sink(0),), Level.INFO, LogFormat.CONSOLE, lambda: 0)
        self.steps = StepLog(logger)

    # the disk

    def save_candidate(self, candidate):
        self.candidate = candidate

    def save_identity(self, identity):
        self.cluster.on_identity(identity)
        assert eligibility.decide(self._disk_state(), has_join=True).action is Action.NEW_IDENTITY
        self.identity, self.candidate = identity, waiting.Candidate(identity.member_id)

    def save_fence(self, fence):
        self.fences += (fence,)

    def save_membership(self, encoded):
        self.membership = encoded

    def _disk_state(self):
        has_wal = self.member is not None and contains_wal(self.member.disk.directory())
        return DiskState(self.identity, has_wal, has_wal, self.candidate.id if self.candidate else 0, self.fences)

    def save_peers(self, urls):
        self.known = waiting.KnownPeers(self.cluster.cluster_id, urls)

    def discard_obstacle(self):
        return ""

    def discard(self, member_id):
        if member_id not in self.cluster.removed:
            raise InvariantViolation(f"{self.name} discards the data of {member_id:x} before its removal is committed")
        self._erase()

    def _erase(self):
        self.candidate = self.identity = self.member = self._new_disk = None
        self.damage, self.may_diverge, self.is_reverted, self.fences, self.membership = "", False, False, (), b""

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

    def wipe_while_running(self):
        """The member keeps its open files until its generation ends, or until the supervisor notices."""
        random, member = self.scheduler.random, self.member
        if not member.alive:
            self.wipe()
            return
        self.cluster.note(0, f"{self.name} is wiped while it runs")
        self._new_disk, self.listed_urls = MemberDisk(self.scheduler), tuple(self.cluster.machines)
        if random.random() < 0.7:
            self.identity = None

        def notice():
            if member.alive:
                self.cluster.crash(member, "its data directory has changed", downtime_s=1.0)

        self.scheduler.call_after(random.uniform(0.0, 1.5), notice)

    def take_image(self):
        self.reboot()
        return self.identity, self.member.disk.copy(), self.membership

    def boot_from(self, image):
        """Its own image reverts the machine, and another's makes it a clone."""
        self._stop("reverted")
        self.identity, disk, self.membership = image
        if self.member is None:
            self.member = self.cluster.new_member(self)
        else:
            self.is_reverted = True
        self.member.disk, self.candidate = disk, None
        self.reboot()

    def damage_fatally(self, part="WAL"):
        self.cluster.note(0, f"{self.name} cannot open its {part} any more")
        self.damage = part
        self.reboot(3.0)

    def damage_store(self):
        self.damage_fatally("store")

    def reboot(self, max_downtime_s=1.0):
        self._stop("rebooted")
        self.scheduler.call_after(self.scheduler.random.uniform(0.0, max_downtime_s), self.start)

    def power_off(self):
        self._stop("switched off")
        self.is_off = True

    def power_on(self):
        self.is_off = False
        self.start()

    def damage_latently(self):
        self.cluster.note(0, f"{self.name} has a bad block")
        self.damage = "latent"

    def diverge(self):
        if generation := self.member.generation:
            self.cluster.note(0, f"{self.name} diverges")
            self.may_diverge = True
            generation.store.database.plant_row(DIVERGENCE, b"1")

    def restart_if_waiting(self):
        if self.waiting or self.witness:
            self.reboot()

    def _stop(self, reason):
        if self.witness is not None:
            self.witness.kill()
            self.member.disk.on_member_death(power_lost=True)
        self.waiting = self.witness = None
        if self.member is not None:
            self.member.exit_reason = reason
            if self.member.alive:
                self.member.kill(reason, power_lost=True)

    # the process

    def start(self):
        if self.is_off or self.waiting or self.witness or (self.member and self.member.exit_reason is None):
            return
        if self.member is None and self.identity is None:
            self.wait(self.candidate)
        else:
            self._run_member()

    def may_start_generation(self):
        """Follows the real decision. `member` stands for the identity that the supervisor was started with."""
        member = self.member
        if self._new_disk is not None:
            member.disk, self._new_disk = self._new_disk, None
            self.save_fence(Fence(FenceCause.REPLACED, member.id))
        finding, member.finding = FINDINGS.get(self.damage, member.finding), NO_FINDING
        is_forced = member.config.force_new_cluster
        verdict = eligibility.decide(self._disk_state(), finding, has_join=True, is_forced=is_forced)
        if verdict.action in (Action.RUN, Action.CREATE_WAL):
            return True
        member.exit_reason = verdict.action.name
        if verdict.action is Action.WITNESS:
            self.witness = Witness(self)
            self.witness.start()
        elif verdict.action is Action.NEW_IDENTITY:
            self._erase()
            self.wait(None)
        else:
            self.wait(waiting.state_for(self.identity, verdict, has_served=False))
        return False

    def wait(self, state):
        settings = waiting.Settings(self.name, (self.url,), self.listed_urls, self.known)
        self.waiting = WaitingMember(settings, state, self, lambda: self.scheduler.random.getrandbits(63), self.steps)
        self._poll(self.waiting)

    def _poll(self, process):
        if process is not self.waiting:
            return
        if process.identity is not None:
            self.waiting = None
            if self.member is not None:
                self.member.join_host = self.member.join_host._replace(is_address_confirmed=True)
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
        except StopIteration, ApiError:
            on_done()
        else:
            self.cluster.send_all(calls, lambda results: self.execute(steps, on_done, results, process))

    def serve(self, call, respond):
        generation = self.witness or (self.member and self.member.generation)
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
