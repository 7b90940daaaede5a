"""Renewals and health probes pass a backlog of reads, and a backlog of clients that time out and retry ends."""

from array import array

import pytest

from kvorum.base.protocol.ranges import LINEARIZABLE_PROBE
from kvorum.node.links.frames import HEADER_BYTES, Kind, Process, pack_frame, unpack_frame
from kvorum.node.links.requests import FIRST_READ_SEQUENCE, STREAM_CREDIT, Op, pack_read
from kvorum.pb.rpc_pb2 import LeaseKeepAliveRequest, LeaseTimeToLiveRequest, TxnRequest
from tests.node.apply.fakes import FRONT, get, reads_frame
from tests.node.apply.reads.harness import ReadsUnderTest
from tests.node.apply.voter import READER

LIST = get(b"k", b"l")
TXN = (Op.TXN_READ, TxnRequest(success=[{"request_range": {"key": b"k", "range_end": b"l"}}]).SerializeToString())
RENEWAL = (Op.LEASE_KEEP_ALIVE, LeaseKeepAliveRequest(ID=1).SerializeToString())
TIME_TO_LIVE = (Op.LEASE_TIME_TO_LIVE, LeaseTimeToLiveRequest(ID=1, keys=True).SerializeToString())
BACKLOG = 100


@pytest.fixture
def reads(tmp_path):
    reads = ReadsUnderTest(tmp_path / "store")
    reads.fill(3)
    reads.clock.step_s = 0.001  # a loop iteration serves a few reads
    yield reads
    reads.machine.close()


def served_in(reads, iterations):
    for _ in range(iterations):
        reads.run_once(0.001)
    return [number for number, code, _ in reads.take_replies() if not code]


def replied_in(reads, iterations):
    for _ in range(iterations):
        reads.run_once()
    return [number for number, _, _ in reads.take_replies()]


@pytest.mark.parametrize("bulk", [LIST, TXN, get(b"k000001", keys_only=True), TIME_TO_LIVE])
@pytest.mark.parametrize(
    "urgent",
    [
        RENEWAL,
        (Op.RANGE, LINEARIZABLE_PROBE),
        (Op.TOKEN, b"a.1"),
        (Op.AUTH_STATUS, b""),
        (Op.ALARM_LIST, b""),
    ],
)
def test_urgent_read_passes_the_backlog_of_its_own_frame(reads, bulk, urgent):
    reads.reads.on_frame(reads_frame(*[bulk] * BACKLOG, urgent))
    replied = replied_in(reads, 2)
    assert BACKLOG in replied and len(replied) < 10


@pytest.mark.parametrize("probe", [get(b"health"), get(b"/registry/health", limit=1), get(bytes(200))])
def test_get_passes_a_backlog_of_lists(reads, probe):
    reads.reads.on_frame(reads_frame(*[LIST] * BACKLOG))
    replied_in(reads, 3)
    reads.reads.on_frame(reads_frame(probe, first=BACKLOG))
    assert BACKLOG in replied_in(reads, 2)


def test_list_does_not_starve_behind_gets(reads):
    reads.reads.on_frame(reads_frame(*[get(b"k", limit=1)] * BACKLOG, LIST))
    assert BACKLOG in replied_in(reads, 3)


def test_forwarded_renewal_passes_forwarded_ttl_queries(reads):
    records = [pack_read(op, n, body) for n, (op, body) in enumerate([*[TIME_TO_LIVE] * BACKLOG, RENEWAL])]
    assert reads.reads.on_forwards(unpack_frame(pack_frame(Process.RAFT, Kind.FORWARDS, 0, READER + b"".join(records))))
    replied_in(reads, 2)
    frames = reads.links.take(Process.RAFT, Kind.FORWARD_REPLIES)
    assert frames[-1][HEADER_BYTES + len(READER) :].startswith(BACKLOG.to_bytes(8, "little"))


def test_lists_keep_their_order_while_no_client_gives_up(reads):
    reads.reads.on_frame(reads_frame(*[LIST] * BACKLOG))
    assert served_in(reads, BACKLOG) == list(range(BACKLOG))


def report_abandoned(reads, numbers):
    sequences = array("Q", [FIRST_READ_SEQUENCE + number for number in numbers])
    reads.reads.on_abandoned_reads(unpack_frame(pack_frame(FRONT, Kind.ABANDONED_READS, 0, sequences.tobytes())))


@pytest.mark.parametrize("bulk", [LIST, TXN])
def test_newest_lists_go_first_after_timeouts_and_the_oldest_does_not_starve(reads, bulk):
    reads.reads.on_frame(reads_frame(*[bulk] * BACKLOG))
    replied_in(reads, 1)
    report_abandoned(reads, range(50))
    served = served_in(reads, BACKLOG)
    assert served[:9] == [99, 98, 97, 96, 95, 94, 93, 50, 92]
    assert sorted(served) == list(range(50, BACKLOG))


def test_newest_long_reads_start_first_after_cancellations(reads):
    reads.clock.step_s = 0
    reads.reads.on_frame(reads_frame(*[(Op.HASH_KV, b"")] * 20))
    cancels = [(Op.STREAM_CREDIT, STREAM_CREDIT.pack(FIRST_READ_SEQUENCE + number, 0)) for number in range(10)]
    reads.reads.on_frame(reads_frame(*cancels, first=BACKLOG))
    served = [number for number in served_in(reads, 5) if number < BACKLOG]
    assert served[0] == 19 and sorted(served) == list(range(10, 20))
