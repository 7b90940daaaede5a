"""A transaction's long ranges are read after its write, so the member that responds does not fall behind."""

import random
from contextlib import closing

import pytest

from kvorum.node.apply.machine.state_machine import DELETED_WHILE_PARKED
from kvorum.node.apply.mvcc import steps
from kvorum.node.links.requests import Op
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.operator_pb2 import ChangeRequest
from tests.node.apply.keyspace_member import ALL
from tests.node.apply.parking.member import DELETE_ALL, KEYS, PUT, ParkingMember, keyspace_at, operator
from tests.seeds import rounds

pytestmark = pytest.mark.rounds

SORTED = {"request_range": {"key": b"\0", "range_end": b"\0", "sort_target": "MOD", "sort_order": "DESCEND"}}
PUT_AND_READS = rpc.TxnRequest(success=[{"request_put": PUT}, *[SORTED] * 64])


def finish_writes(member):
    while member.machine.parking.queues:
        member.run_once()


@pytest.mark.slow
def test_later_requests_do_not_wait_for_the_ranges_of_a_transaction(member, noisy):
    txn = member.submit(noisy, PUT_AND_READS)
    put, read = member.submit(noisy, rpc.PutRequest(key=b"next")), member.query(noisy, Op.RANGE, ALL)
    while read not in member.responses:
        member.run_once()
    assert put in member.responses and txn not in member.responses
    member.settle()
    response = rpc.TxnResponse.FromString(member.responses[txn])
    assert response.header.revision == KEYS + 2
    assert [one.response_range.kvs[0].key for one in response.responses[1:]] == [PUT.key] * 64
    assert {one.response_range.count for one in response.responses[1:]} == {KEYS + 1}


@pytest.mark.slow
def test_compaction_keeps_the_history_of_an_unfinished_response(member, noisy):
    past = {"request_range": {"key": b"\0", "range_end": b"\0", "revision": 11}}
    txn = member.submit(noisy, rpc.TxnRequest(success=[*PUT_AND_READS.success, past]))
    member.submit(noisy, DELETE_ALL, PUT, rpc.CompactionRequest(revision=KEYS + 4))
    finish_writes(member)
    member.advance(0.5)
    compaction = keyspace_at(member, noisy).store.compaction
    assert txn not in member.responses
    assert (compaction.compacted_revision, compaction.deleted_versions) == (KEYS + 4, 0)
    member.settle()
    ranges = [one.response_range for one in rpc.TxnResponse.FromString(member.responses[txn]).responses[1:]]
    assert [len(one.kvs) for one in ranges] == [KEYS + 1] * 64 + [10]
    member.advance(1)
    assert compaction.is_idle and compaction.deleted_versions > KEYS


@pytest.mark.parametrize("iterations", range(4))
def test_crash_before_the_response_applies_the_write_once(member, noisy, monkeypatch, iterations):
    monkeypatch.setattr(steps, "STEP_ROWS", KEYS - 1)
    member.tick_s = 0.002
    member.submit(noisy, rpc.TxnRequest(success=[{"request_put": PUT}, SORTED, SORTED]))
    for _ in range(iterations):
        member.run_once()
    member.crash()
    member.settle()
    (kv,) = rpc.RangeResponse.FromString(member.read(noisy, Op.RANGE, rpc.RangeRequest(key=PUT.key))).kvs
    assert (kv.version, kv.mod_revision) == (1, KEYS + 2)


def test_unfinished_responses_fail_when_the_keyspace_is_deleted(member):
    noisy = member.create("noisy")
    member.load(noisy)
    first = member.submit(noisy, PUT_AND_READS, PUT_AND_READS)
    finish_writes(member)
    member.call(operator(noisy), ChangeRequest(action="DELETE", id=keyspace_at(member, noisy).id, version=1))
    assert [member.responses[first], member.responses[first + 1]] == [DELETED_WHILE_PARKED] * 2


def random_operations(rng, keys, revision, depth=0):
    """`keys` are those that the transaction may still write."""
    operations = []
    for _ in range(rng.randint(1, 6)):
        draw = rng.random()
        if draw < 0.5 or not keys:
            fields = {
                "key": b"%03d" % rng.randrange(12),
                "range_end": rng.choice((b"", b"\0", b"008")),
                "revision": rng.choice((0, 0, 0, -1, revision, rng.randint(1, revision))),
                "limit": rng.choice((0, 0, 2)),
                "sort_target": rng.choice(("KEY", "KEY", "MOD", "VALUE")),
                "sort_order": rng.choice(("NONE", "ASCEND", "DESCEND")),
                "keys_only": rng.random() < 0.2,
                "count_only": rng.random() < 0.1,
            }
            operations.append({"request_range": fields})
        elif draw < 0.75:
            operations.append({"request_put": {"key": keys.pop(), "value": rng.randbytes(rng.choice((3, 3, 9000)))}})
        elif draw < 0.9 or depth == 2:
            operations.append({"request_delete_range": {"key": keys.pop()}})
        else:
            operations.append({"request_txn": {"success": random_operations(rng, keys, revision, depth + 1)}})
    return operations


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(rounds(16, in_make_test=2)))
def test_postponed_ranges_see_what_they_would_have_seen_within_the_write(tmp_path, monkeypatch, seed):
    rng = random.Random(seed)
    with closing(ParkingMember(tmp_path / "a")) as inline, closing(ParkingMember(tmp_path / "b")) as postponing:
        for _ in range(8):
            first, expected, requests = postponing.sequence, [], []
            for _ in range(8):
                keys = rng.sample([b"%03d" % n for n in range(12)], 12)
                requests.append(
                    rpc.TxnRequest(success=random_operations(rng, keys, inline.machine.default.store.revision))
                )
                monkeypatch.setattr(steps, "STEP_ROWS", 10**6)
                expected += inline.call(b"", requests[-1])
            monkeypatch.setattr(steps, "STEP_ROWS", rng.choice((1, 8, 30)))
            postponing.submit(b"", *requests)
            postponing.settle()
            assert [postponing.responses[first + n] for n in range(8)] == expected
        assert not postponing.machine.default.store.compaction.pins
