"""Raft configuration transitions, as pure functions of (configuration, progress, change).

Changing more than one voter requires a joint configuration, in which both the incoming and outgoing voters must agree
(Raft paper, section 6). Adding or removing one voter does not (Raft thesis, section 4.1). A demoted voter keeps its
vote until the joint configuration is left (`learners_next`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from kvorum.node.raft.core.change import ChangeType, ConfChange
from kvorum.node.raft.core.messages import NO_MEMBER, ConfState
from kvorum.node.raft.core.progress import Progress

type MakeProgress = Callable[[bool], Progress]
"""The progress of a new member, given whether it is a learner."""

type SingleChange = tuple[ChangeType, int]


class ChangeRejected(Exception):
    """The change is invalid for the current configuration."""


def _format_ids(members: Iterable[int]) -> str:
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
    def is_joint(self) -> bool:
        return bool(self.outgoing)

    def copy(self) -> Configuration:
        return Configuration(
            set(self.incoming), set(self.outgoing), set(self.learners), set(self.learners_next), self.auto_leave
        )

    def conf_state(self) -> ConfState:
        return ConfState(
            tuple(sorted(self.incoming)),
            tuple(sorted(self.outgoing)),
            tuple(sorted(self.learners)),
            tuple(sorted(self.learners_next)),
            self.auto_leave,
        )

    def __str__(self) -> str:
        text = "voters=" + _format_ids(self.incoming)
        if self.outgoing:
            text += "&&" + _format_ids(self.outgoing)
        if self.learners:
            text += " learners=" + _format_ids(self.learners)
        if self.learners_next:
            text += " learners_next=" + _format_ids(self.learners_next)
        if self.auto_leave:
            text += " autoleave"
        return text


@dataclass(slots=True)
class TrackedMembers:
    """A configuration and the Progress of exactly its members, with learners marked."""

    configuration: Configuration
    progress: dict[int, Progress]

    def copy(self) -> TrackedMembers:
        return TrackedMembers(self.configuration.copy(), {member: pr.copy() for member, pr in self.progress.items()})

    def check(self) -> None:
        conf, progress = self.configuration, self.progress
        members = conf.incoming | conf.outgoing | conf.learners
        assert members == progress.keys(), f"progress of {sorted(progress)} for {conf}"
        assert not conf.learners & (conf.incoming | conf.outgoing), f"a learner votes: {conf}"
        assert conf.learners_next <= conf.outgoing, f"a learner to be that is not on its way out: {conf}"
        assert all(progress[member].is_learner for member in conf.learners)
        assert not any(progress[member].is_learner for member in conf.incoming | conf.learners_next)
        assert conf.outgoing or not (conf.learners_next or conf.auto_leave), f"not joint: {conf}"


def apply_simple(
    membership: TrackedMembers, changes: Iterable[SingleChange], make_progress: MakeProgress
) -> TrackedMembers:
    """Applies changes without joint consensus. Raises ChangeRejected, for example if several voters change."""
    if membership.configuration.is_joint:
        raise ChangeRejected("can't apply simple config change in joint config")
    updated = membership.copy()
    _apply(updated, changes, make_progress)
    if len(membership.configuration.incoming ^ updated.configuration.incoming) > 1:
        raise ChangeRejected("more than one voter changed without entering joint config")
    updated.check()
    return updated


def enter_joint(
    membership: TrackedMembers, changes: Iterable[SingleChange], make_progress: MakeProgress, *, auto_leave: bool
) -> TrackedMembers:
    """The changes as a joint configuration. Raises ChangeRejected."""
    if membership.configuration.is_joint:
        raise ChangeRejected("config is already joint")
    if not membership.configuration.incoming:
        raise ChangeRejected("can't make a zero-voter config joint")
    updated = membership.copy()
    updated.configuration.outgoing = set(updated.configuration.incoming)
    _apply(updated, changes, make_progress)
    updated.configuration.auto_leave = auto_leave
    updated.check()
    return updated


def leave_joint(membership: TrackedMembers) -> TrackedMembers:
    """Only the incoming voters remain, and the learners. Raises ChangeRejected when the configuration is not joint."""
    if not membership.configuration.is_joint:
        raise ChangeRejected("can't leave a non-joint config")
    updated = membership.copy()
    conf, progress = updated.configuration, updated.progress
    for member in conf.learners_next:
        conf.learners.add(member)
        progress[member].is_learner = True
    conf.learners_next = set()
    for member in conf.outgoing:
        if member not in conf.incoming and member not in conf.learners:
            del progress[member]
    conf.outgoing = set()
    conf.auto_leave = False
    updated.check()
    return updated


def change(membership: TrackedMembers, conf_change: ConfChange, make_progress: MakeProgress) -> TrackedMembers:
    """The configuration after a proposed change. Raises ChangeRejected; same arguments, same result on every member."""
    if conf_change.leaves_joint:
        return leave_joint(membership)
    if conf_change.enters_joint:
        return enter_joint(membership, conf_change.changes, make_progress, auto_leave=conf_change.auto_leave)
    return apply_simple(membership, conf_change.changes, make_progress)


def restore(state: ConfState, make_progress: MakeProgress) -> TrackedMembers:
    """Rebuilds a snapshot's configuration by applying equivalent changes to an empty one."""
    membership = TrackedMembers(Configuration(), {})
    incoming: list[SingleChange] = [(ChangeType.ADD_VOTER, member) for member in state.voters]
    incoming += [(ChangeType.ADD_LEARNER, member) for member in (*state.learners, *state.learners_next)]
    if not state.voters_outgoing:
        for single in incoming:
            membership = apply_simple(membership, (single,), make_progress)
    else:
        for member in state.voters_outgoing:
            membership = apply_simple(membership, ((ChangeType.ADD_VOTER, member),), make_progress)
        removals: list[SingleChange] = [(ChangeType.REMOVE, member) for member in state.voters_outgoing]
        membership = enter_joint(membership, removals + incoming, make_progress, auto_leave=state.auto_leave)
    assert membership.configuration.conf_state() == normal_form(state), f"{state} became {membership.configuration}"
    return membership


def normal_form(state: ConfState) -> ConfState:
    return ConfState(
        tuple(sorted(state.voters)),
        tuple(sorted(state.voters_outgoing)),
        tuple(sorted(state.learners)),
        tuple(sorted(state.learners_next)),
        state.auto_leave,
    )


def _apply(membership: TrackedMembers, changes: Iterable[SingleChange], make_progress: MakeProgress) -> None:
    conf, progress = membership.configuration, membership.progress
    for type_, member in changes:
        if member == NO_MEMBER:
            continue  # lets the application cancel a change that is already in the log
        match type_:
            case ChangeType.ADD_VOTER:
                _add_voter(conf, progress, member, make_progress)
            case ChangeType.ADD_LEARNER:
                _add_learner(conf, progress, member, make_progress)
            case ChangeType.REMOVE:
                _remove(conf, progress, member)
            case ChangeType.UPDATE:
                pass
    if not conf.incoming:
        raise ChangeRejected("removed all voters")


def _add_voter(conf: Configuration, progress: dict[int, Progress], member: int, make_progress: MakeProgress) -> None:
    existing = progress.get(member)
    if existing is None:
        progress[member] = make_progress(False)
    else:
        existing.is_learner = False
    conf.learners.discard(member)
    conf.learners_next.discard(member)
    conf.incoming.add(member)


def _add_learner(conf: Configuration, progress: dict[int, Progress], member: int, make_progress: MakeProgress) -> None:
    existing = progress.get(member)
    if existing is None:
        progress[member] = make_progress(True)
        conf.learners.add(member)
        return
    if existing.is_learner:
        return
    _remove(conf, progress, member)
    progress[member] = existing
    if member in conf.outgoing:
        conf.learners_next.add(member)
    else:
        existing.is_learner = True
        conf.learners.add(member)


def _remove(conf: Configuration, progress: dict[int, Progress], member: int) -> None:
    if member not in progress:
        return
    conf.incoming.discard(member)
    conf.learners.discard(member)
    conf.learners_next.discard(member)
    if member not in conf.outgoing:
        del progress[member]
