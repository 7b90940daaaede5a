"""The delaying relay of the link benchmark."""

import socket
import time

from loadtest.harness.long_link import long_link


def test_relay_delays_each_direction_by_half_the_round_trip_and_forwards_the_close():
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        long_link(f"127.0.0.1:{server.getsockname()[1]}", 0.1) as relay_address,
    ):
        host, port = relay_address.split(":")
        with socket.create_connection((host, port), 30) as client, server.accept()[0] as accepted:
            for sender, receiver in ((client, accepted), (accepted, client)):
                sent_at = time.monotonic()
                sender.sendall(b"x")
                assert receiver.recv(1) == b"x" and time.monotonic() - sent_at >= 0.049
            accepted.close()
            assert client.recv(1) == b""
