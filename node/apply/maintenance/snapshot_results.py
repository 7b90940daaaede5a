"""Polls the threads that create checkpoints for raft and backups for the fronts, and sends their results."""

from __future__ import annotations

from dataclasses import dataclass
from math import inf
from typing import Final

from kvorum.node.apply.maintenance.scheduler import BackgroundJob
from kvorum.node.apply.snapshots.backups import Backups
from kvorum.node.apply.snapshots.checkpoint import Checkpoints
from kvorum.node.links.frames import Kind, Process
from kvorum.node.links.link import Streams

TASK_TIMEOUT_S: Final = 0.01
"""Poll interval while waiting for a thread or a front."""


@dataclass(eq=False)
class SnapshotResults(BackgroundJob):
    checkpoints: Checkpoints
    backups: Backups
    links: Streams

    def due_at(self, now: float) -> float:
        return now + TASK_TIMEOUT_S if self.checkpoints.is_busy or self.backups.is_busy else inf

    def run_slice(self) -> None:
        if (checkpoint := self.checkpoints.poll()) is not None:
            self.links.send_control(Process.RAFT, Kind.CHECKPOINT, checkpoint)
        for front, response in self.backups.poll():
            self.links.send_control(front, Kind.BACKUP, response)

    def close(self) -> None:
        self.checkpoints.close()
        self.backups.close()
