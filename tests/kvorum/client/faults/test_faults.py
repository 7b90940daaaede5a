"""Locks, elections, writes and watches of programs, while members and programs are killed, stopped and cut off.

No event is lost or repeated, nothing is held twice, and etcdctl takes turns with ours. `KVORUM_CLIENT_SECONDS=N` sets
how long faults go on at each server, `KVORUM_CRASH_SEED=S` replays their choice.
"""

import os
import random
import time
from contextlib import closing

import pytest

from kvorum import Client, EtcdError
from loadtest.harness.launcher import Kind, wait_until
from tests.crash.faults import lasting
from tests.kvorum.client.faults.disturbances import NEEDED, ClientLinks, Scene, drawn
from tests.kvorum.client.faults.judge import history, judge_turns, judge_watch, judge_writes
from tests.kvorum.client.faults.program import TURNS
from tests.kvorum.client.faults.running import END_S, GoTurns, Programs
from tests.seeds import seed
from tests.servers import start_kvorum_cluster, start_reference_cluster

SECONDS = float(os.environ.get("KVORUM_CLIENT_SECONDS", "0"))
"""What is needed comes in any case."""

SEED = seed("KVORUM_CRASH_SEED")
PROGRAMS = 3
LASTS_S = (0.2, 1.0, 1.8)


@pytest.fixture(params=[Kind.KVORUM, pytest.param(Kind.ETCD, marks=pytest.mark.full)], ids=lambda kind: kind.value)
def cluster(request):
    start = start_kvorum_cluster if request.param is Kind.KVORUM else start_reference_cluster
    with start(relayed=True) as cluster:
        cluster.wait_for_leader()
        yield cluster


def put(cluster, key):
    """The revision at which it was written last."""
    with Client(cluster.addresses, timeout=END_S) as db:
        while True:
            try:
                return db.put(key, "").revision
            except EtcdError as error:
                assert error.maybe_applied


def test_nothing_is_lost_repeated_or_held_twice(cluster):
    print(f"KVORUM_CRASH_SEED={SEED}")
    choose = random.Random(SEED)
    after = put(cluster, "begin")
    with (
        closing(ClientLinks(cluster.members)) as client_links,
        closing(Programs(client_links.addresses, after, choose)) as programs,
        closing(GoTurns(client_links.addresses)) as theirs,
    ):
        for _ in range(PROGRAMS):
            programs.start()
        programs.go_on()
        for turn in TURNS:
            wait_until(lambda turn=turn: theirs.had(turn), f"etcdctl to have the {turn}", END_S)
        disturb(Scene(cluster, client_links, choose, programs))
        theirs.close()
        put(cluster, "end")
        for program in programs.living:
            assert (program.ended(), program.errors) == (0, ""), program.name
    events, *others = [history(member.address, after) for member in cluster.members]
    assert all(other == events for other in others)
    for program in programs.all:
        judge_watch(program, events)
        judge_writes(program, events)
    for turn in TURNS:
        print(f"{turn}: {judge_turns(turn, [*programs.all, theirs], events)} turns, {theirs.had(turn)} of etcdctl")
    print(f"{len(events)} events")


def disturb(scene):
    """After each disturbance all must go on."""
    until = time.monotonic() + SECONDS
    for number, fault in enumerate(drawn(scene.choose)):
        if number >= len(NEEDED) and time.monotonic() >= until:
            return
        began = time.monotonic()
        with lasting(fault, scene) as what:
            time.sleep(scene.choose.choice(LASTS_S))
        over = time.monotonic()
        scene.programs.go_on()
        print(f"{what}: over after {over - began:.1f} s, all went on {time.monotonic() - over:.1f} s later")
