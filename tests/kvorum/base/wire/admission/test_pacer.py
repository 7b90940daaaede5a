"""The pacing of lock attempts, on a clock on which each start takes one unit."""

from unittest.mock import Mock

import pytest

from kvorum.base.wire.admission.pacer import MIN_STARTS, LockPacer


@pytest.mark.parametrize(
    ("other_load", "lock_calls", "starts"), [(0, 0, MIN_STARTS), (0, 500, MIN_STARTS), (300, 0, 300), (300, 500, 300)]
)
def test_starts_get_as_much_time_as_other_load_but_not_as_lock_calls(other_load, lock_calls, starts):
    soon, start, pause = [], Mock(), 0
    pacer = LockPacer(soon.append, lambda: start.call_count + pause)
    for _ in range(1000):
        pacer.run(start)
    pacer.calls, pause = lock_calls, other_load + lock_calls
    soon.pop()()
    assert (start.call_count, len(soon)) == (MIN_STARTS + starts, 1)


def test_start_that_raises_does_not_strand_the_later_ones():
    soon, start = [], Mock(side_effect=[None] * MIN_STARTS + [RuntimeError, None])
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
