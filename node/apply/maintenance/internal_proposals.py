"""Proposals that originate in apply: lease revocations and checkpoints, auto-compaction, NOSPACE and v2 sweeps.

This module does not retry. If a proposal is rejected or lost in a leader change, its source proposes it again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from math import inf
from typing import Final

from kvorum.base.telemetry.log import Logger
from kvorum.node.links.frames import HEADER_BYTES, Kind, Process
from kvorum.node.links.requests import INTERNAL_USER, REPLY, Op, pack_batch, pack_record
from kvorum.pb.rpc_pb2 import (
    AlarmMember,
    AlarmRequest,
    AlarmType,
    CompactionRequest,
    LeaseCheckpoint,
    LeaseCheckpointRequest,
    LeaseRevokeRequest,
)

FIRST_SEQUENCE: Final = 1

SWEEP_TIMEOUT_S: Final = 1.0
"""A repeated sweep is harmless, whereas a lost one delays expiry."""

CONFIRM_TIMEOUT_S: Final = 300.0
"""A confirmation may be parked for much longer than the request timeout."""

ReplyCallback = Callable[[str | None, float], None]
"""Takes the error text, if any, and the time."""


@dataclass(eq=False, kw_only=True)
class InternalProposals:
    """The sender of apply's own proposals. One without a response after `timeout_s` is considered lost.

    `send(process, kind, payload)` writes to the links; `now` is monotonic seconds.
    """

    member_id: int
    incarnation: int
    send: Callable[[int, int, bytes], None]
    logger: Logger
    timeout_s: float

    def __post_init__(self) -> None:
        self._next_sequence = FIRST_SEQUENCE
        self._pending_alarms: dict[tuple[bytes, int], tuple[int, float]] = {}  # address, member -> sequence, deadline
        self._awaited: dict[int, tuple[ReplyCallback, float]] = {}  # sequence -> (callback, deadline)
        self._pending_sweep = (0, -inf)  # sequence, deadline

    def revoke_leases(self, lease_ids: Iterable[int], address: bytes = b"") -> None:
        """Proposes the revokes of expired leases as one batch. The lessor retries if it is lost (L31)."""
        bodies = [LeaseRevokeRequest(ID=lease_id).SerializeToString() for lease_id in lease_ids]
        self._propose(Op.LEASE_REVOKE, *bodies, address=address)

    def checkpoint_leases(self, leases: Iterable[tuple[int, int]], address: bytes = b"") -> None:
        """Proposes lease checkpoints. The lessor retries if necessary."""
        checkpoints = [LeaseCheckpoint(ID=lease_id, remaining_TTL=remaining_s) for lease_id, remaining_s in leases]
        self._propose(
            Op.LEASE_CHECKPOINT, LeaseCheckpointRequest(checkpoints=checkpoints).SerializeToString(), address=address
        )

    def raise_no_space(
        self, reason: str, now: float, *, address: bytes = b"", member_id: int | None = None, is_retry: bool = False
    ) -> None:
        """Proposes the NOSPACE alarm, by default for this member, if none is in flight or this `is_retry`."""
        key = (address, self.member_id if member_id is None else member_id)
        self._pending_alarms = {key: sent for key, sent in self._pending_alarms.items() if now < sent[1]}
        if key in self._pending_alarms and not is_retry:
            return
        self.logger.warn("raising the NOSPACE alarm", reason=reason)
        request = AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=key[1], alarm=AlarmType.NOSPACE)
        sequence = self._propose(Op.ALARM, request.SerializeToString(), address=address)
        self._pending_alarms[key] = (sequence, now + self.timeout_s)

    def clear_alarm(self, alarm: AlarmMember, address: bytes = b"") -> None:
        request = AlarmRequest(action=AlarmRequest.DEACTIVATE, memberID=alarm.memberID, alarm=alarm.alarm)
        self._propose(Op.ALARM, request.SerializeToString(), address=address)

    def sweep_v2(self, body: bytes, now: float) -> None:
        if now >= self._pending_sweep[1]:
            self._pending_sweep = (self._propose(Op.V2_WRITE, body), now + min(self.timeout_s, SWEEP_TIMEOUT_S))

    def compact(self, address: bytes, revision: int, now: float, on_reply: ReplyCallback | None) -> None:
        sequence = self._propose(Op.COMPACT, CompactionRequest(revision=revision).SerializeToString(), address=address)
        if on_reply is not None:
            self._awaited[sequence] = (on_reply, now + self.timeout_s)

    def confirm_current(self, address: bytes, now: float, on_reply: ReplyCallback) -> None:
        """Proposes a request that changes nothing. By its response, this member has executed every request of the
        keyspace that was committed before."""
        sequence = self._propose(Op.ALARM, AlarmRequest(action=AlarmRequest.GET).SerializeToString(), address=address)
        self._awaited[sequence] = (on_reply, now + CONFIRM_TIMEOUT_S)

    def drop_lost(self, now: float) -> None:
        self._awaited = {sequence: awaited for sequence, awaited in self._awaited.items() if now < awaited[1]}

    def on_replies(self, packed: Iterable[bytes], now: float) -> None:
        """Handles responses from apply itself, or rejections from raft when the WAL's disk is full."""
        for reply in packed:
            sequence, _, code = REPLY.unpack_from(reply)
            if sequence == self._pending_sweep[0] and not code:  # after a rejection, the timeout paces the retries
                self._pending_sweep = (0, -inf)
            if self._pending_alarms:
                self._pending_alarms = {key: sent for key, sent in self._pending_alarms.items() if sent[0] != sequence}
            if (awaited := self._awaited.pop(sequence, None)) is not None:
                awaited[0](reply[REPLY.size :].decode() if code else None, now)

    def _propose(self, op: Op, *bodies: bytes, address: bytes = b"") -> int:
        sequence = self._next_sequence
        self._next_sequence += len(bodies)
        records = [pack_record(op, body, INTERNAL_USER if address else b"", address) for body in bodies]
        batch = pack_batch(Process.APPLY, self.member_id, self.incarnation, sequence, records)
        self.send(Process.RAFT, Kind.PROPOSALS, batch)
        return sequence


def split_replies(data: bytes) -> Iterator[bytes]:
    offset = HEADER_BYTES
    while offset < len(data):
        end = offset + REPLY.size + REPLY.unpack_from(data, offset)[1]
        yield data[offset:end]
        offset = end
