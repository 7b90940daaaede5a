"""Three members under load and faults: nothing acknowledged is lost, the history is linearizable, the stores are equal.

`--scale` multiplies how long faults are injected, `--seed` replays their choice (but not their
timing). For each fault the test prints how long after its start and its end writes succeeded again: that should be
within about two election timeouts, which are 2 s here. Every other round has delayed syncs.

etcd, selected by KVORUM_SUBJECT, can fail: see `test_crash.py`.
"""

import random
import time
from contextlib import closing
from pathlib import Path

import pytest

from loadtest.harness import processes
from loadtest.harness.cluster import Cluster
from loadtest.harness.launcher import Kind, wait_until
from tests.crash.clients import Clients, MemberRuns
from tests.crash.faults import FaultContext, injected, shuffled_faults
from tests.crash.sync_delay import SyncDelay
from tests.crash.v2_clients import V2Clients
from tests.crash.verify import verify
from tests.seeds import rounds, seed
from tests.servers import FAST_ELECTIONS, SUBJECT

pytestmark = [pytest.mark.live, pytest.mark.slow, pytest.mark.rounds]

SECONDS = rounds(15, in_make_test=5)
SEED = seed()
RECOVERY_TIMEOUT_S = 30.0
MEAN_PAUSE_S = 0.02
FLAGS = {
    "enable-v2": "true",
    "snapshot-count": "100",
    "snapshot-catchup-entries": "50",
    "watch-progress-notify-interval": "500ms",
}


def wait_for_next_write(clients: Clients, moment_s: float) -> float:
    """Seconds from that moment until a write that began later was acknowledged; waits for it."""
    wait_until(
        lambda: clients.failed.is_set() or clients.first_write_acked_after(moment_s) is not None,
        "a write to be answered",
        RECOVERY_TIMEOUT_S,
    )
    return (clients.first_write_acked_after(moment_s) or float("nan")) - moment_s


@pytest.mark.real_exec  # forked members would share one hash seed
def test_cluster_stays_linearizable_under_random_faults(tmp_path: Path) -> None:
    print(f"--seed={SEED}")
    rng = random.Random(SEED)
    runs = MemberRuns(3, stable_across_restarts=SUBJECT is Kind.KVORUM)
    with closing(Cluster(SUBJECT, tmp_path, 3, FAST_ELECTIONS | FLAGS, relayed=True)) as cluster:
        delays = [SyncDelay(member) for member in cluster.members]
        cluster.start()
        clients = Clients(cluster.addresses, SEED, runs, mean_pause_s=MEAN_PAUSE_S, probes=True)
        v2_clients = V2Clients(cluster.addresses, SEED)
        context = FaultContext(cluster, runs, rng)
        faults = shuffled_faults(rng, bool(processes.children(cluster.members[0].pid)))
        deadline = time.monotonic() + SECONDS
        round_number = 0
        try:
            wait_for_next_write(clients, time.monotonic())
            while time.monotonic() < deadline and not clients.failed.is_set():
                for delay in delays:
                    delay.set_for_round(round_number, rng)
                round_number += 1
                clients.failed.wait(rng.uniform(0.1, 1.0))
                with injected(next(faults), context) as description:
                    began_s = time.monotonic()
                    clients.failed.wait(rng.choice((0.2, 1.0, 2.5)))
                    ended_s = time.monotonic()
                healed_s = time.monotonic()
                after_begin, after_end = wait_for_next_write(clients, began_s), wait_for_next_write(clients, ended_s)
                print(
                    f"{description} for {ended_s - began_s:.1f} s: "
                    f"writes answered {after_begin:.2f} s after its beginning, "
                    f"{after_end:.2f} s after its end (over after {healed_s - ended_s:.2f} s)"
                )
        finally:
            try:
                v2_clients.finish()
            finally:
                last = clients.finish()
        print(f"{len(clients.operations)} calls recorded, {last} revisions")
        verify(clients, cluster.members, last, tmp_path)
        v2_clients.verify()
