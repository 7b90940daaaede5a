"""Charges the pool for output that clients have not read yet, and resets the clients that stall while it is short.

Writing stays cheap, because nothing is counted there: a connection only reports that it has a backlog, and a periodic
*sweep* measures those, including the kernel's queues. A buffer that many clients share counts once. Producers of large
output check the pool first, and charge an estimate that lasts until the next sweep.
"""

from collections import Counter
from collections.abc import Callable, Container, Iterable
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import Final, NamedTuple, Protocol

from kvorum.base.runtime.malloc import release_free_memory
from kvorum.base.tenancy.time_slices import Steps
from kvorum.base.timers import CallLater, Timer
from kvorum.base.wire.admission.accounts import REJECT, RESPONSES, SMALL_BYTES, WAIT, Account, Ledger
from kvorum.base.wire.admission.waiters import Waiters

SWEEP_S: Final = 0.005
SHORT_SWEEP_S: Final = 0.02
IDLE_SWEEP_S: Final = 0.5
"""The interval while much is written, while the pool is short, and otherwise."""

MAX_SWEEP_SHARE: Final = 0.05
"""Sweeps of very many backlogs are spaced, so that they take this share of the time. The estimates between two sweeps
must not make the pool look short, so once they are large they may take four times as much."""

SWEEP_STEP_S: Final = 0.01
"""A longer sweep continues in the next iteration of the event loop. That takes about 500 backlogs."""

UNMEASURED_BYTES: Final = 8 << 20

STALL_S: Final = 5.0
STALL_BYTES: Final = 16 << 10
"""A client that transfers less in this time is stalled."""

FULL_STALL_S: Final = 0.5
FULL: Final = 0.95
"""That time for the large holders, from this fill of the pool on. All other clients would soon be rejected."""

SHARED_STALL_S: Final = 30.0
"""A proxy opens a stream's window in large steps, so the slow clients behind it would look stalled."""

WAKE_BYTES: Final = 1 << 20
"""A waiting producer is expected to write this much."""


class Backlog(NamedTuple):
    """The unread output of one stream or socket. A half-received request is one without pieces."""

    owner: object
    account: Account
    progress_bytes: int
    """It changes by what the client transfers."""
    pieces: Iterable[bytes | memoryview]
    drop: Callable[[], None] | None
    """Discards it, so that the client sees a failure. None while it does not wait for the client."""
    kernel_bytes: int = 0
    max_stall_s: float = inf
    """After this long, it is dropped even if memory is free."""
    is_coarse: bool = False
    """The kernel does not report its queue, so progress shows only in large steps, like that of a proxy."""


class Holder(Protocol):
    def backlogs(self) -> Iterable[Backlog]:
        """Returns the present backlogs. A holder without any is no longer tracked."""


Progress = tuple[int, float]
"""A backlog's last position, and how long it has been stalled there."""


@dataclass(slots=True)
class _Measurement:
    """The findings of one sweep."""

    backlogs: list[Backlog] = field(default_factory=list)
    progress: dict[object, Progress] = field(default_factory=dict)
    """By the backlogs' owners."""
    sizes: list[int] = field(default_factory=list)
    """In the order of `backlogs`."""
    charges: Counter[Account] = field(default_factory=Counter)
    large_buffers: dict[int, object] = field(default_factory=dict)

    def measure(self) -> Steps:
        """Sorts the backlogs, the longest stalled first, and finds their sizes. A shared buffer counts for the first.
        A view counts as the whole buffer, which it keeps alive."""
        self.backlogs.sort(key=lambda backlog: -self.progress[backlog.owner][1])
        buffers: dict[int, bytes] = {}
        for backlog in self.backlogs:
            size_bytes = backlog.kernel_bytes
            for piece in backlog.pieces:
                buffer: bytes = piece.obj if isinstance(piece, memoryview) else piece  # type: ignore[assignment]  # all views are of bytes
                if id(buffer) not in buffers:
                    buffers[id(buffer)] = buffer
                    size_bytes += len(buffer)
                    if len(buffer) > SMALL_BYTES:
                        self.large_buffers[id(buffer)] = buffer
            self.charges[backlog.account] += size_bytes
            self.sizes.append(size_bytes)
            yield


class Output:
    """Measures the backlogs of all clients. Without `is_limited`, it tracks nothing."""

    def __init__(
        self, ledger: Ledger, waiters: Waiters, call_later: CallLater, now: Callable[[], float], *, is_limited: bool
    ) -> None:
        self.ledger = ledger
        self._waiters = waiters
        self._call_later = call_later
        self._now = now
        self._is_limited = is_limited
        self._charges: Counter[Account] = Counter()
        """As of the last sweep, plus the estimates since then."""
        self._unmeasured_bytes = self._peak_bytes = self._untrimmed_bytes = 0
        self._holders: dict[Holder, None] = {}
        self._buffers: dict[int, object] = {}
        """The large buffers that are charged, by `id`. Each is referenced, so that no other gets its `id`."""
        self._progress: dict[object, Progress] = {}
        self._backlogs: list[Backlog] = []
        self._timer: Timer | None = None
        self._interval_s = inf
        self._sweep_s = 0.0
        self._measured_at = -inf

    def track(self, holder: Holder, size_bytes: int) -> None:
        """Includes the holder in the sweeps. Call it whenever its backlog may have grown by about this much."""
        if self._is_limited:
            self._holders[holder] = None
            self._schedule(size_bytes)

    def fits(self, account: Account, level: float, expected_bytes: int = 0) -> bool:
        ledger = self.ledger
        is_needed = ledger.by_purpose[RESPONSES] + expected_bytes < ledger.min_progress_bytes
        return is_needed or account.fits(level, expected_bytes, is_large=True)

    def charge(self, account: Account, size_bytes: int, buffer: object = None) -> None:
        """Counts output that is about to be written, until the next sweep has measured it."""
        if self._is_limited:
            self._charges[account] += size_bytes
            account.charge(size_bytes, RESPONSES)
            if buffer is not None:
                self._buffers[id(buffer)] = buffer
            self._schedule(size_bytes)

    def holds(self, buffer: object) -> bool:
        return id(buffer) in self._buffers

    def admit(self, account: Account, buffer: bytes, level: float) -> bool:
        """Whether a message may be written now. It then counts once for all streams that it is written to."""
        if len(buffer) > SMALL_BYTES and id(buffer) not in self._buffers:
            if not self.fits(account, level):
                return False
            self.charge(account, len(buffer), buffer)
        return True

    def run(self, account: Account, size_bytes: int, produce: Callable[[], None]) -> None:
        """Calls `produce`, which continues a response by this much, as soon as that fits."""
        if self.fits(account, REJECT):
            self.charge(account, size_bytes)
            produce()
        else:
            self.wait(account, produce, REJECT)

    def wait(self, account: Account, resume: Callable[[], None], level: float = WAIT) -> None:
        """Calls `resume` later, when the account may have more output."""

        def try_resume() -> bool:
            if fits := self.fits(account, level):
                self.charge(account, min(WAKE_BYTES, self.ledger.min_progress_bytes // 4))
                resume()
            return fits

        self._waiters.add(object(), account, try_resume)

    def drop_stalled(self, among: Container[object]) -> None:
        """Drops the longest stalled of these owners' backlogs, if one is stalled."""
        for backlog in self._backlogs:
            if backlog.owner in among and self._is_stalled(backlog, STALL_S):
                self._backlogs.remove(backlog)
                self._drop(backlog)
                return

    def _schedule(self, size_bytes: int) -> None:
        self._unmeasured_bytes += size_bytes
        is_short, spacing_s = self.ledger.is_short, self._sweep_s / MAX_SWEEP_SHARE
        if self._unmeasured_bytes >= self.ledger.max_bytes // 8:
            interval_s = max(SWEEP_S, spacing_s / 4)
        elif self._unmeasured_bytes >= UNMEASURED_BYTES or (is_short and self._unmeasured_bytes):
            interval_s = max(SWEEP_S, spacing_s)
        else:
            interval_s = max(SHORT_SWEEP_S if is_short else IDLE_SWEEP_S, spacing_s)
        if interval_s < self._interval_s:
            if self._timer is not None:
                self._timer.cancel()
            self._timer, self._interval_s = self._call_later(interval_s, self._sweep), interval_s

    def _sweep(self) -> None:
        self._timer, self._interval_s = None, 0.0  # no other sweep is scheduled until this one has measured
        self._continue_sweep(self._sweep_steps(), 0.0)

    def _continue_sweep(self, steps: Steps, spent_s: float) -> None:
        """Runs the sweep for a step, and schedules the rest, or the next sweep. `spent_s` is its time so far."""
        started = self._now()
        for _ in steps:
            if (took_s := self._now() - started) >= SWEEP_STEP_S:
                self._call_later(0, partial(self._continue_sweep, steps, spent_s + took_s))
                return
        self._sweep_s = spent_s + self._now() - started
        if self._holders or self._unmeasured_bytes:
            self._schedule(0)

    def _sweep_steps(self) -> Steps:
        """Replaces the charges with measurements. The estimates that are made meanwhile last until the next sweep."""
        self._untrimmed_bytes += self._unmeasured_bytes
        self._unmeasured_bytes = 0
        outdated, self._charges = self._charges, Counter()
        measurement = _Measurement()
        yield from self._collect(measurement)
        yield from measurement.measure()
        for account in measurement.charges.keys() | outdated.keys():
            account.charge(measurement.charges[account] - outdated[account], RESPONSES)
            if account in measurement.charges:
                self._charges[account] += measurement.charges[account]
            yield
        self._buffers = measurement.large_buffers
        self._progress = measurement.progress
        self._backlogs = measurement.backlogs
        self._interval_s = inf
        self._relieve(measurement.sizes)
        self._trim()

    def _collect(self, measurement: _Measurement) -> Steps:
        """Adds all backlogs with their progress. A pause of the server itself is not held against its clients."""
        now = self._now()
        elapsed_s = min(now - self._measured_at, 2 * IDLE_SWEEP_S)
        self._measured_at = now
        holders, self._holders = self._holders, {}
        for holder in holders:
            for backlog in holder.backlogs():
                self._holders[holder] = None
                measurement.backlogs.append(backlog)
                measurement.progress[backlog.owner] = self._progress_of(backlog, elapsed_s)
            yield

    def _progress_of(self, backlog: Backlog, elapsed_s: float) -> Progress:
        position, stalled_s = self._progress.get(backlog.owner, (-STALL_BYTES, 0.0))
        is_stalled = backlog.drop is not None and abs(backlog.progress_bytes - position) < STALL_BYTES
        return (position, stalled_s + elapsed_s) if is_stalled else (backlog.progress_bytes, 0.0)

    def _trim(self) -> None:
        """Returns free memory to the system after a peak, or while much passes through a full pool."""
        self._peak_bytes = max(self._peak_bytes, used_bytes := self.ledger.used_bytes)
        max_bytes = self.ledger.max_bytes
        is_churning = used_bytes > max_bytes // 2 and self._untrimmed_bytes > max_bytes // 16
        if is_churning or self._peak_bytes - used_bytes > max_bytes // 3:
            # The holes that the freed buffers have left may be too small for the next ones. They also form while the
            # pool stays full, as when responses take the place of requests.
            self._peak_bytes, self._untrimmed_bytes = used_bytes, 0
            release_free_memory()

    def _relieve(self, sizes: list[int]) -> None:
        """Drops stalled backlogs until the pool is no longer short, and those whose memory grant others wait for. What
        that frees is measured in the next sweep."""
        ledger, backlogs, self._backlogs = self.ledger, self._backlogs, []
        freed_bytes = 0
        for backlog, size_bytes in zip(backlogs, sizes, strict=True):
            used_bytes = ledger.used_bytes - freed_bytes
            is_needed = used_bytes >= ledger.short_bytes or (
                backlog.owner in self._waiters.memory_grants and len(self._waiters) > 0
            )
            is_urgent = used_bytes >= FULL * ledger.max_bytes and not backlog.account.fits(REJECT, -freed_bytes)
            stall_s = FULL_STALL_S if is_urgent else STALL_S
            if self._is_stalled(backlog, stall_s if is_needed else backlog.max_stall_s):
                freed_bytes += size_bytes
                self._drop(backlog)
            else:
                self._backlogs.append(backlog)
        stalled = (backlog.owner for backlog in self._backlogs if self._is_stalled(backlog, FULL_STALL_S))
        self._waiters.stalled_bytes = sum(self._waiters.memory_grants.get(owner, 0) for owner in stalled)

    def _is_stalled(self, backlog: Backlog, stall_s: float) -> bool:
        has_large_steps = backlog.is_coarse or backlog.account.is_shared
        return self._progress[backlog.owner][1] >= max(stall_s, SHARED_STALL_S * has_large_steps)

    def _drop(self, backlog: Backlog) -> None:
        assert backlog.drop is not None
        backlog.drop()
        self._schedule(UNMEASURED_BYTES)
