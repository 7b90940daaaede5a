"""Sockets that have become writable are refilled in slices, and no request waits in their line."""

import contextlib
import socket
from itertools import count
from unittest.mock import Mock

from kvorum.base.wire.limits import MIB
from kvorum.base.wire.transport import poller, socket_transport
from kvorum.base.wire.transport.read_limits import MIN_READS
from kvorum.base.wire.transport.socket_transport import REFILL_S, SocketTransport, Transports
from tests import virtual_time

FLEET = 3 * MIN_READS


def connect(stack, transports):
    """Returns a transport and its client's socket."""
    ours, theirs = map(stack.enter_context, socket.socketpair())
    ours.setblocking(False)
    transport = SocketTransport(transports, ours, ("127.0.0.1", 1), Mock())
    transport.start()
    stack.callback(transport.abort)
    return transport, theirs


def run_with_writable_fleet(test):
    """Runs a test with connections whose clients have just emptied their sockets, and that have more output."""

    async def main():
        transports = Transports()
        with contextlib.ExitStack() as stack:
            stack.callback(transports.close_when_empty)
            fleet = [connect(stack, transports) for _ in range(FLEET)]
            for transport, client in fleet:
                transport.write(bytes(4 * MIB))
                client.recv(4 * MIB)
            before = {transport: transport.get_write_buffer_size() for transport, _ in fleet}

            def count_refilled():
                return sum(transport.get_write_buffer_size() < size for transport, size in before.items())

            test(transports, connect(stack, transports), count_refilled)

    virtual_time.run(main)


def test_request_is_read_before_the_writable_sockets_are_refilled():
    def test(transports, quiet, count_refilled):
        transport, client = quiet
        transports.read_limits.reads = MIN_READS
        client.sendall(b"request")
        transports._on_ready()
        transport.get_protocol().data_received.assert_called_once_with(b"request")
        assert count_refilled() == 0

    run_with_writable_fleet(test)


def test_each_iteration_refills_sockets_for_a_limited_time(monkeypatch):
    def test(transports, _quiet, count_refilled):
        ticks = count()
        for module in (socket_transport, poller):
            monkeypatch.setattr(module, "monotonic", lambda: next(ticks) * REFILL_S / 3.5)
        refilled = []
        for _ in range(FLEET // 4):
            transports._on_writable()
            refilled.append(count_refilled())
        assert refilled == list(range(4, FLEET + 1, 4))

    run_with_writable_fleet(test)
