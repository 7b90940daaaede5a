"""Watches the member's quota and free disk space: raises NOSPACE, reports disk pressure, and flushes the store."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from kvorum.node.apply.host.host import Host
from kvorum.node.apply.host.quota import PRESSURE_BYTES, no_space_reason
from kvorum.node.apply.leadership import Leadership
from kvorum.node.apply.machine.alarms import ALL_KEYSPACES
from kvorum.node.apply.machine.state_machine import StateMachine
from kvorum.node.apply.maintenance.internal_proposals import InternalProposals
from kvorum.node.apply.maintenance.scheduler import BackgroundJob
from kvorum.node.apply.writes.flusher import Flusher
from kvorum.node.links.frames import DISK_PRESSURE, FLUSHED, Kind, Process
from kvorum.node.links.link import Streams
from kvorum.node.processes.child import ChildContext
from kvorum.pb.rpc_pb2 import AlarmType

SPACE_CHECK_BYTES: Final = 1 << 20
"""After this many logged bytes, quota and disk space are checked without waiting for the tick."""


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
        self.unchecked_bytes = 0
        self.flush_at_index = 0
        """Raft has requested a flush once this entry is committed."""

    def tick(self, now: float) -> None:
        self.check()

    def check(self) -> None:
        self.unchecked_bytes = 0
        store = self.machine.default.store
        free_bytes = self.host.free_bytes()
        unflushed_bytes = store.database.unflushed_bytes
        if self.leadership.is_serving:
            quota_bytes = self.child.config.quota_backend_bytes
            if (reason := no_space_reason(store.sizes()[1], quota_bytes, free_bytes, unflushed_bytes)) is not None:
                is_disk_shortage = no_space_reason(0, None, free_bytes, unflushed_bytes) is not None
                self.raise_no_space(reason, is_disk_shortage=is_disk_shortage)
        has_pressure = bool(self.machine.default.alarms.active(AlarmType.NOSPACE)) and (
            self._has_disk_pressure or free_bytes < PRESSURE_BYTES
        )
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

    def raise_no_space(self, reason: str, *, is_disk_shortage: bool) -> None:
        """For this member; a full disk also stops the named keyspaces."""
        raised = [alarm.memberID for alarm in self.machine.default.alarms.active(AlarmType.NOSPACE)]
        others = [ALL_KEYSPACES] if is_disk_shortage and self.machine.keyspaces.named else []
        for member_id in (self.child.member_id, *others):
            if self.leadership.is_serving and member_id not in raised:
                self.proposals.raise_no_space(reason, self.host.now(), member_id=member_id)

    def close(self) -> None:
        self.flusher.close()
