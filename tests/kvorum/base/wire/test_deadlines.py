"""Deadlines grouped into time slots, and forwarded to the next server."""

import pytest

from kvorum.base.wire.deadlines import Deadlines
from kvorum.base.wire.grpc.request_template import timeout_field
from kvorum.base.wire.http2 import hpack


def test_nearby_deadlines_share_a_time_slot_and_expire_unless_discarded() -> None:
    deadlines = Deadlines()
    assert deadlines.next_at() is None
    slots = {name: deadlines.add(name, "owner", 100.0, timeout) for name, timeout in (("a", 1), ("b", 1.001), ("c", 5))}
    assert slots["a"] == slots["b"]
    assert deadlines.next_at() == pytest.approx(101.01)
    assert deadlines.expire(101.0) == []
    deadlines.discard("b", slots["b"])
    assert deadlines.expire(101.02) == [("a", "owner")]
    deadlines.discard("c", slots["c"])
    assert deadlines.next_at() is None
    deadlines.discard("c", slots["c"])
    assert deadlines.expire(200.0) == []


def test_only_an_earlier_deadline_needs_a_new_timer() -> None:
    deadlines = Deadlines()
    for timeout_s, is_earliest in ((5, True), (6, False), (4, True), (4.5, False)):
        deadlines.add(timeout_s, "owner", 0.0, timeout_s)
        assert deadlines.has_earlier_slot == is_earliest
        deadlines.next_at()
    assert len(deadlines.expire(10.0)) == 4
    assert deadlines.next_at() is None
    deadlines.add("later", "owner", 10.0, 5)
    assert deadlines.has_earlier_slot


def test_discarded_deadlines_do_not_leak_memory() -> None:
    deadlines = Deadlines()
    live = deadlines.add("live", "owner", 0.0, 60.0)
    for number in range(5_000):
        deadlines.discard(number, deadlines.add(number, "owner", 0.0, 3_600.0 + number))
    assert len(deadlines._buckets) == 1
    assert len(deadlines._slot_heap) <= 1_002
    assert deadlines.next_at() == pytest.approx(60.01)
    deadlines.discard("live", live)
    assert deadlines.next_at() is None


@pytest.mark.parametrize(
    ("timeout_s", "sent"),
    [(20.0, b"20000m"), (12345.678 + 20.0 - 12345.678, b"20000m"), (19.9999, b"20000m"), (0.1234, b"124m")],
)
def test_forwarded_grpc_timeout_does_not_grow_through_float_rounding(timeout_s: float, sent: bytes) -> None:
    assert timeout_field(timeout_s) == hpack.encode_literal(b"grpc-timeout", sent)
