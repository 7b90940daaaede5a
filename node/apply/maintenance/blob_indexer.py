"""Keeps the index of large values (`mvcc/blob_index.py`) current."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from math import inf
from typing import Final

from kvorum.node.apply.maintenance.scheduler import BackgroundJob
from kvorum.node.apply.mvcc.database import Database
from kvorum.node.apply.mvcc.store_files import BlobUsage

PAUSE_FACTOR: Final = 3
"""After each step it pauses for this many times as long, so a slow disk does not slow requests down."""


class BlobIndexer(BackgroundJob):
    def __init__(self, database: Database, now: Callable[[], float]) -> None:
        self._database = database
        self._now = now
        self._indexed_usage: BlobUsage | None = None
        self._steps: Iterator[None] | None = None
        self._due_at = inf

    def tick(self, now: float) -> None:
        index = self._database.blob_index
        index.close_files()
        if self._steps is not None:
            return
        usage = self._database.files.blob_usage
        if usage != self._indexed_usage or index.is_stale or index.should_grow:
            self._indexed_usage, self._steps, self._due_at = usage, index.update(), now

    def due_at(self, now: float) -> float:
        return self._due_at

    def run_slice(self) -> None:
        if self._steps is None or (started := self._now()) < self._due_at:
            return
        if next(self._steps, True):
            self.close()
        else:
            now = self._now()
            self._due_at = now + PAUSE_FACTOR * (now - started)

    def close(self) -> None:
        self._steps, self._due_at = None, inf
