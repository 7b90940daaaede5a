"""Graceful stops of members and proxies, as their clients see them."""

import contextlib
import signal
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import IO

import pytest

from kvorum.base.protocol import methods
from kvorum.base.wire.http2 import frames
from kvorum.pb.rpc_pb2 import RangeRequest, WatchRequest
from loadtest.harness import processes
from loadtest.harness.secure_cluster import running_secure_cluster
from loadtest.standalone.rolling_restart import rolling_restart
from tests.calls import Api
from tests.kvorum.base.wire.peer import Frame, Peer, data, message, request_fields, split
from tests.servers import COMMON_FLAGS, start_kvorum, start_kvorum_cluster, start_proxy

pytestmark = [pytest.mark.live, pytest.mark.slow]


def received(file: IO[bytes]) -> Iterator[Frame]:
    while head := file.read(frames.HEADER_SIZE):
        yield from split(head + file.read(int.from_bytes(head[:3])))


@pytest.mark.parametrize("stopped", ["member", "proxy"])
def test_graceful_stop_sends_goaway_and_closes_listener_before_closing_watch(stopped: str) -> None:
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(start_kvorum())
        if stopped == "proxy":
            server = stack.enter_context(start_proxy([server.address]))
        address = ("127.0.0.1", int(server.address.rpartition(":")[2]))
        with socket.create_connection(address, 20) as sock, sock.makefile("rb") as file:
            peer = Peer()
            sock.sendall(frames.PREFACE + frames.settings({}))
            sock.sendall(peer.headers(1, request_fields(methods.PUT)))  # unfinished, so it holds up the stop
            sock.sendall(peer.headers(3, request_fields(methods.WATCH)))
            sock.sendall(data(3, message(WatchRequest(create_request={"key": b"k"}).SerializeToString())))
            assert any(frame.kind == frames.DATA for frame in received(file))
            processes.send_signal(server.pid, signal.SIGTERM)
            kinds = (frame.kind for frame in received(file) if frame.kind != frames.PING)
            assert [next(kinds) for _ in range(3)] == [frames.GOAWAY, frames.GOAWAY, frames.HEADERS]
            with pytest.raises(ConnectionRefusedError):
                socket.create_connection(address).close()
        server.wait_exited()


def test_leadership_transfer_is_not_reported_as_no_leader() -> None:
    """The Go client gives up a watch that it reopens at such a moment."""
    with start_kvorum_cluster() as cluster, Api(cluster.addresses[0]) as api, ThreadPoolExecutor(1) as thread:

        def transfer() -> None:
            for member in cluster.members * 4:
                cluster.move_leader(member, 20)
                cluster.wait_for_leader(lambda leader, member=member: leader is member)

        transfers = thread.submit(transfer)
        while not transfers.done():
            api(RangeRequest(key=b"k", serializable=True), metadata=[("hasleader", "true")])
        transfers.result()


@pytest.mark.full
@pytest.mark.timed  # a client fails its put at a member that stalls for 2 s
def test_rolling_restarts_lose_no_put_watch_or_lease() -> None:
    with running_secure_cluster(COMMON_FLAGS) as cluster:
        outcomes = rolling_restart(cluster, 3)
    assert {route: outcome.failures for route, outcome in outcomes.items()} == {"direct": [], "proxy": []}
