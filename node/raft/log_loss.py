"""Finds proof in peers' messages that this member's log has lost entries that it once stored. This module is pure.

A wiped or reverted disk is consistent in itself, so only another member can reveal the loss.
"""

from collections.abc import Iterable
from typing import Final

from kvorum.node.membership import Membership
from kvorum.node.raft.core import Message, MessageType, RawNode

PUBLISHED_INDEX: Final = 2
"""A member publishes its version only after it has stored a leader's entry, which follows the bootstrap entry."""

_ELECTION_TYPES: Final = frozenset(
    (MessageType.VOTE, MessageType.VOTE_RESP, MessageType.PRE_VOTE, MessageType.PRE_VOTE_RESP)
)
REVEALING_TYPES: Final = _ELECTION_TYPES | {MessageType.HEARTBEAT}


def add_known_index(messages: Iterable[Message], membership: Membership) -> None:
    """Sets `reject_hint` of election messages, which Raft does not use there, to an index that the receiver has stored.

    A member that was wiped while its peers were down then learns of its past before it grants its first vote.
    """
    for message in messages:
        if message.type in _ELECTION_TYPES and membership.version_of(message.to):
            message.reject_hint = PUBLISHED_INDEX


def proves_loss(node: RawNode, message: Message) -> bool:
    """For a message of the `REVEALING_TYPES`.

    A message of an earlier term may come from the cluster that this one was restored from, which can have the same IDs.
    """
    if message.term < node.term:
        return False
    if message.type is not MessageType.HEARTBEAT:
        return message.reject_hint > node.last_index
    # A heartbeat's commit index is at most the index that this member has durably acknowledged in the leader's term.
    return message.commit > (node.last_index if message.term == node.term else 0)
