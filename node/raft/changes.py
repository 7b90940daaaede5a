"""Pure checks that raft runs on membership changes and leadership transfers before proposing them.

A change passes three checks (M5): authorization in the front; the rules here, which protect quorum using the receiving
member's current connections; and the deterministic `Membership.check` when it is applied.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from kvorum import errors
from kvorum.errors import Status
from kvorum.node.links.requests import BATCH, FORMAT_VERSION, RECORD, REPLY, Op, is_valid_batches, iter_batches
from kvorum.node.membership import Membership
from kvorum.node.raft.core.change import ChangeType, ConfChange, decode_change
from kvorum.node.raft.core.messages import Entry, EntryType
from kvorum.pb.internal_pb2 import MemberChange
from kvorum.pb.rpc_pb2 import Member, MoveLeaderResponse

HEALTHY_S: Final = 5.0
"""A peer counts as healthy once it has been connected for longer than this."""


CHANGES: Final = frozenset({Op.MEMBER_ADD, Op.MEMBER_REMOVE, Op.MEMBER_UPDATE, Op.MEMBER_PROMOTE})


class ChangeRequest(NamedTuple):
    """One request of a CHANGES frame; `batch` is the bytes that become the context of the logged change."""

    origin: int
    sequence: int
    op: int
    body: bytes
    batch: bytes


def asked(payload: bytes, at: int = 0) -> Iterator[ChangeRequest]:
    """Decodes the requests of a CHANGES frame from offset `at`; each is a separate batch."""
    for batch in iter_batches(payload, at):
        assert batch.size == 1, "a change of members shares its batch"
        length, op, _, _ = RECORD.unpack_from(payload, batch.records_at)
        body_at = batch.records_at + RECORD.size
        assert body_at + length == batch.end
        whole = payload[at : batch.end]
        at = batch.end
        yield ChangeRequest(batch.origin, batch.first_sequence, op, payload[body_at : batch.end], whole)


def passed_on(payload: bytes) -> ChangeRequest | None:
    """Decodes a learner promotion forwarded to the leader; None if the payload is anything else."""
    ask = _sole(payload)
    return ask if ask is not None and ask.op == Op.MEMBER_PROMOTE else None


def _sole(payload: bytes) -> ChangeRequest | None:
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
    return next(asked(payload)) if op in CHANGES else None


def is_proposal(entries: Sequence[Entry]) -> bool:
    """Whether a peer's proposal is well-formed: request batches, or one membership change.

    Request bodies are not validated: peers are trusted, and TLS authenticates them.
    """
    if len(entries) == 1 and entries[0][2] == EntryType.NORMAL:
        return is_valid_batches(entries[0][3])
    types = {entry[2] for entry in entries}
    if types == {EntryType.NORMAL}:
        return all(is_valid_batches(entry[3]) for entry in entries)
    if types != {EntryType.CONF_CHANGE} or len(entries) != 1:
        return False
    try:
        change = decode_change(entries[0][3])
    except ValueError:
        return False
    ask = _sole(change.context)
    if ask is None:
        return False
    asked_for = MemberChange.FromString(ask.body)
    # The core ignores a change with ID 0, but the member list would gain an entry.
    return bool(asked_for.ID or ask.op != Op.MEMBER_ADD) and conf_change(ask.op, asked_for, ask.batch) == change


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


class Conditions(NamedTuple):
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


def refusal(op: int, change: MemberChange, here: Conditions) -> Status | None:
    """The error that prevents proposing the change, or None. Validity is checked when it is applied.

    Only the leader decides a promotion; other members return NOT_LEADER, and the caller forwards it.
    """
    match op:
        case Op.MEMBER_PROMOTE:
            return _may_promote(change.ID, here)
        case Op.MEMBER_ADD if here.strict:
            return _may_add(change, here)
        case Op.MEMBER_REMOVE if here.strict:
            return _may_remove(change.ID, here)
        case _:
            return None


def _may_add(change: MemberChange, here: Conditions) -> Status | None:
    """Growing from one voter to two is allowed, or no cluster could grow (M12, M13)."""
    voters = list(here.membership.voters())
    sole = len(voters) == 1
    if not change.isLearner:
        started = _started(voters)
        if started < _quorum(len(voters) + 1) and not (sole and started == 1):
            return errors.MEMBER_NOT_ENOUGH_STARTED
    if not sole and _connected(voters, here) < _quorum(len(voters) + 1):
        return errors.UNHEALTHY
    return None


def _may_remove(member_id: int, here: Conditions) -> Status | None:
    """A member that is down can be removed, since it is not part of the active quorum (M15)."""
    member = here.membership.get(member_id)
    if member is not None and member.isLearner:
        return None
    voters = list(here.membership.voters())
    left = [voter for voter in voters if voter.ID != member_id]
    if not left or _started(left) < _quorum(len(left)):
        return errors.MEMBER_NOT_ENOUGH_STARTED
    if member_id != here.member_id and member_id not in here.connected_since:
        return None
    if _connected(voters, here) - 1 < _quorum(len(voters) - 1):
        return errors.UNHEALTHY
    return None


def _may_promote(member_id: int, here: Conditions) -> Status | None:
    """The learner needs 90% of the leader's log; it counts as started (M24)."""
    if not here.matches:
        return errors.NOT_LEADER
    match = here.matches.get(member_id)
    if match is None:
        return errors.MEMBER_NOT_FOUND
    if match * 10 < here.matches[here.member_id] * 9:
        return errors.LEARNER_NOT_READY
    if here.strict:
        voters = list(here.membership.voters())
        if _started(voters) + 1 < _quorum(len(voters) + 1):
            return errors.MEMBER_NOT_ENOUGH_STARTED
    return None


def _quorum(voters: int) -> int:
    return voters // 2 + 1


def _started(members: Iterable[Member]) -> int:
    """How many have published their names (M8)."""
    return sum(bool(member.name) for member in members)


def _connected(voters: Collection[Member], here: Conditions) -> int:
    since = here.connected_since
    before = here.now - HEALTHY_S
    return sum(voter.ID == here.member_id or since.get(voter.ID, here.now) < before for voter in voters)


class Transfers:
    """Pending MoveLeader calls, which wait for their target to become leader. Replies are (process, packed reply)."""

    def __init__(self) -> None:
        self._waiting: list[tuple[int, float, ChangeRequest]] = []  # target, deadline, request

    def __len__(self) -> int:
        return len(self._waiting)

    def on_leader(self, leader: int) -> list[tuple[int, bytes]]:
        """Completes the calls whose target is the new leader (0: none)."""
        done = [ask for target, _, ask in self._waiting if target == leader]
        self._waiting = [waiting for waiting in self._waiting if waiting[0] != leader]
        return [(ask.origin, moved(ask)) for ask in done]

    def expire(self, now: float) -> list[tuple[int, bytes]]:
        """Fails the calls that have timed out (MA25)."""
        late = [ask for _, deadline, ask in self._waiting if deadline <= now]
        self._waiting = [waiting for waiting in self._waiting if waiting[1] > now]
        return [(ask.origin, refused(ask, errors.TIMEOUT_LEADER_TRANSFER)) for ask in late]

    def add_waiter(self, target: int, ask: ChangeRequest, deadline: float) -> None:
        """The transfer to `target` has begun."""
        self._waiting.append((target, deadline, ask))


def transfer_refusal(target: int, member_id: int, leader: int, membership: Membership) -> Status | None:
    """The error if `member_id` cannot transfer leadership to `target` (MA24, M27).

    None if it can, or if the target is already the leader.
    """
    if leader != member_id:
        return errors.NOT_LEADER
    member = membership.get(target)
    if member is None or member.isLearner:
        return errors.BAD_LEADER_TRANSFEREE
    return None


def moved(ask: ChangeRequest) -> bytes:
    """The packed success reply, which has no header (MA24)."""
    body = MoveLeaderResponse().SerializeToString()
    return REPLY.pack(ask.sequence, len(body), 0) + body


def refused(ask: ChangeRequest, status: Status) -> bytes:
    """The packed reply: the call fails with `status`."""
    text = status.message.encode()
    return REPLY.pack(ask.sequence, len(text), status.code) + text
