"""Provides backup time, the clock on which a backup records every time, and converts it to Unix time.

A host's clock can be wrong for a while, and objects cannot be corrected once they are written. So the *writer* (the
`backup follow` process) records *backup time*, which never steps, and advances only while a writer runs. The
difference between two backup times is therefore never more than the time that has really passed, and pruning relies on
that alone.

The backup's *index* (its table of contents) lists *eras*. One begins at each start of a writer and at each step of its
host's clock, and has the offset of that clock from backup time. When readers convert a time, they replace the offset of
an era whose clock was wrong with a neighbour's. This module deletes no data and raises no error.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from itertools import accumulate, pairwise
from typing import Final, NamedTuple

from kvorum.pb.backup_pb2 import Era, Index

STEP_MS: Final = 1000
"""A smaller difference between two clocks is not a step."""
BRIEF_MS: Final = 600_000
"""A clock that is stepped this soon after a start had not been synchronized yet."""

SMALL_STEP_MS: Final = 5000
"""A clock may have drifted this far before the writer started."""
MAX_DRIFT: Final = 0.01
"""A step back of more than BRIEF_MS counts as drift only up to this share of the time since the last one."""

_MAX_READING_MS: Final = 100
_AGREEMENT_WEIGHT: Final = 1 << 50


class Clock:
    """The writer's source of backup time. It appends eras to the index, and reports each to `on_era`.

    The clock is always in the index's last era. `now_ms` never decreases, also from one writer to the next.
    """

    def __init__(
        self,
        index: Index,
        last_ms: int,
        unix_ms: Callable[[], int],
        monotonic_s: Callable[[], float],
        on_era: Callable[[int], None],
    ) -> None:
        """`last_ms` is the previous writer's last backup time, or 0. `on_era` gets the size of the step, or 0."""
        self._eras = index.eras
        self._unix_ms = unix_ms
        self._monotonic_s = monotonic_s
        self._on_era = on_era
        unix = unix_ms()
        self._last_ms = last_ms + 2 if last_ms else unix  # the previous writer has rounded some times up
        # A restart can only raise the offset, by the time for which no writer ran.
        change_ms = unix - self._last_ms - (self._eras[-1].offset_ms if self._eras else 0)
        self._begin_era(unix, monotonic_s(), is_step=False)
        on_era(change_ms if change_ms <= -STEP_MS else 0)

    def _begin_era(self, unix_ms: int, now_s: float, *, is_step: bool) -> None:
        self._start_ms, self._started_at, self._offset_ms = self._last_ms, now_s, unix_ms - self._last_ms
        self._eras.add(start_ms=self._start_ms, offset_ms=self._offset_ms, is_step=is_step)

    def now_ms(self) -> int:
        """Returns the backup time. It begins an era if the host's clock has stepped against the monotonic clock."""
        while True:
            before_s, unix, now_s = self._monotonic_s(), self._unix_ms(), self._monotonic_s()
            if (now_s - before_s) * 1000 < _MAX_READING_MS:  # a pause between the readings would look like a step
                break
        expected_ms = self._start_ms + int((now_s - self._started_at) * 1000)
        step_ms = unix - self._offset_ms - expected_ms
        if abs(step_ms) < STEP_MS:
            self._last_ms = max(self._last_ms, unix - self._offset_ms)
        else:
            self._last_ms = max(self._last_ms, expected_ms)
            self._begin_era(unix, now_s, is_step=True)
            self._on_era(step_ms)
        return self._last_ms


class Correction(NamedTuple):
    """A period of Unix time in which the writer's clock was ahead by `error_ms`, or behind if that is negative."""

    first_ms: int
    last_ms: int
    error_ms: int


class Calendar:
    """Converts backup time to Unix time. Format 1 had no eras, so the times before the first are Unix times."""

    def __init__(self, eras: Sequence[Era]) -> None:
        self._starts = [era.start_ms for era in eras]
        steady, drifts = _without_drift(eras)
        totals = accumulate(drifts)
        self._offsets = [offset - total for offset, total in zip(_corrected_offsets(steady), totals, strict=True)]
        unix_starts = [start + offset for start, offset in zip(self._starts, self._offsets, strict=True)]
        self._limits = list(accumulate(reversed(unix_starts), min))[::-1]
        """No time before an era converts to more than its limit, so the conversion preserves the order."""
        self.corrections = [
            Correction(self.unix_ms(era.start_ms), self.unix_ms(following.start_ms - 1), era.offset_ms - offset)
            for (era, following), offset in zip(pairwise(eras), self._offsets, strict=False)
            if abs(era.offset_ms - offset) >= STEP_MS
        ]
        steps = [(start, drift) for start, drift in zip(self._starts, drifts, strict=True) if drift >= STEP_MS]
        self.drifts = [
            Correction(self.unix_ms(since), self.unix_ms(start), drift)
            for (since, _), (start, drift) in pairwise([*((start, 0) for start in self._starts[:1]), *steps])
        ]
        """The periods that are not corrected, since the clock may have been ahead by anything up to `error_ms`."""

    def unix_ms(self, backup_ms: int) -> int:
        """Returns the Unix time of a backup time. 0 stands for an unknown time, and stays 0."""
        if not backup_ms:
            return 0
        begun = bisect_right(self._starts, backup_ms)
        unix_ms = backup_ms + (self._offsets[begun - 1] if begun else 0)
        return min(unix_ms, self._limits[begun]) if begun < len(self._limits) else unix_ms

    def convert(self, index: Index) -> None:
        """Converts every time in a reader's copy of the index to Unix time, in place."""
        index.expired_ms = self.unix_ms(index.expired_ms)
        if index.HasField("doubt"):
            index.doubt.ms = self.unix_ms(index.doubt.ms)
        for base in index.bases:
            base.started_ms, base.ms = self.unix_ms(base.started_ms), self.unix_ms(base.ms)
        for one in index.timelines:
            times = one.started_ms, one.first_ms, one.current_ms, one.ended_ms
            one.started_ms, one.first_ms, one.current_ms, one.ended_ms = map(self.unix_ms, times)


def _without_drift(eras: Sequence[Era]) -> tuple[list[Era], list[int]]:
    """Returns the eras as if no step had undone drift, and the drift that was undone at the start of each.

    A fast clock gains its error gradually, so a step back says nothing about any earlier time. Moving those times back
    would put a write before the time at which it happened. They stay as recorded, which is never too early.
    """
    offsets, drifts = [era.offset_ms for era in eras], [0] * len(eras)
    jumped_ms, last_fall = 0, 0
    for number in range(1, len(eras)):
        era, fall_ms = eras[number], offsets[number - 1] - offsets[number]
        if fall_ms <= 0:
            jumped_ms -= fall_ms if era.is_step else 0
            continue
        if fall_ms > jumped_ms - STEP_MS:  # it undoes the steps ahead, which are corrected exactly
            fall_ms, jumped_ms = max(0, fall_ms - jumped_ms), 0
        elapsed_ms = era.start_ms + offsets[number - 1] - eras[last_fall].start_ms - offsets[last_fall]
        if fall_ms <= max(SMALL_STEP_MS, min(BRIEF_MS, elapsed_ms), MAX_DRIFT * elapsed_ms):
            following = eras[min(number + 1, len(eras) - 1)]
            if fall_ms >= STEP_MS and following.is_step and abs(following.offset_ms - offsets[number - 1]) < STEP_MS:
                offsets[number] = offsets[number - 1]  # the step back was the error, and the next one undoes it
            else:
                drifts[number] = fall_ms
        last_fall = number
    shifted = zip(eras, offsets, accumulate(drifts), strict=True)
    return [Era(start_ms=era.start_ms, offset_ms=ms + total, is_step=era.is_step) for era, ms, total in shifted], drifts


def _corrected_offsets(eras: Sequence[Era]) -> list[int]:
    """Returns the offset to use for each era.

    An era with a wrong clock takes the offset of a neighbour: of the same process if possible, or else of the next era.
    """
    trusted, offsets = _trusted_eras(eras), [era.offset_ms for era in eras]
    for number in reversed(range(len(eras) - 1)):
        following = eras[number + 1]
        is_unsynchronized = following.is_step and following.start_ms - eras[number].start_ms < BRIEF_MS
        if number not in trusted or (is_unsynchronized and number + 1 in trusted):
            offsets[number] = offsets[number + 1]
    for number in range(1, len(eras)):
        if number not in trusted and eras[number].is_step and number - 1 in trusted:
            offsets[number] = offsets[number - 1]
            trusted.add(number)
    return offsets


class _Chain(NamedTuple):
    """A sequence of eras whose offsets do not fall, as a linked list from the last one. `weight` is their total."""

    offset_ms: int
    weight: int
    number: int
    previous: _Chain | None


def _trusted_eras(eras: Sequence[Era]) -> set[int]:
    """Returns the numbers of the eras whose clock counts as right.

    The offsets of right clocks never fall, so where they do, some era is wrong. The last era has the host's present
    clock, and is trusted. Of the others, this selects the consistent ones that agree with it or have lasted longest.
    """
    if not eras:
        return set()
    best: list[_Chain] = []
    """The heaviest chain for each final offset. Offsets and weights both rise along the list."""

    def extend(number: int, weight: int) -> _Chain:
        offset_ms = eras[number].offset_ms
        count = bisect_left(best, offset_ms + STEP_MS, key=lambda chain: chain.offset_ms)
        previous = best[count - 1] if count else None
        return _Chain(offset_ms, weight + (previous.weight if previous else 0), number, previous)

    for number, (era, following) in enumerate(pairwise(eras)):
        weight = 1 + following.start_ms - era.start_ms
        if abs(era.offset_ms - eras[-1].offset_ms) < BRIEF_MS:  # it agrees with the present clock
            weight += _AGREEMENT_WEIGHT
        chain = extend(number, weight)
        first = bisect_left(best, chain.offset_ms, key=lambda other: other.offset_ms)
        best[first : bisect_right(best, chain.weight, key=lambda other: other.weight)] = [chain]
    trusted: set[int] = set()
    link: _Chain | None = extend(len(eras) - 1, 0)
    while link is not None:
        trusted.add(link.number)
        link = link.previous
    return trusted
