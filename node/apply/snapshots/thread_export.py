"""Exports the open store in a thread of the apply process, without a flush, a checkpoint or a subprocess."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from io import BufferedRandom
from typing import TYPE_CHECKING, Any, Final, cast

from rocksdict import ReadOptions

from kvorum.base.runtime.cpus import main_thread_cpu_clock
from kvorum.node.apply.host.checkpoint_worker import CheckpointError
from kvorum.node.apply.mvcc.database import Database
from kvorum.node.apply.mvcc.iterators import Seeker
from kvorum.node.apply.snapshots.etcd_export import create_file, write_store

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

PAUSE_FACTOR: Final = 3
MAX_PAUSE_S: Final = 0.001
"""After each leaf, the thread pauses for a multiple of the CPU time that the event loop has used since the last one. A
busy loop would otherwise wait for the GIL after each of its system calls."""

MAX_SKIPPED: Final = 50_000
"""The iterator holds the GIL while it passes deleted rows: about 5 ms for this many of RocksDB's entries."""


class TooManyDeletedRows(Exception):
    """The export would block the event loop. A subprocess must do it instead."""


class DatabaseView(Database):
    """The rows that an iterator sees, for `get` and `scan_committed`, while its database continues to change.

    All reads share one iterator, which is what makes them consistent. It pins memtables and files: release it soon.
    """

    def __init__(self, rows: Seeker) -> None:
        self._rows = rows
        self._seeks = 0
        self.pending = {}
        self.position = self._load_position()

    @classmethod
    def of(cls, root: Database) -> DatabaseView:
        options = ReadOptions()
        # One pass over all history would evict the blocks that requests need. The stub omits the argument.
        cast(Any, options).fill_cache(False)
        options.set_max_skippable_internal_keys(MAX_SKIPPED)
        return cls(Seeker(root._db.iter(options), root._check_iterator))

    def get(self, row: bytes) -> bytes | None:
        return next((value for _, value in self.scan_committed(row, row + b"\0")), None)

    def scan_committed(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        key, value, advance = self._rows.key, self._rows.value, self._rows.next
        seeks = self._seek(start)
        while (row := key()) is not None and row < end:
            yield row, value()
            if seeks != self._seeks:  # another read has moved the iterator
                seeks = self._seek(row)
            advance()
        self._check_position()

    def _seek(self, row: bytes) -> int:
        self._rows.seek(row)
        self._check_position()
        self._seeks += 1
        return self._seeks

    def _check_position(self) -> None:
        """Raises if an error or a gap has stopped the iterator."""
        if not self._rows.valid() and self._rows.is_in_gap():
            raise TooManyDeletedRows


class _PacedFile(BufferedRandom):
    def __init__(self, path: str, before_write: Callable[[], None]) -> None:
        super().__init__(create_file(path))
        self._before_write = before_write

    def write(self, data: ReadableBuffer, /) -> int:
        self._before_write()
        return super().write(data)


class ThreadExport:
    """An `ExportJob` that does its work in the thread that calls `result`."""

    def __init__(
        self, database: Database, path: str, keyspace_id: int, *, member_settings: Mapping[str, str] = {}
    ) -> None:
        self._member_settings = member_settings
        self._database = database
        self._path = path
        self._keyspace_id = keyspace_id
        self._is_killed = False
        self._used_s = 0.0  # by the event loop, during the last leaf
        self._loop_clock = main_thread_cpu_clock()
        self._loop_cpu_s = 0.0 if self._loop_clock is None else time.clock_gettime(self._loop_clock)

    def result(self) -> bytes:
        with _PacedFile(self._path, self._pause) as file:
            write_store(file, DatabaseView.of(self._database), self._keyspace_id, self._member_settings)
        return b""

    def kill(self) -> None:
        self._is_killed = True

    def _pause(self) -> None:
        if self._is_killed:
            raise CheckpointError("the member is stopping")
        if self._loop_clock is None:
            return
        before, self._loop_cpu_s = self._loop_cpu_s, time.clock_gettime(self._loop_clock)
        used_before_s, self._used_s = self._used_s, self._loop_cpu_s - before
        if used_before_s and self._used_s:  # an idle loop also runs now and then, for its timers
            time.sleep(min(MAX_PAUSE_S, PAUSE_FACTOR * self._used_s))
