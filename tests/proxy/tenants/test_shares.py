"""Rate limits across proxies: the workers' and the leader's real cores on a virtual clock.

A member forwards every report to the leader, so the member that a worker polls shows only as its latency.
"""

import heapq
import random
from itertools import count

import pytest

from kvorum.base.tenancy.tenant_settings import MAX_REPORTS
from kvorum.errors import ApiError
from kvorum.node.apply.keyspaces.rate_shares import RateShares
from kvorum.pb.operator_pb2 import RateReport, Settings, ShareRequest
from kvorum.proxy.tenants.shares import URGENT_REPORT_S, SharedRate, SharePool

LIMIT = 50
STEP_S = 0.02
START_S = 3
"""The workers are idle until then."""


def only_full(*values):
    return [pytest.param(value, marks=pytest.mark.full) for value in values]


class World:
    def __init__(self, workers, limit=LIMIT):
        self.time, self.limit, self.admitted, self.rejected, self.reports = 0.0, limit, [], 0, 0
        self.rng = random.Random(workers)
        self._timers, self._numbers = [], count()
        self.elect()
        self.workers = [Worker(self, index) for index in range(workers)]

    def elect(self):
        self.leader = RateShares(lambda _id: Settings(requests_per_second=self.limit))

    def call_later(self, delay_s, callback):
        heapq.heappush(self._timers, (self.time + delay_s, next(self._numbers), callback))

    def run(self, demand, seconds=25, size=1):
        """`demand` takes a worker's index and the seconds since the start, and returns calls per second over LIMIT."""
        for step in range(round((START_S + seconds) / STEP_S)):
            while self._timers and self._timers[0][0] <= step * STEP_S:
                self.time, _, callback = heapq.heappop(self._timers)
                callback()
            self.time = step * STEP_S
            for worker in self.workers if self.time >= START_S else ():
                worker.due += demand(worker.index, self.time - START_S) * LIMIT * STEP_S * worker.is_alive
                while worker.due >= 1:
                    worker.due -= 1
                    if worker.rate.is_exceeded:
                        self.rejected += 1
                    else:
                        worker.rate.charge(size)
                        self.admitted.append((self.time - START_S, size))

    def assert_within_limit(self, seconds=25, window_s=10):
        for start in range(seconds - window_s + 1):
            used = sum(size for at, size in self.admitted if start <= at < start + window_s)
            assert 0.8 <= used / window_s / self.limit <= 1.2, f"from {start} s"


class Worker:
    """Reports as `Cluster` does."""

    def __init__(self, world, index):
        self.world, self.index, self.is_alive, self.due = world, index, True, world.rng.random()
        self.latency_s = (0.001, 0.005, 0.04)[index % 3]
        self.pool = SharePool(index + 1, lambda: world.time, self.wake)
        self.rate = SharedRate(RateReport.REQUESTS, self.pool, 1)
        self.rate.set_limit(world.limit)
        self.is_woken, self.is_waiting, self.due_at = False, True, world.rng.random()
        world.call_later(self.due_at, self.report)

    def wake(self):
        self.is_woken = True
        self.world.call_later(0, self.report)

    def report(self):
        world = self.world
        only_urgent = world.time < self.due_at - 1e-9
        if not (self.is_alive and self.is_waiting) or (only_urgent and not self.is_woken):
            return
        self.is_woken = self.is_waiting = False
        if not only_urgent:
            self.due_at = world.time + 1
            world.call_later(1, self.report)
        for request, rates in self.pool.take_requests(only_urgent=only_urgent):
            world.reports += len(rates)
            if world.leader is not None:
                response = world.leader.exchange(request, world.time)
                world.call_later(self.latency_s, lambda r=rates, s=response: self.pool.on_response(r, s))
        world.call_later(self.latency_s + URGENT_REPORT_S, self.resume)

    def resume(self):
        self.is_waiting = True
        self.report()


DEMANDS = {
    "even": lambda n: lambda index, t: 3 / n,
    "flood": lambda n: lambda index, t: 3,
    "one proxy": lambda n: lambda index, t: 3 * (index == 0),
    "skewed": lambda n: lambda index, t: 2 / 3**index,
    "shifts every 3 s": lambda n: lambda index, t: 3 * (index == t // 3 % n),
    "shifts every second": lambda n: lambda index, t: 3 * (index == t // 1 % n),
    "shifts four times a second": lambda n: lambda index, t: 3 * (index == t // 0.25 % n),
    "joining": lambda n: lambda index, t: 2 * (t >= 2 * index),
}


@pytest.mark.parametrize("demand", DEMANDS)
@pytest.mark.parametrize("workers", [3, *only_full(1, 2, 4, 8)])
def test_overloaded_tenant_gets_its_limit_within_20_percent_in_every_10_s(workers, demand):
    world = World(workers)
    world.run(DEMANDS[demand](workers))
    world.assert_within_limit()


@pytest.mark.parametrize("demand", ["even", "one proxy", "skewed", "shifts every 3 s"])
@pytest.mark.parametrize("workers", [1, 8])
def test_tenant_at_half_its_limit_is_never_rejected(workers, demand):
    world = World(workers)
    world.run(lambda index, t: DEMANDS[demand](workers)(index, t) / 6)
    assert world.rejected == 0 and world.admitted


@pytest.mark.parametrize("workers", [2, 8])
def test_share_of_a_dead_proxy_goes_to_the_others(workers):
    world = World(workers)
    world.call_later(START_S + 8, lambda: setattr(world.workers[0], "is_alive", False))
    world.run(lambda index, t: 2)
    world.assert_within_limit()


@pytest.mark.parametrize("workers", [3, *only_full(1, 8)])
@pytest.mark.parametrize("demand", ["flood", "one proxy"])
@pytest.mark.parametrize("election_s", [0.01, 1.5])
def test_limit_holds_across_an_election(workers, demand, election_s):
    world = World(workers)
    world.call_later(START_S + 8, lambda: setattr(world, "leader", None))
    world.call_later(START_S + 8 + election_s, world.elect)
    world.run(DEMANDS[demand](workers))
    world.assert_within_limit()


def test_without_a_leader_each_worker_gets_an_equal_share():
    world = World(4)
    world.call_later(START_S + 3, lambda: setattr(world, "leader", None))
    world.run(DEMANDS["flood"](4))
    world.assert_within_limit()


@pytest.mark.parametrize("workers", [1, 4])
def test_responses_larger_than_a_byte_rate_are_paid_off(workers):
    world = World(workers, limit=1000)
    world.run(lambda index, t: 0.1, seconds=160, size=5000)
    world.assert_within_limit(160, window_s=150)


def test_light_use_is_reported_rarely():
    world = World(8, limit=5000)
    world.run(lambda index, t: 0.1)
    assert world.admitted and world.reports == 0


def test_many_active_rates_are_split_into_requests_that_the_leader_accepts():
    pool, leader = SharePool(1, lambda: 0.0, lambda: None), RateShares(lambda _id: Settings(requests_per_second=1))
    for keyspace_id in range(MAX_REPORTS + 1):
        rate = SharedRate(RateReport.REQUESTS, pool, keyspace_id)
        rate.set_limit(1)
        rate.charge(1)
        assert rate.is_exceeded
        rate.rejected_calls += 1
    requests = [request for request, _ in pool.take_requests(only_urgent=False)]
    assert [len(leader.exchange(request, 0).shares) for request in requests] == [MAX_REPORTS, 1]
    assert leader.exchange(ShareRequest(keyspace_ids=[0, 9999]), 0).rejected_calls == [1, 0]


@pytest.mark.parametrize("reports", [[{"demand": float("nan")}], [{"demand": -1}], [{}] * (MAX_REPORTS + 1)])
def test_leader_rejects_invalid_reports(reports):
    with pytest.raises(ApiError, match="finite demands"):
        RateShares(lambda _id: None).exchange(ShareRequest(worker_id=1, reports=reports), 0)
