"""A peer that does not read costs bounded memory, and does not affect other peers."""

import asyncio
from functools import partial
from typing import Any

import pytest

from kvorum.node.raft.core import Message, MessageType
from kvorum.node.raft.peers import peer, transport
from kvorum.node.raft.peers.peer import ENTRIES_QUEUE_BYTES, FORWARD_QUEUE_BYTES, MESSAGES_QUEUE_BYTES, Peer
from tests.node.raft.peers.members import Endpoint, TestMember, append, close, heartbeat, run, start_connected
from tests.waiting import poll_until

MIB = 1 << 20
SLOW = "a peer is not reading its messages"

SOCKETS_BYTES = 8 * MIB
"""What two sockets and the wire's turn may hold beside the queues."""


def set_reading(member: TestMember, enabled: bool) -> None:
    """Have a member stop reading its connections, or read again."""
    for _, server in member.transport._servers:
        for protocol in server._protocols:
            underlying: Any = protocol._transport
            if enabled:
                underlying.resume_reading()
            else:
                underlying.pause_reading()


def has_received(member: TestMember, count: int) -> bool:
    return len(member.recorder.messages) == count


def peer_of(member: TestMember, other: TestMember) -> Peer:
    return member.transport._peers[other.id]


@pytest.mark.slow
def test_entries_over_queue_limit_are_dropped_and_peer_is_reported_unreachable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        peer, "PROBE_TIMEOUT_S", 60.0
    )  # a peer that does not read responds to no probe, and this takes a while

    async def test() -> None:
        m1, m2, m3 = (TestMember(id_, [Endpoint.tcp()]) for id_ in (1, 2, 3))
        await start_connected(m1, m2, m3)
        set_reading(m2, False)
        body = bytes(MIB)
        sent = 0
        while not m1.recorder.unreachable:
            m1.transport.send([append(1, 2, sent, body), append(1, 3, sent, body)])
            sent += 1
            await poll_until(partial(has_received, m3, sent))
        assert m1.recorder.unreachable == [2]
        entries = peer_of(m1, m2)._entries
        assert entries is not None
        assert ENTRIES_QUEUE_BYTES < entries.queued_bytes < ENTRIES_QUEUE_BYTES + 2 * MIB
        assert sent * MIB < ENTRIES_QUEUE_BYTES + SOCKETS_BYTES
        for index in range(50):
            m1.transport.send([append(1, 2, index, body)])
        assert entries.queued_bytes < ENTRIES_QUEUE_BYTES + 2 * MIB
        assert peer_of(m1, m2).failures == 51
        assert [line["remote-peer-id"] for line in m1.recorder.logged(SLOW)] == ["2"]
        metrics = m1.transport.metrics()
        assert metrics["etcd_network_peer_sent_failures_total"] == [[["2"], 51], [["3"], 0]]
        set_reading(m2, True)
        await poll_until(lambda: len(m2.recorder.messages) == sent - 1)
        m1.transport.send([append(1, 2, 1000, b"now there is room")])
        await poll_until(lambda: m2.recorder.messages[-1].index == 1000)
        await close(m1, m2, m3)

    run(test)


@pytest.mark.slow
@pytest.mark.rotating
@pytest.mark.parametrize("follows", ["empty append", "proposal"])
def test_large_messages_neither_drop_the_next_one_nor_delay_a_probe(follows: str) -> None:
    async def test() -> None:
        m1, m2 = TestMember(1, [Endpoint.tcp()]), TestMember(2, [Endpoint.tcp()])
        await start_connected(m1, m2)
        if follows == "proposal":
            messages = [Message(MessageType.PROP, 2, 1, 0, entries=[(0, 0, 0, bytes(15 * MIB))])] * 12
        else:
            messages = [append(1, 2, 0, bytes(ENTRIES_QUEUE_BYTES + SOCKETS_BYTES)), append(1, 2, 1)]
        for message in messages:
            m1.transport.send([message])
        assert peer_of(m1, m2).failures == 0
        received_before_probe: list[int] = []
        peer_of(m1, m2)._probed_at = None
        peer_of(m1, m2).probe(lambda *_: received_before_probe.append(len(m2.recorder.messages)))
        await poll_until(lambda: has_received(m2, len(messages)) and bool(received_before_probe))
        assert received_before_probe[0] < 4
        await close(m1, m2)

    run(test)


@pytest.mark.slow
def test_heartbeats_and_forwards_overtake_queued_entries() -> None:
    async def test() -> None:
        m1, m2 = TestMember(1, [Endpoint.tcp()]), TestMember(2, [Endpoint.tcp()])
        await start_connected(m1, m2)
        set_reading(m2, False)
        body = bytes(MIB)
        for index in range(24):
            m1.transport.send([append(1, 2, index, body)])
        m1.transport.send([heartbeat(1, 2)])
        m1.transport.forward(2, b"so do forwards")
        set_reading(m2, True)
        await poll_until(lambda: bool(m2.recorder.forwards))
        assert len(m2.recorder.messages) < 16
        await poll_until(lambda: len(m2.recorder.messages) == 25)
        at = [message.type for message in m2.recorder.messages].index(MessageType.HEARTBEAT)
        assert at < 16
        await close(m1, m2)

    run(test)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["messages", "forwards"])
def test_control_message_and_forward_queues_are_bounded(kind: str) -> None:
    async def test() -> None:
        m1, m2 = TestMember(1, [Endpoint.tcp()]), TestMember(2, [Endpoint.tcp()])
        await start_connected(m1, m2)
        set_reading(m2, False)
        body = bytes(MIB)
        while not peer_of(m1, m2).failures:  # until nothing passes to the socket
            m1.transport.send([append(1, 2, 0, body)])
            await poll_until(lambda: True)
        dropped = peer_of(m1, m2).failures
        small = [heartbeat(1, 2) for _ in range(100)]
        payload = bytes(64 * 1024)
        stream = peer_of(m1, m2)._messages if kind == "messages" else peer_of(m1, m2)._forwards
        bound = MESSAGES_QUEUE_BYTES if kind == "messages" else FORWARD_QUEUE_BYTES
        assert stream is not None
        max_queued = 0
        while peer_of(m1, m2).failures == dropped:
            if kind == "messages":
                m1.transport.send(small)
            else:
                m1.transport.forward(2, payload)
            max_queued = max(max_queued, stream.queued_bytes)
        assert bound < max_queued < bound + 128 * 1024
        await poll_until(lambda: bool(m1.recorder.unreachable))
        m1.recorder.unreachable.clear()
        dropped = peer_of(m1, m2).failures
        if kind == "messages":
            m1.transport.send(small)
            await poll_until(lambda: m1.recorder.unreachable == [2])
            assert peer_of(m1, m2).failures == dropped + 100
        else:
            m1.transport.forward(2, payload)
            await asyncio.sleep(0)
            await asyncio.sleep(0)
            assert peer_of(m1, m2).failures == dropped + 1
            assert m1.recorder.unreachable == []  # nothing that the core sent is lost
        await close(m1, m2)

    run(test)


@pytest.mark.slow
def test_connection_to_stalled_peer_is_replaced_after_probe_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transport, "PROBE_INTERVAL_S", 0.01)

    async def test() -> None:
        m1, m2 = TestMember(1, [Endpoint.tcp()]), TestMember(2, [Endpoint.tcp()])
        await start_connected(m1, m2)
        since = m1.transport.connected_since(2)
        set_reading(m2, False)
        with monkeypatch.context() as patch:  # a delay of this process must not time out a healthy connection
            patch.setattr(peer, "PROBE_TIMEOUT_S", 0.2)
            await poll_until(lambda: bool(m1.recorder.logged("lost the connection to a peer")))
        await poll_until(lambda: m1.transport.connected_since(2) not in (since, None))  # another connection is read
        assert "no response for" in m1.recorder.logged("lost the connection to a peer")[0]["error"]
        assert 2 in m1.recorder.unreachable
        m1.transport.send([heartbeat(1, 2)])
        await poll_until(lambda: m2.recorder.messages == [heartbeat(1, 2)])
        set_reading(m2, True)
        await close(m1, m2)

    run(test)


def test_oversized_message_is_dropped_and_logged(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer, "MESSAGE_BYTES", 1000)

    async def test() -> None:
        m1, m2 = TestMember(1, [Endpoint.tcp()]), TestMember(2, [Endpoint.tcp()])
        await start_connected(m1, m2)
        m1.transport.send([append(1, 2, 0, bytes(1000))])
        await poll_until(lambda: m1.recorder.unreachable == [2])
        (line,) = m1.recorder.logged("a message is too large to be sent")
        assert line["level"] == "error"
        m1.transport.send([append(1, 2, 0, bytes(100))])
        await poll_until(lambda: len(m2.recorder.messages) == 1)
        await close(m1, m2)

    run(test)
