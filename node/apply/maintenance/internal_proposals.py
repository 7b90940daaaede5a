"""Proposals that originate in apply: lease revocations and checkpoints, auto-compaction, NOSPACE and v2 sweeps.

This module does not retry. If a proposal is rejected or lost in a leader change, its source proposes it again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from math import inf
from typing import Final

from kvorum.node.apply.machine.lessor import Lessor
from kvorum.node.apply.maintenance.auto_compaction import AutoCompactor
from kvorum.node.links.frames import HEADER_BYTES, Kind, Process
from kvorum.node.links.requests import INTERNAL_USER, REPLY, URGENT, Op, pack_batch, pack_record
from kvorum.pb.rpc_pb2 import (
    AlarmRequest,
    AlarmType,
    CompactionRequest,
    LeaseCheckpoint,
    LeaseCheckpointRequest,
    LeaseRevokeRequest,
)
from kvorum.telemetry.log import Logger

FIRST_SEQUENCE: Final = 1

SWEEP_TIMEOUT_S: Final = 1.0
"""A repeated sweep is harmless, whereas a lost one delays expiry."""


class InternalProposals:
    """The sender of apply's own proposals. One without a response after `timeout_s` is considered lost.

    `send(process, kind, payload)` writes to the links; `now` is monotonic seconds.
    """

    def __init__(
        self,
        *,
        member_id: int,
        incarnation: int,
        send: Callable[[int, int, bytes], None],
        auto_compaction: AutoCompactor | None,
        logger: Logger,
        timeout_s: float,
        prioritises_revokes: bool = False,
    ) -> None:
        self._member_id = member_id
        self._incarnation = incarnation
        self._send = send
        self._auto_compaction = auto_compaction
        self._logger = logger
        self._timeout_s = timeout_s
        self._revoke_flags = URGENT if prioritises_revokes else 0
        self._next_sequence = FIRST_SEQUENCE
        self._pending_alarms: dict[
            tuple[bytes, int], tuple[int, float]
        ] = {}  # (address, member) -> (sequence, deadline)
        self._pending_compactions: dict[int, tuple[int, float]] = {}  # sequence -> (revision, deadline)
        self._pending_sweep = (0, -inf)  # sequence, deadline

    def expire_leases(self, lessor: Lessor, now: float, address: bytes = b"") -> int:
        """Proposes a keyspace's revocations and checkpoints that are due. Returns the number of revocations."""
        if expired := lessor.take_expired(now):
            self.revoke_leases(expired, address)
        if checkpoints := lessor.checkpoints(now):
            self.checkpoint_leases(checkpoints, address)
        return len(expired)

    def revoke_leases(self, lease_ids: Iterable[int], address: bytes = b"") -> None:
        """Proposes the revokes of expired leases as one batch. The lessor retries if it is lost (L31)."""
        bodies = [LeaseRevokeRequest(ID=lease_id).SerializeToString() for lease_id in lease_ids]
        self._propose(Op.LEASE_REVOKE, *bodies, flags=self._revoke_flags, address=address)

    def checkpoint_leases(self, leases: Iterable[tuple[int, int]], address: bytes = b"") -> None:
        """Proposes lease checkpoints. The lessor retries if necessary."""
        checkpoints = [LeaseCheckpoint(ID=lease_id, remaining_TTL=remaining_s) for lease_id, remaining_s in leases]
        self._propose(
            Op.LEASE_CHECKPOINT, LeaseCheckpointRequest(checkpoints=checkpoints).SerializeToString(), address=address
        )

    def raise_no_space(self, reason: str, now: float, *, address: bytes = b"", member_id: int | None = None) -> None:
        """Proposes the NOSPACE alarm, by default for this member, unless such a proposal is already in flight."""
        key = (address, self._member_id if member_id is None else member_id)
        self._pending_alarms = {key: sent for key, sent in self._pending_alarms.items() if now < sent[1]}
        if key in self._pending_alarms:
            return
        self._logger.warn("raising the NOSPACE alarm", reason=reason)
        request = AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=key[1], alarm=AlarmType.NOSPACE)
        self._pending_alarms[key] = (
            self._propose(Op.ALARM, request.SerializeToString(), address=address),
            now + self._timeout_s,
        )

    def sweep_v2(self, body: bytes, now: float) -> None:
        """Proposes a sweep of the v2 tree, unless one is in flight."""
        if now >= self._pending_sweep[1]:
            self._pending_sweep = (self._propose(Op.V2_WRITE, body), now + min(self._timeout_s, SWEEP_TIMEOUT_S))

    def compact_keyspace(self, address: bytes, revision: int) -> None:
        """Proposes a named keyspace's auto-compaction."""
        self._propose(Op.COMPACT, CompactionRequest(revision=revision).SerializeToString(), address=address)

    def tick_auto_compaction(self, revision: int, now: float, *, is_leader: bool) -> None:
        """Ticks auto-compaction, at any frequency. Every member keeps the schedule; the leader proposes (C12)."""
        if self._auto_compaction is None:
            return
        self._pending_compactions = {
            sequence: pending for sequence, pending in self._pending_compactions.items() if now < pending[1]
        }
        target = self._auto_compaction.tick(now, revision)
        if target is not None and is_leader:
            self._logger.info("starting auto compaction", revision=target)
            body = CompactionRequest(revision=target).SerializeToString()
            self._pending_compactions[self._propose(Op.COMPACT, body)] = (target, now + self._timeout_s)

    def on_replies(self, packed: Iterable[bytes], now: float) -> None:
        """Handles responses from apply itself, or rejections from raft when the WAL's disk is full."""
        for reply in packed:
            sequence, _, code = REPLY.unpack_from(reply)
            if sequence == self._pending_sweep[0] and not code:  # after a rejection, the timeout paces the retries
                self._pending_sweep = (0, -inf)
            if self._pending_alarms:
                self._pending_alarms = {key: sent for key, sent in self._pending_alarms.items() if sent[0] != sequence}
            pending = self._pending_compactions.pop(sequence, None)
            if pending is None or self._auto_compaction is None:
                continue
            revision = pending[0]
            if code == 0:
                self._auto_compaction.on_compacted(now, revision)
                self._logger.info("completed auto compaction", revision=revision)
            else:
                text = reply[REPLY.size :].decode()
                self._logger.warn("failed auto compaction", revision=revision, error=text)

    def _propose(self, op: Op, *bodies: bytes, flags: int = 0, address: bytes = b"") -> int:
        sequence = self._next_sequence
        self._next_sequence += len(bodies)
        records = [pack_record(op, body, INTERNAL_USER if address else b"", address) for body in bodies]
        batch = pack_batch(Process.APPLY, self._member_id, self._incarnation, sequence, records, flags)
        self._send(Process.RAFT, Kind.PROPOSALS, batch)
        return sequence


def split_replies(data: bytes) -> Iterator[bytes]:
    """The packed replies of a frame, one by one."""
    offset = HEADER_BYTES
    while offset < len(data):
        end = offset + REPLY.size + REPLY.unpack_from(data, offset)[1]
        yield data[offset:end]
        offset = end
