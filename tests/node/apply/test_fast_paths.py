"""Two members get the same requests, one of them with a fast path turned off. Their bytes must be the same."""

import random
from math import inf
from unittest.mock import Mock

import pytest

from kvorum.node.apply.machine import keyspace_machine
from kvorum.node.apply.machine.auth import authorizer
from kvorum.node.apply.machine.keyspace_machine import KeyspaceMachine
from kvorum.node.apply.machine.state_machine import StateMachine
from kvorum.node.apply.mvcc import plain_txn, store
from kvorum.node.apply.mvcc.pointers import HISTORY_ROW
from kvorum.node.apply.reads import dispatch, sliced
from kvorum.node.apply.reads.dispatch import ReadDispatcher
from kvorum.node.links.frames import Kind, pack_frame, unpack_frame
from kvorum.node.links.requests import (
    ADDRESS,
    INTERNAL_USER,
    REJECTIONS,
    AuthMethod,
    Op,
    pack_read,
    pack_rejected_user,
    pack_user,
)
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.auth_pb2 import Permission
from tests.node.apply.entries import FRONT, random_request
from tests.node.apply.fakes import get
from tests.node.apply.parking.member import ParkingMember, keyspace_at, operator

ANN = pack_user("ann", 0, AuthMethod.CERTIFICATE)
USERS = (
    *(INTERNAL_USER, ANN) * 3,
    b"",
    pack_user("unknown", 0, AuthMethod.CERTIFICATE),
    pack_user("ann", 1, AuthMethod.LOGIN),
    pack_user("ann", 999, AuthMethod.CLAIM),
    pack_rejected_user(16, "invalid token"),
)
ENABLE_AUTH = (
    rpc.AuthUserAddRequest(name="root"),
    rpc.AuthUserGrantRoleRequest(user="root", role="root"),
    rpc.AuthUserAddRequest(name="ann"),
    rpc.AuthRoleAddRequest(name="r"),
    rpc.AuthRoleGrantPermissionRequest(name="r", perm=Permission(permType="READ", key=b"0", range_end=b"6")),
    rpc.AuthRoleGrantPermissionRequest(name="r", perm=Permission(permType="WRITE", key=b"2", range_end=b"8")),
    rpc.AuthUserGrantRoleRequest(user="ann", role="r"),
    rpc.AuthEnableRequest(),
)
READS = (
    *(get(b"%d" % number, serializable=bool(number % 2)) for number in range(10)),
    *(get(b"0damaged"), get(b"0missing"), get(b""), get(b"0" * 128), get(b"0", b"3"), get(b"0", revision=999)),
    (Op.RANGE, b"\x0a\x05k"),
    (Op.MAY_READ, get(b"0")[1]),
)


@pytest.fixture
def members(tmp_path, monkeypatch):
    """Neither time nor the size of the replies ends an iteration, so one iteration serves a whole frame."""
    monkeypatch.setattr(dispatch, "REPLY_BUDGET_BYTES", inf)
    pair = [ParkingMember(tmp_path / name) for name in ("fast", "general")]
    for member in pair:
        member.tick_s = 0.0
    yield pair
    for member in pair:
        member.close()


def serve_random_reads(member, names, has_auth, state):
    addresses = [b"", *map(member.create, names)]
    keyspaces = [keyspace_at(member, address) for address in addresses]
    for address, keyspace in zip(addresses, keyspaces, strict=True):
        values = [address + bytes(size) for size in (0, 9, 200, 3000, 20_000) * 2]
        puts = [rpc.PutRequest(key=b"%d" % number, value=value) for number, value in enumerate(values)]
        member.call(address, *puts, rpc.PutRequest(key=b"0damaged", value=bytes(9000)), *ENABLE_AUTH * has_auth)
        member.machine.commit()
        keyspace.store.database.pending[keyspace.store.mvcc.current.get(b"0damaged")[0][HISTORY_ROW]] = None
    for keyspace in keyspaces[:2]:
        keyspace.replica.entry.state, keyspace.replica.rejection = state, REJECTIONS.get(state)
        if keyspace.address:
            member.machine.keyspaces.reindex(keyspace)
    others = [other for address in addresses[1:] for other in (operator(address), address[:8] + b"\7" * 8)]
    rng, records = random.Random(1), []
    for address in [*addresses, *others, ADDRESS.pack(0, 0), ADDRESS.pack(77, 1), *addresses] * 3:
        for op, body in rng.choices(READS, k=30):
            records.append(pack_read(op, len(records) + 1, body, 0, rng.choice(USERS), address))
    member.shell.run_once(unpack_frame(pack_frame(FRONT, Kind.READS, 0, b"".join(records))))
    # The error for a damaged value names the data directory.
    replies = [(*head, body.replace(bytes(member.path), b"")) for *head, body in member.shell.take_replies()]
    metrics = member.shell.state()["metrics"]
    assert {sequence for sequence, _, _ in replies} == set(range(1, len(records) + 1))
    counts = metrics["etcd_mvcc_range_total"], metrics["etcd_server_range_duration_seconds"]
    return replies, counts, [keyspace.usage(0).reads for keyspace in keyspaces]


@pytest.mark.slow
@pytest.mark.parametrize("has_auth", [False, True])
@pytest.mark.parametrize(("names", "state"), [("", 0), *(("ab", state) for state in range(5))])
def test_loop_for_gets_gives_the_replies_and_counts_of_the_general_path(members, monkeypatch, names, has_auth, state):
    reads = members[0].shell.components.reads
    reads._serve_read = Mock(wraps=reads._serve_read)
    fast = serve_random_reads(members[0], names, has_auth, state)
    assert reads._serve_read.call_count < max(fast[0])[0], "no read took the fast path"
    monkeypatch.setattr(ReadDispatcher, "_serve_gets", lambda *_: 0)
    monkeypatch.setattr(store, "decode_single_key", lambda _request: None)
    assert serve_random_reads(members[1], names, has_auth, state) == fast


def test_every_read_operation_has_a_handler(members):
    assert set(members[0].shell.components.reads._handlers) == {op for op in Op if op >= Op.RANGE} - {Op.MOVE_LEADER}


def random_put(rng, _member, key):
    options = [{}] * 12 + [{"lease": 1}, {"lease": 99}, {"prev_kv": True}, {"ignore_lease": True}]
    value = b"v" * rng.choice((0, 1, 1, 200, 3000))
    return rpc.RequestOp(request_put=rpc.PutRequest(key=key, value=value, **rng.choice(options)))


def random_get(rng, member, key):
    """Mostly a plain get, at the current revision or near it."""
    current = member.machine.default.store.revision
    revision = rng.choice((0, 0, 0, current, current - rng.randrange(8), current + 1, 1, -1))
    options = [{}] * 12 + [{"serializable": True}] * 6
    options += [{"keys_only": True}, {"count_only": True}, {"range_end": b"5"}, {"min_mod_revision": current}]
    return rpc.RequestOp(request_range=rpc.RangeRequest(key=key, revision=revision, **rng.choice(options)))


def random_txn(rng, member, random_operation):
    """A transaction as STM sends them, or nearly so."""
    keys = [b"%d" % number for number in rng.sample(range(10), rng.randrange(4))]
    unchanged = {"target": "MOD", "result": "LESS", "mod_revision": member.machine.default.store.revision}
    conditions = [unchanged] * 6 + [{**unchanged, "range_end": b"9"}, {"target": "VALUE", "value": b"v"}]
    compares = [rpc.Compare(key=key, **rng.choice(conditions)) for key in keys if rng.random() < 0.5]
    success, failure = (
        [operation(rng, member, key) for key in keys]
        for operation in (random_operation, rng.choice((random_get, random_operation)))
    )
    return rpc.TxnRequest(compare=compares, success=success, failure=failure)


def random_write(rng, member):
    key = b"%d" % rng.randrange(10)
    put = rpc.PutRequest(key=key, value=b"v", lease=rng.choice((0, 0, 1)), prev_kv=rng.random() < 0.2)
    revisions = [kv.mod_revision for kv in rpc.RangeResponse.FromString(member.machine.default.store.get(key)).kvs]
    guarded = rpc.TxnRequest(
        compare=[rpc.Compare(key=key, target="MOD", mod_revision=rng.choice((0, *revisions * 3)))],
        success=[rpc.RequestOp(request_put=put)],
        failure=[rpc.RequestOp(request_range=rpc.RangeRequest(key=key))] * rng.randrange(2),
    )
    alarm = rpc.AlarmRequest(action=rng.choice(("ACTIVATE", *["DEACTIVATE"] * 4)), alarm="NOSPACE", memberID=1)
    commit = random_txn(rng, member, random_put)
    requests = random_request(rng), put, guarded, commit, rpc.DeleteRangeRequest(key=key), alarm
    return rng.choices(requests, (6, 2, 5, 5, 2, 1))[0]


def execute_random_writes(member):
    rng, keys, events = random.Random(1), member.machine.default.store, []
    take_events = keys.take_events
    keys.take_events = lambda: events.extend(take_events()) or []
    for number in range(150):
        member.call(b"", *ENABLE_AUTH * (number == 50))
        member.submit(b"", *(random_write(rng, member) for _ in range(4)), user=rng.choice(USERS))
    member.settle()
    keys.take_events()
    return member.responses, events, member.rows()


def unshared_execution(patch):
    patch.setattr(StateMachine, "_execute_unshared", lambda _self, _data, offset, *_: offset)


def plain_transactions(patch):
    patch.setattr(plain_txn, "choose_branch", lambda *_: None)


def guarded_put(patch):
    plain_transactions(patch)
    for module in (keyspace_machine, authorizer):
        patch.setattr(module, "parse_guarded_put", lambda _body: None)


def authorized_put(patch):
    def check_first(self, caller, op, body, handler):
        self.authorizer.check(op, caller, body)
        return handler(body)

    patch.setattr(KeyspaceMachine, "_execute_authorized", check_first)


def single_key_delete(patch):
    def delete_range(self, request, responds):
        txn = store.WriteTxn(self.mvcc, responds)
        return self._begin(txn, store.run_delete_range(txn, rpc.DeleteRangeRequest.FromString(request)))

    patch.setattr(store.Store, "begin_delete_range", delete_range)


@pytest.mark.slow
@pytest.mark.parametrize(
    "turn_off", [unshared_execution, plain_transactions, guarded_put, authorized_put, single_key_delete]
)
def test_fast_write_gives_the_responses_events_and_rows_of_the_general_path(members, monkeypatch, turn_off):
    fast = execute_random_writes(members[0])
    turn_off(monkeypatch)
    assert execute_random_writes(members[1]) == fast


@pytest.mark.slow
def test_point_lookups_give_the_response_of_a_scan(members, monkeypatch):
    member = members[0]
    member.fill(b"")
    options = [{"limit": limit, "sort_order": order} for limit in (0, 1, 2) for order in ("NONE", "DESCEND")]
    reads = [get(b"%d" % start, b"%d" % (start + 3), **fields) for start in range(7) for fields in options]
    fast = [member.read(b"", *read) for read in reads]
    monkeypatch.setattr("kvorum.node.apply.mvcc.ranges._MAX_POINT_LOOKUPS", 0)
    assert [member.read(b"", *read) for read in reads] == fast


def read_random_txns(member):
    rng, responses = random.Random(1), []
    for number in range(1, 150):
        member.call(b"", random_txn(rng, member, random_put), rpc.DeleteRangeRequest(key=b"%d" % rng.randrange(30)))
        if number % 10 == 0:
            member.call(b"", rpc.CompactionRequest(revision=member.machine.default.store.revision - 1))
        for _ in range(5):
            request = random_txn(rng, member, random_get)
            responses.append(member.read(b"", Op.TXN_READ, request.SerializeToString()))
    return responses


@pytest.mark.slow
def test_plain_gets_of_a_transaction_give_the_responses_of_the_general_path(members, monkeypatch):
    general_reads = Mock(wraps=sliced.TxnRead)
    monkeypatch.setattr(sliced, "TxnRead", general_reads)
    fast = read_random_txns(members[0])
    assert 0.2 < general_reads.call_count / len(fast) < 0.8, "both paths must be used"
    plain_transactions(monkeypatch)
    assert read_random_txns(members[1]) == fast
