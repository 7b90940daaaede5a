"""The lifecycle of the leader's checkpoints for lagging followers: created on demand, shared, then expired. Pure.

The core tolerates an unavailable snapshot, so its first request triggers a checkpoint and a later one gets it. While a
checkpoint is held, the log must retain the entries after it (`floor`), or the follower would immediately need another.
Times are monotonic seconds.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from kvorum.node.links.frames import CHECKPOINT
from kvorum.node.membership import Membership
from kvorum.node.raft.core import Snapshot
from kvorum.pb.internal_pb2 import MembershipState

IDLE_RETENTION_S: Final = 30.0
"""Retention of an idle checkpoint: its receiver must still install it and catch up, and others may need it."""

RETRY_S: Final = 5.0
"""Delay before requesting another checkpoint, after one failed or was too old for a follower."""


@dataclass(slots=True)
class _Checkpoint:
    snapshot: Snapshot
    path: str
    expires_at: float
    members: set[int] = field(default_factory=set)


class OutgoingCheckpoints:
    def __init__(self) -> None:
        self._checkpoints: list[_Checkpoint] = []  # the last is the newest
        self._last_request_id = 0  # number of the last request
        self._is_requested = False
        self._is_needed = False
        self._not_before = 0.0
        self.failure = ""
        """The error of the last request; empty on success."""

    def snapshot(self, now: float, min_index: int) -> Snapshot | None:
        """The newest checkpoint for `Storage.snapshot`, or None if none is at or after `min_index`.

        `min_index` is the later of the last applied membership change (a follower rejects a configuration without
        itself) and the entry before the log's first.
        """
        if self._checkpoints:
            newest = self._checkpoints[-1]
            if newest.snapshot.index >= min_index and (newest.members or now < newest.expires_at):
                newest.expires_at = now + IDLE_RETENTION_S
                return newest.snapshot
        if not self._is_requested and now >= self._not_before:
            self._is_needed = True
        return None

    def take_request(self) -> int | None:
        """The number of a CHECKPOINT_REQUEST to send now, if one is due."""
        if not self._is_needed:
            return None
        self._is_needed = False
        self._is_requested = True
        self._last_request_id += 1
        return self._last_request_id

    def on_checkpoint(self, payload: bytes, now: float) -> Snapshot | None:
        """Handles a CHECKPOINT payload. Returns None on error: see `failure`."""
        request_id, index, term, length = CHECKPOINT.unpack_from(payload)
        assert self._is_requested and request_id == self._last_request_id, (
            f"a checkpoint of number {request_id} was not asked for"
        )
        self._is_requested = False
        text_end = CHECKPOINT.size + length
        text = payload[CHECKPOINT.size : text_end].decode(errors="surrogateescape")
        self._not_before = now + RETRY_S
        if not index:
            self.failure = text
            return None
        self.failure = ""
        membership = payload[text_end:]
        conf_state = Membership.restore(MembershipState.FromString(membership)).conf_state()
        snapshot = Snapshot(index, term, conf_state, membership)
        self._checkpoints.append(_Checkpoint(snapshot, text, now + IDLE_RETENTION_S))
        return snapshot

    def begin_transfer(self, snapshot: Snapshot, member: int) -> str:
        """Starts a transfer and returns the checkpoint's path, which is retained until `end_transfer`."""
        checkpoint = next(checkpoint for checkpoint in self._checkpoints if checkpoint.snapshot is snapshot)
        for other in self._checkpoints:  # one transfer per member at a time
            other.members.discard(member)
        checkpoint.members.add(member)
        return checkpoint.path

    def end_transfer(self, member: int, now: float) -> None:
        for checkpoint in self._checkpoints:
            if member in checkpoint.members:
                checkpoint.members.discard(member)
                checkpoint.expires_at = now + IDLE_RETENTION_S

    def expire(self, now: float) -> list[str]:
        """Returns the paths of expired checkpoints to remove. Call it periodically."""
        expired = [
            checkpoint for checkpoint in self._checkpoints if not checkpoint.members and now >= checkpoint.expires_at
        ]
        self._checkpoints = [checkpoint for checkpoint in self._checkpoints if checkpoint not in expired]
        return [checkpoint.path for checkpoint in expired]

    @property
    def is_pending(self) -> bool:
        return self._is_requested

    @property
    def floor(self) -> int | None:
        """The log must retain all entries after this index; None without a checkpoint."""
        return min((checkpoint.snapshot.index for checkpoint in self._checkpoints), default=None)
