"""Delivers committed entries from raft to apply, subject to credit. The backlog stays in the WAL."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvorum.node.links.frames import DEFERRED_REPLIES, ENTRY_HEADER, SYNCED, Kind, Process
from kvorum.node.links.link import Streams
from kvorum.node.links.shared_indexes import SharedIndexes
from kvorum.node.raft.core import Entry
from kvorum.node.raft.core.messages import DATA, INDEX
from kvorum.node.raft.wal.log import WriteAheadLog

SEND_BYTES: Final = 1 << 20
"""Approximate frame size for entries read back from the WAL, after startup or a lack of credit."""

_TO_APPLY: Final = (Process.APPLY, Kind.ENTRIES)

MIN_TIMEOUT_S: Final = 0.5
"""Apply reports progress at most ten times a second, so a shorter gap does not indicate a stall."""


class Delivery:
    """The delivery state: which entries the core has released (`released_index`), were sent to apply, and are
    applied."""

    def __init__(self, links: Streams, log: WriteAheadLog, now: Callable[[], float], indexes: SharedIndexes) -> None:
        self._links = links
        self._log = log
        self._now = now
        self._indexes = indexes
        self.released_index = 0
        self.backlog_bytes = 0
        """The size of released entries that are not yet sent."""
        self.applied_index = 0
        self._waiting_since = 0.0  # when apply last progressed, or got work after being idle
        self._sent_index = 0
        self._stopped = False
        self._unresponded_index = 0  # the last speculative entry, until it is settled which process responds

    def start(self, index: int) -> None:
        """Apply has executed everything up to `index`."""
        self.released_index = self._sent_index = self.applied_index = index

    def on_progress(self, applied_index: int) -> None:
        self.applied_index = applied_index
        self._waiting_since = self._now()

    def reset_stall_timer(self) -> None:
        self._waiting_since = self._now()

    def is_stalled(self, timeout_s: float) -> bool:
        """Whether apply has had pending entries for at least this long without progress."""
        waited_s = self._now() - self._waiting_since
        return self.applied_index < self.released_index and waited_s >= max(timeout_s, MIN_TIMEOUT_S)

    def is_delivered(self, index: int) -> bool:
        """Whether apply has been sent the entry at `index`, or will be sent no further entry."""
        return self._stopped or self._sent_index >= index

    def deliver(self, entries: list[Entry]) -> None:
        """Delivers the next entries, which are committed and durable locally."""
        if self.applied_index == self.released_index:
            self._waiting_since = self._now()
        self.released_index = entries[-1][INDEX]
        self.send_backlog(entries)

    def deliver_speculative(self, entries: list[Entry]) -> bool:
        """Delivers entries speculatively, just before the WAL sync that commits them.

        Apply may execute them but exposes nothing before `confirm_synced`. Returns False if apply is behind or has no
        credit; call `deliver` after the sync instead.
        """
        if (
            self._stopped
            or self._sent_index != self.released_index
            or not self._links.outlet(Process.APPLY, Kind.SPECULATIVE_ENTRIES).has_credit()
        ):
            return False
        assert len(entries) == 1 and entries[0][INDEX] == self._sent_index + 1
        self._links.send(Process.APPLY, Kind.SPECULATIVE_ENTRIES, _pack_entries(entries))
        return True

    def confirm_synced(self, entries: list[Entry]) -> None:
        """The speculative entries are synced. Apply then responds, lends its responses to raft, or queries raft."""
        self._indexes.synced = entries[-1][INDEX]
        if self.applied_index == self.released_index:
            self._waiting_since = self._now()
        self.released_index = self._sent_index = self._unresponded_index = entries[-1][INDEX]

    @property
    def awaits_replies(self) -> bool:
        """Whether a front is waiting only for `forward_replies`."""
        return self._unresponded_index > self._indexes.replied

    def forward_replies(self, payload: bytes, offset: int) -> None:
        """Forwards apply's responses to speculative entries (a DEFERRED_REPLIES payload) to the front.

        The entries are durable, since this process was blocked in the sync. Apply is woken only if it requested that.
        """
        index, front, is_awaited = DEFERRED_REPLIES.unpack_from(payload, offset)
        if index != self._unresponded_index or not self._links.outlet(front, Kind.REPLIES).has_credit():
            return  # apply sends them itself, or will query
        self._unresponded_index = 0
        self._indexes.replied = index
        self._links.send(front, Kind.REPLIES, payload[offset + DEFERRED_REPLIES.size :])
        if is_awaited:
            self.notify_synced(index)

    def hand_back_replies(self) -> None:
        """Raft is about to be busy, so apply must send its responses itself."""
        if self.awaits_replies:
            self.notify_synced(self._unresponded_index)

    def notify_synced(self, index: int) -> None:
        """Notifies apply that a speculative entry is synced, and which process responds."""
        if index == self._unresponded_index:
            self._unresponded_index = 0
            self._links.send(Process.APPLY, Kind.SYNCED, SYNCED.pack(index))
        elif index <= self._indexes.replied:
            self._links.send(Process.APPLY, Kind.SYNCED_AND_REPLIED, SYNCED.pack(index))

    def stop(self) -> None:
        """Stops delivery: the WAL may no longer hold the backlog, and the next generation starts after it."""
        self._stopped = True

    def send_backlog(self, new_entries: list[Entry] | None = None) -> None:
        """Sends what apply has credit for; `new_entries` need not be read back."""
        if self._stopped or self._sent_index == self.released_index:
            return
        links = self._links
        outlet = links.outlet(*_TO_APPLY)
        if new_entries and (new_entries[0][INDEX] != self._sent_index + 1 or not outlet.has_credit()):
            self.backlog_bytes += _data_bytes(new_entries)
            new_entries = None
        while self._sent_index < self.released_index and outlet.has_credit():
            if new_entries:
                entries, new_entries = new_entries, None
            else:
                entries = self._log.read(self._sent_index + 1, self.released_index + 1, SEND_BYTES)
                self.backlog_bytes -= _data_bytes(entries)
            self._sent_index = entries[-1][INDEX]
            links.send(*_TO_APPLY, _pack_entries(entries))


def _pack_entries(entries: list[Entry]) -> bytes:
    pack = ENTRY_HEADER.pack
    parts: list[bytes] = []
    for term, index, type_, data in entries:
        parts.append(pack(index, term, type_, len(data)))
        parts.append(data)
    return b"".join(parts)


def _data_bytes(entries: list[Entry]) -> int:
    return sum([len(entry[DATA]) for entry in entries])
