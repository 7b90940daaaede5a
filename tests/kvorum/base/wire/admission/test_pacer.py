"""The pacing of lock attempts, on virtual time: it must help in an overload, and cost other loads next to nothing."""

from collections import deque
from functools import partial
from unittest.mock import Mock

import pytest

from kvorum.base.wire.admission.pacer import MIN_STARTS, MIN_WRITES, STALL_S, LockPacer
from tests.fakes import Clock


def starts_per_iteration(other_load, work_per_start):
    """Of 20 iterations with a full queue. A start takes one unit of time, and an iteration also the time of the other
    load and of the previous starts' work."""
    soon, starts, elapsed = [], [0], 0

    def start():
        nonlocal elapsed
        elapsed += 1
        starts[-1] += 1
        return True

    pacer = LockPacer(soon.append, Mock(), lambda: elapsed)
    for _ in range(50_000):
        pacer.run(start)
    for _ in range(20):
        elapsed += other_load + work_per_start * starts[-1]
        starts.append(0)
        soon.pop()()
    return starts[1:]


@pytest.mark.parametrize("work_per_start", [0, 1, 5, 20])
def test_work_that_attempts_cause_does_not_start_more_of_them(work_per_start):
    assert set(starts_per_iteration(0, work_per_start)) == {MIN_STARTS}


@pytest.mark.parametrize("work_per_start", [0, 5, 20])
@pytest.mark.parametrize("other_load", [100, 5000, 20_000])
def test_attempts_get_a_steady_share_beside_other_load(other_load, work_per_start):
    *_, previous, last = starts_per_iteration(other_load, work_per_start)
    assert previous == last >= max(MIN_STARTS, other_load / 32)
    assert last == MIN_STARTS or last * work_per_start < 2 * other_load


def test_failed_attempts_delay_no_others():
    soon, fail, start = [], Mock(return_value=False), Mock(return_value=True)
    pacer = LockPacer(soon.append, Mock(), float)
    for work in [start] * MIN_STARTS + [fail] * 1000 + [start] * 1000:
        pacer.run(work)
    soon.pop()()
    assert (fail.call_count, start.call_count) == (1000, 2 * MIN_STARTS)


def test_start_that_raises_does_not_strand_the_later_ones():
    soon, start = [], Mock(side_effect=[True] * MIN_STARTS + [RuntimeError, True])
    pacer = LockPacer(soon.append, Mock(), float)
    for _ in range(MIN_STARTS + 2):
        pacer.run(start)
    with pytest.raises(RuntimeError):
        soon.pop()()
    soon.pop()()
    assert (start.call_count, soon) == (MIN_STARTS + 2, [])


TIMEOUT_S = 1.0
PEAK_PER_S = 2000


class Cluster:
    """Attempts pass the pacer to a log that syncs all waiting writes at once, and then applies them in order.

    An attempt that has written its key is followed by an unlock, which takes as long to apply.
    """

    def __init__(self, sync_s, link_s=0.0, *, is_paced=True):
        self.clock = Clock()
        self.sync_s = sync_s
        self._link_s = link_s
        self._is_paced = is_paced
        self.pacer = LockPacer(partial(self.clock.call_later, 0.001), self.clock.call_later, self.clock.time)
        self._unsynced = deque()
        self._is_syncing = False
        self._applied_at = 0.0
        self.in_time = self.late = self.rejected = 0
        self.longest_unlock_s = 0.0

    def attempt(self, on_done=lambda: None):
        queued_at = self.clock.now

        def on_written():
            if self._is_paced:
                self.pacer.on_written(on_written, has_failed=False)
            is_late = self.clock.now - queued_at > TIMEOUT_S
            self.late += is_late
            self.in_time += not is_late
            self._write(partial(on_unlocked, self.clock.now))

        def on_unlocked(sent_at):
            self.longest_unlock_s = max(self.longest_unlock_s, self.clock.now - sent_at)
            on_done()

        def start():
            if not self.pacer.admits(TIMEOUT_S, queued_at):
                self.rejected += 1
                self.clock.call_later(0.01, on_done)
                return False
            self.pacer.on_write(on_written, TIMEOUT_S)
            self._write(on_written)
            return True

        if self._is_paced:
            self.pacer.run(start)
        else:
            self._write(on_written)

    def work(self):
        """A worker repeats its attempt, even after a rejection."""
        self.attempt(self.work)

    def offer(self, per_s, seconds):
        for _ in range(round(100 * seconds)):
            for _ in range(round(per_s / 100)):
                self.attempt()
            self.clock.advance(0.01)

    def _write(self, on_applied):
        self._unsynced.append(on_applied)
        if not self._is_syncing:
            self._sync()

    def _sync(self, synced=()):
        for on_applied in synced:
            self._applied_at = max(self._applied_at, self.clock.now + self._link_s) + 0.5 / PEAK_PER_S
            self.clock.call_later(self._applied_at - self.clock.now, on_applied)
        self._is_syncing = bool(self._unsynced)
        if self._is_syncing:
            self.clock.call_later(self.sync_s, partial(self._sync, self._unsynced))
            self._unsynced = deque()


ENVIRONMENTS = pytest.mark.parametrize(
    ("sync_s", "link_s"),
    [(0.002, 0.0), (0.1, 0.0), (0.002, 0.15), (0.1, 0.1)],
    ids=["near", "slow", "far", "both"],
)


@pytest.mark.slow
@pytest.mark.rotating
@ENVIRONMENTS
def test_most_of_the_peak_rate_completes_in_an_overload_and_rejections_end_with_it(sync_s, link_s):
    cluster = Cluster(sync_s, link_s)
    cluster.offer(PEAK_PER_S / 2, 1)
    before = cluster.in_time
    cluster.offer(3 * PEAK_PER_S, 10)
    assert cluster.in_time - before > (0.6 if sync_s + link_s >= 0.2 else 0.8) * PEAK_PER_S * 10
    assert cluster.longest_unlock_s < 2 * TIMEOUT_S
    cluster.offer(PEAK_PER_S / 2, 2)
    failed = cluster.rejected + cluster.late
    cluster.offer(PEAK_PER_S / 2, 2)
    assert cluster.rejected + cluster.late == failed


def workers(count):
    def load(cluster):
        for _ in range(count):
            cluster.work()
        cluster.clock.advance(8)

    return load


def bursts(cluster):
    """As when a fleet reconnects. Each takes half of the timeout."""
    for _ in range(4):
        for _ in range(PEAK_PER_S):
            cluster.attempt()
        cluster.clock.advance(2)


def slower_disk(cluster):
    cluster.clock.call_later(2, partial(setattr, cluster, "sync_s", 0.2))
    workers(1024)(cluster)


def stalls(cluster):
    usual_s = cluster.sync_s
    for sync_s, seconds in [(usual_s, 2), (0.5, 0.2)] * 3 + [(usual_s, 2)]:
        cluster.sync_s = sync_s
        cluster.offer(PEAK_PER_S / 2, seconds)


@pytest.mark.slow
@pytest.mark.rotating
@ENVIRONMENTS
@pytest.mark.parametrize(
    "load", [workers(64), workers(1024), bursts, slower_disk, stalls], ids=["64", "1024", "bursts", "slower", "stalls"]
)
def test_healthy_load_keeps_nine_tenths_of_its_rate(load, sync_s, link_s):
    paced = Cluster(sync_s, link_s)
    unpaced = Cluster(sync_s, link_s, is_paced=False)
    load(paced)
    load(unpaced)
    assert not paced.rejected
    assert paced.in_time >= 0.9 * unpaced.in_time > 0


def test_stuck_writes_hold_up_an_attempt_only_briefly():
    clock = Clock()
    pacer = LockPacer(partial(clock.call_later, 0), clock.call_later, clock.time)
    for key in range(2 * MIN_WRITES):
        pacer.on_write(key, TIMEOUT_S)
    clock.advance(TIMEOUT_S)
    pacer.on_written(0, has_failed=True)
    start = Mock(return_value=True)
    pacer.run(start)
    clock.advance(STALL_S / 2)
    assert not start.called
    clock.advance(STALL_S)
    assert start.called
    pacer.on_written(1, has_failed=False)
    assert not clock.running
