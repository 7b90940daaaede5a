"""Polls the threads that create checkpoints for raft and backups for the fronts, and sends their results."""

from __future__ import annotations

from math import inf
from typing import Final

from kvorum.node.apply.maintenance.scheduler import BackgroundJob
from kvorum.node.apply.snapshots.backups import Backups
from kvorum.node.apply.snapshots.checkpoint import Checkpoints
from kvorum.node.links.frames import Kind, Process
from kvorum.node.links.link import Streams

TASK_TIMEOUT_S: Final = 0.01
"""Poll interval while waiting for a thread or a front."""


class SnapshotResults(BackgroundJob):
    def __init__(self, checkpoints: Checkpoints, backups: Backups, links: Streams) -> None:
        self._checkpoints = checkpoints
        self._backups = backups
        self._links = links

    def due_at(self, now: float) -> float:
        return now + TASK_TIMEOUT_S if self._checkpoints.is_busy or self._backups.is_busy else inf

    def run_slice(self) -> None:
        if (checkpoint := self._checkpoints.poll()) is not None:
            self._links.send_control(Process.RAFT, Kind.CHECKPOINT, checkpoint)
        for front, response in self._backups.poll():
            self._links.send_control(front, Kind.BACKUP, response)

    def close(self) -> None:
        self._checkpoints.close()
        self._backups.close()
