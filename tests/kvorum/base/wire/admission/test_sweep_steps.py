"""The sweep of very many backlogs takes several steps, and loses no charge that is made between them."""

import pytest

from kvorum.base.runtime.memory import shares
from kvorum.base.wire.admission.accounts import RESPONSES
from kvorum.base.wire.admission.output import SWEEP_STEP_S, Backlog
from kvorum.base.wire.limits import KIB, MIB
from tests.fakes import Clock, pool_on

HOLDERS = 50
VISITS_PER_STEP = 8
PIECE_BYTES = 20 * KIB
MAX_TIMERS = 10_000


class Holder:
    """A stalled client. Listing its backlog takes time, and so does measuring it."""

    def __init__(self, fleet, piece):
        self._fleet = fleet
        self.piece = piece

    def backlogs(self):
        self._fleet.visit()
        if self.piece is not None:
            yield Backlog(self, self._fleet.account, 0, self._pieces(), self.drop)

    def _pieces(self):
        self._fleet.visit()
        yield self.piece or b""

    def drop(self):
        self.piece = None


class Fleet:
    """`steps` has the number of visits in each timer's callback."""

    def __init__(self, pieces):
        self.clock = Clock()
        self.pool = pool_on(self.clock)
        self.account = self.pool.ledger.new_account()
        self.steps = [0]
        self.clock.after_each = lambda: self.steps.append(0)
        self.holders = [Holder(self, piece) for piece in pieces]
        for holder in self.holders:
            self.pool.output.track(holder, 0)

    def visit(self):
        self.steps[-1] += 1
        self.clock.now += SWEEP_STEP_S / (VISITS_PER_STEP - 0.5)

    def run_until(self, is_done):
        for _ in range(MAX_TIMERS):
            if is_done():
                return
            self.clock._fire_next()
        pytest.fail("the condition was not reached")

    @property
    def charged_bytes(self):
        return self.pool.ledger.by_purpose[RESPONSES]


@pytest.fixture(autouse=True)
def small_pool(monkeypatch):
    monkeypatch.setattr(shares, "clients", 64 * MIB)


@pytest.mark.parametrize("is_shared", [False, True])
def test_sweep_visits_few_backlogs_in_each_step_and_counts_each_buffer_once(is_shared):
    pieces = [bytes(PIECE_BYTES)] * HOLDERS if is_shared else [bytes(PIECE_BYTES) for _ in range(HOLDERS)]
    fleet = Fleet(pieces)
    fleet.run_until(lambda: fleet.charged_bytes)
    assert (max(fleet.steps), sum(fleet.steps)) == (VISITS_PER_STEP, 2 * HOLDERS)
    assert fleet.charged_bytes == PIECE_BYTES * (1 if is_shared else HOLDERS)


@pytest.mark.parametrize("visits", [1, HOLDERS + 1])
def test_estimate_during_a_sweep_lasts_until_the_next_one(visits):
    fleet = Fleet([bytes(PIECE_BYTES) for _ in range(HOLDERS)])
    fleet.run_until(lambda: sum(fleet.steps) >= visits)
    fleet.pool.output.charge(fleet.account, MIB)
    fleet.run_until(lambda: fleet.charged_bytes != MIB)
    assert fleet.charged_bytes == MIB + HOLDERS * PIECE_BYTES
    for holder in fleet.holders:
        holder.drop()
    fleet.run_until(lambda: not fleet.clock.running)
    assert fleet.charged_bytes == 0


def test_estimate_during_the_last_sweep_of_empty_holders_is_released():
    fleet = Fleet([None] * HOLDERS)
    fleet.run_until(lambda: sum(fleet.steps))
    fleet.pool.output.charge(fleet.account, MIB)
    fleet.run_until(lambda: not fleet.clock.running)
    assert fleet.charged_bytes == 0


def test_holder_that_fills_during_a_sweep_is_measured_in_the_next_one():
    fleet = Fleet([None] * HOLDERS)
    fleet.run_until(lambda: sum(fleet.steps))
    fleet.holders[0].piece = bytes(PIECE_BYTES)
    fleet.pool.output.track(fleet.holders[0], 0)
    fleet.run_until(lambda: fleet.charged_bytes)
    assert fleet.charged_bytes == PIECE_BYTES


def test_stalled_clients_of_a_full_pool_are_dropped_by_a_sweep_in_steps():
    fleet = Fleet([bytes(2 * MIB) for _ in range(HOLDERS)])
    fleet.run_until(lambda: fleet.pool.ledger.is_short)
    fleet.run_until(lambda: not fleet.pool.ledger.is_short)
    assert 0 < sum(holder.piece is not None for holder in fleet.holders) < HOLDERS
