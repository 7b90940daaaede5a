"""A member is killed again and again under load: nothing acknowledged is lost, no revision repeats or is skipped.

`--scale` multiplies the number of crashes, `--seed` replays the choices of a run (the moments of
the kills are the machine's). A crash takes one of the member's processes, the root alone, or all at once; the member
must come back by itself after the first, and on its data after the others. Every other round has delayed syncs.
"""

import functools
import os
import random
import signal
from collections.abc import Callable, Iterator

import pytest

from kvorum.errors import ApiError
from kvorum.pb.rpc_pb2 import RangeRequest
from loadtest.harness import processes
from loadtest.harness.launcher import Kind, Server, wait_until
from tests.calls import Api
from tests.crash.clients import PREFIX, Clients, MemberRuns
from tests.crash.sync_delay import SyncDelay
from tests.crash.v2_clients import V2Clients
from tests.crash.verify import verify
from tests.seeds import rounds, seed
from tests.servers import SUBJECT, start
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.rounds]

ROUNDS = rounds(5)
SEED = seed()


@pytest.fixture
def server() -> Iterator[Server]:
    """kvorum only. etcd, selected by KVORUM_SUBJECT, passed 18 of 19 runs of 25 to 30 rounds.

    In the other run etcd 3.5.1 did lose a write: one acknowledged transaction was missing after a kill, and the 130
    responses between it and the kill had a revision one above the store's. So the log was intact, and one entry in its
    middle was not replayed at startup. Versions 3.5.0 to 3.5.2 do that (etcd issue 13766, fixed in 3.5.3): the index of
    an entry that is being applied can be committed to disk without its data.
    """
    with start(Kind.KVORUM) as server:
        yield server


def is_serving(server: Server) -> bool:
    """Whether a linearizable read on a new connection succeeds."""
    try:
        with Api(server.address) as api:
            api(RangeRequest(key=PREFIX), timeout_s=1.0)
    except ApiError:
        return False
    return True


def kill_child(server: Server, rng: random.Random) -> str:
    victim = rng.choice(processes.children(server.pid))
    name = processes.role_of(victim)
    os.kill(victim, signal.SIGKILL)
    wait_until(lambda: not processes.is_alive(victim), f"{name} to die", DEADLINE_S)
    return f"killed {name}"


def kill_supervisor(server: Server, _: random.Random) -> str:
    server.kill_root()
    server.start()
    return "killed the root"


def kill_all(server: Server, _: random.Random) -> str:
    server.kill()
    server.start()
    return "killed all"


def crash(server: Server, rng: random.Random) -> str:
    """Crashes the member and returns a description once it serves again."""
    kills: list[Callable[[Server, random.Random], str]] = [kill_supervisor, kill_all]
    if processes.children(server.pid):
        kills += [kill_child] * 4
    description = rng.choice(kills)(server, rng)
    wait_until(lambda: is_serving(server), f"service after: {description}", DEADLINE_S)
    return description


def start_clients(server: Server, workers: int = 5, watchers: int = 3) -> Clients:
    """At full speed. A single voter's revision never decreases, even across a crash."""
    return Clients(
        [server.address], SEED, MemberRuns(1, stable_across_restarts=True), workers=workers, watchers=watchers
    )


def wait_for_more_writes(clients: Clients, rng: random.Random) -> None:
    """The random number of writes picks the moment of the next crash."""
    target = clients.acknowledged + rng.randrange(20, 400)
    wait_until(lambda: clients.acknowledged >= target, f"{target} acknowledged writes", DEADLINE_S)


@pytest.mark.slow
def test_repeated_crashes_lose_and_duplicate_no_write(server: Server) -> None:
    print(f"--seed={SEED}")
    rng = random.Random(SEED)
    delay = SyncDelay(server)
    server.flags["enable-v2"] = "true"
    server.restart()
    clients, v2_clients = start_clients(server), V2Clients([server.address], SEED)
    try:
        for round_number in range(ROUNDS):
            delay.set_for_round(round_number, rng)
            wait_for_more_writes(clients, rng)
            print(f"round {round_number}: {crash(server, rng)}; {clients.acknowledged} acknowledged")
        wait_for_more_writes(clients, rng)
    finally:
        try:
            v2_clients.finish()
        finally:
            last = clients.finish()
    verify(clients, [server], last)
    v2_clients.verify()


def all_children_replaced(server: Server, before: list[int]) -> bool:
    """A member's processes always restart together."""
    return not set(before) & set(processes.children(server.pid))


@pytest.mark.full
def test_killing_any_child_process_restarts_all_children() -> None:
    """Each process of a member in turn, so that no role depends on the luck of the draw."""
    with start(Kind.KVORUM) as server:
        roles = len(processes.children(server.pid))
        if SUBJECT is Kind.KVORUM:
            assert roles >= 2
        clients = start_clients(server)
        try:
            for role in range(roles):
                wait_for_more_writes(clients, random.Random(role))
                before = processes.children(server.pid)
                os.kill(before[role], signal.SIGKILL)
                wait_until(functools.partial(all_children_replaced, server, before), "a new generation", DEADLINE_S)
                wait_until(lambda: is_serving(server), "service again", DEADLINE_S)
        finally:
            last = clients.finish()
        verify(clients, [server], last)


@pytest.mark.full
def test_suspended_child_process_is_detected_and_replaced() -> None:
    with start(Kind.KVORUM) as server:
        clients = start_clients(server, workers=1, watchers=1)
        try:
            wait_for_more_writes(clients, random.Random(SEED))
            children = processes.children(server.pid)
            if children:  # etcd has none
                victim = random.Random(SEED).choice(children)
                os.kill(victim, signal.SIGSTOP)
                wait_until(lambda: not processes.is_alive(victim), "the stopped process to be ended", DEADLINE_S)
                wait_until(lambda: is_serving(server), "service again", DEADLINE_S)
            wait_for_more_writes(clients, random.Random(SEED))
        finally:
            last = clients.finish()
        verify(clients, [server], last)


@pytest.mark.full
def test_graceful_restart_under_load_loses_no_write(server: Server) -> None:
    rng = random.Random(SEED)
    clients = start_clients(server)
    try:
        for _ in range(2):
            wait_for_more_writes(clients, rng)
            server.restart()
    finally:
        last = clients.finish()
    verify(clients, [server], last)


@pytest.mark.smoke
def test_acknowledged_writes_survive_an_idle_crash(server: Server) -> None:
    clients = start_clients(server)
    wait_for_more_writes(clients, random.Random(SEED))
    last = clients.finish()
    server.kill()
    server.start()
    verify(clients, [server], last)
