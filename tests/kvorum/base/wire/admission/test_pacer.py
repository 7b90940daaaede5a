"""The pacing of lock attempts, on a clock on which each start takes one unit."""

from unittest.mock import Mock

import pytest

from kvorum.base.wire.admission.pacer import MIN_STARTS, LockPacer


def starts_per_iteration(other_load, work_per_start):
    """Of 20 iterations with a full queue. Each takes the time of the other load and of the previous starts' work."""
    soon, starts, elapsed = [], [0], 0

    def start():
        nonlocal elapsed
        elapsed += 1
        starts[-1] += 1
        return True

    pacer = LockPacer(soon.append, lambda: elapsed)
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
    pacer = LockPacer(soon.append, float)
    for work in [start] * MIN_STARTS + [fail] * 1000 + [start] * 1000:
        pacer.run(work)
    soon.pop()()
    assert (fail.call_count, start.call_count) == (1000, 2 * MIN_STARTS)


def test_start_that_raises_does_not_strand_the_later_ones():
    soon, start = [], Mock(side_effect=[True] * MIN_STARTS + [RuntimeError, True])
    pacer = LockPacer(soon.append, float)
    for _ in range(MIN_STARTS + 2):
        pacer.run(start)
    with pytest.raises(RuntimeError):
        soon.pop()()
    soon.pop()()
    assert (start.call_count, soon) == (MIN_STARTS + 2, [])


@pytest.mark.parametrize(
    ("abandoned_after_s", "lasts_s", "is_shed"),
    [(0.95, 3, True), (0.95, 1, False), (0.1, 3, False)],
    ids=["overload", "one burst", "impatient client"],
)
def test_waiting_attempts_are_shed_only_while_others_keep_expiring_in_the_queue(abandoned_after_s, lasts_s, is_shed):
    pacer = LockPacer(Mock(), clock := Mock())
    for step in range(10 * lasts_s):
        now = clock.return_value = step / 10
        pacer.admits(1.0, now - abandoned_after_s, is_abandoned=True)
    assert pacer.admits(1.0, now - 0.6, is_abandoned=False) != is_shed
    assert pacer.admits(1.0, now - 0.1, is_abandoned=False) and pacer.admits(5.0, now - 3, is_abandoned=False)
