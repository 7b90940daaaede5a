"""What can happen to members, to programs that use them, and between both: kills, pauses and cuts.

Each is a generator as those of `tests/crash/faults.py`, some of which are taken from there: it begins, yields what it
is, and goes on when it shall be over.
"""

import os
import signal
import time

from loadtest.harness.launcher import Kind, Port, wait_until
from loadtest.harness.peer_links import PeerLinks
from tests.crash import faults
from tests.crash.clients import Lives
from tests.kvorum.client.faults.program import TTL_S, TURNS

CLIENTS = "clients"


class ClientLinks(PeerLinks):
    """Relays between all clients, taken as one, and the members. Clients connect to `addresses`."""

    def __init__(self, members):
        super().__init__(lambda _: None)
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
        """What stands between clients and a member stands still, and new connections get no word."""
        self.block((CLIENTS, name), (name, CLIENTS))


class Scene(faults.Scene):
    """See there."""

    def __init__(self, cluster, client_links, choose, programs):
        super().__init__(cluster, Lives(len(cluster.members), lasting=True), choose)
        self.client_links = client_links
        self.programs = programs

    def victim(self):
        """Half of the time the member that most clients use."""
        used = {member: count for (_, member), count in self.client_links.connections.items()}
        if not used or self.choose.random() < 0.5:
            return super().victim()
        name = max(used, key=used.get)
        return self.cluster.member(name), f"{name}, which most clients use"

    def program(self):
        """One that has just taken its turn."""
        program = self.choose.choice(self.programs.living)
        before = len(program.said)
        turn = self.choose.choice(TURNS)
        wait_until(lambda: any(line[:2] == ["held", turn] for line in program.said[before:]), f"a turn at the {turn}")
        return program


def end_member(scene):
    """Etcd 3.5.1 is stopped instead: after a crash it may come back with other revisions."""
    if scene.cluster.kind is Kind.KVORUM or "KVORUM_REFERENCE" in os.environ:
        yield from faults.kill(scene)
    else:
        victim, name = scene.victim()
        victim.stop()
        yield f"stopped {name}"
        victim.start()


def kill_program(scene):
    program = scene.program()
    program.kill()
    yield f"killed {program.name}"
    scene.programs.start()


def suspend_program(scene):
    """For longer than its leases live, so that others get what it held."""
    program = scene.program()
    program.process.send_signal(signal.SIGSTOP)
    time.sleep(TTL_S)
    yield f"suspended {program.name}"
    program.process.send_signal(signal.SIGCONT)


def cut_clients(scene):
    victim, name = scene.victim()
    scene.client_links.cut(victim.name)
    yield f"cut all clients from {name}"
    scene.client_links.heal()


def drop_clients(scene):
    scene.client_links.drop_connections()
    yield "dropped all connections of clients"


NEEDED = (end_member, faults.suspend, faults.isolate, kill_program, suspend_program, cut_clients)
"""Each kind at members and at their clients."""

MORE = (
    faults.mute,
    faults.deafen,
    faults.cut_one_link,
    faults.cut_all_links,
    faults.drop_connections,
    faults.restart_one_by_one,
    faults.move_leader,
    drop_clients,
)


def drawn(choose):
    """Without end: first those that are needed, then all."""
    kinds = list(NEEDED)
    while True:
        choose.shuffle(kinds)
        yield from kinds
        kinds = [*NEEDED, *MORE]
