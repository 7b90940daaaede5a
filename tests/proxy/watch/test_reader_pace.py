"""When the parked watches of a stream catch up together."""

import pytest

from kvorum.server.watch.resume_order import ReaderPace


@pytest.mark.parametrize(
    ("waits_s", "advances", "is_fast"),
    [
        ([0.002] * 10, True, True),
        ([0.002] * 10, False, False),
        ([0.1] * 10, True, False),
        ([0.002] * 500 + [1.5], True, False),
        ([0.002, 2] + [0.002] * 16, True, False),
        ([30] + [0.002] * 10, True, True),
    ],
    ids=["fast", "one watch starves", "slow", "slows down", "large window", "after a stall"],
)
def test_watches_catch_up_together_only_while_the_server_is_the_bottleneck(waits_s, advances, is_fast):
    pace, now = ReaderPace(), 0
    for revision, wait_s in enumerate(waits_s):
        pace.on_full(now := now + 0.01)
        pace.on_writable(now := now + wait_s, revision if advances else 1)
    assert pace.is_fast == is_fast
