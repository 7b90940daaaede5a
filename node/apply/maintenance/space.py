"""Watches the member's quota and free disk space: raises NOSPACE, reports disk pressure, and flushes the store."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from kvorum.node.apply.host.host import Host
from kvorum.node.apply.host.quota import PRESSURE_BYTES, WAL_SPARE_BYTES, disk_reason, quota_reason
from kvorum.node.apply.keyspaces.quotas import CONFIRM_INTERVAL_S
from kvorum.node.apply.leadership import Leadership
from kvorum.node.apply.machine.alarms import ALL_KEYSPACES
from kvorum.node.apply.machine.state_machine import StateMachine
from kvorum.node.apply.maintenance.internal_proposals import InternalProposals
from kvorum.node.apply.maintenance.scheduler import BackgroundJob
from kvorum.node.apply.mvcc.engine import BLOB_FILE_BYTES, margin_bytes
from kvorum.node.apply.writes.flusher import Flusher
from kvorum.node.cluster_settings import NO_QUOTA, QuotaUse, cluster_quota, effective_quota
from kvorum.node.links.frames import DISK_PRESSURE, FLUSHED, QUOTA_USE, Kind, Process
from kvorum.node.links.link import Streams
from kvorum.node.processes.child import ChildContext
from kvorum.pb.rpc_pb2 import AlarmType

SPACE_CHECK_BYTES: Final = 1 << 20
"""After this many logged bytes, quota and disk space are checked without waiting for the tick."""

WAL_SHRINK_S: Final = 30.0
"""A defragmentation waits at most this long for the WAL, which keeps the entries that a follower lacks."""

FREEING_S: Final = 5.0
"""The time for the file system to free a deleted segment's blocks. It removes the name first."""


@dataclass(eq=False)
class SpaceMonitor(BackgroundJob):
    ticks_before_serving = False

    child: ChildContext
    links: Streams
    host: Host
    machine: StateMachine
    leadership: Leadership
    proposals: InternalProposals
    flusher: Flusher

    def __post_init__(self) -> None:
        self._has_disk_pressure = False
        self._reported_use = QuotaUse()
        self._next_confirmation_at = 0.0
        self._shrink_deadline: float | None = None
        """Set during a defragmentation that was short of space when it began."""
        self._expects_space_until = 0.0
        self.is_disk_full = False
        self.unchecked_bytes = 0
        self.flush_at_index = 0
        """Raft has requested a flush once this entry is committed."""

    def tick(self, now: float) -> None:
        self.check()
        if self.leadership.is_serving and (use := self._quota_use()) != self._reported_use:
            self._reported_use = use
            self.links.send_control(Process.RAFT, Kind.QUOTA_USE, QUOTA_USE.pack(*use))

    def check(self) -> None:
        self.unchecked_bytes = 0
        store = self.machine.default.store
        free_bytes = self.host.free_bytes()
        unflushed_bytes = store.database.files.unflushed_bytes
        if self.leadership.is_serving:
            # Under pressure the WAL has given up its spare segment, which it takes back when the alarm is disarmed.
            lent_bytes = WAL_SPARE_BYTES if self._has_disk_pressure else 0
            self.is_disk_full = disk_reason(free_bytes - lent_bytes, unflushed_bytes) is not None
            self._check_limits(disk_reason(free_bytes, unflushed_bytes))
        has_alarm = bool(self.machine.default.alarms.active(AlarmType.NOSPACE))
        is_short = has_alarm and (self._has_disk_pressure or free_bytes < PRESSURE_BYTES)
        has_pressure = is_short or self._shrink_deadline is not None
        if has_pressure != self._has_disk_pressure:
            self._has_disk_pressure = has_pressure
            # Shrinking the WAL takes flushes, which must not start a RocksDB compaction before the operator has deleted
            # anything. If one fills the disk, RocksDB rejects a defragmentation until the size of its inputs is free.
            store.database.defers_compactions = has_pressure
            self.links.send_control(Process.RAFT, Kind.DISK_PRESSURE, DISK_PRESSURE.pack(has_pressure))
        if 0 < self.flush_at_index <= store.database.position.cursor.index:
            self.flush_at_index = 0
            self.flusher.request_flush()
        flushed = self.flusher.tick(self.host.now(), has_disk_space=free_bytes >= unflushed_bytes)
        if flushed is not None:
            self.links.send_control(Process.RAFT, Kind.FLUSHED, FLUSHED.pack(flushed))

    def on_defragment(self, is_in_progress: bool) -> None:
        """Lends a defragmentation the WAL's space if it needs that, also if the alarm is already disarmed."""
        is_short = is_in_progress and self._lacks_space_to_defragment()
        self._shrink_deadline = self.host.now() + WAL_SHRINK_S if is_short else None

    def must_delay_defragment(self) -> bool:
        """Whether the WAL is still about to free space that the defragmentation needs. That takes a few ticks."""
        now = self.host.now()
        if self._shrink_deadline is None or now >= self._shrink_deadline:
            return False
        if self._wal_can_shrink():
            self._expects_space_until = now + FREEING_S
        return now < self._expects_space_until and self._lacks_space_to_defragment()

    def _wal_can_shrink(self) -> bool:
        config = self.child.config
        names = self.host.files_on_disk(config.wal_path)
        has_spare = any(name.endswith(".tmp") for name in names)
        has_old_segments = config.max_wals > 0 and sum(name.endswith(".wal") for name in names) > 1
        return has_spare or has_old_segments

    def _lacks_space_to_defragment(self) -> bool:
        """A step rewrites the SST files and one blob file, after a flush that may write another."""
        files = self.machine.default.store.database.files
        needed_bytes = files.table_bytes + 2 * BLOB_FILE_BYTES + margin_bytes(files.unflushed_bytes)
        return self.host.free_bytes() < needed_bytes

    def _quota_use(self) -> QuotaUse:
        settings, used_bytes = self.machine.cluster.settings, self.machine.default.store.sizes()[1]
        return QuotaUse(used_bytes, effective_quota(self.child.config, settings), cluster_quota(settings))

    def _check_limits(self, disk_shortage: str | None) -> None:
        """Raises NOSPACE if the disk is full or the quota is reached.

        A follower may be behind an entry that raises the cluster's quota, so it first confirms that it is current.
        """
        now, reason = self.host.now(), self._quota_reason()
        if disk_shortage is not None:
            self.raise_no_space(reason or disk_shortage, is_disk_shortage=True)
        elif reason is None or self.child.member_id in self._alarmed_members():
            return
        elif self.leadership.is_primary or self.child.config.has_quota_flag:
            self.raise_no_space(reason, is_disk_shortage=False)
        elif now >= self._next_confirmation_at:
            self._next_confirmation_at = now + CONFIRM_INTERVAL_S
            self.proposals.confirm_current(b"", now, self._on_confirmed)

    def _on_confirmed(self, error: str | None, _now: float) -> None:
        if error is None and (reason := self._quota_reason()) is not None:
            self.raise_no_space(reason, is_disk_shortage=False)

    def _quota_reason(self) -> str | None:
        used_bytes, quota_bytes, _ = self._quota_use()
        return quota_reason(used_bytes, None if quota_bytes == NO_QUOTA else quota_bytes)

    def _alarmed_members(self) -> list[int]:
        return [alarm.memberID for alarm in self.machine.default.alarms.active(AlarmType.NOSPACE)]

    def raise_no_space(self, reason: str, *, is_disk_shortage: bool) -> None:
        """For this member; a full disk also stops the named keyspaces."""
        raised = self._alarmed_members()
        others = [ALL_KEYSPACES] if is_disk_shortage and self.machine.keyspaces.named else []
        for member_id in (self.child.member_id, *others):
            if self.leadership.is_serving and member_id not in raised:
                self.proposals.raise_no_space(reason, self.host.now(), member_id=member_id)

    def close(self) -> None:
        self.flusher.close()
