"""Helpers: a primary lessor, and advancing its time."""

from kvorum.node.apply.machine.lessor import Lessor
from kvorum.node.apply.mvcc.steps import advance

ELECTION_S = 1.0
EXPIRY_SLOT_S = 0.25  # leases fall due in slots of this length


def primary_lessor(*leases: tuple[int, int], now: float = 100.0) -> Lessor:
    """A primary lessor with leases (id, TTL) granted at `now`."""
    lessor = Lessor()
    lessor.promote(now - 0.5, ELECTION_S)
    for lease_id, ttl_s in leases:
        lessor.grant(lease_id, ttl_s)
    lessor.advance_clock(now)
    return lessor


def collect_expiries(lessor: Lessor, begin: float, end: float, step_s: float = 0.125) -> list[tuple[float, int]]:
    """Advances time from `begin` to `end`; returns (time, lease id) of every proposed revoke."""
    count = round((end - begin) / step_s)
    return [
        (now, lease_id)
        for now in (begin + step_s * step for step in range(1, count + 1))
        for lease_id in lessor.take_expired(now)
    ]


def listed_leases(lessor):
    steps = lessor.list_in_steps()
    while (ids := advance(steps)) is None:
        pass
    return list(ids)
