"""Raft configuration transitions, as pure functions of (configuration, progress, change).

Changing more than one voter requires a joint configuration, in which both the incoming and outgoing voters must agree
(Raft paper, section 6). Adding or removing one voter does not (Raft thesis, section 4.1). A demoted voter keeps its
vote until the joint configuration is left (`learners_next`).
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import TypeAlias

from kvorum.node.raft.core.change import ChangeType, ConfChange
from kvorum.node.raft.core.messages import NOBODY, ConfState
from kvorum.node.raft.core.progress import Progress

MakeProgress: TypeAlias = Callable[[bool], Progress]
"""The progress of a new member, given whether it is a learner."""

Single: TypeAlias = tuple[ChangeType, int]


class ChangeRefused(Exception):
    """The change is invalid for the current configuration."""


def _ids(members: Iterable[int]) -> str:
    return "(" + " ".join(str(member) for member in sorted(members)) + ")"


@dataclass(slots=True)
class Configuration:
    """The voters and learners; no learner is a voter. `outgoing` is empty unless the configuration is joint."""

    incoming: set[int] = field(default_factory=set)
    outgoing: set[int] = field(default_factory=set)
    learners: set[int] = field(default_factory=set)
    learners_next: set[int] = field(default_factory=set)
    auto_leave: bool = False

    @property
    def joint(self) -> bool:
        """Whether two majorities must agree."""
        return bool(self.outgoing)

    def copy(self) -> "Configuration":
        """A copy that can be modified."""
        return Configuration(
            set(self.incoming), set(self.outgoing), set(self.learners), set(self.learners_next), self.auto_leave
        )

    def conf_state(self) -> ConfState:
        """The form stored in snapshots."""
        return ConfState(
            tuple(sorted(self.incoming)),
            tuple(sorted(self.outgoing)),
            tuple(sorted(self.learners)),
            tuple(sorted(self.learners_next)),
            self.auto_leave,
        )

    def __str__(self) -> str:
        text = "voters=" + _ids(self.incoming)
        if self.outgoing:
            text += "&&" + _ids(self.outgoing)
        if self.learners:
            text += " learners=" + _ids(self.learners)
        if self.learners_next:
            text += " learners_next=" + _ids(self.learners_next)
        if self.auto_leave:
            text += " autoleave"
        return text


@dataclass(slots=True)
class TrackedMembers:
    """A configuration and the Progress of exactly its members, with learners marked."""

    configuration: Configuration
    progress: dict[int, Progress]

    def copy(self) -> "TrackedMembers":
        """A copy that can be modified."""
        return TrackedMembers(self.configuration.copy(), {member: pr.copy() for member, pr in self.progress.items()})

    def check(self) -> None:
        """Asserts the configuration's invariants."""
        conf, progress = self.configuration, self.progress
        members = conf.incoming | conf.outgoing | conf.learners
        assert members == progress.keys(), f"progress of {sorted(progress)} for {conf}"
        assert not conf.learners & (conf.incoming | conf.outgoing), f"a learner votes: {conf}"
        assert conf.learners_next <= conf.outgoing, f"a learner to be that is not on its way out: {conf}"
        assert all(progress[member].is_learner for member in conf.learners)
        assert not any(progress[member].is_learner for member in conf.incoming | conf.learners_next)
        assert conf.outgoing or not (conf.learners_next or conf.auto_leave), f"not joint: {conf}"


def simple(membership: TrackedMembers, changes: Iterable[Single], make: MakeProgress) -> TrackedMembers:
    """Applies changes without joint consensus. Raises ChangeRefused, for example if several voters change."""
    if membership.configuration.joint:
        raise ChangeRefused("can't apply simple config change in joint config")
    after = membership.copy()
    _apply(after, changes, make)
    if len(membership.configuration.incoming ^ after.configuration.incoming) > 1:
        raise ChangeRefused("more than one voter changed without entering joint config")
    after.check()
    return after


def enter_joint(
    membership: TrackedMembers, changes: Iterable[Single], make: MakeProgress, *, auto_leave: bool
) -> TrackedMembers:
    """The changes as a joint configuration. Raises ChangeRefused."""
    if membership.configuration.joint:
        raise ChangeRefused("config is already joint")
    if not membership.configuration.incoming:
        raise ChangeRefused("can't make a zero-voter config joint")
    after = membership.copy()
    after.configuration.outgoing = set(after.configuration.incoming)
    _apply(after, changes, make)
    after.configuration.auto_leave = auto_leave
    after.check()
    return after


def leave_joint(membership: TrackedMembers) -> TrackedMembers:
    """Only the incoming voters remain, and the learners. Raises ChangeRefused when the configuration is not joint."""
    if not membership.configuration.joint:
        raise ChangeRefused("can't leave a non-joint config")
    after = membership.copy()
    conf, progress = after.configuration, after.progress
    for member in conf.learners_next:
        conf.learners.add(member)
        progress[member].is_learner = True
    conf.learners_next = set()
    for member in conf.outgoing:
        if member not in conf.incoming and member not in conf.learners:
            del progress[member]
    conf.outgoing = set()
    conf.auto_leave = False
    after.check()
    return after


def change(membership: TrackedMembers, conf_change: ConfChange, make: MakeProgress) -> TrackedMembers:
    """The configuration after a proposed change. Raises ChangeRefused; same arguments, same result on every member."""
    if conf_change.leaves_joint:
        return leave_joint(membership)
    if conf_change.enters_joint:
        return enter_joint(membership, conf_change.changes, make, auto_leave=conf_change.auto_leave)
    return simple(membership, conf_change.changes, make)


def restore(state: ConfState, make: MakeProgress) -> TrackedMembers:
    """Rebuilds a snapshot's configuration by applying equivalent changes to an empty one."""
    membership = TrackedMembers(Configuration(), {})
    incoming: list[Single] = [(ChangeType.ADD_VOTER, member) for member in state.voters]
    incoming += [(ChangeType.ADD_LEARNER, member) for member in (*state.learners, *state.learners_next)]
    if not state.voters_outgoing:
        for single in incoming:
            membership = simple(membership, (single,), make)
    else:
        for member in state.voters_outgoing:
            membership = simple(membership, ((ChangeType.ADD_VOTER, member),), make)
        removals: list[Single] = [(ChangeType.REMOVE, member) for member in state.voters_outgoing]
        membership = enter_joint(membership, removals + incoming, make, auto_leave=state.auto_leave)
    assert membership.configuration.conf_state() == normal_form(state), f"{state} became {membership.configuration}"
    return membership


def normal_form(state: ConfState) -> ConfState:
    """The same configuration with its ids in order."""
    return ConfState(
        tuple(sorted(state.voters)),
        tuple(sorted(state.voters_outgoing)),
        tuple(sorted(state.learners)),
        tuple(sorted(state.learners_next)),
        state.auto_leave,
    )


def _apply(membership: TrackedMembers, changes: Iterable[Single], make: MakeProgress) -> None:
    conf, progress = membership.configuration, membership.progress
    for type_, member in changes:
        if member == NOBODY:
            continue  # lets the application cancel a change that is already in the log
        match type_:
            case ChangeType.ADD_VOTER:
                _add_voter(conf, progress, member, make)
            case ChangeType.ADD_LEARNER:
                _add_learner(conf, progress, member, make)
            case ChangeType.REMOVE:
                _remove(conf, progress, member)
            case ChangeType.UPDATE:
                pass
    if not conf.incoming:
        raise ChangeRefused("removed all voters")


def _add_voter(conf: Configuration, progress: dict[int, Progress], member: int, make: MakeProgress) -> None:
    known = progress.get(member)
    if known is None:
        progress[member] = make(False)
    else:
        known.is_learner = False
    conf.learners.discard(member)
    conf.learners_next.discard(member)
    conf.incoming.add(member)


def _add_learner(conf: Configuration, progress: dict[int, Progress], member: int, make: MakeProgress) -> None:
    known = progress.get(member)
    if known is None:
        progress[member] = make(True)
        conf.learners.add(member)
        return
    if known.is_learner:
        return
    _remove(conf, progress, member)
    progress[member] = known
    if member in conf.outgoing:
        conf.learners_next.add(member)
    else:
        known.is_learner = True
        conf.learners.add(member)


def _remove(conf: Configuration, progress: dict[int, Progress], member: int) -> None:
    if member not in progress:
        return
    conf.incoming.discard(member)
    conf.learners.discard(member)
    conf.learners_next.discard(member)
    if member not in conf.outgoing:
        del progress[member]
