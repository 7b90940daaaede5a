"""Messages and forwards between members over loopback."""

from pathlib import Path

import pytest

from kvorum.node.raft.core import Message, MessageType
from kvorum.pb.rpc_pb2 import Member
from tests.node.raft.peers.members import Endpoint, TestMember, append, close, heartbeat, run, start_connected
from tests.waiting import poll_until


def test_messages_arrive_complete_and_in_order() -> None:
    async def test() -> None:
        m1, m2 = TestMember(1, [Endpoint.tcp()]), TestMember(2, [Endpoint.tcp()])
        await start_connected(m1, m2)
        sent = [append(1, 2, index, b"body %d" % index) for index in range(100)]
        for message in sent:
            m1.transport.send([message])
        await poll_until(lambda: len(m2.recorder.messages) == 100)
        assert m2.recorder.messages == sent
        assert {sender for sender, _ in m2.recorder.batches} == {1}
        await close(m1, m2)

    run(test)


def test_unusable_peer_urls_do_not_crash_or_disconnect_members() -> None:
    """An operator's mistake, which is replicated to every member."""
    wrong = ["http://127.0.0.1:", f"http://127.0.0.1:{1 << 40}", "http://a..b:1", "http://a,b:1", "http://\u00fc.x:1"]
    wrong += [f"http://no-such-host-{number}.invalid:1" for number in range(20)]

    async def test() -> None:
        endpoint = Endpoint.tcp()
        urls = [*wrong, endpoint.url]
        m1 = TestMember(1, [Endpoint.tcp()])
        m2 = TestMember(2, [endpoint], members=[Member(ID=2, peerURLs=urls)])
        m3 = TestMember(3, [Endpoint.tcp()])
        for member in (m1, m2, m3):
            await member.start()
        m1.transport.set_members({2: wrong, 3: m3.urls}, ())
        m3.set_peers(m1)
        await poll_until(lambda: m1.connected(m3) and m3.connected(m1))
        m2.set_peers(m1)
        await poll_until(lambda: m2.connected(m1))
        m1.transport.set_members({2: urls, 3: m3.urls}, ())
        await poll_until(lambda: m1.connected(m2))
        m1.transport.send([heartbeat(1, 2)])
        await poll_until(lambda: len(m2.recorder.messages) == 1)
        await close(m1, m2, m3)

    run(test)


def test_messages_are_routed_to_addressed_member() -> None:
    async def test() -> None:
        members = [TestMember(id_, [Endpoint.tcp()]) for id_ in (1, 2, 3)]
        await start_connected(*members)
        for sender in members:
            others = [other for other in members if other is not sender]
            sender.transport.send([heartbeat(sender.id, other.id, 10 * sender.id + other.id) for other in others])
        await poll_until(lambda: all(len(member.recorder.messages) == 2 for member in members))
        for member in members:
            assert {message.commit for message in member.recorder.messages} == {
                10 * other.id + member.id for other in members if other is not member
            }
        await close(*members)

    run(test)


def test_one_send_yields_heartbeat_batch_before_append_batch() -> None:
    async def test() -> None:
        m1, m2 = TestMember(1, [Endpoint.tcp()]), TestMember(2, [Endpoint.tcp()])
        await start_connected(m1, m2)
        m1.transport.send([append(1, 2, 0, b"x"), append(1, 2, 1, b"y"), heartbeat(1, 2), heartbeat(1, 2, 7)])
        await poll_until(lambda: len(m2.recorder.messages) == 4)
        types = [[message.type for message in messages] for _, messages in m2.recorder.batches]
        assert types == [[MessageType.HEARTBEAT] * 2, [MessageType.APP] * 2]
        await close(m1, m2)

    run(test)


def test_appends_over_one_mebibyte_are_split_into_batches() -> None:
    async def test() -> None:
        m1, m2 = TestMember(1, [Endpoint.tcp()]), TestMember(2, [Endpoint.tcp()])
        await start_connected(m1, m2)
        body = bytes(400_000)
        m1.transport.send([append(1, 2, index, body) for index in range(6)])
        await poll_until(lambda: len(m2.recorder.messages) == 6)
        assert [len(messages) for _, messages in m2.recorder.batches] == [2, 2, 2]
        assert [message.index for message in m2.recorder.messages] == list(range(6))
        await close(m1, m2)

    run(test)


@pytest.mark.slow
def test_single_16_mib_entry_is_delivered() -> None:
    async def test() -> None:
        m1, m2 = TestMember(1, [Endpoint.tcp()]), TestMember(2, [Endpoint.tcp()])
        await start_connected(m1, m2)
        sent = append(1, 2, 0, bytes(range(256)) * (64 * 1024))
        m1.transport.send([sent])
        await poll_until(lambda: len(m2.recorder.messages) == 1)
        assert m2.recorder.messages == [sent]
        await close(m1, m2)

    run(test)


@pytest.mark.parametrize("type_", [MessageType.READ_INDEX, MessageType.PROP])
def test_forwarded_proposal_or_read_index_keeps_original_sender(type_: MessageType) -> None:
    async def test() -> None:
        m1, m2 = TestMember(1, [Endpoint.tcp()]), TestMember(2, [Endpoint.tcp()])
        await start_connected(m1, m2)
        m1.transport.send([Message(type_, to=2, sender=3)])
        await poll_until(lambda: len(m2.recorder.messages) == 1)
        assert m2.recorder.messages[0].sender == 3
        await close(m1, m2)

    run(test)


def test_forwarded_payloads_arrive_with_sender_id() -> None:
    async def test() -> None:
        m1, m2 = TestMember(1, [Endpoint.tcp()]), TestMember(2, [Endpoint.tcp()])
        await start_connected(m1, m2)
        m1.transport.forward(2, b"ask")
        m1.transport.forward(2, b"")
        m2.transport.forward(1, b"answer")
        await poll_until(lambda: len(m2.recorder.forwards) == 2 and len(m1.recorder.forwards) == 1)
        assert m2.recorder.forwards == [(1, b"ask"), (1, b"")]
        assert m1.recorder.forwards == [(2, b"answer")]
        await close(m1, m2)

    run(test)


def test_unix_sockets_carry_messages(tmp_path: Path) -> None:
    async def test() -> None:
        m1, m2 = (
            TestMember(1, [Endpoint.unix(tmp_path / "1.sock")]),
            TestMember(2, [Endpoint.unix(tmp_path / "2.sock")]),
        )
        await start_connected(m1, m2)
        m1.transport.send([heartbeat(1, 2)])
        await poll_until(lambda: m2.recorder.messages == [heartbeat(1, 2)])
        await close(m1, m2)

    run(test)


def test_unknown_or_down_member_is_reported_unreachable() -> None:
    async def test() -> None:
        m1 = TestMember(1, [Endpoint.tcp()])
        await m1.start()
        m1.transport.send([heartbeat(1, 9)])
        assert m1.recorder.unreachable == []  # never inside a call
        await poll_until(lambda: m1.recorder.unreachable == [9])
        closed = Endpoint.tcp()
        m1.transport.set_members({2: [closed.url]}, [])
        closed.sock.close()
        m1.transport.send([heartbeat(1, 2), heartbeat(1, 2)])
        await poll_until(lambda: m1.recorder.unreachable == [9, 2])
        assert m1.transport.connected_since(2) is None
        await poll_until(lambda: len(m1.recorder.logged("cannot connect to a peer")) == 1)
        await close(m1)

    run(test)


def test_replies_reach_unknown_member_via_its_advertised_urls() -> None:
    async def test() -> None:
        endpoint = Endpoint.tcp()
        added = TestMember(2, [endpoint], members=[Member(ID=1), Member(ID=2, peerURLs=[endpoint.url])])
        returning = TestMember(1, [Endpoint.tcp()])
        for member in (added, returning):
            await member.start()
        added.set_peers(returning)
        returning.set_peers()
        await poll_until(lambda: added.connected(returning) and returning.connected(added))
        added.transport.send([heartbeat(2, 1)])
        await poll_until(lambda: len(returning.recorder.messages) == 1)
        response = Message(MessageType.HEARTBEAT_RESP, 2, 1, 1)
        returning.transport.send([response])
        await poll_until(lambda: added.recorder.messages == [response])
        returning.set_peers(added)  # it has caught up
        assert returning.connected(added)
        returning.transport.set_members({}, [2])
        assert not returning.connected(added)
        await close(added, returning)

    run(test)


def test_unknown_member_is_dropped_when_it_disconnects() -> None:
    async def test() -> None:
        endpoint = Endpoint.tcp()
        added = TestMember(2, [endpoint], members=[Member(ID=2, peerURLs=[endpoint.url])])
        returning = TestMember(1, [Endpoint.tcp()])
        for member in (added, returning):
            await member.start()
        added.set_peers(returning)
        await poll_until(lambda: returning.connected(added))
        returning.set_peers()  # other members have changed
        assert returning.connected(added)
        await close(added)
        await poll_until(lambda: not returning.transport.urls_of(2))
        await close(returning)

    run(test)
