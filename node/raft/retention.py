"""Raft log compaction and WAL retention, and store checkpoints for followers that need compacted entries."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from typing import Final

from kvorum.base.telemetry.log import Logger
from kvorum.node.config import Config
from kvorum.node.links.frames import CHECKPOINT_REQUEST, FLUSH_REQUEST, Kind, Process
from kvorum.node.links.link import Streams
from kvorum.node.raft.core import ConfState, Message, Snapshot
from kvorum.node.raft.host import HostStorage
from kvorum.node.raft.reconfiguration import Reconfiguration
from kvorum.node.raft.snapshots.outgoing import OutgoingCheckpoints
from kvorum.node.raft.storage import LogStorage
from kvorum.node.raft.transport import Transport
from kvorum.node.raft.wal.errors import LogFull
from kvorum.node.raft.writer import RETRY_S, LogWriter

RETAINED_BYTES: Final = 320_000_000
"""The size limit of the WAL, unless --max-wals retains more; it equals that flag's default. A limit in entries is not
enough, since one entry can take megabytes."""


class Retention:
    def __init__(
        self,
        config: Config,
        links: Streams,
        storage: HostStorage,
        writer: LogWriter,
        transport: Transport,
        reconfiguration: Reconfiguration,
        now: Callable[[], float],
        logger: Logger,
    ) -> None:
        self._config = config
        self._links = links
        self._log = storage.log
        self._writer = writer
        self._disk = storage.disk
        self._transport = transport
        self._reconfiguration = reconfiguration
        self._now = now
        self._logger = logger
        self._remove = storage.received_snapshots.remove
        self._checkpoints = OutgoingCheckpoints()
        self.is_store_damaged: Callable[[], bool] = lambda: False
        """With --join, a store that is known to be damaged is not sent to other members."""
        self._flushed_index = 0
        self._flush_requested = 0
        self._next_compaction_at = 0.0
        self._replicated_index = inf
        """The last entry that every follower has, apart from those that need a snapshot anyway."""
        self.storage = LogStorage(storage.log, self._offer_snapshot)
        """The log as the core reads it."""

    def on_flushed(self, flushed: int) -> None:
        """The store is durable up to `flushed`, so the log can be compacted."""
        self._flushed_index = flushed
        self._compact_log()

    def on_disk_pressure(self, is_high: bool) -> None:
        """Under pressure the WAL shrinks to one segment, which gives the store space to rewrite its files."""
        self._log.keeps_spare = not is_high
        self._replicated_index = 0  # until the next tick
        self._disk.run(self._log.prepare_segment)

    def _limits(self) -> tuple[int, int]:
        """The WAL's limits in bytes and segments. Without space for the next segment, it gives up its oldest."""
        log = self._log
        if not self._config.max_wals or (log.keeps_spare and not log.lacks_space):
            return RETAINED_BYTES, self._config.max_wals
        return 0, max(1, log.segment_count - 1) if log.keeps_spare else 1

    def _compact_log(self) -> None:
        """Compacts the log if it exceeds its limit in entries or in bytes."""
        log, flushed = self._log, self._flushed_index
        state = self._reconfiguration.state_at(flushed)
        if flushed < log.snapshot.index:  # a received snapshot is about to replace the store
            return
        is_due = flushed - log.snapshot.index >= self._config.snapshot_count
        compact_index = self._excess_index()
        if is_due and not self._checkpoints.is_pending:  # a slow checkpoint would be too old when it arrives
            compact_index = max(compact_index, flushed - self._config.snapshot_catchup_entries)
        if (floor := self._checkpoints.floor) is not None:
            compact_index = min(compact_index, floor)  # the receiver of that checkpoint continues with the log
        if (is_due or compact_index > log.snapshot.index) and not self._record_snapshot(flushed, state):
            compact_index = min(compact_index, log.snapshot.index)
        if compact_index > 0:
            self.storage.compact(compact_index)
            released = log.release(compact_index, self._limits()[1])
            if is_due or released:
                self._logger.info("compacted Raft logs", compact_index=compact_index, files=released)
            if released:
                self._disk.run(log.remove_released)
                self._disk.run(log.prepare_segment)

    def _excess_index(self) -> int:
        return min(self._flushed_index, self._target_index())

    def _target_index(self) -> int:
        """Disk pressure spares the entries that a follower lacks: its disk may have no space for a snapshot either."""
        log = self._log
        index = log.excess_index(*self._limits())
        if log.keeps_spare or log.lacks_space:
            return index
        return max(int(min(index, self._replicated_index)), log.excess_index(RETAINED_BYTES, self._config.max_wals))

    def _record_snapshot(self, flushed: int, state: ConfState) -> bool:
        log = self._log
        term = log.term_of(flushed)
        assert term is not None, "the store flushed an index that the log does not know"
        self._logger.info("triggering snapshot", local_member_snapshot_index=log.snapshot.index, applied_index=flushed)
        try:
            self._writer.write_snapshot(flushed, term, state)
        except LogFull as error:
            self._logger.warn("cannot compact Raft logs: no disk space for the WAL", error=str(error))
            return False
        self._logger.info("saved snapshot to disk", snapshot_index=flushed)
        return True

    def _offer_snapshot(self, min_index: int) -> Snapshot | None:
        """The snapshot for a lagging follower, which rejects one whose configuration does not include it.

        A checkpoint that holds the log above its size limit is not offered again: a member that fails every transfer
        would pin the log forever.
        """
        if self.is_store_damaged():
            return None
        return self._checkpoints.snapshot(
            self._now(), max(min_index, self._reconfiguration.last_change_index, self._excess_index())
        )

    def request_snapshot_for_follower(self) -> None:
        request_id = self._checkpoints.take_request()
        if request_id is not None:
            self._links.send_control(Process.APPLY, Kind.CHECKPOINT_REQUEST, CHECKPOINT_REQUEST.pack(request_id))

    def on_checkpoint(self, payload: bytes) -> None:
        snapshot = self._checkpoints.on_checkpoint(payload, self._now())
        if snapshot is None:
            self._logger.warn("failed to create a snapshot for a lagging follower", error=self._checkpoints.failure)

    def send_snapshot(self, message: Message) -> None:
        assert message.snapshot is not None
        path = self._checkpoints.begin_transfer(message.snapshot, message.to)
        index = message.snapshot.index
        self._logger.info("sending a snapshot", remote_peer_id=f"{message.to:x}", snapshot_index=index, path=path)
        self._transport.send_snapshot(message, path)

    def on_sent(self, member: int) -> None:
        self._checkpoints.end_transfer(member, self._now())

    def tick(self, matches: Sequence[int], applied_index: int) -> None:
        """Frees cached entries that every reader has, unused checkpoints, and segments if disk space is short.

        `matches` are a leader's match indexes. A follower that lags or is down keeps its entries cached, up to the
        cache's limit, so that the leader need not read them from the WAL when it returns.
        """
        self._log.evict_through(min([applied_index, *matches]))
        # Members that join after --force-new-cluster get a snapshot, since earlier releases cannot apply its bump.
        self.storage.compact(self._reconfiguration.membership.bump_index)
        if self._log.lacks_space or not self._log.keeps_spare:
            self._replicated_index = min(
                (match for match in matches if match >= self._log.first_index - 1), default=inf
            )
            self._free_space()
        for path in self._checkpoints.expire(self._now()):
            self._disk.run(partial(self._remove, path))
            self._compact_log()

    def _free_space(self) -> None:
        index = self._target_index()
        if index > max(self._flushed_index, self._flush_requested):
            self._flush_requested = index
            self._links.send_control(Process.APPLY, Kind.FLUSH_REQUEST, FLUSH_REQUEST.pack(index))
        elif 0 < index <= self._flushed_index and self._now() >= self._next_compaction_at:
            self._next_compaction_at = self._now() + RETRY_S  # a snapshot transfer or a full segment may prevent it
            self._compact_log()
