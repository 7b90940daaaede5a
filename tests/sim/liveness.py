"""The liveness check: while one member's disk hangs or is slow, the other members keep committing writes."""

from __future__ import annotations

from kvorum.pb.rpc_pb2 import DeleteRangeRequest, DeleteRangeResponse
from tests.sim.clients import KEYS, Client
from tests.sim.cluster import Cluster, InvariantViolation
from tests.sim.member import Generation, SimulatedMember

STALLED = "writes stalled"

RECOVERY_S = 5.0
INTERVAL_S = 0.5
WRITES = 3
"""More than one: the write that meets the hung disk first is still committed by the followers."""


class _Writer(Client):
    """Writes through the healthy members."""

    def __init__(self, cluster: Cluster, members: list[SimulatedMember]) -> None:
        super().__init__(cluster, 3000)
        self._members = members
        self.committed = 0

    def pick_generation(self) -> Generation | None:
        return self.random.choice(self._members).generation

    def write(self) -> None:
        """A delete, which an exceeded quota does not reject."""
        self.send_request(DeleteRangeRequest(key=KEYS[0]), self._count)

    def _count(self, outcome: object) -> None:
        self.committed += isinstance(outcome, DeleteRangeResponse)


def check_one_bad_disk(cluster: Cluster) -> None:
    """The cluster must be settled. Raises InvariantViolation."""
    scheduler, random = cluster.scheduler, cluster.scheduler.random
    voters = [cluster.members[member.ID] for member in cluster.membership().values() if not member.isLearner]
    if len(voters) < 3:
        return
    victim = random.choice([cluster.leader() or voters[0], random.choice(voters)])
    writer = _Writer(cluster, [member for member in voters if member is not victim])
    # The writes that prove the recovery take their own time.
    limit_s = RECOVERY_S + WRITES * INTERVAL_S
    normal_sync_s = victim.disk.sync_s
    if random.random() < 0.7:
        fault = f"the disk of {victim.id:x} hangs"
        victim.disk.hang(limit_s + INTERVAL_S)
    else:
        victim.disk.sync_s = random.choice((0.1, 1.0))
        fault = f"syncs of {victim.id:x} take {victim.disk.sync_s} s"
    cluster.note(0, fault)
    until_s = scheduler.now_s + limit_s
    while writer.committed < WRITES:
        if scheduler.now_s >= until_s:
            raise InvariantViolation(f"{STALLED}: only {writer.committed} were committed in {limit_s} s while {fault}")
        writer.write()
        scheduler.run_until(scheduler.now_s + INTERVAL_S)
    victim.disk.sync_s = normal_sync_s
