"""The memory limit of request and response bodies, on real HTTP/1.1 connections."""

import gc
import weakref
from contextlib import ExitStack

import pytest

from kvorum.base.runtime.memory import shares
from kvorum.base.wire.admission.output import STALL_S
from kvorum.base.wire.limits import MIB
from kvorum.server import bodies
from tests.fakes import Clock, pool_on
from tests.kvorum.base.wire.http1_site import connect, read_until, read_until_closed
from tests.kvorum.base.wire.serving import Serving


class Site:
    def __init__(self):
        self.clock = Clock()
        self.pool = pool_on(self.clock)
        self.bodies = bodies.BodyTransfers(self.pool)
        self.shared, self.exchanges, self.disconnects = bytes(20 * MIB), [], 0

    def after(self, seconds):
        """The MiB of unread responses, rounded down to 10, and the disconnects."""
        self.clock.advance(seconds)
        return self.pool.usage()["responses"] // (10 * MIB) * 10, self.disconnects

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
    monkeypatch.setattr(shares, "clients", 80 * MIB)
    site = Site()
    with Serving(unary={}, http1=site, pool=site.pool) as serving, ExitStack() as stack:

        def send(path, length=0, body=b""):
            connection, count = stack.enter_context(connect(serving)), len(site.exchanges)
            connection.sendall(b"PUT %b HTTP/1.1\r\nhost: a\r\ncontent-length: %d\r\n\r\n%b" % (path, length, body))
            serving.wait(lambda: len(site.exchanges) > count)
            return connection

        yield site, serving, send


def test_body_memory_limit_aborts_longest_stalled_exchange_and_counts_shared_data_once(world):
    site, serving, send = world
    first, shared = send(b"/own"), [send(b"/shared") for _ in range(5)]
    assert serving.call(lambda: site.after(2 * STALL_S)) == (40, 0)
    last = send(b"/own")
    assert serving.call(lambda: site.after(1))[0] == 40
    assert not read_until_closed(first).endswith(b"0\r\n\r\n")
    for connection in (*shared, last):
        connection.close()
    serving.wait(lambda: site.after(1) == (0, 7))


@pytest.mark.parametrize("is_completed", [True, False])
def test_upload_is_charged_for_what_has_arrived_until_it_ends(world, is_completed):
    site, serving, send = world
    upload = send(b"/read", 15 * MIB, bytes(MIB))
    serving.wait(lambda: site.pool.usage()["input"] == MIB)
    if is_completed:
        upload.sendall(bytes(14 * MIB))
        read_until(upload, b"%d" % (15 * MIB))
    upload.close()
    serving.wait(lambda: site.after(1) and not any(site.pool.usage().values()))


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
