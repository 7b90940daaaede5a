"""The watch process over real sockets: an event goes from apply to a front, and the supervisor's stop is obeyed."""

import socket
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import ANY, Mock

import orjson
import pytest

from kvorum.base.runtime.lifeline import ControlMessage, Lifeline, encode
from kvorum.base.telemetry.log import LogSettings
from kvorum.base.telemetry.log_output import dropped_lines
from kvorum.node.links.events import MarkerRequest, decode_request, encode_marker, encode_revision
from kvorum.node.links.frames import HEADER_BYTES, SECTION, STATE_REQUEST, Frame, Kind, Process
from kvorum.node.links.link_zmq import Links
from kvorum.node.links.watches import Create, WatchDelivery, encode_create
from kvorum.node.processes.child import ChildContext
from kvorum.node.watch import process
from tests.waiting import DEADLINE_S


class Member:
    """The test's ends: apply, one front and the supervisor."""

    def __init__(self, run_dir: str) -> None:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self.supervisor = ours
        ours.settimeout(DEADLINE_S)
        self.lifeline = Lifeline(theirs.detach())
        self.apply = Links(run_dir, Process.APPLY, [Process.WATCH])
        self.front = Links(run_dir, Process.FRONT, [Process.WATCH])
        self.errors: list[BaseException] = []
        config = SimpleNamespace(front_workers=1, log=LogSettings(), zeromq_only=False)
        child = SimpleNamespace(run_dir=run_dir, config=config, lifeline=self.lifeline, buffers={})
        self.thread = threading.Thread(target=self._run, args=(cast(ChildContext, child),))
        self.thread.start()
        self.front.open_inlet(Process.WATCH, Kind.DELIVERIES)

    def _run(self, child: ChildContext) -> None:
        try:
            process.main(child)
        except BaseException as error:
            self.errors.append(error)

    def close(self) -> None:
        if self.thread.is_alive():
            self.supervisor.send(encode(ControlMessage.STOP))
            self.thread.join(DEADLINE_S)
        assert not self.thread.is_alive()
        self.apply.close()
        self.front.close()
        self.supervisor.close()
        self.lifeline.close()


def wait(poll: Callable[[], list[Frame]]) -> list[Frame]:
    deadline = time.monotonic() + DEADLINE_S
    while True:
        frames = poll()
        if frames:
            return frames
        assert time.monotonic() < deadline, "nothing came"
        time.sleep(0.001)


@pytest.fixture
def member(monkeypatch: pytest.MonkeyPatch) -> Iterator[Member]:
    # Undoing a freeze would also undo that of tests/conftest.py, and slow down all later garbage collections.
    monkeypatch.setattr(process, "Collector", Mock())
    with tempfile.TemporaryDirectory(prefix="kv") as run_dir:
        started = Member(run_dir)
        try:
            yield started
        finally:
            started.close()


def section(payload: bytes) -> bytes:
    return SECTION.pack(0, len(payload)) + payload


def items(frames: list[Frame]) -> list[int]:
    return [frame.data[HEADER_BYTES + SECTION.size] for frame in frames]


def test_event_from_apply_reaches_front_through_watch_process(member: Member) -> None:
    supervisor: Any = member.supervisor
    assert supervisor.recv(64)[:1] in (b"r", b".")
    member.front.send(Process.WATCH, Kind.WATCHES, section(bytes(8) + encode_create(Create(1, b"k", b"", 0, 0))))
    (frame,) = wait(member.apply.receive_control)
    assert frame.kind == Kind.WATCH_REQUEST
    request = decode_request(frame.data, HEADER_BYTES + SECTION.size)
    assert isinstance(request, MarkerRequest)
    assert member.apply.outlet(Process.WATCH, Kind.EVENTS).has_credit(), "watch gives credit before its first request"
    member.apply.send(Process.WATCH, Kind.EVENTS, section(encode_marker(request.request_id, 5, -1)))
    assert items(wait(member.front.receive)) == [WatchDelivery.COMPLETED]
    change = (False, b"k", b"\x0a\x01k", None)
    member.apply.send(Process.WATCH, Kind.EVENTS, section(encode_revision(6, [change], False)))
    frames = wait(member.front.receive)
    assert items(frames) == [WatchDelivery.EVENTS]
    assert b"\x5a\x05\x12\x03\x0a\x01k" in frames[0].data

    member.front.send_control(Process.WATCH, Kind.STATE_REQUEST, STATE_REQUEST.pack(77))
    (state,) = wait(member.front.receive_control)
    assert state.kind == Kind.STATE
    assert STATE_REQUEST.unpack_from(state.data, HEADER_BYTES) == (77,)
    metrics = orjson.loads(state.data[HEADER_BYTES + STATE_REQUEST.size :])
    assert (metrics["revision"], metrics["registrations"], metrics["pending_bytes"]) == (6, 1, 0)
    assert metrics["metrics"] == {
        "etcd_debugging_mvcc_slow_watcher_total": 0,
        "etcd_debugging_mvcc_pending_events_total": 0,
        "kvorum_log_dropped_lines_total": dropped_lines(),  # of this process, so other tests count too
        "kvorum_gc_collected_objects_total": ANY,
        "kvorum_longest_step_seconds": ANY,
    }


def test_watch_process_exits_on_stop_message(member: Member) -> None:
    member.supervisor.send(encode(ControlMessage.STOP))
    member.thread.join(DEADLINE_S)
    assert not member.thread.is_alive() and not member.errors


def test_revision_gap_in_event_feed_is_fatal(member: Member) -> None:
    member.front.send(Process.WATCH, Kind.WATCHES, section(bytes(8) + encode_create(Create(1, b"k", b"", 0, 0))))
    wait(member.apply.receive_control)
    member.apply.send(Process.WATCH, Kind.EVENTS, section(encode_revision(9, [(False, b"k", b"", None)], False)))
    member.thread.join(DEADLINE_S)
    assert [str(error) for error in member.errors] == ["the events of revision 1 did not come"]
