"""Which peers are rejected, what both sides log, and how a removed member learns of its removal."""

import pytest

from tests.node.raft.peers.members import Endpoint, TestMember, close, heartbeat, run, start_connected
from tests.waiting import poll_until

REJECTED_PEER = "rejected a peer stream"
REJECTED_BY_PEER = "a peer rejected this member"


async def assert_rejected(m1: TestMember, m2: TestMember, text: str) -> None:
    """`two` rejects `one` with this text; both log it once, and nothing is delivered."""
    await m1.start()
    await m2.start()
    m1.transport.set_members({2: m2.urls}, [])
    await poll_until(lambda: bool(m1.recorder.logged(REJECTED_BY_PEER)) and bool(m2.recorder.logged(REJECTED_PEER)))
    assert [line["error"] for line in m1.recorder.logged(REJECTED_BY_PEER)] == [text]
    assert [line["error"] for line in m2.recorder.logged(REJECTED_PEER)] == [text]
    m1.transport.send([heartbeat(1, 2)])
    await poll_until(lambda: m1.recorder.unreachable == [2])
    assert m2.recorder.messages == []
    assert m1.recorder.removed == 0
    await close(m1, m2)


def test_cluster_id_mismatch_is_rejected_and_logged_on_both_sides() -> None:
    async def test() -> None:
        m2 = TestMember(2, [Endpoint.tcp()], cluster_id=0xC2)
        await assert_rejected(TestMember(1, [Endpoint.tcp()]), m2, "member 2 belongs to cluster c2, not cluster c1")

    run(test)


def test_member_id_mismatch_is_rejected_and_logged_on_both_sides() -> None:
    async def test() -> None:
        await assert_rejected(
            TestMember(1, [Endpoint.tcp()]), TestMember(3, [Endpoint.tcp()]), "this is member 3, not member 2"
        )

    run(test)


def test_major_version_mismatch_is_rejected_and_logged_on_both_sides() -> None:
    async def test() -> None:
        m2 = TestMember(2, [Endpoint.tcp()], version="4.0.0")
        await assert_rejected(TestMember(1, [Endpoint.tcp()]), m2, "member 2 uses API version 4.0.0, not '3.7.0'")

    run(test)


def test_reconnecting_removed_member_is_notified_of_removal_once() -> None:
    async def test() -> None:
        m1, m2 = TestMember(1, [Endpoint.tcp()]), TestMember(2, [Endpoint.tcp()])
        m2.transport.set_members({}, [1])
        await m1.start()
        await m2.start()
        m1.set_peers(m2)
        await poll_until(lambda: m1.recorder.removed == 1)
        assert [line["error"] for line in m1.recorder.logged(REJECTED_BY_PEER)] == [
            "the member has been permanently removed from the cluster"
        ]
        m1.transport.set_members({}, [])
        m1.set_peers(m2)
        await poll_until(lambda: m1.transport._peers[2]._failed_attempts > 0)
        assert m1.recorder.removed == 1
        await close(m1, m2)

    run(test)


def test_connected_member_is_notified_when_removed() -> None:
    async def test() -> None:
        m1, m2, m3 = (TestMember(id_, [Endpoint.tcp()]) for id_ in (1, 2, 3))
        await start_connected(m1, m2, m3)
        m2.set_peers(m3, removed=[1])
        await poll_until(lambda: m1.recorder.removed == 1)
        assert m2.transport.connected_since(1) is None
        assert m2.connected(m3)
        await close(m1, m2, m3)

    run(test)


def test_messages_from_unknown_member_are_delivered() -> None:
    """It may have been added while this one was away; the core decides what its messages are worth."""

    async def test() -> None:
        m1, m2 = TestMember(1, [Endpoint.tcp()]), TestMember(2, [Endpoint.tcp()])
        await m1.start()
        await m2.start()
        m1.set_peers(m2)
        await poll_until(lambda: m1.connected(m2))
        m1.transport.send([heartbeat(1, 2)])
        await poll_until(lambda: m2.recorder.messages == [heartbeat(1, 2)])
        await close(m1, m2)

    run(test)


@pytest.mark.slow
def test_connections_from_unknown_members_are_limited_to_16() -> None:
    async def test() -> None:
        crowd = [TestMember(100 + i, []) for i in range(17)]
        m2, known = TestMember(2, [Endpoint.tcp()]), TestMember(3, [Endpoint.tcp()])
        for member in (*crowd, m2, known):
            await member.start()
        for member in crowd[:16]:
            member.set_peers(m2)
        await poll_until(lambda: all(member.connected(m2) for member in crowd[:16]))
        crowd[16].set_peers(m2)
        await poll_until(lambda: bool(crowd[16].recorder.logged("cannot connect to a peer")))
        assert crowd[16].recorder.logged("cannot connect to a peer")[0]["error"] == "too many unknown members"
        m2.set_peers(known)
        known.set_peers(m2)
        await poll_until(lambda: known.connected(m2) and m2.connected(known))
        await close(crowd[0])
        await poll_until(lambda: crowd[16].connected(m2))
        await close(*crowd[1:], m2, known)

    run(test)


def test_new_stream_from_same_member_replaces_old_stream() -> None:
    """Two processes have one member's identity: the later one wins, and the earlier one logs the lost connection."""

    async def test() -> None:
        m2 = TestMember(2, [Endpoint.tcp()])
        first, second = TestMember(1, []), TestMember(1, [])
        for member in (m2, first, second):
            await member.start()
        first.set_peers(m2)
        await poll_until(lambda: first.connected(m2))
        second.set_peers(m2)
        await poll_until(lambda: bool(first.recorder.logged("lost the connection to a peer")))
        assert (
            first.recorder.logged("lost the connection to a peer")[0]["error"] == "the member has opened another stream"
        )
        await close(first, second, m2)

    run(test)
