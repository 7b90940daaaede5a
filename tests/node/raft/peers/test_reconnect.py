"""Connections that are lost come back: several URLs, restarts, and how soon."""

import pytest

from kvorum.base.backoff import Backoff
from kvorum.node.raft.peers import peer, transport
from tests.node.raft.peers.members import Endpoint, TestMember, close, heartbeat, listen_tcp, run, start_connected
from tests.waiting import poll_until


async def deliver(sender: TestMember, to: TestMember, commit: int) -> None:
    """Delivers one message, resending it if necessary, since the transport does not retry."""
    message = heartbeat(sender.id, to.id, commit)
    while message not in to.recorder.messages:
        if sender.connected(to):
            sender.transport.send([message])
        await poll_until(lambda: not sender.connected(to) or message in to.recorder.messages)
        await poll_until(lambda: sender.connected(to) or message in to.recorder.messages)


def test_restarted_peer_is_redialed_even_if_it_does_not_dial_back() -> None:
    """It does not connect to us, so only our own attempts find it."""

    async def test() -> None:
        endpoint = Endpoint.tcp()
        port = endpoint.port
        m1, m2 = TestMember(1, [Endpoint.tcp()]), TestMember(2, [endpoint])
        await start_connected(m1, m2)
        since = m1.transport.connected_since(2)
        await close(m2)
        await poll_until(lambda: not m1.connected(m2))
        assert m1.recorder.unreachable == [2]
        assert len(m1.recorder.logged("lost the connection to a peer")) == 1
        restarted = TestMember(2, [Endpoint.tcp(port=port)])
        await restarted.start()
        await poll_until(lambda: m1.connected(restarted))
        assert since is not None
        assert (m1.transport.connected_since(2) or 0) > since
        await deliver(m1, restarted, 5)
        await close(restarted)
        await poll_until(lambda: not m1.connected(restarted))
        etcd_lines = ("established TCP streaming connection with remote peer", "peer became active")
        for text in ("connected to a peer", "lost the connection to a peer", *etcd_lines):
            assert len(m1.recorder.logged(text)) == 2  # each time, however soon
        await close(m1)

    run(test)


def test_incoming_connection_from_peer_cancels_dial_back_off(monkeypatch: pytest.MonkeyPatch) -> None:
    """The next attempt, due in an hour, is made at once."""
    monkeypatch.setattr(peer, "BACKOFF", Backoff(3600.0, 3600.0))

    async def test() -> None:
        closed = Endpoint.tcp()
        m1 = TestMember(1, [Endpoint.tcp()])
        await m1.start()
        closed.sock.close()
        m1.transport.set_members({2: [closed.url]}, [])
        await poll_until(lambda: bool(m1.recorder.logged("cannot connect to a peer")))
        m2 = TestMember(2, [Endpoint.tcp(port=int(closed.url.rpartition(":")[2]))])
        await m2.start()
        m2.set_peers(m1)
        await poll_until(lambda: m1.connected(m2) and m2.connected(m1))
        await close(m1, m2)

    run(test)


def test_peer_urls_are_tried_in_order_until_right_member_responds() -> None:
    async def test() -> None:
        dead = Endpoint.tcp()
        dead.sock.close()
        m1, m2, elsewhere = (
            TestMember(1, [Endpoint.tcp()]),
            TestMember(2, [Endpoint.tcp()]),
            TestMember(3, [Endpoint.tcp()]),  # another member listens at one of the URLs
        )
        for member in (m1, m2, elsewhere):
            await member.start()
        m1.transport.set_members({2: [dead.url, *elsewhere.urls, *m2.urls]}, [])
        await poll_until(lambda: m1.connected(m2))
        assert m1.recorder.logged("connected to a peer")[0]["url"] == m2.urls[0]
        await deliver(m1, m2, 1)
        await close(m1, m2, elsewhere)

    run(test)


def test_url_change_reconnects_only_if_current_url_was_removed() -> None:
    async def test() -> None:
        m1, m2 = TestMember(1, [Endpoint.tcp()]), TestMember(2, [Endpoint.tcp(), Endpoint.tcp()])
        first, second = m2.urls
        await m1.start()
        await m2.start()
        m1.transport.set_members({2: [first]}, [])
        await poll_until(lambda: m1.connected(m2))
        since = m1.transport.connected_since(2)
        m1.transport.set_members({2: [first, second]}, [])  # the one in use is still among them
        assert m1.transport.connected_since(2) == since
        m1.transport.set_members({2: [second]}, [])
        assert not m1.connected(m2)
        await poll_until(lambda: m1.connected(m2))
        assert m1.recorder.unreachable == [2]
        await deliver(m1, m2, 1)
        await close(m1, m2)

    run(test)


def test_url_change_cancels_dial_back_off(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer, "BACKOFF", Backoff(3600.0, 3600.0))

    async def test() -> None:
        m1, m2 = TestMember(1, [Endpoint.tcp()]), TestMember(2, [Endpoint.tcp()])
        await m1.start()
        await m2.start()
        m1.transport.set_members({2: ["https://127.0.0.1:1"]}, [])
        await poll_until(lambda: bool(m1.recorder.logged("cannot connect to a peer")))
        assert "needs certificates" in m1.recorder.logged("cannot connect to a peer")[0]["error"]
        m1.set_peers(m2)
        await poll_until(lambda: m1.connected(m2))
        await close(m1, m2)

    run(test)


def test_peer_without_urls_is_unreachable_until_urls_are_set() -> None:
    async def test() -> None:
        m1, m2 = TestMember(1, [Endpoint.tcp()]), TestMember(2, [Endpoint.tcp()])
        await m1.start()
        await m2.start()
        m1.transport.set_members({2: []}, [])
        m1.transport.send([heartbeat(1, 2)])
        await poll_until(lambda: m1.recorder.unreachable == [2])
        m1.set_peers(m2)
        await poll_until(lambda: m1.connected(m2))
        m1.transport.set_members({2: []}, [])
        assert not m1.connected(m2)
        m1.set_peers(m2)
        await poll_until(lambda: m1.connected(m2))
        await close(m1, m2)

    run(test)


def test_dial_to_unresponsive_listener_times_out_and_tries_next_url(monkeypatch: pytest.MonkeyPatch) -> None:
    """The kernel accepts the connection, but no process does."""
    monkeypatch.setattr(transport, "PROBE_INTERVAL_S", 0.01)
    monkeypatch.setattr(peer, "ATTEMPT_TIMEOUT_S", 0.05)

    async def test() -> None:
        unresponsive = listen_tcp()
        m1, m2 = TestMember(1, [Endpoint.tcp()]), TestMember(2, [Endpoint.tcp()])
        await m1.start()
        await m2.start()
        m1.transport.set_members({2: [f"http://127.0.0.1:{unresponsive.getsockname()[1]}", *m2.urls]}, [])
        await poll_until(lambda: m1.connected(m2))
        unresponsive.close()
        await close(m1, m2)

    run(test)


def test_dropped_peer_is_disconnected_and_not_redialed() -> None:
    async def test() -> None:
        m1, m2 = TestMember(1, [Endpoint.tcp()]), TestMember(2, [Endpoint.tcp()])
        await start_connected(m1, m2)
        m1.set_peers()
        m2.set_peers()
        await poll_until(lambda: not m1.transport._incoming._streams and not m2.transport._incoming._streams)
        assert m1.transport.connected_since(2) is None
        m1.transport.forward(2, b"x")
        m1.transport.send([heartbeat(1, 2)])
        await poll_until(lambda: 2 in m1.recorder.unreachable)
        await close(m1, m2)

    run(test)
