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

KEEP_S: Final = 30.0
"""Retention of an idle checkpoint: its receiver must still install it and catch up, and others may need it."""

RETRY_S: Final = 5.0
"""Delay before requesting another checkpoint, after one failed or was too old for a follower."""


@dataclass(slots=True)
class _Held:
    snapshot: Snapshot
    path: str
    kept_until: float
    members: set[int] = field(default_factory=set)


class Outgoing:
    """The checkpoints of one generation."""

    def __init__(self) -> None:
        self._held: list[_Held] = []  # the last is the newest
        self._asked = 0  # number of the last request
        self._is_asked = False
        self._wanted = False
        self._not_before = 0.0
        self.failure = ""
        """The error of the last request; empty on success."""

    def snapshot(self, now: float, least_index: int) -> Snapshot | None:
        """The newest checkpoint for `Storage.snapshot`, or None if none is at or after `least_index`.

        `least_index` is the later of the last applied membership change (a follower rejects a configuration without
        itself) and the entry before the log's first.
        """
        if self._held:
            newest = self._held[-1]
            if newest.snapshot.index >= least_index and (newest.members or now < newest.kept_until):
                newest.kept_until = now + KEEP_S
                return newest.snapshot
        if not self._is_asked and now >= self._not_before:
            self._wanted = True
        return None

    def ask(self) -> int | None:
        """The number of a CHECKPOINT_ASK to send now, if one is due."""
        if not self._wanted:
            return None
        self._wanted = False
        self._is_asked = True
        self._asked += 1
        return self._asked

    def on_checkpoint(self, payload: bytes, now: float) -> Snapshot | None:
        """Handles a CHECKPOINT payload. Returns None on error: see `failure`."""
        number, index, term, length = CHECKPOINT.unpack_from(payload)
        assert self._is_asked and number == self._asked, f"a checkpoint of number {number} was not asked for"
        self._is_asked = False
        end = CHECKPOINT.size + length
        text = payload[CHECKPOINT.size : end].decode()
        self._not_before = now + RETRY_S
        if not index:
            self.failure = text
            return None
        self.failure = ""
        membership = payload[end:]
        conf_state = Membership.restore(MembershipState.FromString(membership)).conf_state()
        snapshot = Snapshot(index, term, conf_state, membership)
        self._held.append(_Held(snapshot, text, now + KEEP_S))
        return snapshot

    def begin(self, snapshot: Snapshot, member: int) -> str:
        """Starts a transfer and returns the checkpoint's path, which is retained until `end`."""
        held = next(held for held in self._held if held.snapshot is snapshot)
        for other in self._held:  # one transfer per member at a time
            other.members.discard(member)
        held.members.add(member)
        return held.path

    def end(self, member: int, now: float) -> None:
        """The transfer to this member is over."""
        for held in self._held:
            if member in held.members:
                held.members.discard(member)
                held.kept_until = now + KEEP_S

    def expire(self, now: float) -> list[str]:
        """Returns the paths of expired checkpoints to remove. Call it periodically."""
        gone = [held for held in self._held if not held.members and now >= held.kept_until]
        self._held = [held for held in self._held if held not in gone]
        return [held.path for held in gone]

    @property
    def is_pending(self) -> bool:
        """Whether apply is creating a checkpoint."""
        return self._is_asked

    @property
    def floor(self) -> int | None:
        """The log must retain all entries after this index; None without a checkpoint."""
        return min((held.snapshot.index for held in self._held), default=None)
