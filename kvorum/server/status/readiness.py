"""The answers to the three questions of whether the next failure is survivable. `BackupState` gives the third."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from enum import StrEnum
from typing import Final, NamedTuple

from kvorum.server.status.facts import Alarm, Facts
from kvorum.server.status.replacement import MIN_VOTERS, Replacement

RESOLVE_PROBLEMS: Final = "Resolve the problems that the status lists."


class Verdict(StrEnum):
    YES = "yes"
    MANUAL = "manual"
    """Yes, after an operator's commands."""
    NO = "no"
    UNKNOWN = "unknown"
    NOT_APPLICABLE = "not_applicable"


class Answer(NamedTuple):
    verdict: Verdict
    reason: str = ""
    next_step: str = ""
    has_finding: bool = False
    """Whether a problem or notice reports the same, so that a "no" needs no notice of its own."""

    @property
    def text(self) -> str:
        if self.verdict is Verdict.MANUAL:
            return self.reason
        word = "does not apply" if self.verdict is Verdict.NOT_APPLICABLE else self.verdict.value
        return f"{word}; {self.reason}" if self.reason else word


class Question(NamedTuple):
    key: str
    """Its name in the JSON."""
    label: str
    notice_kind: str
    notice_text: str


LOSE_MEMBER: Final = Question("lose_member", "Can lose a member", "cannot_lose_member", "cannot lose a member")
REPLACE_DISK: Final = Question("replace_disk", "Can replace a disk", "cannot_replace_disk", "cannot replace a disk")
RESTORE: Final = Question("restore", "Can be restored", "cannot_be_restored", "may not be restorable")
QUESTIONS: Final = (LOSE_MEMBER, REPLACE_DISK, RESTORE)

MEMBERS_UNKNOWN: Final = Answer(Verdict.UNKNOWN, "the members cannot be listed")


def can_lose_member(members: Sequence[Facts], healthy_voters: int, needed: Sequence[Facts]) -> Answer:
    """`needed` are the voters without which no connected quorum of healthy ones remains."""
    voters = _count_voters(members)
    if voters < MIN_VOTERS:
        reason = "it has only one voter" if voters == 1 else f"a quorum needs all {voters} voters"
        return Answer(Verdict.NO, reason, _growth_step(members))
    if not needed:
        return Answer(Verdict.YES)
    reason = f"{healthy_voters} of {voters} voters are healthy"
    if len(needed) < healthy_voters:
        reason = f"the others have no connected quorum without {' or '.join(member.label for member in needed)}"
    return Answer(Verdict.NO, reason, RESOLVE_PROBLEMS, has_finding=True)


def can_replace_disk(
    members: Sequence[Facts], replacement: Replacement, alarms: Collection[Alarm], *, has_leader: bool
) -> Answer:
    if _count_voters(members) < MIN_VOTERS:  # `can_lose_member` has the notice.
        reason = f"with fewer than {MIN_VOTERS} voters, a lost disk needs a recovery or a restore"
        return Answer(Verdict.NO, reason, _growth_step(members), has_finding=True)
    if not has_leader:
        return Answer(Verdict.NO, "a replacement needs a leader", RESOLVE_PROBLEMS, has_finding=True)
    if any(alarm.type == "CORRUPT" for alarm in alarms):
        reason = "during a CORRUPT alarm, the data that a new member would copy may be at fault"
        return Answer(Verdict.NO, reason, RESOLVE_PROBLEMS, has_finding=True)
    match replacement.mode:
        case "automatic":
            return Answer(Verdict.YES, "a member with an empty disk rejoins by itself")
        case "manual":
            return Answer(Verdict.MANUAL, "after `member remove` and `member add`", replacement.next_step)
        case "impossible":
            return Answer(Verdict.NO, replacement.reason, replacement.next_step)
        case "unknown":
            return Answer(Verdict.UNKNOWN, replacement.reason)


def _count_voters(members: Sequence[Facts]) -> int:
    return sum(bool(member.id) and not member.is_learner for member in members)


def _growth_step(members: Sequence[Facts]) -> str:
    if learner := next((member for member in members if member.is_learner), None):
        return (
            f"Let the learner {learner.label} catch up. Unless it then votes by itself, run `kvorumctl member promote "
            f"{learner.id}`. The cluster needs {MIN_VOTERS} voters."
        )
    return f'Add members until {MIN_VOTERS} vote: see "Add a member" in the manual.'
