"""Forwards lease queries and learner promotions to the leader through the raft process, and routes the replies."""

from __future__ import annotations

import struct
from collections.abc import Callable, Sequence
from typing import Final

from kvorum.errors import Status
from kvorum.node.links.frames import FORWARD, Kind, Process
from kvorum.node.links.link import Streams
from kvorum.node.links.requests import REPLY, Batch, is_valid_replies, iter_batches
from kvorum.node.raft import changes
from kvorum.node.raft.changes import ChangeRequest
from kvorum.node.raft.core import NOBODY, RawNode
from kvorum.node.raft.transport import Transport
from kvorum.telemetry.log import Logger

READS: Final = b"r"
REPLIES: Final = b"a"
CHANGE: Final = b"c"
HOW_FAR: Final = b"h"
EXECUTED: Final = b"e"
"""The first byte of non-Raft payloads between peers."""


_INDEX: Final = struct.Struct("<Q")


class Forwarder:
    """The router of non-Raft peer traffic. `ask` receives a change forwarded to this leader. `executed` returns the
    local applied index, and `on_executed` receives a peer's."""

    def __init__(
        self,
        member_id: int,
        incarnation: int,
        fronts: Sequence[int],
        links: Streams,
        transport: Transport,
        logger: Logger,
        ask: Callable[[RawNode, ChangeRequest], None],
        executed: Callable[[], int],
        on_executed: Callable[[int, int], None],
    ) -> None:
        self._id = member_id
        self._incarnation = incarnation
        self._fronts = fronts
        self._links = links
        self._transport = transport
        self._logger = logger
        self._ask = ask
        self._executed = executed
        self._on_executed = on_executed

    def on_forward(self, node: RawNode, sender: int, payload: bytes) -> None:
        """Handles a payload from a peer's raft process."""
        kind, body = payload[:1], payload[1:]
        if kind == READS:
            if node.leads:
                self._links.send(Process.APPLY, Kind.FORWARDS, body)
        elif kind == REPLIES and len(body) > FORWARD.size and is_valid_replies(body, FORWARD.size):
            self._deliver(body)
        elif kind == CHANGE and (ask := changes.passed_on(body)) is not None:
            if node.leads:
                self._ask(node, ask)
        elif kind == HOW_FAR and not body:
            self._transport.forward(sender, EXECUTED + _INDEX.pack(self._executed()))
        elif kind == EXECUTED and len(body) == _INDEX.size:
            self._on_executed(sender, *_INDEX.unpack(body))
        else:
            self._logger.warn("dropped an invalid message from a peer", sender=f"{sender:x}", kind=kind.hex())

    def reads(self, node: RawNode | None, payload: bytes) -> None:
        """Forwards local fronts' queries. Without a leader they are dropped, and the front retries after an
        election."""
        if node is None or node.lead == NOBODY:
            return
        if node.leads:
            self._links.send(Process.APPLY, Kind.FORWARDS, payload)
        else:
            self._transport.forward(node.lead, READS + payload)

    def query_applied(self, member: int) -> None:
        """Queries a peer's applied index."""
        self._transport.forward(member, HOW_FAR)

    def pass_on(self, leader: int, ask: ChangeRequest) -> None:
        """Forwards a change that only the leader can decide."""
        self._transport.forward(leader, CHANGE + ask.batch)

    def replies(self, payload: bytes) -> None:
        """Routes the local apply's replies to their origin."""
        member, _, _ = FORWARD.unpack_from(payload)
        if member == self._id:
            self._deliver(payload)
        else:
            self._transport.forward(member, REPLIES + payload)

    def answer(self, ask: ChangeRequest, reply: bytes) -> None:
        """Routes the reply to a change to its origin."""
        batch = next(iter(iter_batches(ask.batch)))
        self.replies(FORWARD.pack(batch.member, batch.incarnation, ask.origin) + reply)

    def refuse(self, process: int, first_sequence: int, count: int, status: Status) -> None:
        """Fails a local process's requests that were not logged."""
        self.send(process, _errors(first_sequence, count, status))

    def reject(self, batch: Batch, status: Status) -> None:
        """Fails the requests of a batch that was not logged, at the member where they began."""
        if (batch.member, batch.incarnation, batch.origin) == (self._id, self._incarnation, Process.APPLY):
            self.refuse(batch.origin, batch.first_sequence, batch.size, status)
        else:
            address = FORWARD.pack(batch.member, batch.incarnation, batch.origin)
            self.replies(address + _errors(batch.first_sequence, batch.size, status))

    def send(self, process: int, replies: bytes) -> None:
        """Peers' replies are not flow-controlled, so they are dropped if the front has no credit, and time out
        there."""
        if self._links.outlet(process, Kind.REPLIES).has_credit():
            self._links.send(process, Kind.REPLIES, replies)
        else:
            self._logger.warn("dropped replies to an unresponsive process", to=process, size_bytes=len(replies))

    def _deliver(self, payload: bytes) -> None:
        member, incarnation, front = FORWARD.unpack_from(payload)
        if (member, incarnation) == (self._id, self._incarnation) and front in self._fronts:
            self.send(front, payload[FORWARD.size :])


def _errors(first_sequence: int, count: int, status: Status) -> bytes:
    body = status.message.encode()
    return b"".join([REPLY.pack(first_sequence + i, len(body), status.code) + body for i in range(count)])
