"""Faults for members, client programs and the links between them: kills, pauses and partitions.

Each is a generator like those of `tests/crash/faults.py`, which supplies some of them: it injects the fault, yields a
description, and undoes the fault when resumed.
"""

import os
import signal
import time

from loadtest.harness.launcher import Kind, Port, wait_until
from loadtest.harness.peer_links import PeerLinks
from tests.crash import faults
from tests.crash.clients import MemberRuns
from tests.kvorum.client.faults.program import RESOURCES, TTL_S

CLIENTS = "clients"


class ClientLinks(PeerLinks):
    """Relays between all clients, treated as one node, and the members. Clients connect to `addresses`."""

    def __init__(self, members):
        super().__init__(lambda name: next((m.pid for m in members if m.name == name and m.running), None))
        self._ports = [Port() for _ in members]
        self.addresses = [f"127.0.0.1:{port.number}" for port in self._ports]
        for member, port in zip(members, self._ports, strict=True):
            self.add(member.name, port.number, int(member.address.rpartition(":")[2]))

    def close(self):
        super().close()
        for port in self._ports:
            port.release()

    def _identify_dialer(self, end, port):
        return CLIENTS

    def cut(self, name):
        """Stalls the clients' connections to a member; new connections get no response."""
        self.block((CLIENTS, name), (name, CLIENTS))


class Scene(faults.FaultContext):
    """Adds the client links and programs to the scene of the crash tests."""

    def __init__(self, cluster, client_links, choose, programs):
        super().__init__(cluster, MemberRuns(len(cluster.members), stable_across_restarts=True), choose)
        self.client_links = client_links
        self.programs = programs

    def pick_victim(self):
        """Half of the time, picks the member that most clients use."""
        used = {member: count for (_, member), count in self.client_links.connections.items()}
        if not used or self.rng.random() < 0.5:
            return super().pick_victim()
        name = max(used, key=used.get)
        return self.cluster.member(name), f"{name}, which most clients use"

    def pick_program(self):
        """Picks a program and waits until it has just held the lock or won the election."""
        program = self.rng.choice(self.programs.alive)
        before = len(program.records)
        resource = self.rng.choice(RESOURCES)
        wait_until(
            lambda: any(line[:2] == ["held", resource] for line in program.records[before:]),
            f"it to hold the {resource}",
        )
        return program


def crash_member(scene):
    """Kills a member. etcd 3.5.1 is stopped instead: after a crash it may restart with different revisions."""
    if scene.cluster.kind is Kind.KVORUM or "KVORUM_REFERENCE" in os.environ:
        yield from faults.kill(scene)
    else:
        victim, name = scene.pick_victim()
        victim.stop()
        yield f"stopped {name}"
        victim.start()


def kill_program(scene):
    program = scene.pick_program()
    program.kill()
    yield f"killed {program.name}"
    scene.programs.start()


def suspend_program(scene):
    """Pauses a program for longer than its lease TTL, so that others acquire what it held."""
    program = scene.pick_program()
    program.process.send_signal(signal.SIGSTOP)
    time.sleep(TTL_S)
    yield f"suspended {program.name}"
    program.process.send_signal(signal.SIGCONT)


def cut_clients(scene):
    victim, name = scene.pick_victim()
    scene.client_links.cut(victim.name)
    yield f"cut all clients from {name}"
    scene.client_links.heal()


def drop_clients(scene):
    scene.client_links.drop_connections()
    yield "dropped all connections of clients"


REQUIRED_FAULTS = (crash_member, faults.suspend, faults.isolate, kill_program, suspend_program, cut_clients)
"""The faults that every run includes: each kind, at members and at clients."""

EXTRA_FAULTS = (
    faults.block_outgoing,
    faults.block_incoming,
    faults.cut_one_link,
    faults.cut_all_links,
    faults.drop_connections,
    faults.rolling_restart,
    faults.move_leader,
    drop_clients,
)


def random_faults(choose):
    """Yields faults endlessly in random order: first the required ones, then all."""
    kinds = list(REQUIRED_FAULTS)
    while True:
        choose.shuffle(kinds)
        yield from kinds
        kinds = [*REQUIRED_FAULTS, *EXTRA_FAULTS]
