"""Committed entries on their way to apply, as far as it has credit; the rest stays in the log's files until it has."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvorum.node.links.frames import ANSWERS, ENTRY_HEADER, KEPT, Kind, Process
from kvorum.node.links.link import Streams
from kvorum.node.links.shared_indexes import SharedIndexes
from kvorum.node.raft.core import Entry
from kvorum.node.raft.wal.log import WriteAheadLog

SEND_BYTES: Final = 1 << 20
"""A frame of entries read back for apply (after a start, or when it had no credit) holds about this much."""

_TO_APPLY: Final = (Process.APPLY, Kind.ENTRIES)

MIN_TIMEOUT_S: Final = 0.5
"""Apply says how far it is ten times a second at most, so a shorter silence means nothing."""


class Delivery:
    """What the core gave out to be applied (`handed`), and how much of it apply was sent, and has executed."""

    def __init__(self, links: Streams, log: WriteAheadLog, now: Callable[[], float], indexes: SharedIndexes) -> None:
        self._links = links
        self._log = log
        self._now = now
        self._indexes = indexes
        self.handed = 0
        """The last entry given out."""
        self.backlog_bytes = 0
        """Of entries given out and not sent."""
        self.executed = 0
        """The last entry that apply executed."""
        self._waited_since = 0.0  # apply moved then, or was given something to do after it had done everything
        self._sent = 0
        self._stopped = False
        self._unanswered = 0  # the last entry that was handed out ahead, until it is settled who answers

    def start(self, index: int) -> None:
        """Apply has executed everything up to `index`."""
        self.handed = self._sent = self.executed = index

    def on_progress(self, executed: int) -> None:
        """Apply says how far it is."""
        self.executed = executed
        self._waited_since = self._now()

    def be_patient(self) -> None:
        """From now on apply is given as much time as if it had just moved."""
        self._waited_since = self._now()

    def stands_still(self, patience_s: float) -> bool:
        """Whether apply has had something to execute for so long, or a little longer, and has not moved."""
        waited_s = self._now() - self._waited_since
        return self.executed < self.handed and waited_s >= max(patience_s, MIN_TIMEOUT_S)

    def hand_out(self, entries: list[Entry]) -> None:
        """The next entries are committed, and on this member's own disk."""
        if self.executed == self.handed:
            self._waited_since = self._now()
        self.handed = entries[-1][1]
        self.send(entries)

    def hand_ahead(self, entries: list[Entry]) -> bool:
        """The next entries are committed once this member's disk has them, for which it is about to be asked.

        Apply may execute them meanwhile, and shows nothing of it before `confirm`. False: it is not that far, or has no
        room, and should be given them by `hand_out` afterwards.
        """
        if self._stopped or self._sent != self.handed or not self._links.outlet(Process.APPLY, Kind.AHEAD).open():
            return False
        assert len(entries) == 1 and entries[0][1] == self._sent + 1
        self._links.send(Process.APPLY, Kind.AHEAD, _packed(entries))
        return True

    def confirm(self, entries: list[Entry]) -> None:
        """The disk has what was handed out ahead of it. Apply answers, is lending its answers, or asks."""
        self._indexes.kept = entries[-1][1]
        if self.executed == self.handed:
            self._waited_since = self._now()
        self.handed = self._sent = self._unanswered = entries[-1][1]

    @property
    def awaits_answers(self) -> bool:
        """Whether a front waits for nothing else than `pass_on`."""
        return self._unanswered > self._indexes.answered

    def pass_on(self, answers: bytes, at: int) -> None:
        """What apply has answered to what it executed ahead of the log: an ANSWERS payload.

        The disk has the entries, since this process was waiting for it. Apply need not wake up for that, unless it says
        so.
        """
        index, front, is_awaited = ANSWERS.unpack_from(answers, at)
        if index != self._unanswered or not self._links.outlet(front, Kind.REPLIES).open():
            return  # apply was told to send them itself, or will ask
        self._unanswered = 0
        self._indexes.answered = index
        self._links.send(front, Kind.REPLIES, answers[at + ANSWERS.size :])
        if is_awaited:
            self.tell(index)

    def be_busy(self) -> None:
        """Whatever apply lends from now on would lie here for a while: it is to send it itself."""
        if self.awaits_answers:
            self.tell(self._unanswered)

    def tell(self, index: int) -> None:
        """Tells apply of an entry that it was handed ahead: the disk has it, and one of the two answers."""
        if index == self._unanswered:
            self._unanswered = 0
            self._links.send(Process.APPLY, Kind.KEPT, KEPT.pack(index))
        elif index <= self._indexes.answered:
            self._links.send(Process.APPLY, Kind.ANSWERED, KEPT.pack(index))

    def stop(self) -> None:
        """The log may hold what is left no more: the next generation begins behind it."""
        self._stopped = True

    def send(self, fresh: list[Entry] | None = None) -> None:
        """Sends what apply has credit for; `fresh` need not be read back."""
        if self._stopped or self._sent == self.handed:
            return
        links = self._links
        outlet = links.outlet(*_TO_APPLY)
        if fresh and (fresh[0][1] != self._sent + 1 or not outlet.open()):
            self.backlog_bytes += _data_bytes(fresh)
            fresh = None
        while self._sent < self.handed and outlet.open():
            if fresh:
                entries, fresh = fresh, None
            else:
                entries = self._log.read(self._sent + 1, self.handed + 1, SEND_BYTES)
                self.backlog_bytes -= _data_bytes(entries)
            self._sent = entries[-1][1]
            links.send(*_TO_APPLY, _packed(entries))


def _packed(entries: list[Entry]) -> bytes:
    pack = ENTRY_HEADER.pack
    parts: list[bytes] = []
    for term, index, type_, data in entries:
        parts.append(pack(index, term, type_, len(data)))
        parts.append(data)
    return b"".join(parts)


def _data_bytes(entries: list[Entry]) -> int:
    return sum([len(entry[3]) for entry in entries])
