"""The memory limit of request and response bodies, on real HTTP/1.1 connections."""

import gc
import weakref
from contextlib import ExitStack

import pytest

from kvorum.base.wire.limits import MIB
from kvorum.server import bodies
from tests.kvorum.base.wire.http1_site import connect, read_until, read_until_closed
from tests.kvorum.base.wire.serving import Serving


class Site:
    def __init__(self):
        self.bodies, self.shared, self.exchanges, self.disconnects = bodies.BodyTransfers(), bytes(20 * MIB), [], 0

    def handle(self, exchange):
        self.exchanges.append(exchange)
        exchange.on_disconnect = self._count
        if exchange.target == "/read":
            self.bodies.read(exchange, 100 * MIB, lambda body: exchange.respond(200, [], b"%d" % len(body)))
        elif exchange.target != "/late":
            exchange.start(200, [])
            self.bodies.write(
                exchange, self.shared if exchange.target == "/shared" else bytes(20 * MIB), exchange.finish
            )

    def _count(self):
        self.disconnects += 1


@pytest.fixture
def world(monkeypatch):
    monkeypatch.setattr(bodies, "MAX_HELD_BYTES", 50 * MIB)
    site = Site()
    with Serving(unary={}, http1=site) as serving, ExitStack() as stack:

        def send(path, length=0, body=b""):
            connection, count = stack.enter_context(connect(serving)), len(site.exchanges)
            connection.sendall(b"PUT %b HTTP/1.1\r\nhost: a\r\ncontent-length: %d\r\n\r\n%b" % (path, length, body))
            serving.wait(lambda: len(site.exchanges) > count)
            return connection

        yield site, serving, send


def test_body_memory_limit_aborts_longest_stalled_exchange_and_counts_shared_data_once(world):
    site, serving, send = world
    first, shared = send(b"/own"), [send(b"/shared") for _ in range(5)]
    assert serving.call(lambda: (site.bodies.held_bytes, site.disconnects)) == (40 * MIB, 0)
    upload = send(b"/read", 15 * MIB + 1, bytes(15 * MIB))
    serving.wait(lambda: (site.bodies.held_bytes, site.disconnects) == (35 * MIB, 1))
    assert not read_until_closed(first).endswith(b"0\r\n\r\n")
    upload.sendall(b"!")
    read_until(upload, b"%d" % (15 * MIB + 1))
    for connection in shared:
        connection.close()
    serving.wait(lambda: (site.bodies.held_bytes, site.disconnects) == (0, 6))


def test_body_read_after_disconnect_leaves_no_reference_cycle(world):
    site, serving, send = world
    send(b"/late").close()
    serving.wait(lambda: site.disconnects)

    def done(_body):
        pytest.fail("the client has gone")

    gc.disable()
    try:
        site.bodies.read(site.exchanges[0], 10, done)
        callback_ref = weakref.ref(done)
        del done
        assert callback_ref() is None
    finally:
        gc.enable()


def test_stalled_reader_of_shared_data_has_small_write_buffer(world):
    site, serving, send = world
    send(b"/shared")
    (exchange,) = site.exchanges
    serving.wait(lambda: not exchange.writable)
    assert serving.call(lambda: exchange._connection._transport.get_write_buffer_size()) <= 129 << 10
