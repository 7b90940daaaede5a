"""Renewals and short messages pass the large messages that wait for one connection."""

from types import SimpleNamespace

import pytest

from kvorum.base.protocol import keyspaces, methods
from kvorum.base.wire.grpc.calls import ClientStream, ignore
from kvorum.base.wire.grpc.client_connection import ClientConnection
from kvorum.base.wire.http2 import frames
from kvorum.base.wire.http2.flow import Sender, Stream
from kvorum.base.wire.http2.pacing import FIRST_WINDOW_BYTES, RETAIN_S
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


def distant_client(path, round_trip_s=0.05):
    """It has one open stream."""
    connection = ClientConnection(
        ClientLimits(), ignore, 0.0, authority="a", scheme="http", user_agent="t", on_ready=ignore, on_unprocessed=bool
    )
    connection.receive(frames.settings({}) + frames.frame(frames.SETTINGS, 1, 0, b""), round_trip_s)
    assert connection.windows.stream_window == 16 * MIB
    assert connection.start(ClientStream(path, (), None, SimpleNamespace(on_writable=ignore)), 1.0)
    return connection


def window_after(windows, size_bytes, now, stream_id=3):
    windows.pacer.on_received(size_bytes, windows.round_trip_s, now)
    response = windows._streams[stream_id] = Stream(stream_id, 0, 0)
    windows.open_stream_window(response, 100 * MIB)
    return response.recv_window


@pytest.mark.parametrize("lists", [1, 8])
@pytest.mark.parametrize("bytes_per_s", [32 * KIB, 500 * KIB, 4 * MIB])
def test_windows_of_a_client_that_renews_leases_hold_about_a_second_of_its_link(bytes_per_s, lists):
    windows = distant_client(methods.KEEP_ALIVE).windows
    assert windows.stream_window == FIRST_WINDOW_BYTES
    granted = [window_after(windows, bytes_per_s // 64, 2 + step / 64, 3 + step % lists) for step in range(200)]
    assert sum(granted[-lists:]) == pytest.approx(max(1.05 * bytes_per_s, lists * FIRST_WINDOW_BYTES), rel=0.01)


def test_list_shares_the_link_with_others_until_they_end():
    windows = distant_client(methods.KEEP_ALIVE).windows
    alone = window_after(windows, MIB, 2, stream_id=3)
    assert window_after(windows, 0, 4, stream_id=5) == alone // 2
    del windows._streams[3]
    assert window_after(windows, 0, 5, stream_id=5) == alone


@pytest.mark.parametrize("round_trip_s", [0.05, 0.3, 0.6, 1.0])
def test_windows_on_a_long_fast_link_grow_with_each_round_trip_and_outlast_a_pause(round_trip_s):
    windows, window = distant_client(methods.KEEP_ALIVE, round_trip_s).windows, FIRST_WINDOW_BYTES
    for trip in range(8):
        window = window_after(windows, window, 2 + trip * round_trip_s * 1.01)
    assert window >= 16 * MIB
    assert window_after(windows, 100, 20) >= 16 * MIB
    assert window_after(windows, 100, 20 + RETAIN_S) == FIRST_WINDOW_BYTES


def test_client_without_leases_keeps_the_windows_of_its_round_trip():
    assert distant_client(methods.WATCH).windows.stream_window == 16 * MIB
