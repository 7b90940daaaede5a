"""Reads whose clients have left do not prolong an overload."""

from unittest.mock import Mock

import pytest

from kvorum.errors import CANCELED
from kvorum.node.links.frames import Kind, pack_frame, unpack_frame
from kvorum.node.links.requests import Op
from kvorum.node.links.shared_indexes import SharedIndexes
from tests.node.apply.fakes import FRONT, get, reads_frame
from tests.node.apply.reads.harness import ReadsUnderTest
from tests.node.front.calls import make_calls


@pytest.fixture
def reads(tmp_path):
    reads = ReadsUnderTest(tmp_path / "store")
    yield reads
    reads.machine.close()


class Front:
    def __init__(self):
        self.sent, self.indexes = [], SharedIndexes()
        self.calls = make_calls(indexes=self.indexes, send=lambda *frame: self.sent.append(frame))


def reports_of(front):
    front.sent.clear()
    front.calls.tick()
    return [payload for _, kind, payload in front.sent if kind == Kind.ABANDONED_READS]


def test_apply_skips_only_the_queued_lists_that_their_own_front_has_reported(reads):
    reads.fill(3)
    front, requests = Front(), [get(b"k", b"l"), get(b"k", b"m"), (Op.MEMBER_LIST, b"")]
    for request, is_closed in zip(requests, (True, False, True), strict=True):
        front.calls.reads.read(Mock(is_closed=is_closed), *request)
    for sender in (FRONT, FRONT + 1):
        reads.reads.on_frame(reads_frame(*requests, front=sender))
    front.indexes.count_apply_tick()
    (report,) = reports_of(front)
    reads.reads.on_abandoned_reads(unpack_frame(pack_frame(FRONT, Kind.ABANDONED_READS, 0, report)))
    reads.run_once()
    assert [code for _, code, _ in sorted(reads.take_replies())] == [CANCELED.code, 0, 0]
    assert [code for _, code, _ in reads.take_replies(FRONT + 1)] == [0, 0, 0]


def test_front_reports_nothing_to_a_blocked_apply_process_and_clears_its_last_report():
    front = Front()
    front.calls.reads.read(Mock(is_closed=True), *get(b"k", b"l"))
    front.indexes.count_apply_tick()
    assert reports_of(front) and not reports_of(front)
    front.calls.fail_all()
    for expected in ([b""], []):
        front.indexes.count_apply_tick()
        assert reports_of(front) == expected
