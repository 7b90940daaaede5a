"""Raft log compaction and WAL retention, and store checkpoints for followers that need compacted entries."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from math import inf
from typing import Final

from kvorum.node.config import Config
from kvorum.node.links.frames import CHECKPOINT_REQUEST, FLUSH_REQUEST, Kind, Process
from kvorum.node.links.link import Streams
from kvorum.node.raft.core import ConfState, Message, Snapshot
from kvorum.node.raft.reconfiguration import Reconfiguration
from kvorum.node.raft.snapshots.outgoing import Outgoing
from kvorum.node.raft.storage import LogStorage
from kvorum.node.raft.transport import Transport
from kvorum.node.raft.wal.errors import LogFull
from kvorum.node.raft.wal.log import WriteAheadLog
from kvorum.node.raft.writer import RETRY_S, Disk, LogWriter
from kvorum.telemetry.log import Logger

RETAINED_BYTES: Final = 320_000_000
"""The size limit of the WAL, unless --max-wals retains more; it equals that flag's default. A limit in entries is not
enough, since one entry can take megabytes."""


class Retention:
    """The manager of Raft snapshots, log compaction and outgoing checkpoints. `remove` deletes a checkpoint."""

    def __init__(
        self,
        *,
        config: Config,
        links: Streams,
        log: WriteAheadLog,
        writer: LogWriter,
        disk: Disk,
        transport: Transport,
        members: Reconfiguration,
        now: Callable[[], float],
        logger: Logger,
        remove: Callable[[str], None],
    ) -> None:
        self._config = config
        self._links = links
        self._log = log
        self._writer = writer
        self._disk = disk
        self._transport = transport
        self._members = members
        self._now = now
        self._logger = logger
        self._remove = remove
        self._outgoing = Outgoing()
        self._flushed = 0
        self._flush_requested = 0
        self._trim_again_at = 0.0
        self._replicated = inf
        """The last entry that every follower has, apart from those that need a snapshot anyway."""
        self.storage = LogStorage(log, self._offer)
        """The log as the core reads it."""

    def on_flushed(self, flushed: int) -> None:
        """The store is durable up to `flushed`, so the log can be compacted."""
        self._flushed = flushed
        self._trim()

    def on_disk_pressure(self, is_high: bool) -> None:
        """Under pressure the WAL shrinks to one segment, which gives the store space to rewrite its files."""
        self._log.keeps_spare = not is_high
        self._replicated = 0  # until the next tick
        self._disk.run(self._log.prepare_segment)

    def _limits(self) -> tuple[int, int]:
        """The WAL's limits in bytes and segments. Without space for the next segment, it gives up its oldest."""
        log = self._log
        if not self._config.max_wals or (log.keeps_spare and not log.lacks_space):
            return RETAINED_BYTES, self._config.max_wals
        return 0, max(1, log.segment_count - 1) if log.keeps_spare else 1

    def _trim(self) -> None:
        """Compacts the log if it exceeds its limit in entries or in bytes."""
        log, flushed = self._log, self._flushed
        state = self._members.state_at(flushed)
        if flushed < log.snapshot.index:  # a received snapshot is about to replace the store
            return
        is_due = flushed - log.snapshot.index >= self._config.snapshot_count
        compact = self._excess_index()
        if is_due and not self._outgoing.is_pending:  # a slow checkpoint would be too old when it arrives
            compact = max(compact, flushed - self._config.snapshot_catchup_entries)
        if (floor := self._outgoing.floor) is not None:
            compact = min(compact, floor)  # the receiver of that checkpoint continues with the log
        if (is_due or compact > log.snapshot.index) and not self._record_snapshot(flushed, state):
            compact = min(compact, log.snapshot.index)
        if compact > 0:
            self.storage.compact(compact)
            released = log.release(compact, self._limits()[1])
            if is_due or released:
                self._logger.info("compacted Raft logs", compact_index=compact, files=released)
            if released:
                self._disk.run(log.remove_released)
                self._disk.run(log.prepare_segment)

    def _excess_index(self) -> int:
        return min(self._flushed, self._wanted_index())

    def _wanted_index(self) -> int:
        """Disk pressure spares the entries that a follower lacks: its disk may have no space for a snapshot either."""
        log = self._log
        index = log.excess_index(*self._limits())
        if log.keeps_spare or log.lacks_space:
            return index
        return max(int(min(index, self._replicated)), log.excess_index(RETAINED_BYTES, self._config.max_wals))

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

    def _offer(self, least_index: int) -> Snapshot | None:
        """The snapshot for a lagging follower, which rejects one whose configuration does not include it.

        A checkpoint that holds the log above its size limit is not offered again: a member that fails every transfer
        would pin the log forever.
        """
        return self._outgoing.snapshot(self._now(), max(least_index, self._members.last_change, self._excess_index()))

    def ask_apply(self) -> None:
        """Requests a checkpoint from apply if the core needs one."""
        number = self._outgoing.ask()
        if number is not None:
            self._links.send_control(Process.APPLY, Kind.CHECKPOINT_REQUEST, CHECKPOINT_REQUEST.pack(number))

    def on_checkpoint(self, payload: bytes) -> None:
        """Handles apply's checkpoint or error."""
        snapshot = self._outgoing.on_checkpoint(payload, self._now())
        if snapshot is None:
            self._logger.warn("failed to create a snapshot for a lagging follower", error=self._outgoing.failure)

    def send(self, message: Message) -> None:
        """Sends the core's SNAP message with its checkpoint."""
        assert message.snapshot is not None
        path = self._outgoing.begin(message.snapshot, message.to)
        index = message.snapshot.index
        self._logger.info("sending a snapshot", remote_peer_id=f"{message.to:x}", snapshot_index=index, path=path)
        self._transport.send_snapshot(message, path)

    def on_sent(self, member: int) -> None:
        """The transfer has succeeded or failed."""
        self._outgoing.end(member, self._now())

    def tick(self, matches: Iterable[int]) -> None:
        """Removes unused checkpoints, and segments if disk space is short. `matches` are a leader's match indexes."""
        if self._log.lacks_space or not self._log.keeps_spare:
            self._replicated = min((one for one in matches if one >= self._log.first_index - 1), default=inf)
            self._free_space()
        for path in self._outgoing.expire(self._now()):
            self._disk.run(partial(self._remove, path))
            self._trim()

    def _free_space(self) -> None:
        index = self._wanted_index()
        if index > max(self._flushed, self._flush_requested):
            self._flush_requested = index
            self._links.send_control(Process.APPLY, Kind.FLUSH_REQUEST, FLUSH_REQUEST.pack(index))
        elif 0 < index <= self._flushed and self._now() >= self._trim_again_at:
            self._trim_again_at = self._now() + RETRY_S  # a snapshot transfer or a full segment may prevent it
            self._trim()
