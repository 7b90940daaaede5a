"""Simulated clusters and proxies under random faults: no client may get a wrong response."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.seeds import rounds
from tests.sim.faults import Theme
from tests.sim.proxy import run as proxy_run
from tests.sim.run import run
from tests.sim.seeds import describe, digest_with_hash_seed, run_seeds

pytestmark = [pytest.mark.live, pytest.mark.rounds]

SEEDS = rounds(40, in_make_test=4)


@pytest.mark.full
@pytest.mark.parametrize("seed", [3, 7])
def test_same_seed_replays_identically(seed: int) -> None:
    """Also when it is traced."""
    first, second = run(seed), run(seed, traced=True)
    assert first.digest == second.digest
    assert first.events == second.events


@pytest.mark.full
@pytest.mark.parametrize("seed", [2, 5])
def test_result_does_not_depend_on_hash_seed(seed: int) -> None:
    assert digest_with_hash_seed(1, seed) == digest_with_hash_seed(2, seed)


@pytest.mark.full
@pytest.mark.parametrize("seed", range(1, 1 + rounds(8, in_make_test=1)))
def test_parked_requests_survive_crashes_and_alarms(seed: int) -> None:
    """Each run repeats with further seeds until both have hit a member with parked requests."""
    starts = alarms = 0
    for attempt in range(20):
        result = run(seed + 100 * attempt, theme=Theme.TENANTS)
        assert not result.problems
        starts, alarms = starts + result.starts_with_parked, alarms + result.alarms_while_parked
        if starts and alarms:
            return
    pytest.fail("no fault hit a parked request")


@pytest.mark.full
def test_member_that_is_added_after_its_client_timed_out_is_started():
    """In this seed, the MemberAdd waits behind slow requests for so long that the cluster looks settled."""
    assert not run(1175549462).problems


@pytest.mark.slow
def test_starting_proxy_finds_a_keyspace_that_moves_between_its_first_reads():
    """In this seed, the move out of a cluster that was down ends before a proxy has read that cluster's catalog."""
    assert not proxy_run.run(3458446462).problems


PROXY_SEEDS = (30, 9, 13, *range(100, 130))
"""The first three showed all of `PROXY_KINDS` when they were recorded."""

PROXY_KINDS = {
    *("put", "delete", "get", "list", "lock", "renewal", "login", "token is lost", "events", "progress"),
    *("compaction", "watch is canceled as compacted", "large revision outlasts its compaction"),
    *("watch stream is replaced", "reader stalls", "client is suspended"),
    *("role is granted", "role is revoked", "call without permission is denied"),
    *("agent is revoked", "tenant is revoked", "certificate is renewed", "call of a cut-off client fails"),
    *("tenants are in east", "tenants are in west", "tenants are in east and west"),
    *("keyspace is deleted", "keyspace moves", "unreachable cluster is added", "member is killed", "member hangs"),
    *("proxy is killed", "proxy is stopped", "proxy loses its connections", "proxy starts while a cluster is down"),
}


@pytest.mark.slow
def test_proxies_serve_as_members_do_under_every_kind_of_operation_and_fault() -> None:
    counts = Counter[str]()
    for seed in PROXY_SEEDS:
        outcome = proxy_run.run(seed)
        assert not outcome.problems, describe("proxy", outcome)
        counts += outcome.counts
        if counts.keys() >= PROXY_KINDS:
            return
    pytest.fail(f"no seed has shown {PROXY_KINDS - counts.keys()}")


@pytest.mark.smoke
@pytest.mark.parametrize("seed", [13, pytest.param(9, marks=pytest.mark.full)])
def test_same_proxy_seed_replays_identically(seed: int) -> None:
    """Also when the members' logs are traced."""
    assert proxy_run.run(seed).digest == proxy_run.run(seed, traced=True).digest


@pytest.mark.full
def test_simulated_proxies_violate_no_rule_under_random_faults() -> None:
    report = run_seeds(range(1, 1 + SEEDS), simulator="proxy")
    assert report.seeds == SEEDS, "a process of the simulator ended early"
    assert not report.failures, "\n".join([*report.failures, report.summary()])


# Last, because it can use all cores if the other workers have finished.
@pytest.mark.smoke
def test_simulated_clusters_violate_no_invariant_under_random_faults() -> None:
    """`make sim SEEDS=…` runs more of them, `make sim SEED=…` one again, with its trace."""
    seeds = range(1, 1 + SEEDS)
    report = run_seeds(seeds)
    assert report.seeds == len(seeds), "a process of the simulator ended early"
    assert not report.failures, "\n".join([*report.failures, report.summary()])
    print(report.summary())
