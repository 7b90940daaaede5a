"""Locks, elections, writes and watches of client programs while members and programs are killed, paused and
partitioned.

No event is lost or repeated, nothing is held twice, and etcdctl contends with our programs. `--scale` times 15 s
is how long faults are injected at each server, and `--seed` replays their choice.
"""

import random
import time
from contextlib import closing

import pytest

from kvorum import Client, EtcdError
from loadtest.harness.launcher import Kind, wait_until
from tests.crash.faults import injected
from tests.kvorum.client.faults.checks import check_mutual_exclusion, check_watch, check_writes, history
from tests.kvorum.client.faults.disturbances import REQUIRED_FAULTS, ClientLinks, Scene, random_faults
from tests.kvorum.client.faults.processes import EtcdctlContender, Programs
from tests.kvorum.client.faults.program import RESOURCES
from tests.seeds import scaled, seed
from tests.servers import FAST_ELECTIONS, start_etcd_cluster, start_kvorum_cluster
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.live

SECONDS = scaled(15, default=0)
"""The required faults are injected even if this is 0."""

SEED = seed()
PROGRAMS = 3
FAULT_DURATIONS_S = (0.2, 1.0, 1.8)


@pytest.fixture(params=list(Kind), ids=lambda kind: kind.value)
def cluster(request):
    start = start_kvorum_cluster if request.param is Kind.KVORUM else start_etcd_cluster
    with start(flags=FAST_ELECTIONS, relayed=True) as cluster:
        cluster.wait_for_leader()
        yield cluster


def put(cluster, key):
    """Retries a put until it succeeds, and returns its revision."""
    with Client(cluster.addresses, timeout=DEADLINE_S) as db:
        while True:
            try:
                return db.put(key, "").revision
            except EtcdError as error:
                assert error.maybe_applied


@pytest.mark.full
def test_faults_cause_no_lost_or_repeated_event_and_no_lock_held_twice(cluster):
    print(f"--seed={SEED}")
    rng = random.Random(SEED)
    after = put(cluster, "begin")
    with (
        closing(ClientLinks(cluster.members)) as client_links,
        closing(Programs(client_links.addresses, after, rng)) as programs,
        closing(EtcdctlContender(client_links.addresses)) as etcdctl,
    ):
        for _ in range(PROGRAMS):
            programs.start()
        programs.wait_for_progress()
        for resource in RESOURCES:
            wait_until(
                lambda resource=resource: etcdctl.hold_count(resource), f"etcdctl to have the {resource}", DEADLINE_S
            )
        inject_faults(Scene(cluster, client_links, rng, programs))
        etcdctl.close()
        put(cluster, "end")
        for program in programs.alive:
            assert (program.wait_exit(), program.errors) == (0, ""), program.name
    events, *others = [history(member.address, after) for member in cluster.members]
    assert all(other == events for other in others)
    for program in programs.all:
        check_watch(program, events)
        check_writes(program, events)
    for resource in RESOURCES:
        print(
            f"{resource}: {check_mutual_exclusion(resource, [*programs.all, etcdctl], events)} turns, "
            f"{etcdctl.hold_count(resource)} of etcdctl"
        )
    print(f"{len(events)} events")


def inject_faults(scene):
    """Injects faults. After each one all programs must make progress."""
    deadline = time.monotonic() + SECONDS
    for number, fault in enumerate(random_faults(scene.rng)):
        if number >= len(REQUIRED_FAULTS) and time.monotonic() >= deadline:
            return
        began_at = time.monotonic()
        with injected(fault, scene) as description:
            time.sleep(scene.rng.choice(FAULT_DURATIONS_S))
        healed_at = time.monotonic()
        scene.programs.wait_for_progress()
        print(
            f"{description}: over after {healed_at - began_at:.1f} s, "
            f"all went on {time.monotonic() - healed_at:.1f} s later"
        )
