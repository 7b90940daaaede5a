"""Raft elections: requesting, granting and counting votes (paper, 5.2; pre-vote and leases: thesis, 9.6)."""

from __future__ import annotations

from enum import IntEnum
from typing import Final

from kvorum.node.raft.core import leader, replication
from kvorum.node.raft.core.errors import ProposalDropped
from kvorum.node.raft.core.messages import (
    MESSAGE_NAMES,
    NO_MEMBER,
    ROLE_NAMES,
    TYPE,
    EntryType,
    Message,
    MessageType,
    Role,
)
from kvorum.node.raft.core.quorum import VoteResult
from kvorum.node.raft.core.state import Raft

TRANSFER: Final = b"transfer"
"""The context of a vote request during a leadership transfer, which overrides the leader lease."""

_SCAN_BYTES: Final = 1 << 20


class Campaign(IntEnum):
    PRE_ELECTION = 0
    ELECTION = 1
    TRANSFER = 2


def start(raft: Raft) -> None:
    """Campaigns after an election timeout or at the application's request."""
    _start(raft, Campaign.PRE_ELECTION if raft.config.pre_vote else Campaign.ELECTION)


def start_transfer(raft: Raft) -> None:
    """Campaigns for a leadership transfer. The leader requested it, so pre-vote is skipped."""
    _start(raft, Campaign.TRANSFER)


def _start(raft: Raft, campaign: Campaign) -> None:
    if raft.role is Role.LEADER:
        raft.debug(f"{raft.id:x} ignoring MsgHup because already leader")
    elif not raft.is_promotable():
        raft.warn(f"{raft.id:x} is unpromotable and can not campaign")
    elif _has_unapplied_change(raft):
        raft.warn(
            f"{raft.id:x} cannot campaign at term {raft.term} since there are still pending configuration changes "
            "to apply"
        )
    else:
        raft.info(f"{raft.id:x} is starting a new election at term {raft.term}")
        _campaign(raft, campaign)


def _has_unapplied_change(raft: Raft) -> bool:
    log = raft.raft_log
    index = max(log.applied, log.first_index() - 1) + 1  # compacted entries count as applied
    while index <= log.committed:
        entries = log.read(index, log.committed + 1, _SCAN_BYTES)
        if any(entry[TYPE] != EntryType.NORMAL for entry in entries):
            return True
        index += len(entries)
    return False


def _campaign(raft: Raft, campaign: Campaign) -> None:
    if campaign is Campaign.PRE_ELECTION:
        raft.become_pre_candidate()
        type_, response, term = MessageType.PRE_VOTE, MessageType.PRE_VOTE_RESP, raft.term + 1
    else:
        raft.become_candidate()
        type_, response, term = MessageType.VOTE, MessageType.VOTE_RESP, raft.term
    context = TRANSFER if campaign is Campaign.TRANSFER else b""
    last_term, last_index = raft.raft_log.last_term_and_index()
    configuration = raft.tracker.configuration
    for voter in sorted(configuration.incoming | configuration.outgoing):
        if voter == raft.id:
            raft.respond(response, voter, term)
            continue
        raft.info(
            f"{raft.id:x} [logterm: {last_term}, index: {last_index}] sent {MESSAGE_NAMES[type_]} request to "
            f"{voter:x} at term {raft.term}"
        )
        raft.messages.append(
            Message(type_, voter, raft.id, term, log_term=last_term, index=last_index, context=context)
        )


def in_lease(raft: Raft, message: Message) -> bool:
    """Whether to ignore a vote request because the leader was active within the election timeout."""
    if (
        not raft.config.check_quorum
        or raft.lead == NO_MEMBER
        or raft.election_elapsed >= raft.config.election_ticks
        or message.context == TRANSFER
    ):
        return False
    raft.info(
        f"{_describe_voter(raft)} ignored {_describe_request(message, 'from')} at term "
        f"{raft.term}: lease is not expired "
        f"(remaining ticks: {raft.config.election_ticks - raft.election_elapsed})"
    )
    return True


def step_vote(raft: Raft, message: Message) -> None:
    """Grants or rejects a vote. Learners vote too, because they may not have seen their promotion yet."""
    type_ = message.type
    pre_vote = type_ is MessageType.PRE_VOTE
    response = MessageType.PRE_VOTE_RESP if pre_vote else MessageType.VOTE_RESP
    can_vote = (
        raft.vote == message.sender
        or (raft.vote == NO_MEMBER and raft.lead == NO_MEMBER)
        or (pre_vote and message.term > raft.term)
    )
    if not can_vote or not raft.raft_log.is_up_to_date(message.log_term, message.index):
        reject_vote(raft, message, response)
        return
    raft.info(f"{_describe_voter(raft)} cast {_describe_request(message, 'for')} at term {raft.term}")
    # Echo the request's term: in a pre-vote it is ahead of ours, and the candidate drops lower terms.
    raft.respond(response, message.sender, message.term)
    if not pre_vote:
        raft.election_elapsed = 0
        raft.vote = message.sender


def reject_vote(raft: Raft, message: Message, response: MessageType) -> None:
    """Rejects a vote with our own term, so that a stale candidate learns of it."""
    raft.info(f"{_describe_voter(raft)} rejected {_describe_request(message, 'from')} at term {raft.term}")
    rejection = Message(response, message.sender, raft.id, raft.term, reject=True)
    if raft.id not in raft.tracker.progress:
        # A removed member cannot lead. If its log is longer than that of a candidate which has not learned of the
        # removal, there would never be a leader. So it reports its last committed entry.
        rejection.commit = raft.raft_log.committed
        rejection.log_term = raft.raft_log.term_of(rejection.commit) or 0
    raft.messages_after_append.append(rejection)


def _describe_voter(raft: Raft) -> str:
    last_term, last_index = raft.raft_log.last_term_and_index()
    return f"{raft.id:x} [logterm: {last_term}, index: {last_index}, vote: {raft.vote:x}]"


def _describe_request(message: Message, preposition: str) -> str:
    return (
        f"{MESSAGE_NAMES[message.type]} {preposition} {message.sender:x} "
        f"[logterm: {message.log_term}, index: {message.index}]"
    )


def step(raft: Raft, message: Message) -> None:
    """Handles a message as a candidate or pre-candidate. Raises ProposalDropped."""
    type_ = message.type
    match type_:
        case MessageType.VOTE_RESP | MessageType.PRE_VOTE_RESP:
            if message.reject and raft.raft_log.maybe_commit(message.log_term, message.commit):
                raft.become_follower(raft.term, NO_MEMBER)  # the configuration may change; see `reject_vote`
            # Late pre-vote responses can still arrive in the same term.
            elif (type_ is MessageType.PRE_VOTE_RESP) == (raft.role is Role.PRE_CANDIDATE):
                _count_vote(raft, message)
        case MessageType.PROP:
            raft.info(f"{raft.id:x} no leader at term {raft.term}; dropping proposal")
            raise ProposalDropped
        case MessageType.TIMEOUT_NOW:
            raft.debug(
                f"{raft.id:x} [term {raft.term} state {ROLE_NAMES[raft.role]}] ignored MsgTimeoutNow from "
                f"{message.sender:x}"
            )
        case _:
            pass


def _count_vote(raft: Raft, message: Message) -> None:
    name = MESSAGE_NAMES[message.type]
    label = f"{name} rejection" if message.reject else name
    raft.info(f"{raft.id:x} received {label} from {message.sender:x} at term {raft.term}")
    raft.tracker.votes.setdefault(message.sender, not message.reject)
    granted, rejected, result = raft.tracker.tally()
    raft.info(f"{raft.id:x} has received {granted} {name} votes and {rejected} vote rejections")
    if result is VoteResult.LOST:
        raft.become_follower(raft.term, NO_MEMBER)
    elif result is VoteResult.WON:
        if raft.role is Role.PRE_CANDIDATE:
            _campaign(raft, Campaign.ELECTION)
        else:
            leader.assume_leadership(raft)
            replication.broadcast_append(raft)
