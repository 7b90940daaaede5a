"""Decides whether a member may vote under the ID in its data directory. This module is pure.

A member votes under an ID only with the log that it wrote under that ID, and no two machines share an ID (invariant
15). `decide` is the only place that applies this rule. It runs on the disk's current state before every generation and
before every write of an identity, and the simulator runs it too. `docs/internals/identity.md` has the whole table.
"""

from enum import Enum, StrEnum, auto
from typing import Final, NamedTuple

from kvorum.node.identity import MEMBER_REMOVED, MemberIdentity


class FenceCause(StrEnum):
    """The values are part of file names."""

    REMOVED = "removed"
    REPLACED = "replaced"
    BEHIND = "behind"
    COPY = "copy"


REASONS: Final = {
    FenceCause.REMOVED: MEMBER_REMOVED,
    FenceCause.REPLACED: "its WAL was deleted, replaced or mounted over while it ran",
    FenceCause.BEHIND: "its WAL lacks entries that it has acknowledged, as after a wipe or a revert to an old disk",
    FenceCause.COPY: "its disk is a copy, and another machine runs under the same member ID",
}


class Fence(NamedTuple):
    """A durable record that this data directory must not vote under `member_id`."""

    cause: FenceCause
    member_id: int


class DiskState(NamedTuple):
    identity: MemberIdentity | None = None
    has_wal: bool = False
    has_store: bool = False
    """It matters only without an identity. Otherwise apply judges the store."""
    candidate_id: int = 0
    """An ID under which this member has never voted, or 0."""
    fences: tuple[Fence, ...] = ()
    was_discarding: bool = False


class Problem(Enum):
    """A condition that only the member's processes can find. They find it at every start, so it needs no fence."""

    NONE = auto()
    STORE_DAMAGED = auto()
    WAL_DAMAGED = auto()
    OTHER_ADDRESS = auto()
    """The member does not advertise, or does not listen on, any of its registered peer URLs."""


class Finding(NamedTuple):
    """The problem that ended the last generation. `text` is the error, or the comma-separated registered URLs."""

    problem: Problem = Problem.NONE
    text: str = ""


NO_FINDING: Final = Finding()


class Action(Enum):
    NEW_IDENTITY = auto()
    """Take an ID from the bootstrap flags or, with --join, wait as a candidate."""
    CREATE_WAL = auto()
    RUN = auto()
    WITNESS = auto()
    """Vote and replicate with the WAL, without the store and without clients."""
    CONFIRM_ADDRESS = auto()
    AWAIT_REPAIR = auto()
    AWAIT_OPERATOR = auto()
    FINISH_DISCARD = auto()
    EXIT_REMOVED = auto()
    STOP = auto()


VOTING: Final = frozenset((Action.CREATE_WAL, Action.RUN, Action.WITNESS))


class Verdict(NamedTuple):
    action: Action
    reason: str = ""
    """Why the data is unusable. It is empty for a removed member, whose data is intact."""


def decide(disk: DiskState, finding: Finding = NO_FINDING, *, has_join: bool, is_forced: bool = False) -> Verdict:
    """`is_forced` is --force-new-cluster: the operator accepts this log, whatever it lacks, as the only one."""
    # A member that rejoined with --force-new-cluster still set would split the cluster at its next start.
    may_repair = has_join and not is_forced
    if disk.identity is None:
        if not (disk.has_wal or disk.has_store):
            return Verdict(Action.NEW_IDENTITY)
        return Verdict(Action.AWAIT_OPERATOR if may_repair else Action.STOP, "it has data, but no identity")
    if disk.was_discarding:
        return Verdict(Action.FINISH_DISCARD if may_repair else Action.STOP, "a repair has moved part of its data")
    unusable = Action.AWAIT_REPAIR if may_repair else Action.STOP
    member_id = disk.identity.member_id
    causes = [] if is_forced and disk.has_wal else [cause for cause, id_ in disk.fences if id_ == member_id]
    if FenceCause.REMOVED in causes and not is_forced:
        return Verdict(Action.AWAIT_REPAIR if has_join else Action.EXIT_REMOVED)
    if causes:
        return Verdict(unusable, REASONS[causes[0]])
    if not disk.has_wal and disk.candidate_id != member_id:
        return Verdict(unusable, "its WAL is missing")
    match finding.problem:
        case Problem.NONE:
            return Verdict(Action.RUN if disk.has_wal else Action.CREATE_WAL)
        case Problem.STORE_DAMAGED if may_repair and disk.has_wal:
            return Verdict(Action.WITNESS, finding.text)
        case Problem.OTHER_ADDRESS if may_repair:
            return Verdict(Action.CONFIRM_ADDRESS, finding.text)
        case _:
            return Verdict(unusable, finding.text)


def blocking_fence(disk: DiskState, identity: MemberIdentity, *, has_join: bool) -> Fence | None:
    """The fence that keeps a member without data from taking this identity.

    The bootstrap flags stay in place after a cluster's first start, so they do not show that the operator wants an
    empty cluster instead of the lost one. `cluster init` does.
    """
    is_implicit = identity.bootstrapped and not has_join
    return next((fence for fence in disk.fences if is_implicit or fence.member_id == identity.member_id), None)
