"""The ReadIndex protocol for linearizable reads in the Raft core (thesis, section 6.4).

The leader's commit index is safe for a read if each member of a quorum was still in the leader's term at some moment
after the read began: no later leader can have been elected before the read. `quorum_only_reads` gets that evidence with
fewer messages, and uses no clock:

- A follower's request carries the term that the follower had after its read began. If the follower and the leader are a
  quorum, no heartbeat is needed. This holds for that read only: the request may be older than other pending reads.
- Heartbeats go to the quorum that confirmed the last round. If one of them hangs, the next tick contacts all members.
"""

from __future__ import annotations

from kvorum.node.raft.core import replication
from kvorum.node.raft.core.config import ReadOnly
from kvorum.node.raft.core.messages import DATA, NO_MEMBER, Message, MessageType, ReadState
from kvorum.node.raft.core.quorum import VoteResult
from kvorum.node.raft.core.state import Raft


def step_read(raft: Raft, message: Message) -> None:
    """Handles a ReadIndex request. Even a single voter must first commit an entry of its term."""
    if len(message.entries) != 1:
        raft.error(f"{raft.id:x} invalid format of MsgReadIndex, entries count: {len(message.entries)}")
    elif raft.committed_in_term():
        _confirm_read(raft, message)
    elif len(raft.pending_reads) < raft.config.max_pending_reads:
        raft.pending_reads.append(message)
    else:
        raft.debug(f"{raft.id:x} has {len(raft.pending_reads)} reads pending; dropping index reading msg")


def release_pending(raft: Raft) -> None:
    """Resumes the waiting reads once an entry of this term is committed."""
    if raft.pending_reads and raft.committed_in_term():
        pending, raft.pending_reads = raft.pending_reads, []
        for message in pending:
            _confirm_read(raft, message)


def on_heartbeat_response(raft: Raft, message: Message) -> None:
    """Handles a heartbeat response that carries a read's context."""
    context = message.context
    acks = raft.read_only.acknowledge(message.sender, context)
    if raft.tracker.vote_result(acks) is VoteResult.WON:
        if raft.config.quorum_only_reads:
            raft.read_only.last_quorum = acks
        for read in raft.read_only.advance(context):
            _respond(raft, read.request, read.index)


def on_unreachable(raft: Raft, member: int) -> None:
    """Pending reads stop relying on `member`."""
    reads = raft.read_only
    if member in reads.last_quorum:
        reads.last_quorum = ()
        if reads:
            replication.broadcast_heartbeat(raft, reads.last_context())


def _is_confirmed_by_requester(raft: Raft, request: Message) -> bool:
    return (
        request.log_term == raft.term
        and raft.tracker.vote_result({raft.id: True, request.sender: True}) is VoteResult.WON
    )


def _confirm_read(raft: Raft, message: Message) -> None:
    # During a transfer, another member can be elected within this leader's lease.
    leased = raft.config.read_only is ReadOnly.LEASE_BASED and raft.lead_transferee == NO_MEMBER
    if leased or _is_confirmed_by_requester(raft, message) or raft.tracker.is_singleton(raft.id):
        _respond(raft, message, raft.raft_log.committed)
        return
    reads = raft.read_only
    if len(reads) >= raft.config.max_pending_reads:
        raft.debug(f"{raft.id:x} has {len(reads)} reads pending; dropping index reading msg")
        return
    context = reads.add(raft.raft_log.committed, message)
    reads.acknowledge(raft.id, context)
    replication.broadcast_heartbeat(raft, context, reads.last_quorum)


def _respond(raft: Raft, request: Message, index: int) -> None:
    if request.sender == NO_MEMBER or request.sender == raft.id:
        raft.read_states.append(ReadState(index, request.entries[0][DATA]))
    else:
        raft.messages.append(
            Message(
                MessageType.READ_INDEX_RESP,
                request.sender,
                raft.id,
                raft.term,
                index=index,
                entries=request.entries,
            )
        )
