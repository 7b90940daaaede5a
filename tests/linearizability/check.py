"""Checks that a history is linearizable.

One transaction creates each revision but the first, and every reply carries its revision. So there is no need to search
for an order, as in the general case (Wing & Gong, "Testing and Verifying Concurrent Objects", 1993): a write is
linearized at its own revision, a read right after the one in its header. It remains to check that each reply is right
at that point, that the order agrees with real time, and that every revision has exactly one cause: an acknowledged
write, a write with an unknown outcome, or the end of a lease.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from google.protobuf.message import Message

from kvorum import errors
from kvorum.errors import ApiError, Status
from kvorum.pb.mvcc_pb2 import Event
from kvorum.pb.rpc_pb2 import (
    CompactionRequest,
    DeleteRangeRequest,
    LeaseKeepAliveResponse,
    PutRequest,
    RangeRequest,
    RangeResponse,
    TxnRequest,
    TxnResponse,
)
from tests.linearizability.history import History, Operation, Request, Session, format_one_line
from tests.linearizability.leases import LeaseChecker
from tests.linearizability.replay import Execution, Replay
from tests.linearizability.watching import check_watch


def check(history: History, *, clock_error: float = 0.0) -> list[str]:
    """Lists the violations in the history; empty if there are none.

    `clock_error` is how much faster than the clients' clock a server's may run, as a fraction: leases expire by the
    server's.
    """
    replay = Replay(history.revisions)
    linearized = [_Linearized.from_operation(operation) for operation in history.operations]
    observations = _observations(history, linearized)
    leases = LeaseChecker(history, replay, _first_seen(observations), clock_error)
    problems = [*replay.problems]
    problems += _check_replies(replay, linearized)
    problems += _check_real_time(observations, linearized)
    problems += _check_sessions(linearized)
    problems += _check_revision_causes(replay, observations, linearized, leases)
    problems += _check_compactions(linearized)
    problems += leases.problems
    for number, watch in enumerate(history.watches):
        problems += [f"watch {number}: {problem}" for problem in check_watch(watch, replay)]
    return problems


@dataclass(slots=True)
class _Linearized:
    """An operation, the revision of its response (0: unknown), and whether it created that revision."""

    operation: Operation
    revision: int
    wrote: bool
    linearizable: bool  # must reflect every revision seen before it began

    @classmethod
    def from_operation(cls, operation: Operation) -> _Linearized:
        reply = operation.outcome
        if reply is None or isinstance(reply, Status | LeaseKeepAliveResponse):  # a keep-alive has the leader's header
            return cls(operation, 0, False, False)
        wrote = isinstance(operation.request, PutRequest) or _has_written(reply)
        return cls(operation, reply.header.revision, wrote, not _is_serializable(operation.request))


def _has_written(reply: Message) -> bool:
    if not isinstance(reply, TxnResponse):
        return bool(getattr(reply, "deleted", 0))
    return any(
        part.HasField("response_put")
        or part.response_delete_range.deleted > 0
        or (part.HasField("response_txn") and _has_written(part.response_txn))
        for part in reply.responses
    )


def _is_serializable(request: Request) -> bool:
    """Whether the request allows a stale response. Requests that go through the log never do."""
    if isinstance(request, RangeRequest):
        return request.serializable
    if isinstance(request, TxnRequest):
        operations = [*request.success, *request.failure]
        return bool(operations) and all(
            operation.HasField("request_range") and operation.request_range.serializable for operation in operations
        )
    return False


def _execute(execution: Execution, request: Request) -> Message | None:
    """The reply that the request must get, its header's other fields empty; None for what changes no key."""
    match request:
        case RangeRequest():
            return execution.range(request)
        case PutRequest():
            return execution.put(request)
        case DeleteRangeRequest():
            return execution.delete_range(request)
        case TxnRequest():
            return execution.txn(request)
        case _:
            return None


# replies


def _check_replies(replay: Replay, linearized: Iterable[_Linearized]) -> list[str]:
    problems = []
    for op in linearized:
        operation, revision = op.operation, op.revision
        if not revision:
            continue
        if revision > replay.last:
            problems.append(f"answered at a revision that was lost: {operation}")
            continue
        execution = Execution(replay, revision - op.wrote)
        try:
            expected = _execute(execution, operation.request)
        except ApiError as error:
            problems.append(f"should have failed with {error.status}: {operation}")
            continue
        if expected is None:
            continue
        if op.wrote != bool(execution.events):
            problems.append(
                f"changes {_format_events(execution.events)} at {revision}, but was answered otherwise: {operation}"
            )
        elif op.wrote and not same_events(execution.events, replay.events(revision)):
            problems.append(
                f"acknowledged, but revision {revision} is {_format_events(replay.events(revision))}: {operation}"
            )
        elif _with_revision_only_header(operation.outcome) != expected:
            problems.append(f"should have been answered with {format_one_line(expected)}: {operation}")
    return problems


def _format_events(events: Iterable[Event]) -> str:
    return " ".join(format_one_line(event) for event in events)


def _with_revision_only_header(reply: object) -> Message:
    assert isinstance(reply, Message)
    stripped = type(reply)()
    stripped.CopyFrom(reply)
    revision = reply.header.revision  # type: ignore[attr-defined]  # every reply of the API has a header
    stripped.header.Clear()  # type: ignore[attr-defined]
    stripped.header.revision = revision  # type: ignore[attr-defined]
    return stripped


def same_events(events: Sequence[Event], other_events: Sequence[Event]) -> bool:
    """Whether two transactions changed the same; previous values are not compared."""
    return len(events) == len(other_events) and all(
        left.type == other.type and left.kv == other.kv for left, other in zip(events, other_events, strict=True)
    )


# real time


class _Observation(NamedTuple):
    """A revision, and a time at which a client or the recorder had seen it."""

    at_s: float
    revision: int


def _observations(history: History, linearized: Iterable[_Linearized]) -> list[_Observation]:
    observations = [_Observation(op.operation.ended_s, op.revision) for op in linearized if op.revision]
    observations += [
        _Observation(received.at_s, received.events[-1].kv.mod_revision)
        for watch in history.watches
        for received in watch.received
        if received.events
    ]
    observations += [_Observation(seen_s, number) for number, _, seen_s in history.revisions if seen_s < math.inf]
    return sorted(observations)


def _first_seen(observations: Iterable[_Observation]) -> dict[int, float]:
    """When each revision was first known to exist: seeing one implies all before it."""
    first: dict[int, float] = {}
    for at_s, revision in observations:
        for seen in range(len(first) + 2, revision + 1):
            first[seen] = at_s
    return first


class _RevisionFloor:
    """The highest revision seen before a time. Query it in order of time."""

    def __init__(self, observations: Sequence[_Observation]) -> None:
        self._observations = observations
        self._position = 0
        self._revision = 0

    def before(self, time_s: float) -> int:
        while self._position < len(self._observations) and self._observations[self._position].at_s < time_s:
            self._revision = max(self._revision, self._observations[self._position].revision)
            self._position += 1
        return self._revision


def _check_real_time(observations: Sequence[_Observation], linearized: Sequence[_Linearized]) -> list[str]:
    """An operation is ordered after all revisions seen before it began: a write is newer, a read not older."""
    problems = []
    floor = _RevisionFloor(observations)
    for op in sorted(linearized, key=lambda op: op.operation.began_s):
        floor_revision = floor.before(op.operation.began_s)
        if op.revision and op.linearizable and op.revision < floor_revision + op.wrote:
            problems.append(f"stale: revision {floor_revision} was known before it began: {op.operation}")
    return problems


def _check_sessions(linearized: Sequence[_Linearized]) -> list[str]:
    """Within one run of a member, revisions never decrease."""
    problems = []
    by_session: dict[Session, list[_Linearized]] = {}
    for op in linearized:
        if op.revision:
            by_session.setdefault(op.operation.session, []).append(op)
    for session_ops in by_session.values():
        floor = _RevisionFloor(sorted(_Observation(op.operation.ended_s, op.revision) for op in session_ops))
        for op in sorted(session_ops, key=lambda op: op.operation.began_s):
            floor_revision = floor.before(op.operation.began_s)
            if op.revision < floor_revision:
                problems.append(f"back in time: this member had answered at {floor_revision} before: {op.operation}")
    return problems


# the cause of each revision


class _UnknownWrite(NamedTuple):
    """A request with an unknown outcome, and the highest revision known when it began."""

    operation: Operation
    known_revision: int


def _check_revision_causes(
    replay: Replay, observations: Sequence[_Observation], linearized: Sequence[_Linearized], leases: LeaseChecker
) -> list[str]:
    problems = []
    writers: dict[int, Operation] = {}
    for op in linearized:
        if op.wrote:
            other = writers.setdefault(op.revision, op.operation)
            if other is not op.operation:
                problems.append(f"both were acknowledged with revision {op.revision}: {other} and {op.operation}")
    floor = _RevisionFloor(observations)
    attempts = [
        _UnknownWrite(op.operation, floor.before(op.operation.began_s))
        for op in sorted(linearized, key=lambda op: op.operation.began_s)
        if op.operation.outcome is None
        and isinstance(op.operation.request, PutRequest | DeleteRangeRequest | TxnRequest)
    ]
    unclaimed = [
        revision
        for revision in range(2, replay.last + 1)
        if revision not in writers and leases.lease_ended_at(revision) is None
    ]
    candidates = {
        revision: [number for number, attempt in enumerate(attempts) if _could_have_written(replay, attempt, revision)]
        for revision in unclaimed
    }
    attempt_by_revision = _maximum_matching(candidates)
    for revision in unclaimed:
        if revision not in attempt_by_revision:
            cause = "by no request" if not candidates[revision] else "by one that made another revision"
            problems.append(f"revision {revision} was made {cause}: {_format_events(replay.events(revision))}")
    return problems


def _could_have_written(replay: Replay, attempt: _UnknownWrite, revision: int) -> bool:
    if revision <= attempt.known_revision:
        return False
    events = replay.events(revision)
    if not _may_touch(attempt.operation.request, events[0] if events else None):
        return False
    execution = Execution(replay, revision - 1)
    try:
        _execute(execution, attempt.operation.request)
    except ApiError:
        return False
    return bool(execution.events) and same_events(execution.events, events)


def _may_touch(request: Request, event: Event | None) -> bool:
    """A cheap filter: a put of another value cannot have caused this event."""
    if event is None or not isinstance(request, PutRequest):
        return event is not None
    return event.kv.key == request.key and (request.ignore_value or event.kv.value == request.value)


def _maximum_matching(candidates: dict[int, list[int]]) -> dict[int, int]:
    """Matches as many revisions as possible with distinct attempts, by augmenting paths (Kuhn, 1955)."""
    owner: dict[int, int] = {}  # attempt -> revision

    def assign(revision: int, tried: set[int]) -> bool:
        for attempt in candidates[revision]:
            if attempt in tried:
                continue
            tried.add(attempt)
            if attempt not in owner or assign(owner[attempt], tried):
                owner[attempt] = revision
                return True
        return False

    for revision in candidates:
        assign(revision, set())
    return {revision: attempt for attempt, revision in owner.items()}


# compaction


def _check_compactions(linearized: Sequence[_Linearized]) -> list[str]:
    """After an acknowledged compaction no linearizable read returns older revisions; before one began, all are
    readable."""
    problems = []
    compactions = [op for op in linearized if isinstance(op.operation.request, CompactionRequest)]
    for op in linearized:
        operation = op.operation
        revision = operation.request.revision if isinstance(operation.request, RangeRequest | CompactionRequest) else 0
        if revision <= 0:
            continue
        if operation.outcome == errors.COMPACTED:
            began = [
                other.operation.began_s
                for other in compactions
                if other is not op
                and _compacts_beyond(other.operation, revision, isinstance(operation.request, CompactionRequest))
            ]
            if min(began, default=math.inf) > operation.ended_s:
                problems.append(f"the revision was not compacted: {operation}")
        elif op.revision and op.linearizable and isinstance(operation.outcome, RangeResponse):
            problems += [
                f"a revision compacted before it began: {operation}"
                for other in compactions
                if other.revision
                and other.operation.ended_s < operation.began_s
                and _compacts_beyond(other.operation, revision, False)
            ]
    return problems


def _compacts_beyond(operation: Operation, revision: int, inclusive: bool) -> bool:
    assert isinstance(operation.request, CompactionRequest)
    if isinstance(operation.outcome, Status):
        return False
    return operation.request.revision > revision or (inclusive and operation.request.revision == revision)
