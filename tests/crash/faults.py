"""Faults for a cluster: each is injected, lasts while clients keep running, and is then healed."""

import contextlib
import os
import random
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from typing import Final

from loadtest.harness import processes
from loadtest.harness.cluster import Cluster, RejectedError
from loadtest.harness.launcher import Server, wait_until
from loadtest.harness.peer_links import PeerLinks
from tests.crash.clients import MemberRuns

RECOVERY_TIMEOUT_S = 30.0


class FaultContext:
    """The cluster, and the random generator for its faults."""

    def __init__(self, cluster: Cluster, runs: MemberRuns, rng: random.Random) -> None:
        assert cluster.links is not None
        self.cluster = cluster
        self.links: PeerLinks = cluster.links
        self.rng = rng
        self._runs = runs

    def pick_victim(self) -> tuple[Server, str]:
        """A member, as often the leader as a follower, and its description."""
        leader = self.cluster.leader(timeout_s=0.5)
        followers = [member for member in self.cluster.members if member is not leader]
        if leader is not None and self.rng.random() < 0.5:
            return leader, f"the leader {leader.name}"
        follower = self.rng.choice(followers)
        return follower, f"the follower {follower.name}"

    def restarting(self, member: Server) -> AbstractContextManager[None]:
        return self._runs.restarting(self.cluster.members.index(member))


Fault = Callable[[FaultContext], Iterator[str]]
"""A generator that injects the fault, yields its description, and heals it when resumed."""


def kill(context: FaultContext) -> Iterator[str]:
    victim, name = context.pick_victim()
    with context.restarting(victim):
        victim.kill()
        yield f"killed {name}"
        victim.start()


def kill_supervisor(context: FaultContext) -> Iterator[str]:
    victim, name = context.pick_victim()
    with context.restarting(victim):
        victim.kill_root()
        yield f"killed the root of {name}"
        victim.start()


def kill_quorum(context: FaultContext) -> Iterator[str]:
    first, name = context.pick_victim()
    second = context.rng.choice([member for member in context.cluster.members if member is not first])
    with context.restarting(first), context.restarting(second):
        first.kill()
        second.kill()
        yield f"killed {name} and {second.name}"
        context.cluster.start()


def kill_all(context: FaultContext) -> Iterator[str]:
    with contextlib.ExitStack() as stack:
        for member in context.cluster.members:
            stack.enter_context(context.restarting(member))
        for member in context.cluster.members:
            member.kill()
        yield "killed all members"
        context.cluster.start()


def kill_child(context: FaultContext) -> Iterator[str]:
    victim, name = context.pick_victim()
    with context.restarting(victim):
        child = context.rng.choice(processes.children(victim.pid))
        role = processes.role_of(child)
        generations = victim.ready_count()
        os.kill(child, signal.SIGKILL)
        yield f"killed the process {role} of {name}"
        wait_until(lambda: victim.ready_count() > generations, f"the next generation of {name}", RECOVERY_TIMEOUT_S)


def suspend(context: FaultContext) -> Iterator[str]:
    victim, name = context.pick_victim()
    victim.suspend()
    yield f"suspended {name}"
    victim.resume()


def suspend_child(context: FaultContext) -> Iterator[str]:
    """For less than the supervisor's heartbeat timeout."""
    victim, name = context.pick_victim()
    child = context.rng.choice(processes.children(victim.pid))
    role = processes.role_of(child)
    os.kill(child, signal.SIGSTOP)
    yield f"suspended the process {role} of {name}"
    os.kill(child, signal.SIGCONT)


def isolate(context: FaultContext) -> Iterator[str]:
    victim, name = context.pick_victim()
    context.links.isolate(victim.name)
    yield f"isolated {name}"
    context.links.heal()


def block_outgoing(context: FaultContext) -> Iterator[str]:
    victim, name = context.pick_victim()
    context.links.block(*((victim.name, other.name) for other in context.cluster.members if other is not victim))
    yield f"blocked messages from {name}"
    context.links.heal()


def block_incoming(context: FaultContext) -> Iterator[str]:
    victim, name = context.pick_victim()
    context.links.block(*((other.name, victim.name) for other in context.cluster.members if other is not victim))
    yield f"blocked messages to {name}"
    context.links.heal()


def cut_one_link(context: FaultContext) -> Iterator[str]:
    """Every member reaches a quorum, but two do not reach each other."""
    one, other = context.rng.sample([member.name for member in context.cluster.members], 2)
    context.links.block((one, other), (other, one))
    yield f"cut the link of {one} and {other}"
    context.links.heal()


def cut_all_links(context: FaultContext) -> Iterator[str]:
    for member in context.cluster.members:
        context.links.isolate(member.name)
    yield "cut all links"
    context.links.heal()


def drop_connections(context: FaultContext) -> Iterator[str]:
    context.links.drop_connections()
    yield "dropped all connections of peers"


def rolling_restart(context: FaultContext) -> Iterator[str]:
    for member in context.cluster.members:
        with context.restarting(member):
            member.restart()
    yield "restarted one by one"


def move_leader(context: FaultContext) -> Iterator[str]:
    leader = context.cluster.wait_for_leader()
    target = context.rng.choice([member for member in context.cluster.members if member is not leader])
    try:
        context.cluster.move_leader(target, timeout_s=10.0)
    except (RejectedError, OSError) as error:  # leadership has moved by itself meanwhile
        yield f"did not move leadership to {target.name}: {error}"
        return
    yield f"moved leadership from {leader.name} to {target.name}"


def replace_member(context: FaultContext) -> Iterator[str]:
    victim, name = context.pick_victim()
    with context.restarting(victim):
        context.cluster.replace(victim)
        yield f"replaced {name} by a new member"


def isolate_one_and_kill_another(context: FaultContext) -> Iterator[str]:
    """The killed member returns and forms a quorum with the third before the isolated one rejoins."""
    isolated, name = context.pick_victim()
    killed, third = context.rng.sample([member for member in context.cluster.members if member is not isolated], 2)
    context.links.isolate(isolated.name)
    with context.restarting(killed):
        killed.kill()
        yield f"isolated {name} and killed {killed.name}, {third.name} is left"
        killed.start()
    context.links.heal()


def kill_leader_as_a_follower_returns(context: FaultContext) -> Iterator[str]:
    """The follower has fallen behind, perhaps beyond the log, and must follow a new leader at once, or be it."""
    leader = context.cluster.wait_for_leader()
    follower = context.rng.choice([member for member in context.cluster.members if member is not leader])
    follower.suspend()
    yield f"suspended the follower {follower.name}, then killed the leader {leader.name} when it came back"
    with context.restarting(leader):
        leader.kill()
        follower.resume()
        context.cluster.wait_for_leader(lambda member: member is not leader)
        leader.start()


def kill_leader_as_a_member_joins(context: FaultContext) -> Iterator[str]:
    """The new member may have received half a snapshot: the next leader must restart the transfer."""
    leader = context.cluster.wait_for_leader()
    replaced = context.rng.choice([member for member in context.cluster.members if member is not leader])
    with context.restarting(replaced), context.restarting(leader):
        context.cluster.replace(replaced, wait=False)
        threading.Event().wait(context.rng.uniform(0.2, 1.5))  # how far the join has come is the point
        leader.kill()
        yield f"replaced the follower {replaced.name} and killed the leader {leader.name} as the new one joined"
        leader.launch()
        for member in (replaced, leader):
            wait_until(member.is_ready, f"{member.name} to be ready", RECOVERY_TIMEOUT_S)


FAULTS: Final[tuple[Fault, ...]] = (
    kill,
    isolate,
    suspend,
    kill_supervisor,
    block_outgoing,
    block_incoming,
    move_leader,
    replace_member,
    kill_quorum,
    cut_one_link,
    rolling_restart,
    drop_connections,
    cut_all_links,
    kill_all,
    isolate_one_and_kill_another,
    kill_leader_as_a_follower_returns,
    kill_leader_as_a_member_joins,
)
CHILD_PROCESS_FAULTS: Final[tuple[Fault, ...]] = (kill_child, suspend_child)
"""For members that consist of several processes."""


def shuffled_faults(rng: random.Random, has_children: bool) -> Iterator[Fault]:
    """An endless sequence in which every kind occurs before any repeats."""
    kinds = [*FAULTS, *(CHILD_PROCESS_FAULTS * 2 if has_children else ())]
    while True:
        rng.shuffle(kinds)
        yield from kinds


@contextlib.contextmanager
def injected(fault: Fault, context: FaultContext) -> Iterator[str]:
    """The fault as a context manager; it is healed on exit, even after an exception."""
    steps = fault(context)
    description = next(steps)
    try:
        yield description
    finally:
        for _ in steps:
            raise AssertionError(f"{description}: the fault yielded twice")
