"""Divides the apply process's time among keyspaces by weight (start-time fair queueing).

Each keyspace has a virtual time: the time that it has used, divided by its weight. The floor is that of the busy
keyspace that has used least. An idle keyspace stays at the floor, so it is served at once, but saves up nothing.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from kvorum.base.telemetry.long_steps import MIN_CAUSE_S, long_steps

SLICE_S: Final = 0.003
"""A keyspace's requests are executed on arrival until it has used this much in a round, or is this far ahead."""


class Account:
    """The time that one keyspace has used."""

    name = ""
    weight = 1
    busy_s = 0.0
    virtual_s = 0.0
    round_s = 0.0
    has_long_reads = False
    """Whether its last read took a whole round. The next ones then wait for its turn, instead of each taking a round
    while other keyspaces' reads queue behind them."""


class WeightedScheduler:
    """A round is one iteration of the event loop."""

    def __init__(self) -> None:
        self._floor_s = 0.0
        self._latest_s = 0.0
        self.charged: list[Account] = []
        """In this round."""

    def charge(self, account: Account, took_s: float) -> None:
        if took_s <= 0:
            return
        if took_s > MIN_CAUSE_S:
            long_steps.attribute(keyspace=account.name)
        if not account.round_s:
            self.charged.append(account)
        account.round_s += took_s
        account.busy_s += took_s
        virtual_s = account.virtual_s
        account.virtual_s = (virtual_s if virtual_s > self._floor_s else self._floor_s) + took_s / account.weight

    def is_spent(self, account: Account) -> bool:
        """Whether the keyspace's next request has to wait for a turn."""
        return account.round_s >= SLICE_S or account.virtual_s >= self._floor_s + SLICE_S

    def in_turn_order[A: Account](self, accounts: Iterable[A]) -> list[A]:
        return sorted(accounts, key=lambda account: account.virtual_s)

    def end_round(self, busy: Iterable[Account], *, has_unread_requests: bool) -> None:
        """`busy` have work that could run. Once no request is waiting at all, past use no longer counts."""
        for account in self.charged:
            account.round_s = 0.0
            self._latest_s = max(self._latest_s, account.virtual_s)
        self.charged.clear()
        idle_floor_s = self._floor_s if has_unread_requests else self._latest_s
        self._floor_s = max(self._floor_s, min((account.virtual_s for account in busy), default=idle_floor_s))
