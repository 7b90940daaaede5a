"""Forwards lease queries and learner promotions to the leader through the raft process, and routes the replies."""

from __future__ import annotations

import struct
from collections.abc import Callable, Sequence
from typing import Final

from kvorum.base.telemetry.log import Logger
from kvorum.errors import Status
from kvorum.node.links.frames import FORWARD, Kind, Process
from kvorum.node.links.link import Streams
from kvorum.node.links.requests import REPLY, Batch, is_valid_replies, iter_batches
from kvorum.node.raft import changes
from kvorum.node.raft.changes import ChangeRequest
from kvorum.node.raft.core import NO_MEMBER, RawNode
from kvorum.node.raft.delivery import Delivery
from kvorum.node.raft.transport import Transport

READS: Final = b"r"
REPLIES: Final = b"a"
CHANGE: Final = b"c"
APPLIED_QUERY: Final = b"h"
APPLIED_REPLY: Final = b"e"
OUTVOTED: Final = b"o"
REPAIR_REQUEST: Final = b"d"
REPAIR_RESPONSE: Final = b"w"
"""The first byte of non-Raft payloads between peers."""

JOIN_KINDS: Final = (OUTVOTED, REPAIR_REQUEST, REPAIR_RESPONSE)
"""`joining.py` handles these. A member without --join ignores them."""


_INDEX: Final = struct.Struct("<Q")


class Forwarder:
    def __init__(
        self,
        member_id: int,
        incarnation: int,
        fronts: Sequence[int],
        links: Streams,
        transport: Transport,
        delivery: Delivery,
        logger: Logger,
    ) -> None:
        self._id = member_id
        self._incarnation = incarnation
        self._fronts = fronts
        self._links = links
        self._transport = transport
        self._logger = logger
        self._delivery = delivery

    def on_forward(
        self,
        node: RawNode,
        sender: int,
        payload: bytes,
        on_change: Callable[[RawNode, ChangeRequest], None],
        on_applied: Callable[[int, int], None],
    ) -> None:
        """`on_change` receives a change forwarded to this leader, and `on_applied` a peer's applied index."""
        kind, body = payload[:1], payload[1:]
        if kind == READS:
            if node.is_leader:
                self._links.send(Process.APPLY, Kind.FORWARDS, body)
        elif kind == REPLIES and len(body) > FORWARD.size and is_valid_replies(body, FORWARD.size):
            self._deliver_locally(body)
        elif kind == CHANGE and (request := changes.decode_forwarded_promotion(body)) is not None:
            if node.is_leader:
                on_change(node, request)
        elif kind == APPLIED_QUERY and not body:
            self._transport.forward(sender, APPLIED_REPLY + _INDEX.pack(self._delivery.applied_index))
        elif kind == APPLIED_REPLY and len(body) == _INDEX.size:
            on_applied(sender, *_INDEX.unpack(body))
        else:
            self._logger.warn("dropped an invalid message from a peer", sender=f"{sender:x}", kind=kind.hex())

    def forward_reads(self, node: RawNode | None, payload: bytes) -> None:
        """Forwards local fronts' queries. Without a leader they are dropped, and the front retries after an
        election."""
        if node is None or node.lead == NO_MEMBER:
            return
        if node.is_leader:
            self._links.send(Process.APPLY, Kind.FORWARDS, payload)
        else:
            self._transport.forward(node.lead, READS + payload)

    def query_applied(self, member: int) -> None:
        self._transport.forward(member, APPLIED_QUERY)

    def forward_change(self, leader: int, request: ChangeRequest) -> None:
        """Forwards a change that only the leader can decide."""
        self._transport.forward(leader, CHANGE + request.batch)

    def route_replies(self, payload: bytes) -> None:
        """Routes the local apply's replies to their origin."""
        member, _, _ = FORWARD.unpack_from(payload)
        if member == self._id:
            self._deliver_locally(payload)
        else:
            self._transport.forward(member, REPLIES + payload)

    def reply_to_change(self, request: ChangeRequest, reply: bytes) -> None:
        batch = next(iter(iter_batches(request.batch)))
        self.route_replies(FORWARD.pack(batch.member, batch.incarnation, request.origin) + reply)

    def reject_local(self, process: int, first_sequence: int, count: int, status: Status) -> None:
        """Fails a local process's requests that were not logged."""
        self.send_replies(process, _pack_errors(first_sequence, count, status))

    def reject_batch(self, batch: Batch, status: Status) -> None:
        """Fails the requests of a batch that was not logged, at the member where they began."""
        if (batch.member, batch.incarnation, batch.origin) == (self._id, self._incarnation, Process.APPLY):
            self.reject_local(batch.origin, batch.first_sequence, batch.size, status)
        else:
            address = FORWARD.pack(batch.member, batch.incarnation, batch.origin)
            self.route_replies(address + _pack_errors(batch.first_sequence, batch.size, status))

    def send_replies(self, process: int, replies: bytes) -> None:
        """Peers' replies are not flow-controlled, so they are dropped if the front has no credit, and time out
        there."""
        if self._links.outlet(process, Kind.REPLIES).has_credit():
            self._links.send(process, Kind.REPLIES, replies)
        else:
            self._logger.warn("dropped replies to an unresponsive process", to=process, size_bytes=len(replies))

    def _deliver_locally(self, payload: bytes) -> None:
        member, incarnation, front = FORWARD.unpack_from(payload)
        if (member, incarnation) == (self._id, self._incarnation) and front in self._fronts:
            self.send_replies(front, payload[FORWARD.size :])


def _pack_errors(first_sequence: int, count: int, status: Status) -> bytes:
    body = status.message.encode()
    return b"".join([REPLY.pack(first_sequence + i, len(body), status.code) + body for i in range(count)])
