"""A lessor that leads, and its time."""

from kvorum.node.apply.machine.lessor import Lessor

ELECTION_S = 1.0
LATEST_S = 0.25  # leases fall due in slots of this length


def leader(*leases: tuple[int, int], now: float = 100.0) -> Lessor:
    """A lessor that leads, with leases (id, TTL) granted at `now`."""
    lessor = Lessor()
    lessor.promote(now - 0.5, ELECTION_S)
    for lease_id, ttl_s in leases:
        lessor.grant(lease_id, ttl_s)
    lessor.advance_clock(now)
    return lessor


def run(lessor: Lessor, begin: float, end: float, step_s: float = 0.125) -> list[tuple[float, int]]:
    """Turns from `begin` to `end`; (when, lease) of every revoke asked for."""
    count = round((end - begin) / step_s)
    return [
        (now, lease_id)
        for now in (begin + step_s * step for step in range(1, count + 1))
        for lease_id in lessor.take_expired(now)
    ]
