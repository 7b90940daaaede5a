"""The Raft core's `step` and `tick`: applies the term rules, then dispatches by role."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from kvorum.node.raft.core import election, follower, leader
from kvorum.node.raft.core.errors import ProposalDropped
from kvorum.node.raft.core.messages import (
    INDEX,
    MESSAGE_NAMES,
    NO_MEMBER,
    Entry,
    EntryType,
    Message,
    MessageType,
    Role,
    Snapshot,
)
from kvorum.node.raft.core.state import Raft

_FROM_LEADER: Final = frozenset({MessageType.APP, MessageType.HEARTBEAT, MessageType.SNAP})


def tick(raft: Raft) -> None:
    if raft.role is Role.LEADER:
        leader.tick(raft)
        return
    raft.election_elapsed += 1
    if raft.election_elapsed >= raft.randomized_election_ticks and raft.is_promotable():
        raft.election_elapsed = 0
        election.start(raft)


def step(raft: Raft, message: Message) -> None:
    """Handles a message from a peer or from local storage. Raises ProposalDropped."""
    term = message.term
    # Term 0 marks a local message or a forwarded request.
    if term and term != raft.term and not _step_term(raft, message):
        return
    (_STEP_ANY_ROLE.get(message.type) or _STEP[raft.role])(raft, message)


def _step_term(raft: Raft, message: Message) -> bool:
    """Applies the term rules to a message of another term; returns whether to process it further."""
    type_ = message.type
    name = MESSAGE_NAMES[type_]
    if message.term > raft.term:
        if type_ is MessageType.VOTE or type_ is MessageType.PRE_VOTE:
            if election.in_lease(raft, message):
                return False
            if type_ is MessageType.PRE_VOTE:
                return True
        elif type_ is MessageType.PRE_VOTE_RESP and not message.reject:
            return True  # a pre-vote carries a prospective term
        raft.info(
            f"{raft.id:x} [term: {raft.term}] received a {name} message with higher term from "
            f"{message.sender:x} [term: {message.term}]"
        )
        raft.become_follower(message.term, message.sender if type_ in _FROM_LEADER else NO_MEMBER)
        return True
    if type_ is MessageType.HEARTBEAT or type_ is MessageType.APP:
        if raft.config.check_quorum or raft.config.pre_vote:
            # With these options vote requests do not depose a stale leader, but this response does.
            raft.respond(MessageType.APP_RESP, message.sender, raft.term)
            return False
    elif type_ is MessageType.PRE_VOTE:
        election.reject_vote(raft, message, MessageType.PRE_VOTE_RESP)
        return False
    elif type_ is MessageType.STORAGE_APPEND_RESP:
        if message.index:
            # The written entries may since have been replaced by a write that is still in flight.
            raft.info(
                f"{raft.id:x} [term: {raft.term}] ignored entry appends from a {name} message with lower term "
                f"[term: {message.term}]"
            )
        if message.snapshot is not None:
            _on_snapshot_applied(raft, message.snapshot)
        return False
    raft.info(
        f"{raft.id:x} [term: {raft.term}] ignored a {name} message with lower term from {message.sender:x} "
        f"[term: {message.term}]"
    )
    return False


def _on_storage_appended(raft: Raft, message: Message) -> None:
    if message.index:
        raft.raft_log.stable_to(message.index, message.log_term)
    if message.snapshot is not None:
        _on_snapshot_applied(raft, message.snapshot)


def _on_storage_applied(raft: Raft, message: Message) -> None:
    on_applied(raft, message.entries, raft.raft_log.applying_size(message.entries))


def on_applied(raft: Raft, entries: Sequence[Entry], size_bytes: int) -> None:
    """The application has applied entries that counted as `size_bytes` when they were handed out."""
    if entries:
        _applied_to(raft, entries[-1][INDEX], size_bytes)
        leader.reduce_uncommitted(raft, entries)


def _on_snapshot_applied(raft: Raft, snapshot: Snapshot) -> None:
    raft.raft_log.unstable.stable_snapshot_to(snapshot.index)
    _applied_to(raft, snapshot.index, 0)


def _applied_to(raft: Raft, index: int, size_bytes: int) -> None:
    log = raft.raft_log
    log.applied_to(max(index, log.applied), size_bytes)
    configuration = raft.tracker.configuration
    if configuration.auto_leave and log.applied >= raft.pending_conf_index and raft.role is Role.LEADER:
        # Dropped during a leadership transfer; retried at the next applied entry.
        try:
            step(raft, Message(MessageType.PROP, entries=[(0, 0, EntryType.CONF_CHANGE_V2, b"")]))
        except ProposalDropped as error:
            raft.debug(f"not initiating automatic transition out of joint configuration {configuration}: {error}")
        else:
            raft.info(f"initiating automatic transition out of joint configuration {configuration}")


def _step_candidate(raft: Raft, message: Message) -> None:
    if message.type in _FROM_LEADER:
        raft.become_follower(message.term, message.sender)
        follower.step(raft, message)
    else:
        election.step(raft, message)


_STEP: Final[tuple[Callable[[Raft, Message], None], ...]] = (
    follower.step,
    _step_candidate,
    leader.step,
    _step_candidate,
)
"""By role."""

_STEP_ANY_ROLE: Final[Mapping[MessageType, Callable[[Raft, Message], None]]] = {
    MessageType.STORAGE_APPEND_RESP: _on_storage_appended,
    MessageType.STORAGE_APPLY_RESP: _on_storage_applied,
    MessageType.VOTE: election.step_vote,
    MessageType.PRE_VOTE: election.step_vote,
}
"""Handlers shared by all roles."""
