"""Requests that bypass the log: validation, slicing, limits, and deferred replies."""

import threading
from collections.abc import Iterator
from itertools import chain
from pathlib import Path
from typing import Any

import pytest

from kvorum import errors
from kvorum.base.runtime.memory import shares
from kvorum.errors import Code, Status
from kvorum.node.apply.backlog import MAX_TASKS
from kvorum.node.apply.mvcc.store import Store
from kvorum.node.apply.outbox import Outbox
from kvorum.node.apply.reads.pieces import COMPACTION_STALL_S
from kvorum.node.apply.reads.sliced import LARGE_REPLY_BYTES, SORT_STALL_S, STREAM_VIEW_S
from kvorum.node.links.frames import HEADER_BYTES, Kind, pack_frame, unpack_frame
from kvorum.node.links.requests import (
    CREDIT_BYTES,
    CREDIT_WINDOW,
    DEFERRABLE,
    DEFERRED,
    FIRST_READ_SEQUENCE,
    MORE,
    PIECE,
    STREAM_CREDIT,
    AuthMethod,
    Op,
    pack_read,
    pack_user,
)
from kvorum.pb.auth_pb2 import Permission
from kvorum.pb.rpc_pb2 import (
    AuthEnableRequest,
    AuthRoleAddRequest,
    AuthRoleGrantPermissionRequest,
    AuthUserAddRequest,
    AuthUserGrantRoleRequest,
    AuthUserRevokeRoleRequest,
    CompactionRequest,
    HashKVRequest,
    HashKVResponse,
    LeaseGrantRequest,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    LeaseRevokeRequest,
    LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
    MemberListResponse,
    PutRequest,
    RangeRequest,
    RangeResponse,
    RangeStreamResponse,
    TxnRequest,
    TxnResponse,
)
from tests.node.apply.entries import bootstrap_entry, normal_entry
from tests.node.apply.fakes import FRONT, FakeLinks, get, reads_frame
from tests.node.apply.mvcc.store import put_op, range_op
from tests.node.apply.reads.harness import TIMEOUT_S, ReadsUnderTest
from tests.waiting import DEADLINE_S


@pytest.fixture
def under_test(tmp_path: Path) -> Iterator[ReadsUnderTest]:
    opened = ReadsUnderTest(tmp_path / "db")
    yield opened
    opened.reads.close()
    opened.machine.close()


def error_reply(status: Status) -> tuple[int, bytes]:
    return status.code, status.message.encode()


EMPTY = error_reply(errors.EMPTY_KEY)
UNSORTED = error_reply(errors.INVALID_SORT_OPTION)


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        (b"", EMPTY),
        (b"\n\0", EMPTY),
        (b"\n\x008\x01", EMPTY),
        (b"8\x01", EMPTY),
        (b"8\x01\n\0", EMPTY),
        (b"\n\x01a\n\0", EMPTY),
        (b"\x12\x01b", EMPTY),
        (b"\n\x01a(\x03", UNSORTED),
        (b"\n\x01a0\x05", UNSORTED),
        (b"\n\x00(\x03", EMPTY),
        (b"\n\x01a(\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01", UNSORTED),
        (b"\n\x01a\x20\x09", error_reply(errors.FUTURE_REV)),
    ],
)
def test_P7_R1_R2_invalid_range_request_is_rejected(
    under_test: ReadsUnderTest, body: bytes, expected: tuple[int, bytes]
) -> None:
    ((_, code, text),) = under_test.request((Op.RANGE, body))
    assert (code, text) == expected


@pytest.mark.parametrize("body", [b"\xff", b"\n\x05a", b"\n\x7f", b"\n"])
def test_G8_malformed_protobuf_fails_only_that_request(under_test: ReadsUnderTest, body: bytes) -> None:
    found = under_test.request((Op.RANGE, body), get(b"a"))
    assert [code for _, code, _ in found] == [Code.INTERNAL, 0]
    assert found[0][2].startswith(b"grpc: error unmarshalling request: ")


@pytest.mark.parametrize("options", [{}, {"serializable": True}, {"limit": 1}, {"keys_only": True}])
@pytest.mark.parametrize("key", [b"a", b"8\x01", b"a8\x01", b"\0", b"k" * 127, b"k" * 128, b"k" * 300])
def test_single_key_get_returns_key_for_any_key_bytes_and_options(
    under_test: ReadsUnderTest, key: bytes, options: dict[str, Any]
) -> None:
    under_test.machine.request(PutRequest(key=key, value=b"8\x01"))
    ((_, code, body),) = under_test.request(get(key, **options))
    response = RangeResponse.FromString(body)
    assert (code, response.count, [kv.key for kv in response.kvs]) == (0, 1, [key])


def test_replies_carry_request_sequence_and_ranges_are_counted(under_test: ReadsUnderTest) -> None:
    under_test.machine.request(PutRequest(key=b"a", value=b"1"))
    found = under_test.request(get(b"a"), get(b""), get(b"b"), (Op.MEMBER_LIST, b""))
    assert [(number, code) for number, code, _ in found] == [(0, 0), (1, Code.INVALID_ARGUMENT), (2, 0), (3, 0)]
    assert under_test.metrics.ranges == 3


# slices and bounds


@pytest.mark.slow
def test_long_range_is_sliced_and_does_not_block_short_reads(under_test: ReadsUnderTest) -> None:
    """Invariant 9."""
    under_test.fill(5000)
    under_test.clock.step_s = 0.001
    under_test.reads.on_frame(reads_frame(get(b"k", b"l")))
    under_test.run_once(0.002)
    assert under_test.take_replies() == []
    under_test.reads.on_frame(reads_frame(get(b"k000001"), first=1))
    assert under_test.run_once(0.002)
    assert [number for number, _, _ in under_test.take_replies()] == [1]
    while under_test.run_once(0.002):
        pass
    ((_, _, body),) = under_test.take_replies()
    assert RangeResponse.FromString(body).count == 5000
    line = under_test.slow[-1]
    assert line["request"] == 'key:"k" range_end:"l"'
    assert line["response"] == f"range_response_count:5000 size:{len(body)}"


def take_pieces(under_test: ReadsUnderTest, whole: int, before: int) -> bytes:
    """The newly sent pieces of the large reply to read 0, given the number of bytes received before."""
    found = b""
    for data in under_test.links.take(FRONT, Kind.PIECES):
        sequence, size, at, _ = PIECE.unpack_from(data, HEADER_BYTES)
        assert (sequence, size) == (FIRST_READ_SEQUENCE, whole)
        assert at == before + len(found)
        piece = data[HEADER_BYTES + PIECE.size :]
        assert len(piece) <= LARGE_REPLY_BYTES
        found += piece
    if found:
        under_test.reads.sender.on_credit(FRONT, FIRST_READ_SEQUENCE, 100)  # the client reads fast
    return found


@pytest.mark.slow
def test_large_reply_is_sent_in_pieces_interleaved_with_small_replies(under_test: ReadsUnderTest) -> None:
    under_test.fill(20, size=1_000_000)
    whole = under_test.machine.store.range(get(b"k", b"l")[1])
    under_test.links.grant(FRONT, Kind.PIECES, len(whole))
    under_test.clock.step_s = 0.001
    under_test.reads.on_frame(reads_frame(get(b"k", b"l")))
    message = b""
    between = 0
    while len(message) < len(whole):
        under_test.reads.on_frame(reads_frame(get(b"k999999"), first=1))
        under_test.run_once(0.002)
        message += take_pieces(under_test, len(whole), len(message))
        between += len(under_test.take_replies()) == 1 and 0 < len(message) < len(whole)
    assert message == whole
    assert between > 3
    while under_test.run_once():
        pass
    assert under_test.long_reads == 0


@pytest.mark.slow
def test_large_sorted_ranges_are_built_one_at_a_time(under_test: ReadsUnderTest, monkeypatch) -> None:
    monkeypatch.setattr(shares, "whole_response", 4 << 20)
    under_test.fill(4000, size=900)
    reads, begin = [], Store.begin_range
    monkeypatch.setattr(
        Store, "begin_range", lambda *args, **options: reads.append(begin(*args, **options)) or reads[-1]
    )
    requests = [RangeRequest(key=b"k", range_end=b"l", sort_target=target) for target in ("MOD", "CREATE", "VERSION")]
    under_test.reads.on_frame(reads_frame(*[(Op.RANGE, request.SerializeToString()) for request in requests]))
    under_test.clock.step_s = 0.001
    while under_test.run_once(0.001):
        assert sum(read._sorter is not None and read.whole_bytes > 2 << 20 for read in reads) <= 1
    assert sum(read._output_rows for read in reads) == 3 * 4000


@pytest.mark.slow
def test_large_reply_pieces_use_separate_flow_control_credit(under_test: ReadsUnderTest) -> None:
    """Data queued in a front's inbox delays every small reply behind it."""
    window_bytes = 3 << 20
    under_test.links = FakeLinks(2, credit_bytes=window_bytes)
    under_test.outbox = under_test.reads._outbox = Outbox(under_test.links.outlet, under_test.links.send)
    under_test.reads.sender._outbox = under_test.outbox
    under_test.fill(20, size=1_000_000)
    whole = under_test.machine.store.range(get(b"k", b"l")[1])
    under_test.reads.on_frame(reads_frame(get(b"k", b"l")))
    message = b""
    while len(message) < len(whole):
        while under_test.run_once():
            pass
        received = take_pieces(under_test, len(whole), len(message))
        assert 0 < len(received) <= window_bytes + LARGE_REPLY_BYTES
        message += received
        assert under_test.request(get(b"k999999"))
        under_test.links.grant(FRONT, Kind.PIECES, window_bytes)
    assert message == whole


def test_unread_response_stops_at_its_credit_and_is_reset_only_when_it_delays_a_compaction(under_test, monkeypatch):
    monkeypatch.setattr(shares, "lists", 1 << 20)
    under_test.fill(50, size=100_000)
    under_test.reads.on_frame(reads_frame(get(b"k", b"l")))
    while under_test.run_once():
        pass
    assert sum(map(len, under_test.links.take(FRONT, Kind.PIECES))) < (CREDIT_WINDOW + 2) * CREDIT_BYTES
    store, later = under_test.machine.store, under_test.clock.now_s + COMPACTION_STALL_S + 1
    under_test.reads.sender.expire(later)
    assert under_test.take_replies() == [] and store.mvcc.pins and under_test.long_reads == 0
    under_test.machine.request(PutRequest(key=b"k", value=b"late"))
    under_test.machine.request(CompactionRequest(revision=store.revision))
    under_test.reads.sender.expire(later)
    under_test.run_once()
    assert [reply[1:] for reply in under_test.take_replies()] == [error_reply(errors.RESPONSE_NOT_READ)]
    assert not store.mvcc.pins and not under_test.reads.sender.held_bytes


@pytest.mark.slow
def test_long_range_ignores_concurrent_writes(under_test: ReadsUnderTest) -> None:
    under_test.fill(3000)
    under_test.clock.step_s = 0.001
    under_test.reads.on_frame(reads_frame(get(b"k", b"l")))
    under_test.run_once(0.002)
    before = under_test.machine.store.revision
    under_test.machine.request(PutRequest(key=b"k", value=b"late"))
    while under_test.run_once(0.002):
        pass
    response = RangeResponse.FromString(under_test.take_replies()[0][2])
    assert (response.count, len(response.kvs), response.header.revision) == (3000, 3000, before)


def test_long_reads_over_concurrency_limit_queue_without_blocking_short_reads(under_test: ReadsUnderTest) -> None:
    under_test.fill(1500)
    count = 3 * MAX_TASKS
    under_test.clock.step_s = 1e-6
    under_test.reads.on_frame(reads_frame(*[get(b"k", b"l")] * count, get(b"k000001")))
    under_test.run_once(1e-9)
    assert [number for number, _, _ in under_test.take_replies()] == [count]
    max_tasks = 0
    found: list[int] = []
    while under_test.run_once(0.0002):
        max_tasks = max(max_tasks, under_test.reads.backlog.running_reads)
        found += [number for number, _, _ in under_test.take_replies()]
    found += [number for number, _, _ in under_test.take_replies()]
    assert sorted(found) == list(range(count))
    assert max_tasks <= MAX_TASKS
    assert under_test.long_reads == 0


@pytest.mark.parametrize("op", [Op.RANGE, Op.RANGE_STREAM, Op.TXN_READ])
def test_A19_queued_long_read_is_authorized_when_it_starts(under_test: ReadsUnderTest, op: int) -> None:
    """While the read was queued the user lost a role, and must not see anything written since."""
    under_test.fill(1500)
    users = under_test.machine.users
    for change in (
        *(AuthUserAddRequest(name=name) for name in ("root", "ann")),
        AuthUserGrantRoleRequest(user="root", role="root"),
        AuthRoleAddRequest(name="reader"),
        AuthRoleGrantPermissionRequest(name="reader", perm=Permission(key=b"k", range_end=b"l")),
        AuthUserGrantRoleRequest(user="ann", role="reader"),
        AuthEnableRequest(),
    ):
        users.execute(change)
    _, body = get(b"k", b"l")
    if op == Op.TXN_READ:
        body = TxnRequest(success=[range_op(b"k", b"l")]).SerializeToString()
    ann = pack_user("ann", 0, AuthMethod.CERTIFICATE)
    under_test.reads.on_frame(reads_frame((op, body), user=ann))
    under_test.reads.serve()
    assert under_test.long_reads == 1
    users.execute(AuthUserRevokeRoleRequest(name="ann", role="reader"))
    while under_test.run_once():
        pass
    assert [(code, text) for _, code, text in under_test.take_replies()] == [error_reply(errors.PERMISSION_DENIED)]


@pytest.mark.slow
def test_long_reads_do_not_start_without_flow_control_credit(under_test: ReadsUnderTest) -> None:
    under_test.fill(1500)
    under_test.links = FakeLinks(2, credit_bytes=1)
    under_test.outbox.__init__(under_test.links.outlet, under_test.links.send)
    under_test.reads.on_frame(reads_frame(*[get(b"k", b"l")] * 2000))
    under_test.reads.serve()
    under_test.outbox.reply(FRONT, 1, b"takes the credit")
    under_test.outbox.flush()
    for _ in range(3):
        assert not under_test.run_once()
    assert under_test.outbox._queued[FRONT] == []
    assert under_test.long_reads == 2000
    under_test.links.grant(FRONT, Kind.REPLIES, 1 << 40)
    while under_test.run_once():
        pass
    assert len(under_test.take_replies()) == 2001


def test_reads_over_time_budget_continue_in_next_iteration(under_test: ReadsUnderTest) -> None:
    under_test.clock.step_s = 0.001  # for each look at the clock, so 16 ranges seem to take a millisecond
    under_test.reads.on_frame(reads_frame(*[get(b"a")] * 200))
    iterations = 1
    found: list[int] = []
    while under_test.run_once():
        batch = [number for number, _, _ in under_test.take_replies()]
        assert 16 <= len(batch) <= 100
        found += batch
        iterations += 1
    found += [number for number, _, _ in under_test.take_replies()]
    assert found == list(range(200))
    assert iterations > 2


def test_reads_wait_for_flow_control_credit_and_keep_order(under_test: ReadsUnderTest) -> None:
    under_test.links = FakeLinks(2, credit_bytes=1)
    under_test.outbox = under_test.reads._outbox = Outbox(under_test.links.outlet, under_test.links.send)
    for number in range(4):
        under_test.reads.on_frame(reads_frame(get(b"a"), first=number))
    other = reads_frame(get(b"a"), first=9, front=FRONT + 1)
    under_test.run_once()
    assert [number for number, _, _ in under_test.take_replies()] == [0, 1, 2, 3], "one frame passes with any credit"
    for number in range(4, 6):
        under_test.reads.on_frame(reads_frame(get(b"a"), first=number))
    under_test.reads.on_frame(other)
    assert not under_test.run_once(), "a front without credit must not make the loop spin"
    assert under_test.take_replies() == []
    assert [number for number, _, _ in under_test.take_replies(FRONT + 1)] == [9]
    under_test.links.grant(FRONT, Kind.REPLIES, 1000)
    under_test.run_once()
    assert [number for number, _, _ in under_test.take_replies()] == [4, 5]


# the other kinds


@pytest.mark.parametrize("count", [3, 2500])
def test_sliced_read_only_txn_matches_unsliced_result(under_test: ReadsUnderTest, count: int) -> None:
    under_test.fill(count)
    past = count // 2 + 1
    ranges = [
        range_op(b"k", b"l"),
        range_op(b"k", b"l", limit=5, sort_order=RangeRequest.DESCEND),
        range_op(b"k", b"\0", keys_only=True),
        range_op(b"k", b"l", revision=past),
        range_op(b"k", b"l", count_only=True),
        range_op(b"nothing"),
    ]
    for body in (TxnRequest(success=ranges), TxnRequest(failure=ranges), TxnRequest()):
        request = body.SerializeToString()
        expected = TxnResponse.FromString(under_test.machine.store.txn(request))
        under_test.clock.step_s = 0.0005
        ((_, code, found),) = under_test.request((Op.TXN_READ, request))
        assert code == 0
        assert TxnResponse.FromString(found) == expected


def test_T19_read_only_txn_fails_if_any_range_fails(under_test: ReadsUnderTest) -> None:
    under_test.fill(3)
    request = TxnRequest(success=[range_op(b"k"), range_op(b"k", revision=99)])
    ((_, code, text),) = under_test.request((Op.TXN_READ, request.SerializeToString()))
    assert (code, text) == error_reply(errors.FUTURE_REV)


def test_range_stream_advances_only_with_flow_control_credit(under_test: ReadsUnderTest) -> None:
    under_test.fill(200, size=1000)
    under_test.links = FakeLinks(2, credit_bytes=1)
    under_test.outbox = under_test.reads._outbox = Outbox(under_test.links.outlet, under_test.links.send)
    request = RangeRequest(key=b"k", range_end=b"l").SerializeToString()
    under_test.reads.on_frame(reads_frame((Op.RANGE_STREAM, request)))
    keys: list[bytes] = []
    codes: list[int] = []
    for _ in range(100):
        assert not under_test.run_once(), "it waits for credit"
        found = under_test.take_replies()
        codes += [code for _, code, _ in found]
        for _, _, body in found:
            keys += [kv.key for kv in RangeStreamResponse.FromString(body).range_response.kvs]
        if not codes[-1]:
            break
        under_test.machine.request(PutRequest(key=b"k%06d" % len(keys), value=b"changed meanwhile"))
        under_test.links.grant(FRONT, Kind.REPLIES, 1 << 14)
    assert len(codes) > 4
    assert codes == [MORE] * (len(codes) - 1) + [0]
    assert keys == [b"k%06d" % number for number in range(200)]


def test_hash_kv_differs_by_revision_and_rejects_future_revision(under_test: ReadsUnderTest) -> None:
    under_test.fill(1200)
    now, at_10, future = under_test.request(
        *[(Op.HASH_KV, HashKVRequest(revision=revision).SerializeToString()) for revision in (0, 10, 99999)]
    )
    assert HashKVResponse.FromString(now[2]).hash != HashKVResponse.FromString(at_10[2]).hash
    assert future[1:] == error_reply(errors.FUTURE_REV)
    assert under_test.request((Op.HASH, b""))[0][1] == 0


def test_defragment_requests_during_a_run_share_the_next_run(
    under_test: ReadsUnderTest, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Other requests are served meanwhile (MA18). A failed run reports its cause."""
    runs: list[threading.Event] = []
    failing = [False]

    def defragment() -> None:
        runs.append(threading.Event())
        assert runs[-1].wait(DEADLINE_S)
        if failing[0]:
            raise Exception("IO error: No space left on device")

    monkeypatch.setattr(under_test.machine.store.database.files, "defragment", defragment)

    def run_until(run_count: int) -> None:
        while len(runs) < run_count:
            under_test.run_once(0.0)
            under_test.reads.backlog.run(under_test, 1)

    under_test.reads.on_frame(reads_frame((Op.DEFRAGMENT, b"")))
    run_until(1)
    under_test.reads.on_frame(reads_frame((Op.DEFRAGMENT, b""), (Op.DEFRAGMENT, b""), get(b"a"), first=1))
    under_test.run_once()
    assert [number for number, _, _ in under_test.take_replies()] == [3]
    assert under_test.metrics.defrag_inflight == 1
    runs[0].set()
    run_until(2)
    under_test.run_once()
    assert under_test.take_replies() == [(0, 0, b"")]
    failing[0] = True
    runs[1].set()
    while under_test.long_reads:
        under_test.run_once()
    assert under_test.take_replies() == [
        (n, Code.UNKNOWN, b"cannot write to the store: IO error: No space left on device") for n in (1, 2)
    ]
    assert (len(runs), under_test.metrics.defrag_inflight) == (2, 0)


def keep_alive(lease_id: int) -> tuple[int, bytes]:
    return Op.LEASE_KEEP_ALIVE, LeaseKeepAliveRequest(ID=lease_id).SerializeToString()


@pytest.fixture
def expired(under_test: ReadsUnderTest) -> ReadsUnderTest:
    """Lease 5 (TTL 2 s) has expired, and its revoke has been proposed."""
    machine, clock = under_test.machine, under_test.clock
    machine.lessor.promote(clock.now_s, extend_s=1.0)
    machine.request(LeaseGrantRequest(ID=5, TTL=2))
    for _ in range(8):
        machine.lessor.advance_clock(clock.now_s)
        clock.now_s += 0.5
    assert machine.lessor.take_expired(clock.now_s) == [5]
    return under_test


def test_L7_L8_L14_keep_alive_and_time_to_live_return_ttl(under_test: ReadsUnderTest) -> None:
    under_test.machine.lessor.promote(under_test.clock.now_s, extend_s=1.0)
    under_test.machine.request(LeaseGrantRequest(ID=5, TTL=60))
    request = LeaseTimeToLiveRequest(ID=5).SerializeToString()
    known, unknown, time_to_live = under_test.request(keep_alive(5), keep_alive(6), (Op.LEASE_TIME_TO_LIVE, request))
    response = LeaseKeepAliveResponse.FromString(known[2])
    assert (response.ID, response.TTL, response.header.revision) == (5, 60, 1)
    assert LeaseKeepAliveResponse.FromString(unknown[2]).TTL == 0
    assert LeaseTimeToLiveResponse.FromString(time_to_live[2]).TTL == 59


def test_L9_keep_alive_waits_for_in_flight_revoke(expired: ReadsUnderTest) -> None:
    assert expired.request(keep_alive(5)) == []
    expired.reads.leases.retry_waiting()
    assert expired.request() == []
    expired.machine.request(LeaseRevokeRequest(ID=5))
    expired.reads.leases.retry_waiting()
    ((_, code, body),) = expired.request()
    response = LeaseKeepAliveResponse.FromString(body)
    assert (code, response.ID, response.TTL) == (0, 5, 0)


def test_keep_alive_times_out_if_revoke_never_commits(expired: ReadsUnderTest) -> None:
    """As when the log is full: the front times out and its client retries, so keep-alives must not accumulate."""
    assert expired.request(keep_alive(5)) == []
    expired.clock.now_s += TIMEOUT_S / 2
    expired.reads.leases.retry_waiting()
    assert expired.request() == []
    expired.clock.now_s += TIMEOUT_S
    expired.reads.leases.retry_waiting()
    assert [(code, text) for _, code, text in expired.request()] == [error_reply(errors.TIMEOUT)]
    expired.reads.leases.retry_waiting()
    assert expired.request() == []


def test_M6_member_list_returns_bootstrap_members(under_test: ReadsUnderTest) -> None:
    under_test.machine.execute(bootstrap_entry(), normal_entry())
    ((_, code, body),) = under_test.request((Op.MEMBER_LIST, b""))
    assert code == 0
    assert [member.name for member in MemberListResponse.FromString(body).members] == ["m1"]


def test_unknown_read_op_is_fatal(under_test: ReadsUnderTest) -> None:
    under_test.reads.on_frame(reads_frame((99, b"")))
    with pytest.raises(KeyError, match="99"):
        under_test.run_once()


def test_write_txn_sent_as_read_is_fatal(under_test: ReadsUnderTest) -> None:
    under_test.reads.on_frame(reads_frame((Op.TXN_READ, TxnRequest(success=[put_op(b"a")]).SerializeToString())))
    with pytest.raises(AssertionError, match="was not logged"):
        under_test.run_once()


@pytest.mark.slow
def test_stream_without_credit_holds_no_task_until_resumed_or_cancelled(under_test: ReadsUnderTest) -> None:
    under_test.fill(1000)
    sequence = FIRST_READ_SEQUENCE + 9
    read = pack_read(Op.RANGE_STREAM, sequence, get(b"k", b"l")[1], DEFERRABLE)
    under_test.reads.on_frame(unpack_frame(pack_frame(FRONT, Kind.READS, 0, read)))
    under_test.run_once()
    under_test.clock.now_s += 2 * STREAM_VIEW_S
    under_test.run_once()
    assert [code for _, code, _ in under_test.take_replies()] == [MORE] * CREDIT_WINDOW
    assert under_test.long_reads == 0
    for should_continue, code in ((True, MORE), (False, Code.CANCELLED)):
        replies = under_test.request((Op.STREAM_CREDIT, STREAM_CREDIT.pack(sequence, should_continue)))
        assert [reply[:2] for reply in replies] == [(0, 0), (9, code)]
    assert under_test.long_reads == 0


@pytest.mark.parametrize(
    ("stalled_s", "code"), [(COMPACTION_STALL_S - 1, MORE), (COMPACTION_STALL_S, Code.OUT_OF_RANGE)]
)
def test_compaction_waits_for_a_stream_until_its_client_has_stalled(
    under_test: ReadsUnderTest, stalled_s: float, code: int
) -> None:
    under_test.fill(1000)
    sequence = FIRST_READ_SEQUENCE + 9
    read = pack_read(Op.RANGE_STREAM, sequence, get(b"k", b"l")[1], DEFERRABLE)
    under_test.reads.on_frame(unpack_frame(pack_frame(FRONT, Kind.READS, 0, read)))
    under_test.run_once()
    under_test.clock.now_s += 2 * STREAM_VIEW_S
    under_test.request()
    under_test.fill(1)
    under_test.machine.store.compact_to(under_test.machine.store.revision)
    under_test.clock.now_s += stalled_s
    under_test.reads.expire_pins(under_test.clock.now_s)
    assert under_test.request((Op.STREAM_CREDIT, STREAM_CREDIT.pack(sequence, 1)))[-1][:2] == (9, code)


@pytest.fixture
def large_values(under_test: ReadsUnderTest) -> ReadsUnderTest:
    """A small value at "j", and 20 of 512 KiB after it."""
    under_test.machine.store.put(PutRequest(key=b"j").SerializeToString())
    under_test.fill(20, LARGE_REPLY_BYTES // 4)
    return under_test


@pytest.mark.slow
def test_range_is_deferred_only_if_reply_is_large(large_values: ReadsUnderTest) -> None:
    for request, code in (
        (RangeRequest(key=b"k", range_end=b"l", limit=16), DEFERRED),
        (RangeRequest(key=b"j", range_end=b"l"), DEFERRED),
        (RangeRequest(key=b"k", range_end=b"l", keys_only=True), 0),
        (RangeRequest(key=b"k", range_end=b"l", min_mod_revision=1000), 0),
    ):
        read = pack_read(Op.RANGE, FIRST_READ_SEQUENCE, request.SerializeToString(), DEFERRABLE)
        large_values.reads.on_frame(unpack_frame(pack_frame(FRONT, Kind.READS, 0, read)))
        large_values.run_once()
        assert [reply[1] for reply in large_values.take_replies()] == [code], request


def send_lists(under_test, limits, first=0):
    """Different limits keep the lists from being shared."""
    reads = b"".join(
        pack_read(Op.RANGE, FIRST_READ_SEQUENCE + number, get(b"k", b"l", limit=limit)[1], DEFERRABLE)
        for number, limit in enumerate(limits, first)
    )
    under_test.reads.on_frame(unpack_frame(pack_frame(FRONT, Kind.READS, 0, reads)))


@pytest.mark.slow
def test_burst_of_lists_of_small_values_is_built_within_its_share(under_test, monkeypatch) -> None:
    monkeypatch.setattr(shares, "lists", 1 << 20)
    under_test.fill(5000, size=100)
    size_bytes = len(under_test.machine.store.range(get(b"k", b"l")[1]))
    fitting = 2 * shares.lists // size_bytes
    for burst in range(2):  # the second one finds the whole share free again
        with monkeypatch.context() as stalled_front:  # all lists have started by the time that it reads again
            send_lists(under_test, [*range(5000 + 100 * burst, 5100 + 100 * burst), 1100 + burst])
            under_test.reads.serve()
            stalled_front.setattr(under_test.outbox, "has_credit", lambda _front: False)
            under_test.run_once()
        under_test.run_once()
        *lists, short_list = sorted(under_test.take_replies())
        assert [code for _, code, _ in lists] == [0] * fitting + [DEFERRED] * (100 - fitting)
        assert int(lists[-1][2]) == pytest.approx(size_bytes, rel=0.1)
        assert len(RangeResponse.FromString(short_list[2]).kvs) == 1100 + burst


@pytest.mark.slow
def test_cancelled_list_frees_its_part_of_the_share(under_test, monkeypatch) -> None:
    monkeypatch.setattr(shares, "lists", 200_000)
    under_test.fill(5000, size=100)
    send_lists(under_test, [5000])
    assert under_test.run_once(0)
    under_test.reads.on_frame(reads_frame((Op.STREAM_CREDIT, STREAM_CREDIT.pack(FIRST_READ_SEQUENCE, 0)), first=1))
    send_lists(under_test, [5001], first=2)
    under_test.run_once()
    assert [code for _, code, _ in sorted(under_test.take_replies())] == [Code.CANCELLED, 0, 0]


def run_streams(under_test, count, **options):
    """Returns each stream's code, and the keys of each of its messages."""
    replies = under_test.request(*[(Op.RANGE_STREAM, get(b"k", b"l", **options)[1])] * count)
    codes, messages = [None] * count, [[] for _ in range(count)]
    for number, code, body in replies:
        codes[number] = code
        if code in (0, MORE):
            messages[number].append([kv.key for kv in RangeStreamResponse.FromString(body).range_response.kvs])
    return codes, messages


@pytest.mark.slow
@pytest.mark.parametrize("limit", [0, -1])
def test_RS4_streams_send_smaller_messages_only_while_they_exceed_their_share(under_test, monkeypatch, limit) -> None:
    under_test.fill(6000, size=100)
    _, (unlimited,) = run_streams(under_test, 1, limit=limit)
    monkeypatch.setattr(shares, "lists", 1 << 20)
    monkeypatch.setattr(shares, "whole_response", 4 << 20)
    codes, burst = run_streams(under_test, 20, limit=limit)
    assert codes == [0] * 20 and max(map(len, burst)) > len(unlimited)
    assert all(list(chain(*messages)) == list(chain(*unlimited)) for messages in burst)
    assert run_streams(under_test, 1, limit=limit) == ([0], [unlimited])


@pytest.mark.slow
def test_sorted_streams_beyond_their_share_fail_before_their_first_message(under_test, monkeypatch) -> None:
    under_test.fill(3000, size=100)
    monkeypatch.setattr(shares, "whole_response", 2 << 20)
    codes, burst = run_streams(under_test, 10, sort_target="MOD")
    outcomes = {(code, sum(map(len, messages))) for code, messages in zip(codes, burst, strict=True)}
    assert outcomes == {(0, 3000), (errors.REQUEST_TOO_MANY_REQUESTS.code, 0)}
    assert run_streams(under_test, 2, sort_target="MOD")[0] == [0, 0]
    monkeypatch.setattr(shares, "whole_response", 300_000)
    assert run_streams(under_test, 1, sort_target="MOD") == ([Code.OUT_OF_RANGE], [[]])


@pytest.mark.slow
def test_sorted_stream_counts_the_values_that_it_holds(under_test, monkeypatch) -> None:
    under_test.fill(1000, size=800)
    for share_bytes, options, code in (
        (400_000, {"sort_target": "MOD", "keys_only": True}, 0),
        (1_200_000, {"sort_target": "MOD"}, 0),
        (1_200_000, {"sort_target": "VALUE"}, Code.OUT_OF_RANGE),
    ):
        monkeypatch.setattr(shares, "whole_response", share_bytes)
        assert run_streams(under_test, 1, **options)[0] == [code]


@pytest.mark.slow
def test_stalled_sorted_stream_affects_only_large_sorts_and_then_yields_its_memory(under_test, monkeypatch) -> None:
    under_test.fill(3000, size=100)
    monkeypatch.setattr(shares, "whole_response", 800_000)
    monkeypatch.setattr(shares, "lists", 500_000)
    unsorted, request = run_streams(under_test, 1), (Op.RANGE_STREAM, get(b"k", b"l", sort_target="MOD")[1])
    stalled = pack_read(Op.RANGE_STREAM, FIRST_READ_SEQUENCE + 9, request[1], DEFERRABLE)
    under_test.reads.on_frame(unpack_frame(pack_frame(FRONT, Kind.READS, 0, stalled)))
    for _ in range(2):
        under_test.run_once()
        under_test.clock.now_s += 2 * STREAM_VIEW_S
    under_test.take_replies()
    assert run_streams(under_test, 1) == unsorted
    assert run_streams(under_test, 1, sort_target="MOD", limit=900)[0] == [0]
    assert under_test.request(request) == [(0, *error_reply(errors.REQUEST_TOO_MANY_REQUESTS))]
    under_test.clock.now_s += SORT_STALL_S
    first, *_, last = under_test.request(request)
    assert first == (9, *error_reply(errors.RESPONSE_NOT_READ)) and last[:2] == (0, 0)


@pytest.mark.slow
def test_gets_per_iteration_are_limited_by_reply_bytes(large_values: ReadsUnderTest) -> None:
    for _ in range(2):
        large_values.reads.on_frame(reads_frame(*[get(b"k000000")] * 3))
    for count in (4, 2):
        large_values.run_once()
        assert len(large_values.take_replies()) == count


@pytest.mark.slow
def test_stream_of_large_values_has_bounded_messages(large_values: ReadsUnderTest) -> None:
    messages = [reply[2] for reply in large_values.request((Op.RANGE_STREAM, get(b"k", b"l")[1]))]
    assert max(map(len, messages)) < 4 << 20
    assert sum(len(RangeStreamResponse.FromString(message).range_response.kvs) for message in messages) == 20


@pytest.mark.slow
def test_stream_released_mid_message_repeats_no_key(large_values: ReadsUnderTest) -> None:
    request = RangeRequest(key=b"k", range_end=b"l", limit=3, keys_only=True).SerializeToString()
    stream = large_values.machine.store.begin_range_stream(request, 1 << 20)
    assert stream.step(1) is None
    stream.release()
    while (message := stream.step(1)) is None:
        pass
    assert [kv.key for kv in RangeStreamResponse.FromString(message).range_response.kvs] == [
        b"k%06d" % n for n in range(3)
    ]
