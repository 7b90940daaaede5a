"""Pure checks that raft runs on membership changes and leadership transfers before proposing them.

A change passes three checks (M5): authorization in the front; the rules here, which protect quorum using the receiving
member's current connections; and the deterministic `Membership.check_change` when it is applied.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from kvorum import errors
from kvorum.errors import Code, Status
from kvorum.node.links.requests import BATCH, FORMAT_VERSION, RECORD, REPLY, Op, is_valid_batches, iter_batches
from kvorum.node.membership import Membership
from kvorum.node.raft.core.change import ChangeType, ConfChange, decode_change
from kvorum.node.raft.core.messages import DATA, TYPE, Entry, EntryType
from kvorum.pb.internal_pb2 import MemberChange
from kvorum.pb.rpc_pb2 import Member, MoveLeaderResponse

HEALTHY_S: Final = 5.0
"""A peer counts as healthy once it has been connected for longer than this."""

FORCED: Final = Status(
    Code.FAILED_PRECONDITION,
    "kvorum: this member runs with --force-new-cluster, so its next start would remove the new member; "
    "restart it without that flag first",
)

MEMBER_CHANGE_OPS: Final = frozenset({Op.MEMBER_ADD, Op.MEMBER_REMOVE, Op.MEMBER_UPDATE, Op.MEMBER_PROMOTE})


class ChangeRequest(NamedTuple):
    """One request of a CHANGES frame; `batch` is the bytes that become the context of the logged change."""

    origin: int
    sequence: int
    op: int
    body: bytes
    batch: bytes


def decode_requests(payload: bytes, offset: int = 0) -> Iterator[ChangeRequest]:
    """Decodes the requests of a CHANGES frame from offset `offset`; each is a separate batch."""
    for batch in iter_batches(payload, offset):
        assert batch.size == 1, "a change of members shares its batch"
        length, op, _, _ = RECORD.unpack_from(payload, batch.records_at)
        body_at = batch.records_at + RECORD.size
        assert body_at + length == batch.end
        batch_bytes = payload[offset : batch.end]
        offset = batch.end
        yield ChangeRequest(batch.origin, batch.first_sequence, op, payload[body_at : batch.end], batch_bytes)


def decode_forwarded_promotion(payload: bytes) -> ChangeRequest | None:
    """Decodes a learner promotion forwarded to the leader; None if the payload is anything else."""
    request = _decode_single(payload)
    return request if request is not None and request.op == Op.MEMBER_PROMOTE else None


def _decode_single(payload: bytes) -> ChangeRequest | None:
    """Decodes a peer's batch of exactly one change; None if it is malformed."""
    body_at = BATCH.size + RECORD.size
    if len(payload) < body_at:
        return None
    length, version, _, _, size, _, _, _ = BATCH.unpack_from(payload)
    body_bytes, op, flags, _ = RECORD.unpack_from(payload, BATCH.size)
    if (length, version, size, flags, body_at + body_bytes) != (len(payload), FORMAT_VERSION, 1, 0, length):
        return None
    try:
        MemberChange.FromString(payload[body_at:])
    except DecodeError:
        return None
    return next(decode_requests(payload)) if op in MEMBER_CHANGE_OPS else None


def is_valid_proposal(entries: Sequence[Entry]) -> bool:
    """Whether a peer's proposal is well-formed: request batches, or one membership change.

    Request bodies are not validated: peers are trusted, and TLS authenticates them.
    """
    if len(entries) == 1 and entries[0][TYPE] == EntryType.NORMAL:
        return is_valid_batches(entries[0][DATA])
    types = {entry[TYPE] for entry in entries}
    if types == {EntryType.NORMAL}:
        return all(is_valid_batches(entry[DATA]) for entry in entries)
    if types != {EntryType.CONF_CHANGE} or len(entries) != 1:
        return False
    try:
        change = decode_change(entries[0][DATA])
    except ValueError:
        return False
    request = _decode_single(change.context)
    if request is None:
        return False
    member_change = MemberChange.FromString(request.body)
    # The core ignores a change with ID 0, but the member list would gain an entry.
    return (
        bool(member_change.ID or request.op != Op.MEMBER_ADD)
        and conf_change(request.op, member_change, request.batch) == change
    )


def conf_change(op: int, change: MemberChange, batch: bytes) -> ConfChange:
    """The ConfChange to propose. `batch` is its context, which apply executes."""
    match op:
        case Op.MEMBER_ADD:
            type_ = ChangeType.ADD_LEARNER if change.isLearner else ChangeType.ADD_VOTER
        case Op.MEMBER_PROMOTE:
            type_ = ChangeType.ADD_VOTER
        case Op.MEMBER_REMOVE:
            type_ = ChangeType.REMOVE
        case Op.MEMBER_UPDATE:
            type_ = ChangeType.UPDATE
        case _:
            raise AssertionError(f"op {op} is not a membership change")
    return ConfChange(((type_, change.ID),), context=batch)


class ClusterView(NamedTuple):
    """The receiving member's view of the cluster when a change is requested.

    `connected_since`: the connection time of each connected peer, in monotonic seconds like `now`. `matches`: on the
    leader, every member's match index including its own; otherwise empty. `strict`: --strict-reconfig-check.
    """

    member_id: int
    membership: Membership
    connected_since: Mapping[int, float]
    matches: Mapping[int, int]
    now: float
    strict: bool
    is_forced: bool = False


def check_change(op: int, change: MemberChange, view: ClusterView) -> Status | None:
    """The error that prevents proposing the change, or None. Validity is checked when it is applied.

    Only the leader decides a promotion; other members return NOT_LEADER, and the caller forwards it.
    """
    match op:
        case Op.MEMBER_PROMOTE:
            return _check_promote(change.ID, view)
        case Op.MEMBER_ADD if view.is_forced:
            return FORCED
        case Op.MEMBER_ADD if view.strict:
            return _check_add(change, view)
        case Op.MEMBER_REMOVE if view.strict:
            return _check_remove(change.ID, view)
        case _:
            return None


def _check_add(change: MemberChange, view: ClusterView) -> Status | None:
    """Growing from one voter to two is allowed, or no cluster could grow (M12, M13)."""
    voters = list(view.membership.voters())
    is_single_voter = len(voters) == 1
    if not change.isLearner:
        started = _count_started(voters)
        if started < _quorum(len(voters) + 1) and not (is_single_voter and started == 1):
            return errors.MEMBER_NOT_ENOUGH_STARTED
    if not is_single_voter and _count_healthy(voters, view) < _quorum(len(voters) + 1):
        return errors.UNHEALTHY
    return None


def _check_remove(member_id: int, view: ClusterView) -> Status | None:
    """A member that is down can be removed, since it is not part of the active quorum (M15)."""
    member = view.membership.get(member_id)
    if member is not None and member.isLearner:
        return None
    voters = list(view.membership.voters())
    remaining = [voter for voter in voters if voter.ID != member_id]
    if not remaining or _count_started(remaining) < _quorum(len(remaining)):
        return errors.MEMBER_NOT_ENOUGH_STARTED
    if member_id != view.member_id and member_id not in view.connected_since:
        return None
    if _count_healthy(voters, view) - 1 < _quorum(len(voters) - 1):
        return errors.UNHEALTHY
    return None


def _check_promote(member_id: int, view: ClusterView) -> Status | None:
    """The learner needs 90% of the leader's log; it counts as started (M24)."""
    if not view.matches:
        return errors.NOT_LEADER
    match = view.matches.get(member_id)
    if match is None:
        return errors.MEMBER_NOT_FOUND
    if match * 10 < view.matches[view.member_id] * 9:
        member = view.membership.get(member_id)
        return errors.LEARNER_NOT_READY if member is None or member.isLearner else errors.MEMBER_NOT_LEARNER
    if view.strict:
        voters = list(view.membership.voters())
        if _count_started(voters) + 1 < _quorum(len(voters) + 1):
            return errors.MEMBER_NOT_ENOUGH_STARTED
    return None


def _quorum(voters: int) -> int:
    return voters // 2 + 1


def _count_started(members: Iterable[Member]) -> int:
    """How many have published their names (M8)."""
    return sum(bool(member.name) for member in members)


def _count_healthy(voters: Collection[Member], view: ClusterView) -> int:
    since = view.connected_since
    healthy_before = view.now - HEALTHY_S
    return sum(voter.ID == view.member_id or since.get(voter.ID, view.now) < healthy_before for voter in voters)


class PendingTransfers:
    """Pending MoveLeader calls, which wait for their target to become leader. Replies are (process, packed reply)."""

    def __init__(self) -> None:
        self._waiting: list[tuple[int, float, ChangeRequest]] = []  # target, deadline, request

    def __len__(self) -> int:
        return len(self._waiting)

    def on_leader(self, leader: int) -> list[tuple[int, bytes]]:
        """Completes the calls whose target is the new leader (0: none)."""
        done = [request for target, _, request in self._waiting if target == leader]
        self._waiting = [waiting for waiting in self._waiting if waiting[0] != leader]
        return [(request.origin, transfer_success_reply(request)) for request in done]

    def expire(self, now: float) -> list[tuple[int, bytes]]:
        """Fails the calls that have timed out (MA25)."""
        expired = [request for _, deadline, request in self._waiting if deadline <= now]
        self._waiting = [waiting for waiting in self._waiting if waiting[1] > now]
        return [(request.origin, error_reply(request, errors.TIMEOUT_LEADER_TRANSFER)) for request in expired]

    def add_waiter(self, target: int, request: ChangeRequest, deadline: float) -> None:
        self._waiting.append((target, deadline, request))


def check_transfer(target: int, member_id: int, leader: int, membership: Membership) -> Status | None:
    """The error if `member_id` cannot transfer leadership to `target` (MA24, M27).

    None if it can, or if the target is already the leader.
    """
    if leader != member_id:
        return errors.NOT_LEADER
    member = membership.get(target)
    if member is None or member.isLearner:
        return errors.BAD_LEADER_TRANSFEREE
    return None


def transfer_success_reply(request: ChangeRequest) -> bytes:
    """The packed success reply, which has no header (MA24)."""
    body = MoveLeaderResponse().SerializeToString()
    return REPLY.pack(request.sequence, len(body), 0) + body


def error_reply(request: ChangeRequest, status: Status) -> bytes:
    text = status.message.encode()
    return REPLY.pack(request.sequence, len(text), status.code) + text
