"""Writes the Raft core's appends to the WAL in order, and releases their responses after the fsync.

A single voter syncs inline: it has nothing else to do, and new input batches up in the inbox. In a cluster a thread
syncs in parallel with the followers, and writes made meanwhile share the next sync. Small batches on a fast disk are
still synced inline, because the thread hand-off would take as long. On a full disk, writes stay queued and are retried.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final, Protocol

from kvorum.node.links import stats
from kvorum.node.raft.core.change import encode_conf_state
from kvorum.node.raft.core.messages import ConfState, Entry, HardState, Message, Snapshot
from kvorum.node.raft.wal.errors import LogFull
from kvorum.node.raft.wal.log import WriteAheadLog
from kvorum.node.raft.wal.record import SnapshotRecord
from kvorum.telemetry.log import Logger

SLOW_SYNC_S: Final = 1.0

FAST_SYNC_S: Final = 0.001
SYNCS_KEPT: Final = 8
LONGEST_WAIT_S: Final = 0.005
SMALL_BYTES: Final = 256 << 10
"""A sync up to this size runs inline if the fastest recent sync shows a fast disk and the last one did not block for
long. Load slows syncs down, but it slows the thread hand-off even more."""

MAX_RESPONSES: Final = 100
"""Responses that are retained while the disk is full or hangs."""

RETRY_S: Final = 0.5
"""Retry interval on a full disk."""


class Disk(Protocol):
    """The interface for disk work outside the event loop."""

    def sync(self, done: Callable[[BaseException | None, float], None]) -> None:
        """Runs `WriteAheadLog.sync` in a thread, then calls `done` in the loop with any exception and the duration."""

    def run(self, work: Callable[[], None]) -> None:
        """Runs slow file operations in the background and logs their exceptions."""


class LogWriter:
    """The executor of STORAGE_APPEND messages. `deliver` gets their responses, `installed` each recorded snapshot."""

    def __init__(
        self,
        log: WriteAheadLog,
        disk: Disk,
        deliver: Callable[[Sequence[Message]], None],
        installed: Callable[[Snapshot], None],
        now: Callable[[], float],
        logger: Logger,
    ) -> None:
        self._log = log
        self._disk = disk
        self._deliver = deliver
        self._installed = installed
        self._now = now
        self._logger = logger
        self._work: deque[Message] = deque()  # in order; the first is blocked by a full disk
        self._responses: list[Message] = []  # released when the last write is durable
        self._snapshot: Snapshot | None = None
        self._unsynced = False
        self._unsynced_bytes = 0
        self._synced_commit = log.hard_state.commit  # the durable commit index
        self._retry_at = 0.0
        self._segments = 0
        self.waits_inline = False
        """Whether this member is the only voter."""
        self.syncing = False
        """A sync is running in the thread."""
        self._syncs_s: deque[float] = deque(maxlen=SYNCS_KEPT)
        self._may_wait = False
        self._unnoted_s: float | None = None
        self.syncs_fast = False
        """The last sync was fast enough for apply to wait for one."""
        self.written_bytes = 0
        self.fsync_s = stats.histogram("etcd_disk_wal_fsync_duration_seconds")
        self.write_s = stats.histogram("etcd_disk_wal_write_duration_seconds")
        self._snapshot_encoding_s = stats.histogram("etcd_debugging_snap_save_marshalling_duration_seconds")
        self._snapshot_fsync_s = stats.histogram("etcd_snap_fsync_duration_seconds")
        self._snapshot_s = stats.histogram("etcd_debugging_snap_save_total_duration_seconds")

    def figures(self) -> stats.MetricValues:
        """The WAL metrics."""
        self._note_sync()
        return {
            "etcd_disk_wal_fsync_duration_seconds": self.fsync_s.snapshot(),
            "etcd_disk_wal_write_duration_seconds": self.write_s.snapshot(),
            "etcd_disk_wal_write_bytes_total": self.written_bytes,
            "etcd_debugging_snap_save_marshalling_duration_seconds": self._snapshot_encoding_s.snapshot(),
            "etcd_snap_fsync_duration_seconds": self._snapshot_fsync_s.snapshot(),
            "etcd_debugging_snap_save_total_duration_seconds": self._snapshot_s.snapshot(),
        }

    @property
    def stalled(self) -> bool:
        """Whether writes are blocked by a full disk."""
        return bool(self._work)

    def has_space_for(self, size_bytes: int) -> bool:
        """Whether `size_bytes` can be written. Creates a new segment if needed."""
        if self._work:
            return False
        try:
            self._log.reserve(size_bytes)
        except LogFull as error:
            self._logger.error("no disk space for the WAL", error=str(error))
            return False
        return True

    def write(self, work: Message) -> None:
        """Handles one STORAGE_APPEND."""
        if self._work:
            promised = next((each for each in reversed(self._work) if each.term), None)
            vote = self._log.hard_state[:2] if promised is None else (promised.term, promised.vote)
            if work.entries or work.snapshot is not None or (work.term and (work.term, work.vote) != vote):
                self._work.append(work)
            else:  # responses only, as for each heartbeat: attach them to the last queued write
                last = self._work[-1]
                last.responses = _latest([*last.responses, *work.responses])
        elif not self._append(work):
            self._work.append(work)

    def write_alone(self, entries: Sequence[Entry], *, begin_sync: bool) -> None:
        """Writes a single voter's entries, which are durable after `sync_alone`. `begin_sync` starts writeback
        immediately. Raises LogFull, with nothing changed."""
        assert not self._work and not self.syncing
        began = time.perf_counter()
        self.written_bytes += self._log.append(entries, begin_sync=begin_sync)
        self.write_s.observe(time.perf_counter() - began)
        self._note_sync()

    def sync_alone(self) -> None:
        """Syncs and thereby commits the last `write_alone`. A client is waiting, so most bookkeeping is deferred."""
        began = self._now()
        self._log.sync()
        took_s = self._unnoted_s = self._now() - began
        self.syncs_fast = took_s < FAST_SYNC_S

    def _note_sync(self) -> None:
        """The deferred bookkeeping of `sync_alone`."""
        if self._unnoted_s is not None:
            self._synced(self._unnoted_s)
            self._unnoted_s = None
            self._check_segments()

    def write_snapshot(self, index: int, term: int, state: ConfState) -> None:
        """Durably records that the store is flushed up to this entry, with the configuration `state`.

        Raises LogFull, with nothing changed.
        """
        began = time.perf_counter()
        record = SnapshotRecord(index, term, encode_conf_state(state))
        encoded = time.perf_counter()
        self.written_bytes += self._log.append_snapshot(record)
        written = time.perf_counter()
        self._log.sync()
        ended = time.perf_counter()
        self.fsync_s.observe(ended - written)
        self._snapshot_encoding_s.observe(encoded - began)
        self._snapshot_fsync_s.observe(ended - written)
        self._snapshot_s.observe(ended - began)

    def keep_commit(self, index: int) -> bool:
        """Durably records the commit `index`, whose entries are already synced.

        Returns False on a full disk; the caller retries.
        """
        if index <= self._synced_commit:
            return True
        log = self._log
        term, vote, commit = log.hard_state
        try:
            if index > commit:
                self.written_bytes += log.append((), HardState(term, vote, index))
        except LogFull as error:
            self._logger.error("no disk space for the WAL, trying again", error=str(error))
            return False
        began = time.perf_counter()
        log.sync()
        self.fsync_s.observe(time.perf_counter() - began)
        self._synced_commit = index
        return True

    def tick(self, now: float, commit: int) -> None:
        """Retries after a full disk, and periodically writes the commit index without waiting for it.

        Except for membership changes (`keep_commit`), recovery does not need the commit index: apply knows its position
        and the leader knows the rest. Writing it with every batch would double the WAL cost of a put.
        """
        self._note_sync()
        if len(self._responses) > MAX_RESPONSES:  # each heartbeat adds some while a sync hangs
            self._responses = _latest(self._responses)
        if self._work and now >= self._retry_at:
            self._retry_at = now + RETRY_S
            while self._work and self._append(self._work[0]):
                self._work.popleft()
        term, vote, written = self._log.hard_state
        commit = min(commit, self._log.last_index)
        if commit > written and not self._work:
            try:
                self.written_bytes += self._log.append((), HardState(term, vote, commit))
            except LogFull:
                return  # best effort: only a fallback for recovery

    def _append(self, work: Message) -> bool:
        log = self._log
        began = time.perf_counter()
        state: HardState | None = None
        if work.term and (work.term, work.vote) != log.hard_state[:2]:
            state = HardState(work.term, work.vote, work.commit)
        try:
            if work.snapshot is not None:
                snapshot = work.snapshot
                conf_state = encode_conf_state(snapshot.conf_state)
                self.written_bytes += log.append_snapshot(SnapshotRecord(snapshot.index, snapshot.term, conf_state))
                self._snapshot = snapshot
                self._unsynced = True
            if work.entries or state is not None:
                size = log.append(work.entries, state)
                self.written_bytes += size
                self._unsynced_bytes += size
                self._unsynced = True
                self.write_s.observe(time.perf_counter() - began)
        except LogFull as error:
            self._logger.error("no disk space for the WAL, trying again", error=str(error))
            return False
        self._check_segments()
        if not self._unsynced and not self.syncing:
            if work.responses:
                self._deliver(work.responses)
            return True
        self._responses += work.responses  # after those already waiting
        if not self.syncing:
            self._begin_sync()
        return True

    def _check_segments(self) -> None:
        if self._log.segment_count != self._segments:
            self._segments = self._log.segment_count
            self._disk.run(self._log.prepare_segment)

    @property
    def _waits(self) -> bool:
        """Whether the next sync runs inline."""
        return self.waits_inline or (self._may_wait and self._unsynced_bytes <= SMALL_BYTES)

    def _begin_sync(self) -> None:
        self._note_sync()
        waits = self._waits
        self._unsynced = False
        self._unsynced_bytes = 0
        began = self._now()
        if waits:
            self._log.sync()
            self._synced(self._now() - began)
            self._finish(self._take())
            return
        self.syncing = True
        waiting = self._take()

        def done(error: BaseException | None, took_s: float) -> None:
            if error is not None:
                raise error
            self._synced(took_s)
            self.syncing = False
            if not self._unsynced:
                later = self._take()  # arrived meanwhile and need no sync
                self._finish((waiting[0] + later[0], waiting[1] or later[1]))
            elif self._waits:  # respond in write order
                self._finish(waiting)
                if self._unsynced and not self.syncing:
                    self._begin_sync()
            else:
                self._begin_sync()
                self._finish(waiting)

        self._disk.sync(done)

    def _synced(self, took_s: float) -> None:
        self.fsync_s.observe(took_s)
        if took_s > SLOW_SYNC_S:
            self._logger.warn("slow fdatasync", took=f"{took_s:.3f}s", expected_duration=f"{SLOW_SYNC_S:g}s")
        self._syncs_s.append(took_s)
        self._may_wait = took_s < LONGEST_WAIT_S and min(self._syncs_s) < FAST_SYNC_S
        self.syncs_fast = took_s < FAST_SYNC_S

    def _take(self) -> tuple[list[Message], Snapshot | None]:
        taken = self._responses, self._snapshot
        self._responses, self._snapshot = [], None
        return taken

    def _finish(self, waiting: tuple[list[Message], Snapshot | None]) -> None:
        responses, snapshot = waiting
        if snapshot is not None:
            self._installed(snapshot)
        if responses:
            self._deliver(responses)


def _latest(responses: list[Message]) -> list[Message]:
    """Drops old queued responses, which later ones supersede. Those for snapshots are retained."""
    old, new = responses[:-MAX_RESPONSES], responses[-MAX_RESPONSES:]
    return [response for response in old if response.snapshot is not None] + new
