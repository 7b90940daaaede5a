"""P20: which calls count as slow, and how they are logged."""

from __future__ import annotations

import http.client
from collections.abc import Callable
from typing import Any

import pytest
from google.protobuf.message import Message

from kvorum.base.wire.peer import Peer
from kvorum.node.front.dispatch.slow_log import CallStats, SlowCallLog, call_stats
from kvorum.node.links.frames import Kind, Process, pack_frame
from kvorum.node.links.ops import UNARY_RPCS
from kvorum.node.links.request_text import MAX_KEY_BYTES, MAX_TEXT_CHARS, format_request, range_count
from kvorum.node.links.requests import FIRST_READ_SEQUENCE, MORE, REPLY, Op
from kvorum.node.slow_log import MAX_LINES_PER_S, SlowLog
from kvorum.pb.lock_pb2 import LockRequest
from kvorum.pb.mvcc_pb2 import KeyValue
from kvorum.pb.rpc_pb2 import (
    AuthenticateRequest,
    CompactionRequest,
    CompactionResponse,
    Compare,
    DeleteRangeRequest,
    DeleteRangeResponse,
    LeaseGrantRequest,
    LeaseTimeToLiveRequest,
    MemberListRequest,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    RequestOp,
    ResponseHeader,
    StatusRequest,
    TxnRequest,
    TxnResponse,
)
from loadtest.harness.launcher import wait_until
from tests.calls import Api
from tests.fakes import Responses
from tests.node.front.calls import make_calls
from tests.servers import start_kvorum
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.live

HEADER = ResponseHeader(cluster_id=1 << 63, member_id=7, revision=300, raft_term=2)


class Client(Responses):
    """The sink of a client's calls."""

    peer = Peer("192.0.2.1:4711")


class Harness:
    """Pending calls with a threshold of 300 ms and a fake clock; `lines` holds the log."""

    def __init__(self, limit_s: float = 0.3) -> None:
        self.time = 100.0
        self.lines: list[dict[str, Any]] = []
        self.soon: list[Callable[[], None]] = []
        slow_calls = SlowCallLog(SlowLog(self._warn, limit_s, unix_s=lambda: self.time))
        self.calls = make_calls(
            call_soon=self.soon.append,
            call_later=lambda _delay_s, callback: self.soon.append(callback),
            now=lambda: self.time,
            slow_calls=slow_calls,
        )
        self.client = Client()

    def _warn(self, message: str, **fields: Any) -> None:
        assert message == "request stats"
        self.lines.append(fields)

    def run_once(self) -> None:
        """Sends the queued calls."""
        while self.soon:
            self.soon.pop(0)()

    def reply(self, *replies: tuple[int, int, bytes]) -> None:
        body = b"".join(REPLY.pack(sequence, len(text), code) + text for sequence, code, text in replies)
        self.calls.on_replies(pack_frame(Process.APPLY, Kind.REPLIES, 0, body))

    def methods(self) -> list[str]:
        """The methods logged since the last call."""
        logged = [line["response type"].rpartition("/")[2] for line in self.lines]
        self.lines.clear()
        return logged


def message(request: Message) -> bytes:
    return request.SerializeToString()


def test_slow_call_is_logged_with_etcd_request_stats_fields() -> None:
    h = Harness()
    h.calls.proposals.propose(h.client(1), Op.PUT, message(PutRequest(key=b"foo", value=b"secret")))
    h.time += 0.5
    h.reply((1, 0, message(PutResponse(header=HEADER))))
    assert h.lines == [
        {
            "start time": "1970-01-01T00:01:40.000000Z",
            "time spent": "500ms",
            "remote": "192.0.2.1:4711",
            "response type": "/etcdserverpb.KV/Put",
            "request count": 1,
            "request size": 13,
            "response count": 0,
            "response size": 20,
            "request content": 'key:"foo" value_size:6',
        }
    ]


def test_every_unary_client_op_has_grpc_method_name() -> None:
    streams = {Op.STREAM_CREDIT, Op.RANGE_STREAM, Op.LEASE_KEEP_ALIVE, Op.REVISION_EVENTS, Op.VALUES, Op.RENEW_PIN}
    internal = {Op.PUBLISH, Op.CLUSTER_VERSION, Op.LEASE_CHECKPOINT, Op.RETIRE_ALL, Op.COMPACTION_HASHES}
    internal |= {Op.BUMP_REVISION, Op.RAISE_REVISION}
    parts = {Op.AUTHENTICATE, Op.PASSWORD, Op.TOKEN, Op.MAY_READ, Op.IS_ROOT, Op.IS_USER, Op.ACCESS, Op.LEADER_BARRIER}
    parts.add(Op.CHECK_WATCHES)
    parts.add(Op.SHARE_RATES)  # one call is a local check and a query of the leader
    not_grpc = {Op.V2_WRITE, Op.V2_OVERWRITE, Op.V2_READ}
    assert set(Op) - set(UNARY_RPCS) == streams | internal | parts | not_grpc


def test_call_within_threshold_is_not_logged() -> None:
    h = Harness()
    for n in range(10):
        h.calls.reads.read(h.client(n), Op.RANGE, b"\n\1a")
        h.time += 0.3
        h.reply((FIRST_READ_SEQUENCE + n, 0, b""))
    assert h.lines == []


def test_slow_read_is_logged_but_faster_later_reads_are_not() -> None:
    h = Harness()
    h.calls.reads.read(h.client(0), Op.RANGE, b"\n\1a")
    for n in range(1, 20):
        h.calls.reads.read(h.client(n), Op.RANGE, b"\n\1b")
        h.run_once()
        h.time += 0.05
        h.reply((FIRST_READ_SEQUENCE + n, 0, b""))
    assert h.lines == []
    h.reply((FIRST_READ_SEQUENCE, 0, b""))
    ((logged,), h.lines) = (h.lines, [])
    assert (logged["request content"], logged["time spent"]) == ('key:"a"', "950ms")
    h.calls.reads.read(h.client(20), Op.RANGE, b"\n\1c")
    h.time += 0.31
    h.reply((FIRST_READ_SEQUENCE + 20, 0, b""))
    assert h.methods() == ["Range"]


def test_failed_and_timed_out_calls_are_logged_but_partial_replies_are_not() -> None:
    h = Harness()
    h.calls.proposals.propose(h.client(1), Op.COMPACT, message(CompactionRequest(revision=1, physical=True)))
    h.calls.proposals.propose(h.client(2), Op.PUT, b"\n\1a")
    h.calls.proposals.send_change(h.client(3), Op.MEMBER_ADD, b"")
    h.run_once()
    h.time += 1
    h.reply((1, MORE, b""))
    assert h.lines == []
    h.reply((1, 11, b"compacted"))
    assert h.methods() == ["Compact"]
    h.time += 7
    h.calls.expire()
    assert sorted(h.methods()) == ["MemberAdd", "Put"]


def test_streams_and_internal_requests_are_not_logged() -> None:
    h = Harness()
    h.calls.reads.read(h.client(0), Op.RANGE_STREAM, b"\n\1a")
    h.calls.reads.read(Responses()(1), Op.RANGE, b"\n\1a")
    h.calls.proposals.propose(Responses()(2), Op.PUBLISH, b"")
    h.run_once()
    h.time += 1
    h.reply((FIRST_READ_SEQUENCE, 0, b""), (FIRST_READ_SEQUENCE + 1, 0, b""), (1, 0, b""))
    assert (h.lines, len(h.calls.table)) == ([], 0)


def test_forwarded_lease_request_duration_includes_wait_for_leader() -> None:
    h = Harness()
    h.calls.leader_reads.query(h.client(1), Op.LEASE_TIME_TO_LIVE, message(LeaseTimeToLiveRequest(ID=1)))
    h.calls.leader_reads.query(h.client(2), Op.LEASE_KEEP_ALIVE, b"")
    h.time += 2
    h.calls.leader_reads.on_leader(1)  # this member
    h.reply((FIRST_READ_SEQUENCE, 0, b""), (FIRST_READ_SEQUENCE + 1, 0, b""))
    ((logged,), h.lines) = (h.lines, [])
    assert (logged["response type"], logged["time spent"]) == ("/etcdserverpb.Lease/LeaseTimeToLive", "2s")
    h.calls.leader_reads.on_leader(0)
    h.calls.leader_reads.query(h.client(1), Op.LEASE_TIME_TO_LIVE, b"")
    h.time += 7
    h.calls.expire()
    assert h.methods() == ["LeaseTimeToLive"]


def test_slow_call_log_is_rate_limited() -> None:
    h = Harness()
    for n in range(3 * MAX_LINES_PER_S):
        h.calls.proposals.propose(h.client(n), Op.PUT, b"\n\1a")
    h.run_once()
    h.time += 1
    for n in range(3 * MAX_LINES_PER_S):
        h.reply((n + 1, 0, b""))
    assert len(h.methods()) == MAX_LINES_PER_S
    h.calls.proposals.propose(h.client(0), Op.PUT, b"\n\1a")
    h.time += 1
    h.reply((3 * MAX_LINES_PER_S + 1, 0, b""))
    assert h.methods() == ["Put"]


KV = KeyValue(key=b"foo", create_revision=2, mod_revision=3, version=2, value=b"secret")
TXN = TxnRequest(
    compare=[Compare(target=Compare.VALUE, key=b"foo", value=b"secret")],
    success=[RequestOp(request_put=PutRequest(key=b"a", value=b"secret"))],
    failure=[RequestOp(request_range=RangeRequest(key=b"b")), RequestOp(request_put=PutRequest(key=b"c", value=b"s"))],
)
TXN_TEXT = (
    'compare:<target:VALUE key:"foo" value_size:6> success:<request_put:<key:"a" value_size:6>> '
    'failure:<request_range:<key:"b">> failure:<request_put:<key:"c" value_size:1>>'
)


@pytest.mark.parametrize(
    ("op", "request_", "reply", "expected"),
    [
        (
            Op.RANGE,
            RangeRequest(key=b"foo"),
            RangeResponse(header=HEADER, kvs=[KV], count=1),
            (0, 5, 1, 43, 'key:"foo"'),
        ),
        (Op.RANGE, RangeRequest(key=b"foo", revision=1), None, (0, 7, 0, 0, 'key:"foo" revision:1')),
        (
            Op.DELETE_RANGE,
            DeleteRangeRequest(key=b"a", range_end=b"\0"),
            DeleteRangeResponse(header=HEADER, deleted=300, prev_kvs=[KV]),
            (0, 6, 300, 44, 'key:"a" range_end:"\\000"'),
        ),
        (Op.TXN, TXN, TxnResponse(header=HEADER, succeeded=True), (1, 13, 0, 22, TXN_TEXT)),
        (Op.TXN, TXN, TxnResponse(header=HEADER), (2, 13, 0, 20, TXN_TEXT)),
        (Op.TXN_READ, TXN, None, (0, 0, 0, 0, TXN_TEXT)),
        (Op.COMPACT, CompactionRequest(revision=1), CompactionResponse(header=HEADER), (-1, -1, -1, -1, "")),
        (Op.LEASE_GRANT, LeaseGrantRequest(TTL=1), None, (-1, -1, -1, -1, "")),
    ],
)
def test_request_and_response_counts_and_sizes_match_etcd(
    op: Op, request_: Message, reply: Message | None, expected: tuple[Any, ...]
) -> None:
    assert call_stats(op, message(request_), b"" if reply is None else message(reply)) == expected


def test_malformed_range_is_logged_without_content() -> None:
    assert call_stats(Op.RANGE, b"\xff\xff", b"") == CallStats(0, 2, 0, 0, "")


@pytest.mark.parametrize("count", [0, 1, 127, 128, 0x2020, 1 << 20, (1 << 35) + 5])
@pytest.mark.parametrize("more", [False, True])
def test_range_count_is_parsed_from_end_of_response(count: int, more: bool) -> None:
    kvs = [KV] if count else []
    assert range_count(message(RangeResponse(header=HEADER, kvs=kvs, more=more and count > 0, count=count))) == count


def test_logged_request_text_is_truncated() -> None:
    puts = [RequestOp(request_put=PutRequest(key=b"k" * 1_000_000)) for _ in range(10)]
    text = format_request(TxnRequest(success=puts))
    assert len(text) < MAX_TEXT_CHARS + MAX_KEY_BYTES + 100
    assert text.endswith(" ...")


@pytest.mark.slow
def test_p20_live_member_logs_every_call_above_threshold() -> None:
    """With a threshold that every call exceeds; --metrics=extensive also records them in a histogram."""
    flags = {"warning-unary-request-duration": "1us", "metrics": "extensive"}
    with start_kvorum(flags) as server, Api(server.address) as api:
        api(PutRequest(key=b"foo", value=b"secret"))
        api(StatusRequest())
        api(MemberListRequest())
        api(LockRequest(name=b"mine"))
        api.status(AuthenticateRequest(name="nobody", password="secret"))
        http_client = http.client.HTTPConnection(server.address, timeout=DEADLINE_S)
        http_client.request("POST", "/v3/lease/leases", "{}")
        assert http_client.getresponse().read()
        http_client.request("GET", "/metrics")
        page = http_client.getresponse().read().decode()
        http_client.close()
        for service, method in (("KV", "Put"), ("Maintenance", "Status"), ("Lease", "LeaseLeases")):
            labels = f'grpc_method="{method}",grpc_service="etcdserverpb.{service}",grpc_type="unary"'
            assert f"grpc_server_handling_seconds_count{{{labels}}} 1\n" in page
        assert 'etcd_server_request_duration_seconds_count{success="true",type="Put"} 1\n' in page

        def logged() -> dict[str, dict[str, Any]]:
            return {line["response type"].rpartition("/")[2]: line for line in server.log_records("request stats")}

        expected = {"Put", "Status", "MemberList", "LeaseLeases", "Lock", "Authenticate"}
        wait_until(lambda: logged().keys() >= expected, "the calls to be logged")
        put = logged()["Put"]
        assert put["level"] == "warn"
        assert all(line["remote"].startswith("127.0.0.1:") for line in logged().values())
        assert (put["request count"], put["request content"]) == (1, 'key:"foo" value_size:6')
        assert "secret" not in server.log_path.read_text()
