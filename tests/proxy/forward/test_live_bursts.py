"""Bursts of large writes on one connection, at a real member and through a real proxy."""

import contextlib
import socket

import pytest

from kvorum.base.protocol.methods import DELETE_RANGE
from kvorum.pb.rpc_pb2 import DeleteRangeRequest
from loadtest.harness.launcher import Kind
from loadtest.harness.proxies import running_proxy
from tests.kvorum.base.wire.peer import InterleavingClient
from tests.servers import kvorum_server

pytestmark = [pytest.mark.live, pytest.mark.slow]

__all__ = ["kvorum_server"]


class SocketCore:
    """A socket with the interface of a connection core."""

    def __init__(self, sock):
        self.sock = sock

    def receive(self, data, _now):
        self.sock.sendall(data)

    def take_output(self):
        data = self.sock.recv(1 << 20)
        assert data, "the server closed the connection"
        return data


@pytest.mark.rotating
@pytest.mark.parametrize("target", ["member", "proxy"])
def test_hundred_interleaved_writes_of_one_mebibyte_all_succeed(kvorum_server, target):
    request = DeleteRangeRequest(key=bytes(1 << 20)).SerializeToString()  # logged, but not stored
    with contextlib.ExitStack() as stack:
        address = kvorum_server.address
        if target == "proxy":
            address = stack.enter_context(running_proxy(Kind.KVORUM, [address])).address
        host, port = address.split(":")
        client = InterleavingClient(SocketCore(stack.enter_context(socket.create_connection((host, port), 60))))
        for _ in range(100):
            client.start(request, DELETE_RANGE)
        while len(client.statuses) < 100:
            client.round_trip()
    assert set(client.statuses.values()) == {0}
