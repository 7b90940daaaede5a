"""The parts of an HTTP/2 connection, each without the connection: flood budgets, keep-alive and windows."""

from types import SimpleNamespace

import pytest

from kvorum.base.wire.http2 import frames
from kvorum.base.wire.http2.flood_control import FloodBudgets
from kvorum.base.wire.http2.flow import SendWindow
from kvorum.base.wire.http2.frames import ErrorCode, ProtocolViolation
from kvorum.base.wire.http2.keepalive import QUIET_TICK_S, Keepalive
from kvorum.base.wire.http2.receive_windows import ReceiveWindows
from kvorum.base.wire.limits import KIB, MIB, ClientLimits, ServerLimits
from tests.kvorum.base.wire.peer import split


class View:
    now = 0.0
    ready = True
    last_stream_id = sent_writes = sent_data_bytes = queued_bytes = 0

    def __init__(self, **state):
        self.streams, self.sent = {}, []
        self.send_control = self.sent.append
        vars(self).update(state)


@pytest.mark.parametrize("work", [{"now": 1.0}, {"last_stream_id": 1}, {"sent_writes": 1}, {"sent_data_bytes": 4096}])
def test_time_and_work_refill_the_control_budget_once(work):
    budgets = FloodBudgets(ServerLimits(control_frames_burst=100, control_frames_per_s=8), 0.0)
    budgets.charge_control_frames(100, View())
    budgets.charge_control_frames(8, View(**work))
    with pytest.raises(ProtocolViolation, match="too many control frames"):
        budgets.charge_control_frames(1, View(**work))


def test_reset_budget_refills_only_up_to_its_burst():
    budgets = FloodBudgets(ServerLimits(resets_burst=2), 0.0)
    for now in (0, 0, 100, 100):
        budgets.charge_reset(now)
    with pytest.raises(ProtocolViolation, match="too many resets"):
        budgets.charge_reset(100)


def test_cancellation_is_free_for_an_old_stream_after_an_input_gap_or_from_a_proxy():
    budgets = FloodBudgets(ServerLimits(resets_burst=0), 0.0)
    budgets.tick(1)
    budgets.tick(3)
    budgets.charge_cancellation(1, 1.0, 0.0)
    budgets.on_input_gap(1.0, max_streams=1)
    budgets.charge_cancellation(3, 1.0, 0.0)
    with pytest.raises(ProtocolViolation):
        budgets.charge_cancellation(3, 1.0, 0.0)
    budgets.is_trusted = True
    budgets.charge_cancellation(3, 1.0, 0.0)


def test_keepalive_pings_a_quiet_peer_and_fails_without_a_response():
    keepalive, view = Keepalive(ServerLimits(keepalive_interval_s=100), 0.0), View(last_stream_id=1)
    assert [keepalive.next_tick_at(view, now) for now in (0, 90)] == [QUIET_TICK_S, 100]
    keepalive.tick(view, 101)
    view.now = 102
    for now in (130, 203, 223):
        keepalive.tick(view, now)
    assert [frame.kind for frame in split(b"".join(view.sent))] == [frames.PING] * 2
    with pytest.raises(ProtocolViolation, match="ping timed out"):
        keepalive.tick(view, 224)


def test_drain_serves_the_streams_that_crossed_the_first_goaway():
    keepalive, view = Keepalive(ServerLimits(), 0.0), View(last_stream_id=1)
    keepalive.retire_at = 5
    for now in (4, 5, 6, 7):
        view.last_stream_id += 2
        keepalive.tick(view, now)
    first, ping, second = view.sent
    assert first == frames.goaway(frames.MAX_STREAM_ID, ErrorCode.NO_ERROR, b"max_age")
    assert keepalive.is_drain_ack(ping[frames.HEADER_SIZE :])
    assert second == frames.goaway(7, ErrorCode.NO_ERROR, b"")


def test_third_early_ping_without_work_is_a_violation():
    keepalive = Keepalive(ServerLimits(), 0.0)
    for sent_bytes in (0, 0, 0, 1, 1, 1):
        keepalive.on_ping(View(sent_data_bytes=sent_bytes), bytes(8))
    with pytest.raises(ProtocolViolation, match="too_many_pings"):
        keepalive.on_ping(View(sent_data_bytes=1), bytes(8))


def window_setting(size_bytes):
    return frames.settings({frames.INITIAL_WINDOW_SIZE: size_bytes})


def test_client_sizes_its_windows_from_the_first_round_trip_only():
    windows = ReceiveWindows(ClientLimits(), {}, 0.0, 1 << 24, is_client=True)
    assert [windows.on_settings_ack(now) for now in (1 / 128, 1)] == [window_setting(4 * MIB), b""]


def test_throttled_windows_open_only_for_messages_that_do_not_wait_for_memory():
    reader = SimpleNamespace(held_bytes=64 * KIB, missing_bytes=64 * KIB)
    streams = {
        number: SimpleNamespace(id=number, recv_window=0, reading=True, remote_closed=False, reader=reader)
        for number in (1, 3)
    }
    limits = ServerLimits(throttle_bytes=100 * KIB, stream_window_bytes=64 * KIB)
    windows = ReceiveWindows(limits, streams, 0.0, 1 << 24, is_client=False)
    windows.waiting[3] = None
    assert windows.regulate() == window_setting(KIB) + frames.window_update(1, 127 * KIB)
    assert windows.replenish(streams[3]) == b""
    del windows.waiting[3]
    assert windows.regulate() == window_setting(64 * KIB)


def test_credit_is_limited_by_the_window_and_by_the_iteration():
    window = SendWindow()
    assert window.renew(0, 100_000) == 65_535
    assert window.extend(535, MIB) == 35_000
    assert window.sent_bytes(35_000) == 65_000
    assert window.renew(35_000, 0) == window.extend(0, 1) == 0
    assert window.renew(0, 100_000) == 100_000
    with pytest.raises(ProtocolViolation, match="overflows"):
        window.extend(0, frames.MAX_WINDOW)
