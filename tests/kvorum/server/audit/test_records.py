"""The lines that calls and deletions become."""

import random

import pytest
from google.protobuf.descriptor import FieldDescriptor

from kvorum import errors
from kvorum.base.escapes import escape, printable, unescape
from kvorum.base.protocol import methods
from kvorum.base.protocol.ranges import LINEARIZABLE_PROBE
from kvorum.node.apply.machine.auth.users import NO_PASSWORD
from kvorum.node.apply.maintenance.audit import DeletionAudit
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.pool import is_repeated
from kvorum.server.audit import records
from tests.kvorum.server.audit.logs import Log

HEADER = {"cluster_id": 0xC1, "revision": 7}


@pytest.fixture
def log(tmp_path):
    log = Log(tmp_path / "audit.log")
    yield log
    assert "cannot format an audit record" not in log.messages


def put(key):
    return {"request_put": {"key": key, "value": b"value"}}


def delete(key):
    return {"request_delete_range": {"key": key, "range_end": key + b"z"}}


def keys_of(line):
    return [op["key"] for op in line.get("ops", ())]


def test_escaped_keys_are_printable_and_lossless():
    pieces = [
        b"\\",
        b"x41",
        b"\n",
        b"\x1b[2J",
        b"\xff",
        b"\x7f",
        b"\xed\xa0\x80",
        *map(str.encode, "é\x9b\u202e😀\U000e0001"),
    ]
    for _ in range(300):
        key = b"".join(random.choices(pieces, k=6)) + random.randbytes(2)
        text = escape(key)
        assert text.isprintable() and printable(text) == text and unescape(text) == key
    assert escape("/größe 1".encode()) == "/größe 1"


def test_write_is_logged_with_its_real_result_after_the_client_has_left(log):
    log.call(methods.PUT, rpc.PutRequest(key=b"k", value=b"value", lease=-1), rpc.PutResponse(header=HEADER))
    (line,) = log.lines()
    del line["time"]
    assert line == {
        "source": "member",
        "server": "m1",
        "keyspace": "",
        "user": "alice",
        "certificate": "app",
        "client": "10.0.0.1:5000",
        "method": "Put",
        "result": "ok",
        "cluster": "c1",
        "revision": 7,
        "request_bytes": 21,
        "response_bytes": 7,
        "ops": [{"op": "put", "key": "k", "lease": "f" * 16}],
    }


@pytest.mark.parametrize(
    ("status", "result"),
    [
        (errors.TIMEOUT_DUE_TO_LEADER_FAIL, "unknown"),
        (errors.STOPPED, "unknown"),
        ((errors.Code.UNKNOWN, errors.TIMEOUT.message), "unknown"),
        (errors.IS_FROZEN, "failed"),
        (errors.NO_SPACE, "failed"),
        (errors.USER_EMPTY, "denied"),
        (errors.INVALID_AUTH_TOKEN, "denied"),
    ],
)
def test_unsuccessful_transaction_has_its_caller_and_the_writes_of_both_branches(log, status, result):
    log.call(methods.TXN, rpc.TxnRequest(success=[put(b"a")], failure=[delete(b"b")]), status)
    (line,) = log.lines()
    assert (line["result"], line["user"], keys_of(line), line.get("revision")) == (result, "alice", ["a", "b"], None)


@pytest.mark.parametrize("piece_bytes", [0, 1, 7, 1000])
def test_nested_transaction_lists_only_the_branches_taken(log, piece_bytes):
    inner = {"success": [put(b"not taken")], "failure": [delete(b"b"), put(b"c")]}
    request = rpc.TxnRequest(
        success=[{"request_range": {"key": b"read"}}, delete(b"a"), {"request_txn": inner}, delete(b"d")],
        failure=[put(b"not taken")],
    )
    kvs = [{"key": b"k", "value": b"\x10\x01\x1a" * 100}]
    inner_responses = [{"response_delete_range": {"header": HEADER}}, {"response_put": {"prev_kv": kvs[0]}}]
    responses = [
        {"response_range": {"kvs": kvs, "count": 1}},
        {"response_delete_range": {"deleted": 300, "prev_kvs": kvs}},
        {"response_txn": {"header": {}, "responses": inner_responses}},
        {"response_delete_range": {"deleted": 2}},
    ]
    reply = rpc.TxnResponse(header=HEADER, succeeded=True, responses=responses).SerializeToString()
    if piece_bytes:
        call = log.begin(methods.TXN, request)
        for start in range(0, len(reply), piece_bytes):
            call.reply_piece(memoryview(reply)[start : start + piece_bytes], start + piece_bytes >= len(reply))
    else:
        log.call(methods.TXN, request, reply)
    (line,) = log.lines()
    assert [(op["key"], op.get("deleted")) for op in line["ops"]] == [("a", 300), ("b", 0), ("c", None), ("d", 2)]
    assert (line["revision"], line["response_bytes"]) == (7, len(reply))


def test_large_response_is_not_retained(log):
    call = log.begin(methods.DELETE_RANGE, rpc.DeleteRangeRequest(key=b"a", range_end=b"b", prev_kv=True))
    reply = rpc.DeleteRangeResponse(header=HEADER, deleted=5, prev_kvs=[{"value": bytes(1 << 20)}])
    record = call.hooks.audit.record
    call.reply(reply.SerializeToString())
    assert len(record.reply) <= 128
    assert log.lines()[0]["ops"][0]["deleted"] == 5


@pytest.mark.parametrize("logs_reads", [False, True])
def test_reads_are_logged_only_on_request_or_when_denied(tmp_path, logs_reads):
    log = Log(tmp_path / "audit.log", logs_reads=logs_reads)
    for key, outcome in ((b"allowed", rpc.TxnResponse(succeeded=True)), (b"denied", errors.PERMISSION_DENIED)):
        log.call(methods.RANGE, rpc.RangeRequest(key=key), outcome)
        log.call(methods.TXN, rpc.TxnRequest(success=[{"request_range": {"key": key}}]), outcome)
    assert list(map(keys_of, log.lines())) == [["allowed"]] * 2 * logs_reads + [["denied"]] * 2


def test_health_probes_of_proxies_are_not_logged_as_denied(log):
    log.call(methods.RANGE, LINEARIZABLE_PROBE, errors.USER_EMPTY)
    log.call(methods.RANGE, rpc.RangeRequest(key=b"health", range_end=b"\0"), errors.USER_EMPTY)
    assert [line["ops"][0].get("range_end") for line in log.lines()] == [r"\x00"]


def fill(message, depth=0):
    """Sets every text field: those that may be logged to `public`, and all others to `secret`."""
    public = {"key", "range_end", "name", "user", "role", "peerURLs", "version", "common_names", "authorities"}
    public |= {"serial_number", "revoke_names", "unrevoke_names", "unrevoke_digests", "revoked_names", "roles"}
    for field in message.DESCRIPTOR.fields:
        value = getattr(message, field.name)
        if field.type == FieldDescriptor.TYPE_MESSAGE and depth < 4:
            fill(value.add() if is_repeated(field) else value, depth + 1)
        elif field.type in (FieldDescriptor.TYPE_STRING, FieldDescriptor.TYPE_BYTES):
            text = "public" if field.name in public else "secret"
            text = text if field.type == FieldDescriptor.TYPE_STRING else text.encode()
            value.append(text) if is_repeated(field) else setattr(message, field.name, text)
    return message


def test_no_method_logs_a_value_password_or_token(tmp_path):
    log = Log(tmp_path / "audit.log", logs_reads=True)
    for method, (request_type, _) in records._DESCRIBERS.items():
        log.call(method, fill(request_type()), errors.PERMISSION_DENIED)
    log.call(methods.TXN, rpc.TxnRequest(success=[{"request_put": fill(rpc.PutRequest())}]), errors.TIMEOUT)
    log.call(methods.AUTHENTICATE, fill(rpc.AuthenticateRequest()), fill(rpc.AuthenticateResponse()))
    assert len(log.lines()) == len(records._DESCRIBERS) + 2
    assert "public" in log.path.read_text() and "secret" not in log.path.read_text()


@pytest.mark.parametrize("error", [errors.AUTH_FAILED, NO_PASSWORD])
def test_rejected_login_is_logged_as_denied(log, error):
    log.call(methods.AUTHENTICATE, rpc.AuthenticateRequest(name="bob"), error)
    assert [(line["result"], line["name"], line.get("user")) for line in log.lines()] == [("denied", "bob", None)]


def test_malformed_request_is_logged_as_failed(log):
    log.call(methods.PUT, b"\xff", errors.unmarshal_error(ValueError()))
    assert log.lines()[0]["result"] == "failed"


@pytest.mark.slow
def test_lines_are_bounded_whatever_the_request(log):
    huge = rpc.TxnRequest(success=[delete(b"\xff" * 5000)] * 20)
    log.call(methods.TXN, huge, errors.TIMEOUT)
    log.call(methods.USER_ADD, rpc.AuthUserAddRequest(name="\n" * 100_000), (3, "\n" * 100_000))
    *parts, _ = log.lines()
    assert [op["truncated"] for line in parts for op in line["ops"]] == [True] * 20
    assert [line.get("part", 1) for line in parts] == list(range(1, len(parts) + 1))
    assert max(map(len, log.path.read_bytes().splitlines())) < 128 << 10


def test_denied_transaction_logs_a_bounded_number_of_operations(log):
    log.call(methods.TXN, rpc.TxnRequest(success=[put(b"k")] * 1000), errors.PERMISSION_DENIED)
    assert sum(len(line["ops"]) for line in log.lines()) == records.MAX_REJECTED_OPS


def test_keys_of_a_lease_are_copied_and_logged_in_parts_after_their_entry_is_durable(log):
    audit, keys = DeletionAudit(log.log, 0xC1), {b"key/%d" % number for number in range(2000)}
    expected = sorted(key.decode() for key in keys)
    audit.on_revoke("shop", 5, keys, 9, is_expiry=True)
    keys.clear()
    assert log.lines() == []
    audit.run_slice()
    lines = log.lines()
    assert len(lines) > 1 and sorted(key for line in lines for key in keys_of(line)) == expected
    assert {(line["method"], line["keyspace"], line["revision"]) for line in lines} == {("LeaseExpire", "shop", 9)}
