"""Raises a named keyspace's NOSPACE alarm when it reaches its quota. Only the alarm enforces a quota.

The leader raises it at once. But the leader may still have requests parked that a follower has executed and
acknowledged, so followers watch the quota too. A follower's view may predate a compaction or a higher quota, so it
first confirms through the log that its view is current. By then a timely leader has raised the alarm.

The leader also disarms the alarm once compaction has brought the keyspace well below its quota. An alarm that a client
has raised below the quota stays, because its cause is unknown.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import Final

from kvorum.base.protocol.keyspaces import ANY_EPOCH
from kvorum.node.apply.leadership import Leadership
from kvorum.node.apply.machine.named import NamedKeyspace
from kvorum.node.apply.maintenance.internal_proposals import InternalProposals
from kvorum.node.apply.maintenance.scheduler import BackgroundJob
from kvorum.node.links.requests import ADDRESS
from kvorum.pb.rpc_pb2 import AlarmType

CONFIRM_INTERVAL_S: Final = 1.0
CONFIRM_GROWTH: Final = 1 / 8
"""A follower's proposals can be lost. It retries a confirmation after this time, or once the keyspace has grown by this
share of its quota, so that faster writes do not exceed the quota by more."""

DISARM_SHARE: Final = 0.75
"""The alarm is disarmed below this share of the quota. The gap keeps a keyspace that is nearly full from flapping."""
DISARM_INTERVAL_S: Final = 5.0
"""A proposal to disarm an alarm is repeated after this time, in case it was lost."""


@dataclass(eq=False)
class KeyspaceQuotas(BackgroundJob):
    ticks_before_serving = False

    leadership: Leadership
    proposals: InternalProposals

    def __post_init__(self) -> None:
        self._confirm_at: dict[NamedKeyspace, tuple[float, float]] = {}  # the time and size of the next confirmation
        self._locked: dict[NamedKeyspace, float] = {}  # by their quota, each with the earliest time to disarm it

    def on_keyspace_changed(self, keyspace: NamedKeyspace, now: float) -> None:
        """An alarm in the store counts as the quota's if the keyspace has a quota and was ever compacted."""
        if keyspace.quota_bytes and keyspace.store.compacted_revision > 0 and keyspace.alarms.active(AlarmType.NOSPACE):
            self._locked.setdefault(keyspace, now)

    def on_keyspace_deleted(self, keyspace: NamedKeyspace) -> None:
        self._confirm_at.pop(keyspace, None)
        self._locked.pop(keyspace, None)

    def tick(self, now: float) -> None:
        """Proposes to disarm the alarms of the keyspaces that have shrunk."""
        for keyspace, due_at in list(self._locked.items()):
            alarms = keyspace.alarms.active(AlarmType.NOSPACE)
            has_shrunk = keyspace.used_bytes < DISARM_SHARE * keyspace.quota_bytes
            if not alarms:
                del self._locked[keyspace]
            elif has_shrunk and self.leadership.is_primary and now >= due_at:
                self._locked[keyspace] = now + DISARM_INTERVAL_S
                self.proposals.logger.info("disarming the NOSPACE alarm of a keyspace", keyspace=keyspace.name)
                for alarm in alarms:
                    self.proposals.clear_alarm(alarm, _address(keyspace))

    def on_quota_reached(self, keyspace: NamedKeyspace, now: float) -> None:
        """Call it after each request that leaves the keyspace at or above its quota."""
        if keyspace.alarms.active(AlarmType.NOSPACE):
            self._confirm_at.pop(keyspace, None)
            self._locked.setdefault(keyspace, now)
        elif self.leadership.is_primary:
            self._raise_alarm(keyspace, now)
        elif self._follower_may_raise(keyspace):
            due_at, due_bytes = self._confirm_at.get(keyspace, (now, 0))
            if now >= due_at or keyspace.used_bytes >= due_bytes:
                due_bytes = keyspace.used_bytes + CONFIRM_GROWTH * keyspace.quota_bytes
                self._confirm_at[keyspace] = now + CONFIRM_INTERVAL_S, due_bytes
                self.proposals.confirm_current(_address(keyspace), now, partial(self._on_confirmed, keyspace))

    def _on_confirmed(self, keyspace: NamedKeyspace, error: str | None, now: float) -> None:
        if error is None and self._follower_may_raise(keyspace):
            self._raise_alarm(keyspace, now, is_retry=True)  # the log has shown that an earlier alarm is missing

    def _follower_may_raise(self, keyspace: NamedKeyspace) -> bool:
        """Members compact at their own pace, so the size counts only when this one has finished."""
        return (
            self.leadership.is_serving
            and bool(self.leadership.leader)
            and not keyspace.is_deleted
            and keyspace.store.compaction.is_idle
            and 0 < keyspace.quota_bytes <= keyspace.used_bytes
            and not keyspace.alarms.active(AlarmType.NOSPACE)
        )

    def _raise_alarm(self, keyspace: NamedKeyspace, now: float, *, is_retry: bool = False) -> None:
        """The alarm names the leader, so that there is one alarm however many members raise it."""
        reason = f'keyspace "{keyspace.name}" has {keyspace.used_bytes} bytes, and its quota is {keyspace.quota_bytes}'
        self.proposals.raise_no_space(
            reason, now, address=_address(keyspace), member_id=self.leadership.leader, is_retry=is_retry
        )


def _address(keyspace: NamedKeyspace) -> bytes:
    return ADDRESS.pack(keyspace.id, ANY_EPOCH)
