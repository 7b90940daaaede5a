"""G12: which client URLs enforce the ping limit. etcd's TLS listeners do not."""

import socket
import ssl
from contextlib import closing, suppress

import pytest

from loadtest.generators.h2_client import ACK, GOAWAY, PING, PREFACE, SETTINGS, frame
from loadtest.harness.launcher import Kind, Port
from tests.servers import start
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]

PINGS = 40


def count_acked_pings(connection: socket.socket) -> int:
    """Sends pings one at a time on an idle connection, and returns how many are acknowledged before it is closed."""
    with connection, suppress(ConnectionError), connection.makefile("rb") as stream:
        connection.settimeout(DEADLINE_S)
        connection.sendall(PREFACE + frame(SETTINGS, 0, 0, b""))
        for number in range(PINGS):
            connection.sendall(frame(PING, 0, 0, number.to_bytes(8, "big")))
            while True:
                head = stream.read(9)
                if len(head) < 9 or head[3] == GOAWAY:
                    return number
                stream.read(int.from_bytes(head[:3], "big"))
                if head[3] == PING and head[4] & ACK:
                    break
        return PINGS
    return 0


def test_G12_ping_limit_is_enforced_only_on_plaintext_listeners(kind: Kind) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    with closing(ClientUrls()) as urls, start(kind, urls.flags):
        assert count_acked_pings(socket.create_connection(urls.plain, DEADLINE_S)) < 5
        secure = context.wrap_socket(socket.create_connection(urls.secure, DEADLINE_S))
        assert count_acked_pings(secure) == PINGS


class ClientUrls:
    """A client URL without TLS and one with it."""

    def __init__(self) -> None:
        self._ports = [Port(), Port()]
        self.plain, self.secure = [("127.0.0.1", port.number) for port in self._ports]
        plain, secure = (f"{host}:{port}" for host, port in (self.plain, self.secure))
        self.flags = {
            "listen-client-urls": f"http://{plain},https://{secure}",
            "advertise-client-urls": f"http://{plain}",
            "auto-tls": "true",
        }

    def close(self) -> None:
        for port in self._ports:
            port.release()
