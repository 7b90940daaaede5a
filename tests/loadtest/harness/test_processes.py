import os
import socket

from loadtest.harness.processes import socket_queue_bytes


def test_unread_bytes_count_for_the_listener_before_it_accepts_the_connection():
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
        before = socket_queue_bytes([os.getpid()])
        client.sendall(bytes(10_000))
        # Until they are acknowledged, the bytes are in the client's queue too.
        assert 10_000 <= socket_queue_bytes([os.getpid()]) - before <= 20_000
        assert socket_queue_bytes([]) == 0
