"""The replicated state machine: determinism, reply routing, and fatal errors."""

import random
from collections.abc import Iterator
from pathlib import Path

import pytest
from google.protobuf.message import Message

from kvorum import errors
from kvorum.node.apply.machine.state_machine import SLICE_BYTES, BrokenInvariant
from kvorum.node.links.frames import Process
from kvorum.node.links.requests import (
    ACCESS_SEQUENCE,
    INTERNAL_USER,
    MORE,
    RECORD,
    AuthMethod,
    Op,
    pack_batch,
    pack_record,
    pack_user,
)
from kvorum.node.raft.core.messages import EntryType
from kvorum.pb.auth_pb2 import Permission
from kvorum.pb.internal_pb2 import ClusterVersion, Login, Publish
from kvorum.pb.rpc_pb2 import (
    AlarmRequest,
    AlarmType,
    AuthDisableRequest,
    AuthEnableRequest,
    AuthenticateResponse,
    AuthRoleAddRequest,
    AuthRoleGrantPermissionRequest,
    AuthUserAddRequest,
    AuthUserGrantRoleRequest,
    AuthUserRevokeRoleRequest,
    CompactionRequest,
    Compare,
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseRevokeRequest,
    PutRequest,
    PutResponse,
    TxnRequest,
)
from tests.node.apply.entries import (
    FRONT,
    INCARNATION,
    MEMBER,
    Entry,
    MachineUnderTest,
    batch,
    bootstrap_entry,
    frame,
    normal_entry,
    replies,
)
from tests.node.apply.mvcc.store import DiskFullError, delete_op, put_op, range_op, txn_op


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[MachineUnderTest]:
    opened = MachineUnderTest(tmp_path / "db")
    yield opened
    opened.close()


def random_requests(rng: random.Random, count: int) -> list[Message]:
    """Requests that pass a front's validation; some fail with API errors."""
    requests: list[Message] = []
    for number in range(count):
        key = b"k%d" % rng.randrange(12)
        lease_id = rng.randrange(1, 5)
        kind = rng.randrange(9)
        if kind < 3:
            requests.append(PutRequest(key=key, value=b"v%d" % number, lease=rng.choice([0, 0, lease_id])))
        elif kind == 3:
            requests.append(DeleteRangeRequest(key=key, range_end=rng.choice([b"", b"\0", b"k5"]), prev_kv=True))
        elif kind == 4:
            compare = Compare(key=key, target=Compare.VERSION, version=1, result=Compare.GREATER)
            nested = txn_op([put_op(b"n", b"1")], [delete_op(b"n")], [compare])
            requests.append(TxnRequest(compare=[compare], success=[put_op(key, b"t"), nested], failure=[range_op(key)]))
        elif kind == 5:
            requests.append(LeaseGrantRequest(ID=lease_id, TTL=60))
        elif kind == 6:
            requests.append(LeaseRevokeRequest(ID=lease_id))
        elif kind == 7:
            requests.append(CompactionRequest(revision=rng.randrange(number + 2)))
        else:
            action = rng.choice([AlarmRequest.ACTIVATE, AlarmRequest.DEACTIVATE])
            requests.append(AlarmRequest(action=action, memberID=MEMBER, alarm=AlarmType.NOSPACE))
    return requests


def random_log(seed: int) -> list[Entry]:
    rng = random.Random(seed)
    log: list[Entry] = [bootstrap_entry(), normal_entry()]
    log.append(normal_entry(batch(Publish(member_id=MEMBER, name="m1", client_urls=["http://c:1"]))))
    log.append(normal_entry(batch(ClusterVersion(version="3.7.0"))))
    sizes = [(rng.randrange(1, 6), rng.randrange(1, 6)) for _ in range(30)]
    return log + [normal_entry(*[batch(*random_requests(rng, size)) for size in pair]) for pair in sizes]


@pytest.mark.parametrize("seed", range(4))
def test_same_log_gives_same_rows_regardless_of_framing_and_crashes(tmp_path: Path, seed: int) -> None:
    """Invariant 3: one at a time, all at once, or cut by commits and crashes at any request."""
    log = random_log(seed)
    rng = random.Random(seed)
    one_by_one, all_, crashing = (MachineUnderTest(tmp_path / name) for name in ("one", "all", "cut"))
    for entry in log:
        one_by_one.execute(entry)
    all_.execute(*log)
    while crashing.machine.dispatched_index < len(log):
        done = crashing.machine.dispatched_index
        crashing.machine.load_frame(frame(done + 1, *log[done:]))
        for _ in range(rng.randrange(1, 9)):
            finished = crashing.machine.step()
            if rng.random() < 0.5:
                crashing.commit()
            if finished:
                break
        crashing.reopen()
    assert one_by_one.rows() == all_.rows()
    assert crashing.rows() == one_by_one.rows()
    assert one_by_one.store.revision == all_.store.revision == crashing.store.revision
    for machine in (one_by_one, all_, crashing):
        machine.close()


@pytest.fixture
def tiny_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvorum.node.apply.machine.state_machine.SLICE_BYTES", 0)


@pytest.mark.slow
@pytest.mark.usefixtures("tiny_slices")
@pytest.mark.parametrize("seed", range(3))
def test_crash_inside_entry_neither_repeats_nor_skips_requests(tmp_path: Path, seed: int) -> None:
    """Invariant 2: the cursor counts the requests done within an entry."""
    log = random_log(seed)[:14]
    whole, crashing = MachineUnderTest(tmp_path / "whole"), MachineUnderTest(tmp_path / "cut")
    whole.execute(*log)
    committed_inside = 0
    while crashing.machine.dispatched_index < len(log):
        done = crashing.machine.dispatched_index
        crashing.machine.load_frame(frame(done + 1, *log[done:]))
        crashing.machine.step()
        committed_inside += crashing.machine.cursor.requests_done > 0
        crashing.commit()
        crashing.reopen()
    assert committed_inside > 10
    assert crashing.rows() == whole.rows()
    whole.close()
    crashing.close()


def test_replies_go_only_to_requests_of_this_member_and_incarnation(machine: MachineUnderTest) -> None:
    """Invariant 4: by front, in order, each by its sequence."""
    put = PutRequest(key=b"a", value=b"1")
    machine.machine.load_frame(
        frame(
            1,
            bootstrap_entry(),
            normal_entry(
                batch(put, put, first=5),
                batch(put, member=MEMBER + 1),
                batch(put, incarnation=INCARNATION - 1),
                batch(put, origin=FRONT + 1, first=9),
                batch(put, origin=Process.APPLY, first=3),
            ),
        )
    )
    while not machine.machine.step():
        pass
    machine.commit()
    assert machine.store.revision == 7
    replied = {
        origin: [sequence for sequence, _, _ in replies(packed)]
        for origin, packed in machine.machine.context.replies.items()
    }
    assert replied == {FRONT: [5, 6], FRONT + 1: [9], Process.APPLY: [3]}


def test_long_entries_are_executed_in_slices(machine: MachineUnderTest) -> None:
    """Invariant 9. The replies of one slice may be sent before the next slice runs."""
    value = bytes(1000)
    count = 10 * SLICE_BYTES // len(value)
    machine.machine.load_frame(
        frame(1, normal_entry(batch(*[PutRequest(key=b"%d" % i, value=value) for i in range(count)])))
    )
    slices = 0
    replied: list[int] = []
    while machine.machine.has_frame:
        machine.machine.step()
        machine.commit()
        replied += [sequence for sequence, _, _ in machine.take_replies()]
        slices += 1
    assert 10 <= slices <= 13
    assert replied == list(range(1, count + 1))
    assert machine.store.revision == 1 + count


def test_gap_in_entry_indexes_raises(machine: MachineUnderTest) -> None:
    machine.machine.load_frame(frame(2, normal_entry()))
    with pytest.raises(AssertionError, match="entry 2 came after 0"):
        machine.machine.step()


def malformed(op: int, body: bytes, flags: int = 0) -> Entry:
    good = pack_record(Op.PUT, PutRequest(key=b"a").SerializeToString())
    bad = RECORD.pack(len(body), op, flags, 0) + body
    return 2, EntryType.NORMAL, pack_batch(FRONT, MEMBER, INCARNATION, 1, [good, bad])


@pytest.mark.parametrize(
    ("entry", "cause"),
    [
        (malformed(99, b""), "KeyError"),
        (malformed(Op.PUT, b"\xff"), "DecodeError"),
        (malformed(Op.PUT, b"", flags=2), "flags 2, which this release"),
        (malformed(Op.LEASE_GRANT, b""), "the front chooses the id"),
    ],
    ids=["unknown op", "no protobuf", "an unknown flag", "an unchecked request"],
)
def test_malformed_request_halts_state_machine_and_reports_position(
    machine: MachineUnderTest, entry: Entry, cause: str
) -> None:
    """Invariant 5: never skipped."""
    machine.machine.load_frame(frame(1, bootstrap_entry(), entry))
    with pytest.raises(BrokenInvariant, match=rf"entry 2, request 1 \(op \d+, \d+ bytes\): .*{cause}"):
        machine.machine.step()


def test_unknown_batch_format_halts_state_machine(machine: MachineUnderTest) -> None:
    data = bytearray(batch(PutRequest(key=b"a")))
    data[4] = 2
    machine.machine.load_frame(frame(1, (2, EntryType.NORMAL, bytes(data))))
    with pytest.raises(AssertionError, match="format 2"):
        machine.machine.step()


def test_failed_commit_is_retried_without_reexecuting_requests(machine: MachineUnderTest) -> None:
    machine.machine.load_frame(
        frame(1, normal_entry(batch(LeaseGrantRequest(ID=7, TTL=9), PutRequest(key=b"a", lease=7))))
    )
    assert machine.machine.step()
    machine.database.failures = 2
    for _ in range(2):
        with pytest.raises(DiskFullError):
            machine.store.commit(machine.machine.cursor)
    machine.commit()
    assert [code for _, code, _ in machine.take_replies()] == [0, 0]
    machine.reopen()
    assert machine.store.revision == 2
    assert list(machine.lessor.keys_of(7)) == [b"a"]
    assert machine.machine.dispatched_index == 1


def test_lease_grant_and_revoke_apply_with_expected_headers_and_errors(machine: MachineUnderTest) -> None:
    """L4, L20, L21: through the log, with their headers."""
    code, body = machine.request(LeaseGrantRequest(ID=-5, TTL=60))
    grant = LeaseGrantResponse.FromString(body)
    assert (code, grant.ID, grant.TTL, grant.header.revision) == (0, -5, 60, 1)
    assert machine.request(LeaseGrantRequest(ID=-5, TTL=60)) == _error_reply(errors.LEASE_EXIST)
    machine.request(PutRequest(key=b"b", lease=-5))
    machine.request(PutRequest(key=b"a", lease=-5))
    code, body = machine.request(LeaseRevokeRequest(ID=-5))
    assert (code, PutResponse.FromString(body).header.revision) == (0, 4)
    assert machine.request(LeaseRevokeRequest(ID=-5)) == _error_reply(errors.LEASE_NOT_FOUND)
    assert machine.request(PutRequest(key=b"b", lease=-5)) == _error_reply(errors.LEASE_NOT_FOUND)
    assert (machine.machine.context.leases_granted, machine.machine.context.leases_revoked) == (1, 1)


def test_C7_physical_compaction_reply_is_deferred_only_on_proposing_member(machine: MachineUnderTest) -> None:
    machine.request(PutRequest(key=b"a"))
    assert machine.execute(normal_entry(batch(CompactionRequest(revision=1, physical=True), first=8))) == [
        (8, MORE, b"")
    ]
    assert machine.compaction_waiters() == [(FRONT, 8)]
    assert machine.request(CompactionRequest(revision=1, physical=True)) == _error_reply(errors.COMPACTED)
    foreign = normal_entry(batch(CompactionRequest(revision=2, physical=True), member=1))
    assert machine.execute(foreign) == []
    assert machine.compaction_waiters() == [(FRONT, 8)], "the other member defers the reply to its own client"


def _error_reply(status: errors.Status) -> tuple[int, bytes]:
    return status.code, status.message.encode()


def enable_auth(machine: MachineUnderTest) -> None:
    """root, and ann who may write a."""
    machine.execute(
        bootstrap_entry(),
        normal_entry(
            batch(
                AuthUserAddRequest(name="root"),
                AuthUserGrantRoleRequest(user="root", role="root"),
                AuthUserAddRequest(name="ann", hashedPassword="aDE="),
                AuthRoleAddRequest(name="r"),
                AuthRoleGrantPermissionRequest(name="r", perm=Permission(permType=Permission.WRITE, key=b"a")),
                AuthUserGrantRoleRequest(user="ann", role="r"),
                AuthEnableRequest(),
            )
        ),
    )


def test_permissions_are_checked_at_request_position_in_log(machine: MachineUnderTest) -> None:
    enable_auth(machine)
    put = PutRequest(key=b"a")
    ann, root = (pack_user(name, 7, AuthMethod.LOGIN) for name in ("ann", "root"))
    assert machine.request(put)[0] == errors.USER_EMPTY.code
    assert machine.request(PutRequest(key=b"b"), ann)[0] == errors.PERMISSION_DENIED.code
    revoke = AuthUserRevokeRoleRequest(name="ann", role="r")
    replies = machine.execute(
        normal_entry(batch(put, user=ann), batch(revoke, user=root, first=2), batch(put, user=ann, first=3))
    )
    assert [code for _, code, _ in replies] == [0, 0, errors.PERMISSION_DENIED.code]
    machine.execute(normal_entry(batch(AuthDisableRequest(), user=root)))
    assert machine.request(put, ann)[0] == machine.request(put)[0] == 0


def test_physical_compaction_reply_is_deferred_with_auth_enabled(machine: MachineUnderTest) -> None:
    """C7: the caller's identity precedes the request bytes and must not be parsed as part of them."""
    enable_auth(machine)
    machine.request(PutRequest(key=b"a"), INTERNAL_USER)
    root = pack_user("root", 7, AuthMethod.LOGIN)
    assert machine.execute(normal_entry(batch(CompactionRequest(revision=2, physical=True), user=root))) == [
        (1, MORE, b"")
    ]
    assert machine.compaction_waiters() == [(FRONT, 1)]


def test_internal_proposal_needs_no_user(machine: MachineUnderTest) -> None:
    """A58: the revoke of an expired lease."""
    enable_auth(machine)
    machine.request(LeaseGrantRequest(ID=7, TTL=60), INTERNAL_USER)
    machine.execute(normal_entry(batch(LeaseRevokeRequest(ID=7), origin=Process.APPLY)))
    assert not machine.lessor.exists(7)


def test_all_fronts_are_notified_of_auth_change_before_reply(machine: MachineUnderTest) -> None:
    enable_auth(machine)
    machine.machine.load_frame(frame(3, normal_entry(batch(AuthDisableRequest(), user=INTERNAL_USER))))
    while not machine.machine.step():
        pass
    notification = (ACCESS_SEQUENCE, MORE, b"\0\0")
    first, second = (list(replies(machine.machine.context.replies[front])) for front in (FRONT, FRONT + 1))
    assert (first[0], second) == (notification, [notification])
    assert first[1][:2] == (1, 0)


def test_a10_simple_token_ends_with_index_of_login_entry(machine: MachineUnderTest) -> None:
    enable_auth(machine)
    code, body = machine.request(Login(name="ann", hash=b"h1", prefix="abc"))
    assert (code, AuthenticateResponse.FromString(body).token) == (0, "abc.3")
    assert machine.logins == [("/abc.3", pack_user("ann", 7, AuthMethod.LOGIN))]
    assert machine.request(Login(name="ann", hash=b"old", prefix="abc"))[0] == errors.AUTH_FAILED.code
    assert len(machine.logins) == 1
