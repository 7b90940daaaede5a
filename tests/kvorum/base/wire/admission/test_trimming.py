"""When a server returns the holes in its heap to the system."""

from unittest.mock import Mock

import pytest

from kvorum.base.wire.admission import output
from kvorum.base.wire.admission.accounts import CONNECTIONS, INPUT, REQUESTS, RESPONSES
from tests.fakes import Clock, pool_on


@pytest.mark.parametrize(("fill", "written", "trims"), [(0.8, 0.025, 3), (0.8, 0.001, 0), (0.2, 0.1, 0)])
def test_heap_is_trimmed_only_while_a_full_pool_passes_much_output(monkeypatch, fill, written, trims):
    monkeypatch.setattr(output, "release_free_memory", trim := Mock())
    pool = pool_on(clock := Clock())
    pool.account.charge(int(fill * pool.ledger.max_bytes), INPUT)
    for _ in range(9):
        pool.output.charge(pool.account, int(written * pool.ledger.max_bytes))
        clock.advance(output.IDLE_SWEEP_S)
    assert trim.call_count == trims


@pytest.mark.parametrize(
    ("purpose", "fill", "trims"),
    [(REQUESTS, 0.2, 1), (INPUT, 0.2, 1), (REQUESTS, 0.1, 0), (CONNECTIONS, 0.9, 0), (RESPONSES, 0.9, 0)],
)
def test_heap_is_trimmed_without_output_only_while_the_pool_holds_much_input(monkeypatch, purpose, fill, trims):
    monkeypatch.setattr("kvorum.base.wire.admission.pool.release_free_memory", trim := Mock())
    pool = pool_on(Clock())
    for sign in (1, -1):
        pool.account.charge(sign * int(fill * pool.ledger.max_bytes), purpose)
        pool.tick()
        assert trim.call_count == trims
