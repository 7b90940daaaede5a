"""G12: which client URLs count a client's pings. The reference's ones with TLS do not."""

import socket
import ssl
from contextlib import closing, suppress

from loadtest.generators.h2_client import ACK, GOAWAY, PING, PREFACE, SETTINGS, frame
from loadtest.harness.launcher import Kind, Port
from tests.servers import start

PINGS = 40
TIMEOUT_S = 10.0


def answered(connection: socket.socket) -> int:
    """How many pings, each sent when the last was answered, an idle connection survives."""
    with connection, suppress(ConnectionError), connection.makefile("rb") as stream:
        connection.settimeout(TIMEOUT_S)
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


def test_G12_pings_are_counted_without_tls_alone(kind: Kind) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    with closing(Places()) as places, start(kind, places.flags):
        assert answered(socket.create_connection(places.plain, TIMEOUT_S)) < 5
        secure = context.wrap_socket(socket.create_connection(places.secure, TIMEOUT_S))
        assert answered(secure) == PINGS


class Places:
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
