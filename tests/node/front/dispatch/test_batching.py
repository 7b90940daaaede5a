"""When the front sends a batch of requests."""

from __future__ import annotations

import itertools

import pytest

from kvorum.node.front.dispatch.batching import (
    LATE_FACTOR,
    MAX_AWAITED,
    MAX_GATHER_S,
    MAX_HOLD_S,
    MIN_LATE_S,
    MIN_SKIPPED,
    Batcher,
)

TOOK_S = 0.0001
MIN_BATCH = 16


class Timer:
    def __init__(self, due_s: float, work) -> None:
        self.due_s = due_s
        self.work = work
        self.is_cancelled = False

    def cancel(self) -> None:
        self.is_cancelled = True


class Harness:
    """A `Batcher` whose owner sends everything that is queued."""

    def __init__(self) -> None:
        self.now = 100.0
        self.queued = 0
        self.sent: list[int] = []
        self.soon: list[object] = []
        self.timers: list[Timer] = []
        self.yielded_after: list[int] = []  # what had been sent then
        self.waiting = 0
        self.batcher = self.new_batcher()

    def new_batcher(self) -> Batcher:
        return Batcher(self.soon.append, self.call_later, self.yield_cpu, self.flush, MIN_BATCH)

    def flush(self) -> None:
        if self.queued:
            self.sent.append(self.queued)
            self.queued = 0
            self.batcher.on_sent(self.now, self.waiting)

    def yield_cpu(self) -> None:
        self.yielded_after.append(len(self.sent))

    def call_later(self, delay_s: float, work) -> Timer:
        self.timers.append(Timer(self.now + delay_s, work))
        return self.timers[-1]

    def submit(self, count: int = 1, *, is_only_request: bool = False) -> None:
        for _ in range(count):
            self.queued += 1
            if not self.batcher.is_scheduled:
                self.batcher.schedule(self.now, is_only_request=is_only_request)
            elif self.queued == self.batcher.target_size:
                self.flush()

    def complete_batch(self) -> None:
        """Completes the last batch."""
        self.now += TOOK_S
        self.batcher.on_response(self.now, self.sent[-1], self.queued)

    def wait(self) -> None:
        """Advances time to the next timer and fires it."""
        timer = next(timer for timer in self.timers if not timer.is_cancelled)
        timer.is_cancelled = True
        self.now = max(self.now, timer.due_s)
        timer.work()


@pytest.fixture
def h() -> Harness:
    return Harness()


def test_request_on_idle_front_is_sent_immediately(h: Harness) -> None:
    for _ in range(3):
        h.submit(is_only_request=True)
        h.complete_batch()
    assert (h.sent, h.soon, h.timers) == ([1, 1, 1], [], [])


def test_burst_is_sent_in_minimum_size_batches_as_it_arrives(h: Harness) -> None:
    h.submit(2 * MIN_BATCH + 3)
    assert h.sent == [MIN_BATCH, MIN_BATCH]
    (flush,) = h.soon
    flush()
    assert h.sent == [MIN_BATCH, MIN_BATCH, 3]


def test_full_batch_does_not_wait_for_in_flight_batch(h: Harness) -> None:
    h.submit(is_only_request=True)
    h.submit(MIN_BATCH - 1)
    assert h.sent == [1]
    h.submit()
    assert h.sent == [1, MIN_BATCH]


def test_batch_is_sent_once_it_holds_half_of_waiting_clients(h: Harness) -> None:
    for clients, half in ((8, MIN_BATCH), (40, 20), (400, 200)):
        h.batcher = h.new_batcher()
        h.waiting = clients
        h.submit()
        h.flush()
        h.submit(half - 1)
        assert h.queued == half - 1
        h.submit()
        assert h.queued == 0
        h.complete_batch()


def test_without_minimum_batch_size_requests_wait_for_in_flight_batch(h: Harness) -> None:
    h.batcher.set_min_pipelined(0)
    h.submit()
    h.flush()
    h.submit(10 * MIN_BATCH)
    assert h.sent == [1]
    h.complete_batch()
    assert h.sent == [1, 10 * MIN_BATCH]


def test_cpu_is_yielded_only_after_unbatched_request(h: Harness) -> None:
    h.submit(is_only_request=True)
    h.submit(3)
    h.complete_batch()
    h.submit()
    assert (h.sent, h.yielded_after) == ([1, 4], [1])


def test_idle_batcher_sends_at_end_of_loop_iteration(h: Harness) -> None:
    h.submit(2)
    assert (len(h.soon), h.timers) == (1, [])


def test_queued_requests_are_batched_with_next_requests_of_replied_clients(h: Harness) -> None:
    h.submit(is_only_request=True)
    h.submit(3)
    h.complete_batch()
    assert h.sent == [1]
    h.submit()
    assert h.sent == [1, 4]
    h.complete_batch()
    h.submit(4)
    assert h.sent == [1, 4, 4]
    assert all(timer.is_cancelled for timer in h.timers)


def test_wait_behind_slow_batch_is_bounded(h: Harness) -> None:
    h.submit(is_only_request=True)
    h.now += MAX_HOLD_S / 4
    h.submit()
    h.wait()
    assert h.sent == [1, 1]
    assert h.now == pytest.approx(100.0 + MAX_HOLD_S)
    h.now += MAX_HOLD_S
    h.submit()
    assert len(h.soon) == 1


def test_waiting_for_absent_clients_backs_off_exponentially(h: Harness) -> None:
    awaited = []
    for iteration in range(10 * MIN_SKIPPED):
        h.submit(2)
        h.flush()
        h.complete_batch()
        if h.batcher.target_size != MIN_BATCH:
            awaited.append(iteration)
            before = h.now
            h.submit()
            h.wait()
            assert h.now - before == pytest.approx(MAX_GATHER_S)
            h.complete_batch()
    gaps = [after - before for before, after in itertools.pairwise(awaited)]
    assert len(gaps) >= 2
    assert all(later > 1.5 * earlier > 1.5 for earlier, later in itertools.pairwise(gaps))


def test_late_client_is_not_awaited_for_next_batch(h: Harness) -> None:
    h.submit(2)
    h.flush()
    h.complete_batch()
    h.submit()
    h.now += 1.1 * max(MIN_LATE_S, LATE_FACTOR * TOOK_S)
    h.submit()
    assert h.sent == [2, 2]
    h.complete_batch()
    assert h.batcher.target_size == MIN_BATCH


def test_clients_of_large_batch_are_not_awaited(h: Harness) -> None:
    h.submit(MAX_AWAITED + 1)
    h.flush()
    h.complete_batch()
    assert h.batcher.target_size == MIN_BATCH


def test_batcher_with_holding_disabled_sets_no_timer(h: Harness) -> None:
    h.batcher.is_enabled = False
    for is_replied in (False, True, True):
        h.submit(2)
        h.soon.pop()()
        if is_replied:
            h.complete_batch()
    assert (h.sent, h.timers) == ([2, 2, 2], [])


def test_persistent_batcher_backs_off_only_after_repeated_misses(h: Harness) -> None:
    h.batcher = Batcher(h.soon.append, h.call_later, h.yield_cpu, h.flush, MIN_BATCH, lambda: True)
    h.submit(8)
    h.flush()
    for count in (8, 7, 6):
        h.complete_batch()
        assert h.batcher.target_size == count
        h.submit(count - 1)
        h.wait()
    h.complete_batch()
    assert h.batcher.target_size == MIN_BATCH
