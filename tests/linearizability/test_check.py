"""The checker accepts correct histories and detects each kind of violation."""

from __future__ import annotations

import math
from typing import Any

from kvorum import errors
from kvorum.errors import Status
from kvorum.pb.mvcc_pb2 import Event, KeyValue
from kvorum.pb.rpc_pb2 import (
    CompactionRequest,
    CompactionResponse,
    Compare,
    DeleteRangeRequest,
    DeleteRangeResponse,
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    LeaseRevokeRequest,
    LeaseRevokeResponse,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    RequestOp,
    ResponseHeader,
    ResponseOp,
    TxnRequest,
    TxnResponse,
)
from tests.linearizability.check import check
from tests.linearizability.history import History, Operation, Received, Reply, Request, Revision, Session, Watch

SESSION, OTHER_SESSION = Session(1, 1), Session(2, 1)


def kv(key: bytes, value: bytes, revision: int, created: int = 0, version: int = 1, lease: int = 0) -> KeyValue:
    created = created or revision
    return KeyValue(key=key, value=value, mod_revision=revision, create_revision=created, version=version, lease=lease)


def put(*arguments: Any, **options: Any) -> Event:
    return Event(type=Event.PUT, kv=kv(*arguments, **options))


def deleted(key: bytes, revision: int) -> Event:
    return Event(type=Event.DELETE, kv=KeyValue(key=key, mod_revision=revision))


def header(revision: int) -> ResponseHeader:
    return ResponseHeader(cluster_id=7, member_id=1, raft_term=3, revision=revision)


def operation(
    began_s: float, ended_s: float, request: Request, outcome: Reply | Status | None, session: Session = SESSION
) -> Operation:
    return Operation(began_s, ended_s, session, request, outcome)


def acknowledged_put(
    began_s: float, ended_s: float, key: bytes, value: bytes, revision: int, **options: Any
) -> Operation:
    return operation(
        began_s, ended_s, PutRequest(key=key, value=value, **options), PutResponse(header=header(revision))
    )


def unknown_put(began_s: float, key: bytes, value: bytes) -> Operation:
    return operation(began_s, began_s + 1, PutRequest(key=key, value=value), None)


def read(
    began_s: float,
    ended_s: float,
    key: bytes,
    header_revision: int,
    *found: KeyValue,
    session: Session = SESSION,
    **options: Any,
) -> Operation:
    reply = RangeResponse(header=header(header_revision), kvs=found, count=len(found))
    return operation(began_s, ended_s, RangeRequest(key=key, **options), reply, session)


REVISIONS = [
    Revision(2, (put(b"a", b"1", 2),)),
    Revision(3, (put(b"a", b"2", 3, 2, 2), put(b"b", b"2", 3))),
    Revision(4, (put(b"a", b"3", 4, 2, 3),)),
    Revision(5, (deleted(b"b", 5),)),
]
A1, A2, A3 = (revision.events[0].kv for revision in REVISIONS[:3])
TXN = TxnRequest(
    compare=[Compare(key=b"a", target="VALUE", value=b"1")],
    success=[RequestOp(request_put=PutRequest(key=key, value=b"2")) for key in (b"a", b"b")],
)
TXN_REPLY = TxnResponse(
    header=header(3),
    succeeded=True,
    responses=[ResponseOp(response_put=PutResponse(header=ResponseHeader(revision=3)))] * 2,
)
OPERATIONS = [
    acknowledged_put(0, 1, b"a", b"1", 2),
    operation(2, 3, TXN, TXN_REPLY),
    unknown_put(4, b"a", b"3"),
    unknown_put(4, b"a", b"never"),
    operation(6, 7, DeleteRangeRequest(key=b"b"), DeleteRangeResponse(header=header(5), deleted=1)),
    read(8, 9, b"a", 5, A3),
    read(8, 9, b"a", 3, A2, session=OTHER_SESSION, serializable=True),
    read(8, 9, b"a", 5, A1, revision=2),
]


def problems(
    *more: Operation,
    revisions: list[Revision] = REVISIONS,
    operations: list[Operation] = OPERATIONS,
    watches: tuple[Watch, ...] = (),
) -> str:
    return "\n".join(check(History([*operations, *more], list(watches), revisions)))


def test_accepts_correct_history() -> None:
    assert problems() == ""


# writes


def test_detects_lost_acknowledged_write() -> None:
    assert "revision that was lost" in problems(acknowledged_put(10, 11, b"a", b"9", 6))


def test_detects_two_writes_to_one_key_acknowledged_at_same_revision() -> None:
    assert "both were acknowledged with revision 4" in problems(
        acknowledged_put(4, 11, b"a", b"3", 4), acknowledged_put(4, 11, b"a", b"9", 4)
    )


def test_detects_split_brain_writes_at_same_revision() -> None:
    found = problems(acknowledged_put(3.5, 5, b"a", b"3", 4), acknowledged_put(3.5, 5, b"z", b"other", 4))
    assert "both were acknowledged" in found and "but revision 4 is" in found


def test_detects_write_with_unknown_outcome_applied_twice() -> None:
    again = Revision(6, (put(b"a", b"3", 6, 2, 4),))
    assert "by one that made another revision" in problems(revisions=[*REVISIONS, again])


def test_detects_acknowledged_write_applied_twice() -> None:
    again = Revision(6, (put(b"a", b"1", 6, 2, 4),))
    assert "made by no request" in problems(revisions=[*REVISIONS, again])


def test_each_unacknowledged_revision_needs_a_distinct_unknown_write() -> None:
    """Identical requests with unknown outcomes: each revision needs its own, which began early enough."""
    log = [
        Revision(2, (put(b"a", b"x", 2),)),
        Revision(3, (put(b"a", b"x", 3, 2, 2),)),
        Revision(4, (put(b"a", b"x", 4, 2, 3),)),
    ]
    late = read(2, 3, b"a", 2, log[0].events[0].kv)
    early, last = [unknown_put(0, b"a", b"x"), unknown_put(0, b"a", b"x")], unknown_put(5, b"a", b"x")
    assert problems(revisions=log, operations=[*early, late, last]) == ""
    assert "by one that made another" in problems(revisions=log, operations=[*early, late])
    assert "by one that made another" in problems(
        revisions=log, operations=[early[0], late, last, unknown_put(5, b"b", b"x")]
    )


def test_detects_rejected_write_that_was_applied() -> None:
    rejected = operation(0, 1, PutRequest(key=b"a", value=b"1"), errors.NO_SPACE)
    assert "made by no request" in problems(operations=[rejected, *OPERATIONS[1:]])


def test_detects_partially_applied_transaction() -> None:
    half = Revision(3, REVISIONS[1].events[:1])
    assert "but revision 3 is" in problems(revisions=[REVISIONS[0], half, *REVISIONS[2:]])


def test_detects_transaction_taking_wrong_branch() -> None:
    reply = TxnResponse(header=header(2), succeeded=False)
    assert "but was answered otherwise" in problems(operations=[OPERATIONS[0], operation(2, 3, TXN, reply)])


def test_detects_write_order_violating_real_time() -> None:
    late = acknowledged_put(10, 11, b"a", b"3", 4)
    assert "stale: revision 5 was known" in problems(operations=[*OPERATIONS[:2], late, *OPERATIONS[4:]])


def test_detects_revision_seen_before_its_unknown_write_began() -> None:
    late = unknown_put(10, b"a", b"3")
    assert "revision 4 was made by no request" in problems(operations=[*OPERATIONS[:2], late, *OPERATIONS[4:]])


def test_detects_delete_wrongly_reporting_no_deleted_keys() -> None:
    nothing = operation(6, 7, DeleteRangeRequest(key=b"b"), DeleteRangeResponse(header=header(4)))
    assert "but was answered otherwise" in problems(operations=[*OPERATIONS[:4], nothing, *OPERATIONS[5:]])


# the log


def test_detects_gap_in_revisions() -> None:
    assert "revision 5 follows 3" in problems(revisions=[*REVISIONS[:2], REVISIONS[3]])


def test_detects_wrong_key_version() -> None:
    wrong = Revision(4, (put(b"a", b"3", 4, 2, 7),))
    assert "version or create revision are wrong" in problems(revisions=[*REVISIONS[:2], wrong, REVISIONS[3]])


def test_detects_delete_event_for_missing_key() -> None:
    assert "deletes what is not there" in problems(revisions=[*REVISIONS, Revision(6, (deleted(b"c", 6),))])


# reads


def test_detects_stale_linearizable_read() -> None:
    assert "stale: revision 5 was known" in problems(read(8, 9, b"a", 4, A3))


def test_detects_read_older_than_earlier_read() -> None:
    """The write was not acknowledged, but a reader had seen it."""
    reads = [read(5, 5.5, b"a", 4, A3), read(5.6, 5.7, b"a", 3, A2, session=OTHER_SESSION)]
    assert "stale: revision 4 was known" in problems(*reads)


def test_detects_read_older_than_delivered_watch_event() -> None:
    watch = Watch(b"a", b"", 4, received=[Received(5.0, 4, REVISIONS[2].events)])
    assert "stale: revision 4 was known" in problems(read(5.6, 5.7, b"a", 3, A2), watches=(watch,))


def test_detects_read_older_than_revision_observed_in_store() -> None:
    revisions = [*REVISIONS[:2], REVISIONS[2]._replace(seen_s=5.0), REVISIONS[3]]
    assert "stale: revision 4 was known" in problems(read(5.6, 5.7, b"a", 3, A2), revisions=revisions)


def test_detects_dirty_read_of_uncommitted_value() -> None:
    assert "should have been answered with" in problems(read(8, 9, b"a", 5, kv(b"a", b"never", 4, 2, 3)))


def test_detects_read_of_revision_before_its_write_began() -> None:
    """Seen before its write began, so that write cannot have made it."""
    early = read(1.2, 1.4, b"b", 3, REVISIONS[1].events[1].kv, session=OTHER_SESSION)
    assert "stale: revision 3 was known" in problems(early)


def test_detects_read_of_lost_revision() -> None:
    assert "revision that was lost" in problems(read(8, 9, b"a", 6, A3))


def test_serializable_read_may_be_stale_but_not_wrong() -> None:
    assert problems(read(8, 9, b"a", 2, A1, session=Session(3, 1), serializable=True)) == ""
    wrong = read(8, 9, b"a", 2, A2, session=Session(3, 1), serializable=True)
    assert "should have been answered with" in problems(wrong)


def test_detects_member_revision_decreasing_within_a_session() -> None:
    older_read = read(9.5, 9.6, b"a", 2, A1, session=OTHER_SESSION, serializable=True)
    assert "back in time" in problems(older_read)
    assert problems(read(9.5, 9.6, b"a", 2, A1, session=OTHER_SESSION._replace(generation=2), serializable=True)) == ""


def test_detects_wrong_value_in_historical_read() -> None:
    assert "should have been answered with" in problems(read(8, 9, b"a", 5, A2, revision=2))


def test_compacted_errors_must_agree_with_acknowledged_compactions() -> None:
    compaction = operation(10, 11, CompactionRequest(revision=4), CompactionResponse(header=header(5)))
    rejected = operation(12, 13, RangeRequest(key=b"a", revision=3), errors.COMPACTED)
    assert problems(compaction, rejected) == ""
    assert "the revision was not compacted" in problems(rejected)
    assert "compacted before it began" in problems(compaction, read(12, 13, b"a", 5, A2, revision=3))
    assert problems(compaction, read(12, 13, b"a", 5, A3, revision=4)) == ""


# leases


GRANT = operation(0, 1, LeaseGrantRequest(ID=9, TTL=10), LeaseGrantResponse(header=header(1), ID=9, TTL=10))
LEASED = [
    Revision(2, (put(b"a", b"1", 2, lease=9),)),
    Revision(3, (put(b"b", b"1", 3, lease=9),)),
    Revision(4, (deleted(b"a", 4), deleted(b"b", 4)), seen_s=20.0),
]
LEASE_OPERATIONS = [
    GRANT,
    acknowledged_put(2, 3, b"a", b"1", 2, lease=9),
    acknowledged_put(2, 4, b"b", b"1", 3, lease=9),
]


def keep_alive(began_s: float, ttl_s: int = 10) -> Operation:
    reply = LeaseKeepAliveResponse(header=header(3), ID=9, TTL=ttl_s)
    return operation(began_s, began_s + 1, LeaseKeepAliveRequest(ID=9), reply)


def test_accepts_lease_expiry_after_full_ttl() -> None:
    assert problems(revisions=LEASED, operations=[*LEASE_OPERATIONS, keep_alive(9.9)]) == ""


def test_detects_keys_deleted_before_lease_ttl_elapsed() -> None:
    assert "revision 4 was made by no request" in problems(
        revisions=LEASED, operations=[*LEASE_OPERATIONS, keep_alive(10.1)]
    )


def test_detects_lease_not_found_before_ttl_elapsed() -> None:
    keep_alives = [keep_alive(10.1), keep_alive(15.0, ttl_s=0)]
    assert "gone before its time" in problems(revisions=LEASED[:2], operations=[*LEASE_OPERATIONS, *keep_alives])
    rejected = operation(15, 16, PutRequest(key=b"c", lease=9), errors.LEASE_NOT_FOUND)
    assert "gone before its time" in problems(
        revisions=LEASED[:2], operations=[*LEASE_OPERATIONS, keep_alive(10.1), rejected]
    )


def test_accepts_revoked_lease_ending_before_its_ttl() -> None:
    revoke = operation(12, 13, LeaseRevokeRequest(ID=9), LeaseRevokeResponse(header=header(4)))
    assert problems(revisions=LEASED, operations=[*LEASE_OPERATIONS, keep_alive(10.1), revoke]) == ""


def test_detects_lease_expiry_leaving_a_key_behind() -> None:
    part = LEASED[2]._replace(events=LEASED[2].events[:1])
    assert "made by no request" in problems(revisions=[*LEASED[:2], part], operations=LEASE_OPERATIONS)


def test_detects_lease_expiry_deleting_keys_out_of_order() -> None:
    swapped = LEASED[2]._replace(events=LEASED[2].events[::-1])
    assert "made by no request" in problems(revisions=[*LEASED[:2], swapped], operations=LEASE_OPERATIONS)


# watches


def watch_problems(*received: Received, start: int = 2, seen_to: int = 0, **options: Any) -> str:
    return problems(watches=(Watch(b"a", b"z", start, received=list(received), seen_to=seen_to, **options),))


RESPONSES = [Received(9.0, 5, revision.events) for revision in REVISIONS]


def test_accepts_watcher_that_received_all_events() -> None:
    assert watch_problems(*RESPONSES, seen_to=5) == ""
    assert watch_problems(Received(9.0, 5, sum((revision.events for revision in REVISIONS), ())), seen_to=5) == ""
    assert watch_problems(Received(9.0, 5, ()), start=6, seen_to=5) == ""


def test_detects_missing_duplicate_reordered_or_split_watch_events() -> None:
    part = Received(9.0, 5, REVISIONS[1].events[:1])
    for wrong in (
        [RESPONSES[0], RESPONSES[2]],
        [*RESPONSES[:2], RESPONSES[1]],
        [RESPONSES[1], RESPONSES[0]],
        [RESPONSES[0], part],
        [RESPONSES[0], part, Received(9.0, 5, REVISIONS[1].events[1:])],
    ):
        assert "it received" in watch_problems(*wrong)


def test_detects_watch_event_never_delivered() -> None:
    assert "never received" in watch_problems(*RESPONSES[:3], seen_to=5)
    assert watch_problems(*RESPONSES[:3], seen_to=4) == ""


def test_detects_progress_notification_ahead_of_undelivered_events() -> None:
    assert "it received nothing instead of" in watch_problems(RESPONSES[0], Received(9.0, 3, ()))
    assert watch_problems(RESPONSES[0], Received(9.0, 2, ())) == ""


def test_detects_watch_event_of_lost_revision() -> None:
    assert "which was lost" in watch_problems(*RESPONSES, Received(9.0, 6, (put(b"a", b"9", 6, 2, 4),)))


def test_watch_filters_and_prev_kv_are_checked() -> None:
    only_deletes = Received(
        9.0, 5, (Event(type=Event.DELETE, kv=deleted(b"b", 5).kv, prev_kv=REVISIONS[1].events[1].kv),)
    )
    assert watch_problems(only_deletes, no_puts=True, prev_kv=True, seen_to=5) == ""
    wrong = Received(9.0, 5, (Event(type=Event.DELETE, kv=deleted(b"b", 5).kv, prev_kv=A1),))
    assert "it received" in watch_problems(wrong, no_puts=True, prev_kv=True)
    assert "it received" in watch_problems(only_deletes, no_puts=True)


def test_resume_revision_follows_last_event_or_progress_notification() -> None:
    watch = Watch(b"a", b"z", 2)
    assert watch.resume_revision() == 2
    watch.received.append(RESPONSES[1])
    assert watch.resume_revision() == 4
    watch.received.append(Received(9.0, 7, ()))
    assert watch.resume_revision() == 8
    assert watch.seen_to == 0 and REVISIONS[0].seen_s == math.inf
