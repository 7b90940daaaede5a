"""When requests leave the front."""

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
LEAST = 16


class Timer:
    def __init__(self, due_s: float, work) -> None:
        self.due_s = due_s
        self.work = work
        self.is_cancelled = False

    def cancel(self) -> None:
        self.is_cancelled = True


class Harness:
    """A pace whose owner sends all that has gathered."""

    def __init__(self) -> None:
        self.now = 100.0
        self.gathered = 0
        self.sent: list[int] = []
        self.soon: list[object] = []
        self.timers: list[Timer] = []
        self.gave_way_after: list[int] = []  # what had been sent then
        self.waiting = 0
        self.pace = self.new_pace()

    def new_pace(self) -> Batcher:
        return Batcher(self.leave, self.soon.append, self.call_later, self.give_way, LEAST)

    def leave(self) -> None:
        if self.gathered:
            self.sent.append(self.gathered)
            self.gathered = 0
            self.pace.on_sent(self.now, self.waiting)

    def give_way(self) -> None:
        self.gave_way_after.append(len(self.sent))

    def call_later(self, delay_s: float, work) -> Timer:
        self.timers.append(Timer(self.now + delay_s, work))
        return self.timers[-1]

    def ask(self, count: int = 1, *, is_lone: bool = False) -> None:
        for _ in range(count):
            self.gathered += 1
            if not self.pace.is_scheduled:
                self.pace.schedule(self.now, is_only_request=is_lone)
            elif self.gathered == self.pace.target_size:
                self.leave()

    def answer(self) -> None:
        """The last batch."""
        self.now += TOOK_S
        self.pace.on_response(self.now, self.sent[-1], self.gathered)

    def wait(self) -> None:
        """Until the next timer."""
        timer = next(timer for timer in self.timers if not timer.is_cancelled)
        timer.is_cancelled = True
        self.now = max(self.now, timer.due_s)
        timer.work()


@pytest.fixture
def h() -> Harness:
    return Harness()


def test_a_lone_request_leaves_at_once(h: Harness) -> None:
    for _ in range(3):
        h.ask(is_lone=True)
        h.answer()
    assert (h.sent, h.soon, h.timers) == ([1, 1, 1], [], [])


def test_many_that_come_together_are_worked_on_before_all_are_there(h: Harness) -> None:
    h.ask(2 * LEAST + 3)
    assert h.sent == [LEAST, LEAST]
    (leave,) = h.soon
    leave()
    assert h.sent == [LEAST, LEAST, 3]


def test_many_do_not_wait_for_those_under_way(h: Harness) -> None:
    h.ask(is_lone=True)
    h.ask(LEAST - 1)
    assert h.sent == [1]
    h.ask()
    assert h.sent == [1, LEAST]


def test_half_of_the_clients_do_not_wait_for_the_others(h: Harness) -> None:
    for clients, half in ((8, LEAST), (40, 20), (400, 200)):
        h.pace = h.new_pace()
        h.waiting = clients
        h.ask()
        h.leave()
        h.ask(half - 1)
        assert h.gathered == half - 1
        h.ask()
        assert h.gathered == 0
        h.answer()


def test_where_that_is_no_use_all_wait(h: Harness) -> None:
    h.pace.set_min_pipelined(0)
    h.ask()
    h.leave()
    h.ask(10 * LEAST)
    assert h.sent == [1]
    h.answer()
    assert h.sent == [1, 10 * LEAST]


def test_only_behind_a_lone_request_another_process_gets_the_core(h: Harness) -> None:
    h.ask(is_lone=True)
    h.ask(3)
    h.answer()
    h.ask()
    assert (h.sent, h.gave_way_after) == ([1, 4], [1])


def test_with_nothing_under_way_requests_leave_at_the_turns_end(h: Harness) -> None:
    h.ask(2)
    assert (len(h.soon), h.timers) == (1, [])


def test_what_comes_while_a_batch_is_under_way_leaves_with_those_who_are_answered(h: Harness) -> None:
    h.ask(is_lone=True)
    h.ask(3)
    h.answer()
    assert h.sent == [1]
    h.ask()
    assert h.sent == [1, 4]
    h.answer()
    h.ask(4)
    assert h.sent == [1, 4, 4]
    assert all(timer.is_cancelled for timer in h.timers)


def test_nobody_waits_long_for_a_batch_that_takes_its_time(h: Harness) -> None:
    h.ask(is_lone=True)
    h.now += MAX_HOLD_S / 4
    h.ask()
    h.wait()
    assert h.sent == [1, 1]
    assert h.now == pytest.approx(100.0 + MAX_HOLD_S)
    h.now += MAX_HOLD_S
    h.ask()
    assert len(h.soon) == 1


def test_those_who_do_not_come_are_awaited_ever_more_rarely(h: Harness) -> None:
    awaited = []
    for turn in range(10 * MIN_SKIPPED):
        h.ask(2)
        h.leave()
        h.answer()
        if h.pace.target_size != LEAST:
            awaited.append(turn)
            before = h.now
            h.ask()
            h.wait()
            assert h.now - before == pytest.approx(MAX_GATHER_S)
            h.answer()
    gaps = [after - before for before, after in itertools.pairwise(awaited)]
    assert len(gaps) >= 2
    assert all(later > 1.5 * earlier > 1.5 for earlier, later in itertools.pairwise(gaps))


def test_who_comes_late_is_not_awaited_again(h: Harness) -> None:
    h.ask(2)
    h.leave()
    h.answer()
    h.ask()
    h.now += 1.1 * max(MIN_LATE_S, LATE_FACTOR * TOOK_S)
    h.ask()
    assert h.sent == [2, 2]
    h.answer()
    assert h.pace.target_size == LEAST


def test_of_many_nobody_is_awaited(h: Harness) -> None:
    h.ask(MAX_AWAITED + 1)
    h.leave()
    h.answer()
    assert h.pace.target_size == LEAST


def test_a_pace_that_does_not_hold_sets_no_timer(h: Harness) -> None:
    h.pace.is_enabled = False
    for is_answered in (False, True, True):
        h.ask(2)
        h.soon.pop()()
        if is_answered:
            h.answer()
    assert (h.sent, h.timers) == ([2, 2, 2], [])


def test_a_persistent_pace_backs_off_only_after_repeated_misses(h: Harness) -> None:
    h.pace = Batcher(h.leave, h.soon.append, h.call_later, h.give_way, LEAST, lambda: True)
    h.ask(8)
    h.leave()
    for count in (8, 7, 6):
        h.answer()
        assert h.pace.target_size == count
        h.ask(count - 1)
        h.wait()
    h.answer()
    assert h.pace.target_size == LEAST
