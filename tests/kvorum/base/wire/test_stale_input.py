"""A connection whose clients keep giving up on their ranges is read whole, in its turn, and its newest calls served."""

import contextlib
import socket
from unittest.mock import Mock

import pytest

from kvorum.base.protocol.methods import DELETE_RANGE, RANGE
from kvorum.base.wire.admission.shedding import MIN_CALLS
from kvorum.base.wire.grpc.server_protocol import GrpcProtocol
from kvorum.base.wire.http2 import frames, hpack
from kvorum.base.wire.server import Server
from kvorum.base.wire.transport import socket_transport
from kvorum.base.wire.transport.poller import Poller
from kvorum.base.wire.transport.read_limits import MAX_READING_S, MIN_READ_BYTES
from kvorum.base.wire.transport.socket_transport import SocketTransport, Transports
from kvorum.pb.rpc_pb2 import DeleteRangeRequest
from tests import virtual_time
from tests.kvorum.base.wire.peer import data, message, request_fields

CLIENTS = 2 * MIN_CALLS


class Crowd:
    """The clients of one connection to a server that never responds."""

    def __init__(self, stack, transports):
        ours, self.sock = map(stack.enter_context, socket.socketpair())
        ours.setblocking(False)
        self.started = []
        self.open = []
        self._stream_id = -1
        handlers = dict.fromkeys((RANGE, DELETE_RANGE), lambda call, *_: self.started.append(call.id))
        transport = SocketTransport(transports, ours, ("127.0.0.1", 1), Mock())
        transport.start()
        transport.set_protocol(GrpcProtocol(Server(unary=handlers, streams={}), transport, 0.0))
        transport.get_protocol().connection.trust()  # the flood budgets have their own tests
        stack.callback(transport.abort)
        self.sock.sendall(frames.PREFACE + frames.settings({}))

    def retry(self, path=RANGE, request=b""):
        """Each client cancels its call, and starts another."""
        block = hpack.encode_stateless(request_fields(path, [(b"grpc-timeout", b"1H")]))
        output = [frames.rst_stream(stream_id, frames.ErrorCode.CANCEL) for stream_id in self.open]
        self.open = []
        for _ in range(CLIENTS):
            self._stream_id += 2
            self.open.append(self._stream_id)
            output.append(frames.frame(frames.HEADERS, frames.END_HEADERS, self._stream_id, block))
            output.append(data(self._stream_id, message(request), end=True))
        self.sock.sendall(b"".join(output))


@pytest.fixture
def run_stale(monkeypatch):
    """Runs a test with stale crowds. Its function `iterate` is one iteration, and each read takes long."""

    def run(test, count):
        async def main():
            transports = Transports()
            with contextlib.ExitStack() as stack:
                stack.callback(transports.close_when_empty)
                crowds = [Crowd(stack, transports) for _ in range(count)]
                ticks = iter(range(10_000))
                monkeypatch.setattr(socket_transport, "monotonic", lambda: next(ticks) * MAX_READING_S)
                monkeypatch.setattr(socket_transport, "READING_LIMIT_S", float("inf"))
                for _ in range(2):
                    for crowd in crowds:
                        crowd.retry()
                    transports._on_ready()
                for crowd in crowds:
                    crowd.started.clear()
                transports.read_limits.read_bytes = MIN_READ_BYTES
                test(crowds, transports._on_ready)

        virtual_time.run(main)

    return run


def test_stale_connections_take_turns_and_start_only_the_calls_that_are_not_cancelled(run_stale):
    def test(crowds, iterate):
        for crowd in crowds:
            for _ in range(10):
                crowd.retry()
        for served in range(1, len(crowds) + 1):
            iterate()
            assert sum(bool(crowd.started) for crowd in crowds) == served
        assert all(crowd.started == crowd.open for crowd in crowds)

    run_stale(test, 3)


def test_cancelled_release_is_still_executed(run_stale):
    def test(crowds, iterate):
        (crowd,) = crowds
        for _ in range(2):
            crowd.retry(DELETE_RANGE, DeleteRangeRequest(key=b"lock").SerializeToString())
        iterate()
        assert len(crowd.started) == 2 * CLIENTS

    run_stale(test, 1)


def test_reset_within_a_payload_cancels_no_call():
    reset = frames.rst_stream(1, frames.ErrorCode.CANCEL)
    other = frames.rst_stream(3, frames.ErrorCode.CANCEL)
    assert frames.reset_streams(data(1, reset) + other + reset[:-1]) == {3}


def test_sockets_for_which_an_iteration_had_no_time_are_served_first_in_the_next():
    async def test():
        served = []
        poller = Poller(Mock())
        with contextlib.ExitStack() as stack:
            stack.callback(poller.close)
            for number in range(3):
                ours, theirs = map(stack.enter_context, socket.socketpair())
                theirs.sendall(b"never read")
                pollable = Mock(on_events=lambda _events, number=number: served.append(number))
                poller.watch(ours.fileno(), socket_transport.EPOLLIN, pollable)
            for _ in range(3):
                assert poller.dispatch(10, until=0.0)
        assert sorted(served) == [0, 1, 2]

    virtual_time.run(test)
