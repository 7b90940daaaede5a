"""The rules of the streams between processes, and their sockets."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import closing

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum.base.runtime.memory import shares
from kvorum.node.flags.build import FRONT_WORKERS_MAX
from kvorum.node.links.frames import HEADER_BYTES, Kind, Process, pack_frame, unpack_frame
from kvorum.node.links.link import Inlet, Outlet
from kvorum.node.links.link_zmq import DATAGRAM_SUFFIX, Links, inbox_path
from kvorum.node.links.shared_frames import create_frame_buffers
from tests.node.links.waiting import wait_for


def test_outlet_is_closed_without_credit_and_one_frame_may_overdraw() -> None:
    outlet = Outlet()
    assert not outlet.has_credit()
    outlet.on_credit(10)
    assert outlet.has_credit()
    assert outlet.advance(1000) == 0  # a frame larger than the window passes, or it never could
    assert not outlet.has_credit()
    outlet.on_credit(1001)
    assert outlet.has_credit()
    assert outlet.advance(1) == 1000


def test_sending_without_credit_or_reducing_credit_raises() -> None:
    outlet = Outlet(5)
    outlet.advance(5)
    with pytest.raises(AssertionError):
        outlet.advance(1)
    with pytest.raises(AssertionError):
        outlet.on_credit(4)


@pytest.mark.parametrize("start", [0, 5, 20], ids=["repeated", "overlapping", "lost"])
def test_inlet_raises_on_repeated_overlapping_or_lost_frame(start: int) -> None:
    inlet = Inlet(1 << 20)
    inlet.accept(0, 10)
    with pytest.raises(AssertionError, match="jumped from 10"):
        inlet.accept(start, start + 1)


@pytest.mark.slow
@given(
    window=st.integers(1, 1000),
    sizes=st.lists(st.integers(0, 300), max_size=60),
    schedule=st.lists(st.booleans(), max_size=200),
)
def test_credit_window_bounds_in_flight_bytes_and_all_frames_arrive(
    window: int, sizes: list[int], schedule: list[bool]
) -> None:
    outlet, inlet = Outlet(), Inlet(window)
    granted = inlet.next_credit()
    assert granted == window
    outlet.on_credit(window)
    to_send, in_flight, arrived = list(sizes), [], []
    steps = iter(schedule + [True, False] * (len(sizes) + 1))
    for send in steps:
        if send and to_send and outlet.has_credit():
            size = to_send.pop(0)
            in_flight.append((outlet.advance(size), size))
        elif not send and in_flight:
            start, size = in_flight.pop(0)
            inlet.accept(start, start + size)
            inlet.consume(size)
            arrived.append(size)
            more = inlet.next_credit()
            if more is not None:
                outlet.on_credit(more)
        assert sum(size for _, size in in_flight) <= window + max(sizes, default=0)
    assert arrived == sizes


@pytest.mark.slow
@given(st.binary(max_size=100), st.integers(0, 1 << 60))
def test_frame_round_trips_through_pack_and_unpack(payload: bytes, start: int) -> None:
    frame = unpack_frame(pack_frame(Process.RAFT, Kind.ENTRIES, start, payload))
    assert frame[:4] == (Process.RAFT, Kind.ENTRIES, start, start + len(payload))
    assert frame.data[HEADER_BYTES:] == payload


def test_socket_paths_fit_unix_socket_length_limit() -> None:
    run_dir = "/run/user/1000000000/kvorum-" + "x" * 8
    assert all(
        len(inbox_path(run_dir, p, c) + DATAGRAM_SUFFIX) <= 107
        for p in range(16 + FRONT_WORKERS_MAX)
        for c in (True, False)
    )


@pytest.fixture
def pair() -> Iterator[tuple[Links, Links]]:
    with tempfile.TemporaryDirectory() as run_dir:
        raft = Links(run_dir, Process.RAFT, [Process.APPLY])
        apply = Links(run_dir, Process.APPLY, [Process.RAFT])
        yield raft, apply
        raft.close()
        apply.close()


def wait_data(links: Links, frames: int) -> list[bytes]:
    got: list[bytes] = []
    while len(got) < frames:
        wait_for(links.data_fds)
        got += [frame.data[HEADER_BYTES:] for frame in links.receive()]
    return got


@pytest.mark.slow
def test_frames_arrive_in_order_and_consuming_returns_credit(pair: tuple[Links, Links]) -> None:
    raft, apply = pair
    outlet = raft.outlet(Process.APPLY, Kind.ENTRIES)
    assert not outlet.has_credit()
    apply.open_inlet(Process.RAFT, Kind.ENTRIES)
    wait_for(raft.control_fds)
    assert raft.receive_control() == []  # credit is taken in, not returned
    window = outlet.credit_end
    body = b"x" * (window // 4)
    for _ in range(4):
        raft.send(Process.APPLY, Kind.ENTRIES, body)
    assert not outlet.has_credit()
    assert wait_data(apply, 4) == [body] * 4
    apply.consume(Process.RAFT, Kind.ENTRIES, 3 * len(body))
    wait_for(raft.control_fds)
    raft.receive_control()
    assert outlet.credit_end == window + 3 * len(body)


def test_windows_for_forwarded_replies_and_entries_do_not_shrink_with_the_memory_limit(
    pair: tuple[Links, Links], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shares, "link", 2 << 20)
    _, receiver = pair
    assert receiver.inlet(Process.APPLY, Kind.REPLIES).window_bytes == 2 << 20
    assert receiver.inlet(Process.RAFT, Kind.ENTRIES).window_bytes == 12 << 20
    assert receiver.inlet(Process.RAFT, Kind.REPLIES).window_bytes == 32 << 20


def test_control_frames_use_separate_socket(pair: tuple[Links, Links]) -> None:
    raft, apply = pair
    apply.send(Process.RAFT, Kind.PROPOSALS, b"data")
    apply.send_control(Process.RAFT, Kind.FLUSHED, b"control")
    wait_for(raft.control_fds)
    (frame,) = raft.receive_control()
    assert (frame.sender, frame.kind, frame.data[HEADER_BYTES:]) == (Process.APPLY, Kind.FLUSHED, b"control")
    assert wait_data(raft, 1) == [b"data"]


@pytest.mark.slow
def test_send_does_not_block_without_reader(pair: tuple[Links, Links]) -> None:
    _, apply = pair
    for _ in range(5000):
        apply.send(Process.RAFT, Kind.PROPOSALS, b"x" * 1000)


@pytest.mark.parametrize("size", [1, 1 << 20])
@pytest.mark.parametrize("zeromq_only", [False, True])
def test_frame_avoids_both_shortcuts_only_with_zeromq_only(zeromq_only, size):
    buffers = create_frame_buffers(1)
    with (
        tempfile.TemporaryDirectory() as run_dir,
        closing(Links(run_dir, Process.APPLY, [], buffers)) as apply,
        closing(Links(run_dir, Process.RAFT, [Process.APPLY], buffers, zeromq_only=zeromq_only)) as raft,
    ):
        raft.outlet(Process.APPLY, Kind.ENTRIES).on_credit(1)
        raft.send(Process.APPLY, Kind.ENTRIES, bytes(size))
        assert len(apply.receive(queued=False)) == (not zeromq_only)
        if zeromq_only:
            assert wait_data(apply, 1) == [bytes(size)]
