"""A connection that the server resets before the TLS handshake."""

import select
import socket
import ssl
import struct

import pytest

from kvorum.base.wire.tls.contexts import GuardedContext
from kvorum.base.wire.tls.guard import PeerPolicy
from tests.waiting import DEADLINE_S


def test_socket_that_was_reset_before_its_handshake_is_closed():
    context = GuardedContext(ssl.PROTOCOL_TLS_CLIENT, PeerPolicy())
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
        with server.accept()[0] as accepted:
            accepted.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        poll = select.poll()
        poll.register(client, select.POLLIN)
        assert poll.poll(DEADLINE_S * 1000)
        with pytest.raises(ConnectionResetError) as raised:
            context.wrap_socket(client, server_hostname="localhost")
    wrapped = [entry.locals["self"] for entry in raised.traceback if entry.name == "_create"]
    assert [one.fileno() for one in wrapped] == [-1]
