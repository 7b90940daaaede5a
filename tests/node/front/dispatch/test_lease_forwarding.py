"""Lease requests to the leader: routing, retries, and completion."""

import pytest

from kvorum import errors
from kvorum.errors import Code
from kvorum.node.front.dispatch import lease_forwarding as module
from kvorum.node.front.dispatch.lease_forwarding import RETRY_S
from kvorum.node.links.frames import FORWARD, HEADER_BYTES, Kind, Process, pack_frame
from kvorum.node.links.requests import FIRST_FORWARD_SEQUENCE, LINEARIZABLE, NOT_LEADER, READ, REPLY, Op
from tests.fakes import Responses
from tests.node.front.calls import make_calls

ME, OTHER, THIRD = 7, 8, 9
FRONT = Process.FRONT + 1
HEADER = FORWARD.pack(ME, 77, FRONT)
TIMEOUT_S = 7.0


class Harness:
    def __init__(self) -> None:
        self.now = 100.0
        self.sent: list[tuple[int, int, bytes]] = []
        self.sink = Responses()
        self.calls = make_calls(
            origin=FRONT,
            member=ME,
            incarnation=77,
            send=lambda process, kind, payload: self.sent.append((process, kind, payload)),
            call_soon=lambda callback: self.soon.append(callback),
            call_later=lambda _delay_s, callback: self.soon.append(callback),
            now=lambda: self.now,
            timeout_s=TIMEOUT_S,
        )
        self.soon: list[object] = []
        self.reads = self.calls.leader_reads

    def request(self, token: int, *, flags: int = 0) -> None:
        self.reads.query(self.sink(token), Op.LEASE_KEEP_ALIVE, b"body%d" % token, flags)

    def run_once(self) -> None:
        soon, self.soon = self.soon, []
        for callback in soon:
            assert callable(callback)
            callback()

    def take_sent(self) -> list[tuple[int, int, bytes]]:
        """(process, sequence, body) of what was sent since the last call."""
        self.run_once()
        found = []
        for process, kind, payload in self.sent:
            at = 0
            if process == Process.RAFT:
                assert kind == Kind.FORWARDS and payload.startswith(HEADER)
                at = len(HEADER)
            else:
                assert (process, kind) == (Process.APPLY, Kind.READS)
            while at < len(payload):
                length, op, _, _, sequence = READ.unpack_from(payload, at)
                assert op == Op.LEASE_KEEP_ALIVE
                at += READ.size
                found.append((process, sequence, payload[at : at + length]))
                at += length
        self.sent.clear()
        return found

    def reply(self, sequence: int, code: int = 0, body: bytes = b"") -> None:
        self.calls.on_replies(pack_frame(1, Kind.REPLIES, 0, REPLY.pack(sequence, len(body), code) + body))

    def advance(self, seconds: float) -> None:
        self.now += seconds
        self.calls.expire()

    def take_results(self) -> list[tuple[object, ...]]:
        return self.sink.take()


@pytest.fixture
def h() -> Harness:
    return Harness()


def test_leader_sends_lease_request_to_own_apply_process(h: Harness) -> None:
    h.reads.on_leader(ME)
    h.request(1, flags=LINEARIZABLE)
    assert READ.unpack_from(h.sent[0][2])[2] == LINEARIZABLE
    ((process, sequence, body),) = h.take_sent()
    assert (process, body) == (Process.APPLY, b"body1")
    h.reply(sequence, body=b"reply")
    assert h.take_results() == [(1, b"reply")]
    assert len(h.reads) == len(h.calls.table) == 0


def test_L12_follower_forwards_lease_requests_in_one_frame_per_iteration(h: Harness) -> None:
    h.reads.on_leader(OTHER)
    h.request(1)
    h.request(2)
    assert h.sent == []
    h.run_once()
    assert len(h.sent) == 1
    first, second = h.take_sent()
    assert first == (Process.RAFT, FIRST_FORWARD_SEQUENCE, b"body1")
    assert second == (Process.RAFT, FIRST_FORWARD_SEQUENCE + 1, b"body2")
    h.reply(second[1], body=b"reply")
    h.reply(first[1], Code.UNKNOWN, b"no")
    assert h.take_results() == [(2, b"reply"), (1, Code.UNKNOWN, "no")]
    h.reply(first[1], body=b"twice")
    assert h.take_results() == []
    assert len(h.reads) == len(h.calls.table) == 0


def test_lease_request_waits_until_leader_is_known(h: Harness) -> None:
    h.request(1)
    assert h.take_sent() == []
    h.reads.on_leader(OTHER)
    assert [process for process, _, _ in h.take_sent()] == [Process.RAFT]


def test_leader_change_resends_request_and_first_reply_wins(h: Harness) -> None:
    h.reads.on_leader(OTHER)
    h.request(1)
    h.request(2)
    (first, second) = h.take_sent()
    h.reads.on_leader(0)
    assert h.take_sent() == []
    h.reply(first[1], body=b"late")
    h.reads.on_leader(THIRD)
    assert h.take_sent() == [second]
    h.reads.on_leader(ME)
    ((process, sequence, body),) = h.take_sent()
    assert (process, body) == (Process.APPLY, b"body2")
    h.reply(sequence, body=b"own")
    assert h.take_results() == [(1, b"late"), (2, b"own")]
    assert len(h.calls.table) == 0


def test_forwarded_request_is_retried_without_reply(h: Harness) -> None:
    h.reads.on_leader(OTHER)
    h.request(1)
    first = h.take_sent()
    h.advance(RETRY_S / 2)
    assert h.take_sent() == []
    h.advance(RETRY_S / 2)
    assert h.take_sent() == first


def test_local_request_is_never_retried(h: Harness) -> None:
    h.reads.on_leader(ME)
    h.request(1)
    h.take_sent()
    h.advance(3 * RETRY_S)
    assert h.take_sent() == []


@pytest.mark.parametrize("leader", [ME, OTHER])
def test_redirected_request_is_retried_after_delay_or_leader_change(h: Harness, leader: int) -> None:
    h.reads.on_leader(leader)
    h.request(1)
    ((process, sequence, _),) = h.take_sent()
    h.reply(sequence, NOT_LEADER)
    assert h.take_results() == [] and h.take_sent() == []
    h.advance(0.1)
    assert [process for process, _, _ in h.take_sent()] == [process]
    h.reply(sequence, NOT_LEADER)
    h.reads.on_leader(THIRD)
    assert [process for process, _, _ in h.take_sent()] == [Process.RAFT]


@pytest.mark.parametrize(("leader", "status"), [(0, errors.NO_LEADER), (OTHER, errors.TIMEOUT)])
def test_L12_request_timeout_fails_with_no_leader_or_timeout(h: Harness, leader: int, status: errors.Status) -> None:
    h.reads.on_leader(OTHER)
    h.request(1)
    h.reads.on_leader(leader)
    h.advance(1)
    h.request(2)
    h.advance(TIMEOUT_S - 1.1)
    assert h.take_results() == []
    h.advance(0.1)
    assert h.take_results() == [(1, *status)]
    h.advance(1)
    assert h.take_results() == [(2, *status)]
    assert len(h.reads) == len(h.calls.table) == 0


def test_pending_lease_requests_are_bounded(h: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_REQUESTS", 1)
    h.request(1)
    h.request(2)
    assert h.take_results() == [(2, *errors.REQUEST_TOO_MANY_REQUESTS)]


def test_P16_shutdown_fails_pending_lease_requests(h: Harness) -> None:
    h.request(1)
    h.reads.on_leader(OTHER)
    h.request(2)
    h.calls.fail_all()
    assert h.take_results() == [(1, *errors.STOPPED), (2, *errors.STOPPED)]
    assert len(h.calls.table) == 0


def test_forward_header_identifies_member_incarnation_and_front(h: Harness) -> None:
    h.reads.on_leader(OTHER)
    h.request(1)
    h.run_once()
    frame = pack_frame(FRONT, Kind.FORWARDS, 0, h.sent[0][2])
    assert FORWARD.unpack_from(frame, HEADER_BYTES) == (ME, 77, FRONT)
