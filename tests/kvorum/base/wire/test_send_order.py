"""Renewals and short messages pass the large messages that wait for one connection."""

from types import SimpleNamespace

import pytest

from kvorum.base.protocol import keyspaces, methods
from kvorum.base.wire.grpc.calls import ClientStream, ignore
from kvorum.base.wire.grpc.client_connection import ClientConnection
from kvorum.base.wire.http2 import frames
from kvorum.base.wire.http2.flow import Sender, Stream
from kvorum.base.wire.limits import KIB, MIB, ClientLimits, ConnectionLimits
from tests.kvorum.base.wire.peer import split

LARGE_STREAMS = 100
LAST = 1001


@pytest.fixture
def sender():
    """A connection with a full socket, and six loop iterations' worth of large messages."""
    sender = Sender(ConnectionLimits(), lambda _sender: None)
    sender._add_connection_window(100 * MIB)
    sender.set_congested(True)
    for stream_id in range(1, 2 * LARGE_STREAMS, 2):
        sender._send(Stream(stream_id, MIB, 0), bytes(64 * KIB))
    return sender


def next_iteration(sender):
    sender.set_congested(False)
    return [frame.stream_id for frame in split(sender.take_output()) if frame.kind == frames.DATA]


def client_stream(sender, path):
    stream = ClientStream(path, (), None, SimpleNamespace())
    stream.id, stream.send_window, stream.connection = LAST, MIB, sender
    return stream


def test_short_message_goes_first(sender):
    sender._send(Stream(LAST, MIB, 0), bytes(50))
    assert next_iteration(sender)[0] == LAST


@pytest.mark.parametrize("prefix", ["", keyspaces.path_prefix(1, 1)])
def test_many_renewals_go_first_although_the_socket_was_full(sender, prefix):
    stream = client_stream(sender, prefix + methods.KEEP_ALIVE)
    assert stream.writable
    sender._send(stream, bytes(100 * KIB))
    assert next_iteration(sender)[:7] == [LAST] * 7


def test_other_stream_waits_for_its_round(sender):
    stream = client_stream(sender, methods.WATCH)
    assert not stream.writable
    sender._send(stream, bytes(100 * KIB))
    assert LAST not in next_iteration(sender)


def test_short_messages_leave_half_of_the_connection_to_large_ones(sender):
    for stream_id in range(LAST, LAST + 4000, 2):
        sender._send(Stream(stream_id, MIB, 0), bytes(KIB))
    assert len([stream_id for stream_id in next_iteration(sender) if stream_id < LAST]) == MIB // 2 // (16 * KIB)


def test_reset_stream_sends_nothing(sender):
    stream = Stream(LAST, MIB, 0)
    sender._send(stream, bytes(50))
    sender._remove_stream(stream)
    assert LAST not in next_iteration(sender)


def distant_client(path):
    """Its first round trip has taken 50 ms. It has one open stream."""
    connection = ClientConnection(
        ClientLimits(), ignore, 0.0, authority="a", scheme="http", user_agent="t", on_ready=ignore, on_unprocessed=bool
    )
    connection.receive(frames.settings({}) + frames.frame(frames.SETTINGS, 1, 0, b""), 0.05)
    assert connection.windows.stream_window == 16 * MIB
    assert connection.start(ClientStream(path, (), None, SimpleNamespace(on_writable=ignore)), 1.0)
    return connection


@pytest.mark.parametrize(("bytes_per_s", "window"), [(100 * KIB, 256 * KIB), (4 * MIB, 2 * MIB), (100 * MIB, 16 * MIB)])
def test_windows_of_a_client_that_renews_leases_follow_its_throughput(bytes_per_s, window):
    windows, response = distant_client(methods.KEEP_ALIVE).windows, Stream(3, 0, 0)
    assert windows.stream_window == 256 * KIB
    windows.throughput.on_received(bytes_per_s, 2.0)
    windows.grant(response, 10 * MIB)
    assert response.recv_window == window


def test_client_without_leases_keeps_the_windows_of_its_round_trip():
    assert distant_client(methods.WATCH).windows.stream_window == 16 * MIB
