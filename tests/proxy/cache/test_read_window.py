"""An overload of lists waits in the proxy, and no healthy load does."""

from functools import partial
from math import inf
from types import SimpleNamespace

import pytest

from kvorum.errors import Code, Status
from kvorum.proxy.cache.read_window import CALM_S, MIN_READS, ReadWindow
from kvorum.proxy.settings.namespaces_file import Limits, TenantEntry
from kvorum.proxy.tenants.prefix.tenant import PrefixTenant
from tests.fakes import Clock
from tests.proxy.cache.assembly import ListWorld

TIMEOUT_S = 1.0
PEAK_PER_S = 200


class Lists:
    """Lists pass the window to a member that serves them in order, also those whose clients have given up."""

    def __init__(self, link_s):
        self.clock, self._link_s, self._busy_until = Clock(), link_s, 0.0
        self.window = ReadWindow(partial(self.clock.call_later, 0), self.clock.call_later)
        self.completed = self.waited = 0

    def arrive(self):
        call = SimpleNamespace(is_closed=False, deadline=self.clock.now + TIMEOUT_S)
        self.clock.call_later(TIMEOUT_S, lambda: setattr(call, "is_closed", True))
        if self.window.has_capacity():
            self._send(call, None)
        else:
            self.waited += 1
            self.window.queue.add(partial(self._send, call), inf, call)

    def offer(self, per_s, seconds):
        for _ in range(round(per_s * seconds)):
            self.arrive()
            self.clock.advance(1 / per_s)

    def _send(self, call, error):
        if error is not None:
            return
        self.window.enter()
        now = self.clock.now
        self._busy_until = max(self._busy_until, now) + 1 / PEAK_PER_S
        responded_at = self._busy_until + self._link_s
        latency_s = min(responded_at, call.deadline) - now
        self.clock.call_later(latency_s, partial(self._end, latency_s, responded_at < call.deadline))

    def _end(self, latency_s, is_complete):
        self.completed += is_complete
        self.window.leave(latency_s, TIMEOUT_S, is_complete=is_complete)


@pytest.mark.parametrize(("link_s", "share"), [(0.001, 0.8), (0.1, 0.8), (0.3, 0.5)])
def test_most_of_the_peak_rate_completes_in_an_overload(link_s, share):
    lists = Lists(link_s)
    lists.offer(3 * PEAK_PER_S, 3)
    before = lists.completed
    lists.offer(3 * PEAK_PER_S, 5)
    assert lists.completed - before > share * PEAK_PER_S * 5


@pytest.mark.parametrize("link_s", [0.001, 0.1, 0.55])
def test_steady_and_bursty_lists_never_wait_at_any_distance(link_s):
    lists = Lists(link_s)
    lists.offer(0.9 * PEAK_PER_S, 3)
    for _ in range(3):
        lists.offer(100 * PEAK_PER_S, 0.004)
        lists.clock.advance(0.5)
    lists.clock.advance(TIMEOUT_S)
    assert (lists.waited, lists.completed) == (0, 540 + 3 * 80)


def test_limit_ends_after_an_overload():
    lists = Lists(0.1)
    lists.offer(3 * PEAK_PER_S, 3)
    lists.clock.advance(TIMEOUT_S + 2 * CALM_S)
    waited = lists.waited
    lists.offer(100 * PEAK_PER_S, 0.004)
    assert lists.waited == waited > 0


def limited_world():
    """Returns a proxy whose window is full of linearizable lists that do not finish."""
    world = ListWorld()
    world.put(b"k1")
    world.reject("late", Status(Code.DEADLINE_EXCEEDED, "too late"))
    world.list("late", timeout_s=TIMEOUT_S)
    world.clock.jump(TIMEOUT_S)
    world.upstream.step_calls()
    for number in range(MIN_READS):
        world.list("stuck", limit=number + 1)
    assert len(world.upstream.calls) == MIN_READS
    return world


def test_waiting_list_is_sent_when_a_read_ends():
    world = limited_world()
    waiting = world.list("one", limit=100)
    assert len(world.upstream.calls) == MIN_READS
    world.run()
    assert waiting.keys == [b"k1"]


def test_stuck_reads_hold_up_a_list_only_briefly():
    world = limited_world()
    world.list("one", limit=100)
    world.upstream.step_calls = lambda: False
    world.clock.advance(2 * CALM_S)
    assert len(world.upstream.calls) == MIN_READS + 1


def test_serializable_list_and_another_tenant_have_windows_of_their_own():
    world = limited_world()
    world.list("one", serializable=True)
    world.list("two", PrefixTenant(TenantEntry(name="shop", namespace=b"shop/", limits=Limits()), world.clock.time))
    assert len(world.upstream.calls) == MIN_READS + 2
