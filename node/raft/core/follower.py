"""The Raft follower role: handles appends, heartbeats and snapshots, and forwards requests to the leader."""

from __future__ import annotations

from kvorum.node.raft.core import election, membership
from kvorum.node.raft.core.errors import ProposalDropped
from kvorum.node.raft.core.messages import (
    DATA,
    INDEX,
    NO_MEMBER,
    QUIET,
    Message,
    MessageType,
    ReadState,
    Role,
    Snapshot,
)
from kvorum.node.raft.core.state import Raft


def step(raft: Raft, message: Message) -> None:
    """Handles a message as a follower. Raises ProposalDropped."""
    type_ = message.type
    if type_ is MessageType.APP or type_ is MessageType.HEARTBEAT or type_ is MessageType.SNAP:
        raft.election_elapsed = 0
        raft.lead = message.sender
        if type_ is MessageType.APP:
            _handle_append(raft, message)
        elif type_ is MessageType.HEARTBEAT:
            _handle_heartbeat(raft, message)
        else:
            _handle_snapshot(raft, message)
        return
    match type_:
        case MessageType.PROP:
            if raft.lead == NO_MEMBER:
                raft.info(f"{raft.id:x} no leader at term {raft.term}; dropping proposal")
                raise ProposalDropped
            if raft.config.disable_proposal_forwarding:
                raft.info(f"{raft.id:x} not forwarding to leader {raft.lead:x} at term {raft.term}; dropping proposal")
                raise ProposalDropped
            _forward_to_leader(raft, message, 0)
        case MessageType.TRANSFER_LEADER:
            if raft.lead == NO_MEMBER:
                raft.info(f"{raft.id:x} no leader at term {raft.term}; dropping leader transfer msg")
                return
            _forward_to_leader(raft, message, raft.term)
        case MessageType.READ_INDEX:
            if raft.lead == NO_MEMBER:
                raft.info(f"{raft.id:x} no leader at term {raft.term}; dropping index reading msg")
                return
            _forward_to_leader(raft, message, 0)
        case MessageType.READ_INDEX_RESP:
            if len(message.entries) != 1:
                raft.error(f"{raft.id:x} invalid format of MsgReadIndexResp, entries count: {len(message.entries)}")
                return
            raft.read_states.append(ReadState(message.index, message.entries[0][DATA]))
        case MessageType.TIMEOUT_NOW:
            raft.info(
                f"{raft.id:x} [term {raft.term}] received MsgTimeoutNow from {message.sender:x} and starts an "
                "election to get leadership."
            )
            election.start_transfer(raft)
        case _:
            pass


def _forward_to_leader(raft: Raft, message: Message, term: int) -> None:
    raft.messages.append(Message(message.type, raft.lead, message.sender or raft.id, term, entries=message.entries))


def _handle_append(raft: Raft, message: Message) -> None:
    log = raft.raft_log
    if message.index < log.committed:
        raft.respond(MessageType.APP_RESP, message.sender, raft.term, index=log.committed)
        return
    entries = list(message.entries)
    if entries and (entries[0][INDEX] != message.index + 1 or entries[-1][INDEX] != message.index + len(entries)):
        raft.error(f"{raft.id:x} invalid format of MsgApp from {message.sender:x}, a gap after index {message.index}")
        return
    last = log.maybe_append(message.log_term, message.index, entries, message.commit)
    if last is not None:
        if message.context != QUIET:
            raft.respond(MessageType.APP_RESP, message.sender, raft.term, index=last)
        return
    raft.debug(
        f"{raft.id:x} [logterm: {log.term_of(message.index) or 0}, index: {message.index}] rejected MsgApp "
        f"[logterm: {message.log_term}, index: {message.index}] from {message.sender:x}"
    )
    # The hint lets the leader skip all entries of terms that it does not have.
    hint, hint_term = log.find_conflict(min(message.index, log.last_index()), message.log_term)
    raft.messages_after_append.append(
        Message(
            MessageType.APP_RESP,
            message.sender,
            raft.id,
            raft.term,
            log_term=hint_term,
            index=message.index,
            reject=True,
            reject_hint=hint,
        )
    )


def _handle_heartbeat(raft: Raft, message: Message) -> None:
    raft.raft_log.commit_to(message.commit)
    raft.messages.append(
        Message(MessageType.HEARTBEAT_RESP, message.sender, raft.id, raft.term, context=message.context)
    )


def _handle_snapshot(raft: Raft, message: Message) -> None:
    snapshot = message.snapshot
    if snapshot is None:
        raft.error(f"{raft.id:x} invalid format of MsgSnap from {message.sender:x}, no snapshot")
        return
    log = raft.raft_log
    description = f"snapshot [index: {snapshot.index}, term: {snapshot.term}]"
    if _restore(raft, snapshot):
        raft.info(f"{raft.id:x} [commit: {log.committed}] restored {description}")
        raft.respond(MessageType.APP_RESP, message.sender, raft.term, index=log.last_index())
    else:
        raft.info(f"{raft.id:x} [commit: {log.committed}] ignored {description}")
        raft.respond(MessageType.APP_RESP, message.sender, raft.term, index=log.committed)


def _restore(raft: Raft, snapshot: Snapshot) -> bool:
    """Restores from a snapshot. Returns False if it is not needed or does not include this member."""
    log = raft.raft_log
    if snapshot.index <= log.committed:
        return False
    assert raft.role is Role.FOLLOWER
    state = snapshot.conf_state
    if raft.id not in state.voters + state.learners + state.voters_outgoing:
        raft.warn(
            f"{raft.id:x} attempted to restore snapshot but it is not in the ConfState {state}; should never happen"
        )
        return False
    description = f"snapshot [index: {snapshot.index}, term: {snapshot.term}]"
    if log.term_of(snapshot.index) == snapshot.term:
        last_term, last_index = log.last_term_and_index()
        raft.info(
            f"{raft.id:x} [commit: {log.committed}, lastindex: {last_index}, lastterm: {last_term}] fast-forwarded "
            f"commit to {description}"
        )
        log.commit_to(snapshot.index)
        return False
    log.restore(snapshot)
    membership.switch_to(raft, raft.tracker.membership_from(state, log.last_index()))
    last_term, last_index = log.last_term_and_index()
    raft.info(
        f"{raft.id:x} [commit: {log.committed}, lastindex: {last_index}, lastterm: {last_term}] restored {description}"
    )
    return True
