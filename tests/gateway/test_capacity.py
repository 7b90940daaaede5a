"""A gateway process in front of fake members that report whether they have memory for new connections."""

import pytest

from kvorum.base.net import ping
from tests.gateway.backends import Backend, GatewayProcess, kvorum_only, read_exactly, round_trip
from tests.waiting import wait_for

pytestmark = [pytest.mark.live, pytest.mark.slow, kvorum_only]


def report(member, pong, pings=2):
    """Returns when the gateway has read the response, which its next ping proves."""
    member.pongs = {ping.CAPACITY_PING: pong}
    expected = member.pings + pings + 1
    wait_for(lambda: member.pings >= expected)


def count_new_connections(gateway, *members):
    before = [member.accepted for member in members]
    for _ in range(4):
        assert round_trip(gateway, b"new") == b"new"
    return [member.accepted - count for member, count in zip(members, before, strict=True)]


def echoes(connection):
    connection.sendall(b"open")
    return read_exactly(connection, 4) == b"open"


@pytest.fixture
def members():
    with Backend() as first, Backend() as second:
        yield first, second


def test_full_member_keeps_its_connections_and_gets_new_ones_only_without_a_healthy_member(tmp_path, members):
    first, second = members
    first.pongs = second.pongs = {ping.CAPACITY_PING: ping.READY}
    with (
        GatewayProcess(tmp_path, f"--endpoints={first.address},{second.address}") as gateway,
        gateway.connect() as one,
        gateway.connect() as other,
    ):
        assert echoes(one) and echoes(other)
        report(first, ping.FULL)
        assert count_new_connections(gateway, *members) == [0, 4]

        first.is_accepting.clear()
        report(first, ping.FULL, pings=6)  # an unresponsive member would have lost its connections by then
        assert count_new_connections(gateway, *members) == [0, 4]
        first.is_accepting.set()

        report(second, ping.FULL)
        assert count_new_connections(gateway, *members) == [2, 2]
        report(first, ping.READY)
        assert count_new_connections(gateway, *members) == [4, 0]
        assert echoes(one) and echoes(other)


def test_gateway_pings_a_server_again_that_has_rejected_pings(tmp_path):
    with (
        Backend() as member,
        GatewayProcess(tmp_path, f"--endpoints={member.address}") as gateway,
        gateway.connect() as connection,
    ):
        assert echoes(connection)
        report(member, ping.READY)
        assert echoes(connection)
