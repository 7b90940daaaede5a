"""Admits and applies configuration changes in the Raft core."""

from __future__ import annotations

from kvorum.node.raft.core import confchange, replication
from kvorum.node.raft.core.change import ConfChange, decode_change
from kvorum.node.raft.core.confchange import TrackedMembers
from kvorum.node.raft.core.errors import ProposalDropped
from kvorum.node.raft.core.messages import DATA, NO_MEMBER, TYPE, ConfState, Entry, EntryType, Role
from kvorum.node.raft.core.state import Raft


def admit(raft: Raft, entries: list[Entry]) -> list[Entry]:
    """Replaces proposed changes that are not allowed now with empty entries. Raises ProposalDropped."""
    result = entries
    for position, entry in enumerate(entries):
        if entry[TYPE] == EntryType.NORMAL:
            continue
        try:
            change = decode_change(entry[DATA])
        except ValueError as error:
            raft.warn(f"{raft.id:x} cannot read a proposed conf change; dropping proposal: {error}")
            raise ProposalDropped from error
        reason = None if raft.config.disable_conf_change_validation else _rejection_reason(raft, change)
        if reason is None:
            raft.pending_conf_index = raft.raft_log.last_index() + position + 1
            continue
        text = change.describe(single=entry[TYPE] == EntryType.CONF_CHANGE)
        raft.info(f"{raft.id:x} ignoring conf change {text} at config {raft.tracker.configuration}: {reason}")
        if result is entries:
            result = list(entries)
        result[position] = (0, 0, EntryType.NORMAL, b"")
    return result


def _rejection_reason(raft: Raft, change: ConfChange) -> str | None:
    applied = raft.raft_log.applied
    if raft.pending_conf_index > applied:
        return f"possible unapplied conf change at index {raft.pending_conf_index} (applied to {applied})"
    joint = raft.tracker.configuration.is_joint
    if joint and change.changes:
        return "must transition out of joint config first"
    if not joint and not change.changes:
        return "not in joint state; refusing empty conf change"
    return None


def apply_change(raft: Raft, change: ConfChange) -> ConfState:
    """Applies a committed change and returns the new configuration. Raises ChangeRejected with nothing modified."""
    tracker = raft.tracker
    last_index = raft.raft_log.last_index()
    updated = confchange.change(
        tracker.membership(), change, lambda is_learner: tracker.new_progress(last_index, is_learner=is_learner)
    )
    return switch_to(raft, updated)


def switch_to(raft: Raft, membership: TrackedMembers) -> ConfState:
    """Switches to a new configuration, on which a leader acts immediately."""
    tracker = raft.tracker
    tracker.switch_to(membership)
    raft.read_only.last_quorum = ()
    configuration = tracker.configuration
    raft.info(f"{raft.id:x} switched to configuration {configuration}")
    state = configuration.conf_state()
    if raft.role is not Role.LEADER:
        return state
    progress = tracker.progress.get(raft.id)
    if progress is None or progress.is_learner:
        if raft.config.step_down_on_removal:
            raft.become_follower(raft.term, NO_MEMBER)
        return state
    if replication.maybe_commit(raft):
        replication.broadcast_append(raft)
    else:
        for member in tracker.progress:
            if member != raft.id:
                replication.send_append(raft, member, if_empty=False)
    if raft.lead_transferee != NO_MEMBER and not tracker.is_voter(raft.lead_transferee):
        raft.lead_transferee = NO_MEMBER
    return state
