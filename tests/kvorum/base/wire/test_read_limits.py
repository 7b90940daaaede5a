"""How much a server reads in one iteration of its event loop."""

import pytest

from kvorum.base.wire.transport.read_limits import MAX_READING_S, MIN_READ_BYTES, READ_BYTES, ReadLimits

S_PER_BYTE = 0.5e-6


def settled(connections, backlog_bytes):
    """Returns the limits after some iterations with this input, and the time of the last one."""
    limits = ReadLimits()
    for _ in range(20):
        reading_s = min(connections, limits.reads) * min(backlog_bytes, limits.read_bytes) * S_PER_BYTE
        limits.adapt(reading_s)
    return limits, reading_s


@pytest.mark.parametrize(("connections", "backlog_bytes"), [(10_000, 100), (4, 20_000)])
def test_server_that_keeps_up_has_its_full_limits(connections, backlog_bytes):
    assert settled(connections, backlog_bytes)[0] == ReadLimits()


@pytest.mark.parametrize(("connections", "backlog_bytes"), [(2000, 2000), (400, 12_000)])
def test_crowd_is_read_whole_from_fewer_connections(connections, backlog_bytes):
    limits, reading_s = settled(connections, backlog_bytes)
    assert limits.read_bytes == READ_BYTES
    assert reading_s <= MAX_READING_S


@pytest.mark.parametrize("connections", [1, 16])
def test_few_busy_connections_are_read_in_parts(connections):
    limits, reading_s = settled(connections, 10 * READ_BYTES)
    assert MIN_READ_BYTES <= limits.read_bytes < READ_BYTES
    assert reading_s <= MAX_READING_S


def test_limits_recover_after_an_overload():
    limits, _ = settled(1000, READ_BYTES)
    for _ in range(10):
        limits.adapt(0.0)
    assert limits == ReadLimits()
