"""Bounds the output that clients have not read yet, over all connections and protocols of one process.

Writing stays cheap, because nothing is counted there: a connection only reports that it has a backlog, and a periodic
*sweep* measures those. A buffer that many clients share counts once.

Producers of large output check the budget first, and wait above their `Level`. Under pressure, clients that have
stopped reading lose their output. Those that keep reading lose it only if small messages, which never wait, have
overrun a memory limit.
"""

from collections import deque
from collections.abc import Callable, Container, Iterable
from enum import Enum
from math import inf
from typing import Final, NamedTuple, Protocol

from kvorum.base.runtime.memory import UNLIMITED, shares
from kvorum.base.timers import CallLater, Timer

SMALL_BYTES: Final = 16 << 10
"""A message up to this size never waits."""

SWEEP_S: Final = 0.005
IDLE_SWEEP_S: Final = 0.5
"""The interval while backlogs grow or producers wait, and otherwise."""

MAX_SWEEP_SHARE: Final = 0.05
"""Sweeps of very many backlogs are spaced, so that they take this share of the time."""

STALL_S: Final = 5.0
STALL_BYTES: Final = 16 << 10
"""A client that reads less in this time is stalled."""

OVERRUN_STALL_S: Final = 0.5
"""That time while the budget is exceeded."""

WAKE_BYTES: Final = 1 << 20
"""A waiting producer is expected to write this much."""


class Level(Enum):
    """The part of the budget up to which each kind of output is produced. The heaviest clients wait first."""

    HEAVY = 3 / 8
    """A further large response for a client that has one unread."""
    LARGE = 5 / 8
    """A response that is sent in pieces, or past events."""
    LIGHT = 7 / 8
    """A medium response for a client that has none unread, or the next pieces of one that has begun."""


class Backlog(NamedTuple):
    """The unread output of one stream or socket."""

    owner: object
    sent_bytes: int
    """It changes by what the client reads."""
    pieces: Iterable[bytes | memoryview]
    drop: Callable[[], None]
    """Discards it, so that the client sees a failure."""
    stall_s: float = STALL_S
    max_stall_s: float = inf
    """After this long, it is dropped even without pressure."""


class Holder(Protocol):
    @property
    def unsent_bytes(self) -> int:
        """A cheap estimate. With 0, it is no longer tracked."""

    def backlogs(self) -> Iterable[Backlog]: ...


class OutputBudget:
    """Without `is_limited`, it tracks nothing."""

    def __init__(self, call_later: CallLater, now: Callable[[], float], *, is_limited: bool = True) -> None:
        self._call_later = call_later
        self._now = now
        self._is_limited = is_limited
        self.max_bytes = shares.responses if is_limited else UNLIMITED
        self.used_bytes = 0
        """As of the last sweep, plus the charges since then."""
        self.drops = 0
        self._holders: dict[Holder, None] = {}
        self._buffers: dict[int, object] = {}
        """The large buffers in `used_bytes`, by `id`. Each is referenced, so that no other gets its `id`."""
        self._progress: dict[object, tuple[int, float]] = {}
        self._backlogs: list[Backlog] = []
        self._waiters: dict[Level, deque[Callable[[], None]]] = {Level.LIGHT: deque(), Level.LARGE: deque()}
        self._timer: Timer | None = None
        self._is_due_soon = False
        self._measured_bytes = 0
        self._measured_at = self._sweep_after = -inf

    @property
    def has_waiters(self) -> bool:
        return any(self._waiters.values())

    def track(self, holder: Holder) -> None:
        """Call it whenever the holder's backlog has grown."""
        if self._is_limited:
            self._holders[holder] = None
            self._sweep_soon()

    def fits(self, level: Level, other_bytes: int = 0) -> bool:
        return self.used_bytes + other_bytes < self.max_bytes * level.value

    def charge(self, size_bytes: int, buffer: object = None) -> None:
        """Counts output that is about to be written, until the next sweep has measured it."""
        if self._is_limited:
            self.used_bytes += size_bytes
            if buffer is not None:
                self._buffers[id(buffer)] = buffer
            self._sweep_soon()

    def holds(self, buffer: object) -> bool:
        return id(buffer) in self._buffers

    def admit(self, buffer: bytes, level: Level) -> bool:
        """Whether a message may be written now. It then counts once for all streams that it is written to."""
        if len(buffer) > SMALL_BYTES and id(buffer) not in self._buffers:
            if not self.fits(level):
                return False
            self.charge(len(buffer), buffer)
        return True

    def run(self, level: Level, size_bytes: int, produce: Callable[[], None]) -> None:
        """Calls `produce`, which causes this much output, as soon as the level has capacity."""
        if self.fits(level) and not self._waiters[level]:
            self.charge(size_bytes)
            produce()
        else:
            self.wait(level, produce)

    def wait(self, level: Level, resume: Callable[[], None]) -> None:
        """Calls `resume` later, when the level has capacity, in order of arrival."""
        self._waiters[level].append(resume)
        self._sweep_soon()

    def drop_stalled(self, among: Container[object]) -> None:
        """Drops the longest stalled of these owners' backlogs, if one is stalled."""
        for backlog in self._backlogs:
            if backlog.owner in among and self._stalled_s(backlog) >= backlog.stall_s:
                self._drop(backlog)
                self._backlogs.remove(backlog)
                return

    def _sweep_soon(self) -> None:
        if self._is_due_soon:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._is_due_soon = True
        self._timer = self._call_later(max(SWEEP_S, self._sweep_after - self._now()), self._sweep)

    def _sweep(self) -> None:
        self._timer, self._is_due_soon = None, False
        started = self._now()
        sizes = {holder: size_bytes for holder in self._holders if (size_bytes := holder.unsent_bytes)}
        self._holders = dict.fromkeys(sizes)
        self._buffers, self._backlogs, self.used_bytes = {}, [], sum(sizes.values())
        is_low = max(self.used_bytes, self._measured_bytes) < self.max_bytes // 8
        if not (is_low and sizes) or started >= self._measured_at + IDLE_SWEEP_S:
            self._measure(started)
            self._relieve()
        self._sweep_after = started + (self._now() - started) / MAX_SWEEP_SHARE
        for level, waiters in self._waiters.items():
            while waiters and self.fits(level):
                self.charge(WAKE_BYTES)
                waiters.popleft()()
        if self._is_due_soon:
            return
        if self.has_waiters or not self.fits(Level.HEAVY):
            self._sweep_soon()
        elif self._holders:
            self._timer = self._call_later(IDLE_SWEEP_S, self._sweep)

    def _measure(self, now: float) -> None:
        """A view counts as the whole buffer, which it keeps alive. Leaves the backlogs in order of last progress."""
        self._backlogs = [backlog for holder in self._holders for backlog in holder.backlogs()]
        buffers: dict[int, bytes] = {}
        progress = {}
        for backlog in self._backlogs:
            for piece in backlog.pieces:
                buffer = piece.obj if isinstance(piece, memoryview) else piece
                buffers[id(buffer)] = buffer  # type: ignore[assignment]  # all views are of bytes
            last = self._progress.get(backlog.owner)
            is_stalled = last is not None and abs(backlog.sent_bytes - last[0]) < STALL_BYTES
            progress[backlog.owner] = last if last is not None and is_stalled else (backlog.sent_bytes, now)
        self._progress, self._measured_at = progress, now
        self._backlogs.sort(key=lambda backlog: progress[backlog.owner][1])
        self._buffers = {key: buffer for key, buffer in buffers.items() if len(buffer) > SMALL_BYTES}
        self.used_bytes = self._measured_bytes = sum(map(len, buffers.values()))

    def _relieve(self) -> None:
        """Drops backlogs, the longest stalled first. What that frees is estimated, until the next sweep."""
        used_bytes, max_bytes = self.used_bytes, self.max_bytes
        remaining: list[Backlog] = []
        # A response that could not be sent in pieces may exceed the budget alone.
        is_overrun = used_bytes > max_bytes and used_bytes - max(map(_size_of, self._backlogs)) > max_bytes
        for backlog in self._backlogs:
            stalled_s = self._stalled_s(backlog)
            if (
                stalled_s >= backlog.max_stall_s
                or (stalled_s >= backlog.stall_s and used_bytes >= max_bytes * Level.LARGE.value)
                or (is_overrun and stalled_s >= OVERRUN_STALL_S and used_bytes > max_bytes)
            ):
                used_bytes -= _size_of(backlog)
                self._drop(backlog)
            else:
                remaining.append(backlog)
        self._backlogs = remaining
        if is_overrun and used_bytes > (ceiling_bytes := 1.5 * max_bytes + shares.whole_response):
            # No time is left to tell who reads, and a client that does has little unread.
            for backlog in sorted(remaining, key=_size_of, reverse=True):
                if used_bytes > ceiling_bytes:
                    used_bytes -= _size_of(backlog)
                    self._drop(backlog)
                    remaining.remove(backlog)

    def _stalled_s(self, backlog: Backlog) -> float:
        return self._measured_at - self._progress[backlog.owner][1]

    def _drop(self, backlog: Backlog) -> None:
        self.drops += 1
        backlog.drop()
        self._sweep_soon()


def _size_of(backlog: Backlog) -> int:
    return sum(map(len, backlog.pieces))
