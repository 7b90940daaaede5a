"""The member's health, liveness and readiness checks behind /health, /livez and /readyz (HT1-HT13).

Every check completes through a callback, possibly synchronously, or times out.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from enum import StrEnum
from functools import partial
from typing import Final, Protocol

from kvorum import errors
from kvorum.base.timers import CallLater, Timer
from kvorum.pb.rpc_pb2 import AlarmType

Outcome = str | None
"""None if the check passed, otherwise the reason."""

OutcomeCallback = Callable[[Outcome], None]


class MemberProbes(Protocol):
    def probe_range(self, serializable: bool, on_done: OutcomeCallback) -> None: ...

    def fetch_alarms(self, on_done: Callable[[Sequence[int] | None], None]) -> None:
        """Reports the active alarm types, or None if they are unavailable."""

    def fetch_storage_errors(self, on_done: Callable[[str, str], None]) -> None:
        """Reports the store's damage, and any current error of the store or the WAL; each is empty if there is none."""

    def has_leader(self) -> bool: ...

    def is_learner(self) -> bool: ...


class Check(StrEnum):
    DATA_CORRUPTION = "data_corruption"
    SERIALIZABLE_READ = "serializable_read"
    LINEARIZABLE_READ = "linearizable_read"
    NON_LEARNER = "non_learner"


LIVEZ: Final = (Check.SERIALIZABLE_READ,)
READYZ: Final = (Check.DATA_CORRUPTION, Check.SERIALIZABLE_READ, Check.LINEARIZABLE_READ, Check.NON_LEARNER)
"""The checks of each endpoint, in response order (HT6)."""

TIMED_OUT: Final = errors.TIMEOUT.message


class FirstOutcome:
    """A callback wrapper that forwards the first outcome or a timeout, and drops later ones."""

    __slots__ = ("_on_done", "_timer")

    def __init__(
        self, call_later: CallLater, timeout_s: float, on_done: OutcomeCallback, timeout_text: str = TIMED_OUT
    ) -> None:
        self._on_done: OutcomeCallback | None = on_done
        self._timer: Timer | None = call_later(timeout_s, partial(self, timeout_text))

    def __call__(self, outcome: Outcome) -> None:
        on_done, self._on_done = self._on_done, None
        timer, self._timer = self._timer, None
        if timer is not None:
            timer.cancel()
        if on_done is not None:
            on_done(outcome)


class HealthChecks:
    def __init__(self, probes: MemberProbes, call_later: CallLater, timeout_s: float) -> None:
        self._probes = probes
        self._call_later = call_later
        self._timeout_s = timeout_s

    def check_health(self, *, excluded_alarms: Collection[str], serializable: bool, on_done: OutcomeCallback) -> None:
        """/health: reports why the member is unhealthy, or None (HT2, HT3)."""
        report = FirstOutcome(self._call_later, self._timeout_s, on_done, f"RANGE ERROR:{TIMED_OUT}")

        def on_range(error: Outcome) -> None:
            report(None if error is None else f"RANGE ERROR:{error}")

        def on_alarms(alarms: Sequence[int] | None) -> None:
            if alarms is None:
                on_range(TIMED_OUT)
                return
            for alarm in alarms:
                name = AlarmType.Name(alarm) if alarm in AlarmType.values() else "UNKNOWN"
                if name not in excluded_alarms:
                    report(f"ALARM {name if name in ('NOSPACE', 'CORRUPT') else 'UNKNOWN'}")
                    return
            if not serializable and not self._probes.has_leader():
                report("RAFT NO LEADER")
            else:
                self._probes.fetch_storage_errors(on_storage)

        def on_storage(corruption: str, error: str) -> None:
            # The serializable form serves as a liveness probe, and a restart does not help a full or hung disk.
            if corruption or (error and not serializable):
                report(f"STORAGE ERROR:{corruption or error}")
            else:
                self._probes.probe_range(serializable, on_range)

        self._probes.fetch_alarms(on_alarms)

    def run(self, checks: Iterable[Check], on_done: Callable[[dict[Check, Outcome]], None]) -> None:
        """Runs some of the named checks at the same time; `on_done` gets all outcomes, in the order of `checks`."""
        outcomes: dict[Check, Outcome] = {}
        selected = tuple(checks)
        if not selected:
            on_done({})

        def record(check: Check, outcome: Outcome) -> None:
            outcomes[check] = outcome
            if len(outcomes) == len(selected):
                on_done({check: outcomes[check] for check in selected})

        for check in selected:
            self._start(check, FirstOutcome(self._call_later, self._timeout_s, partial(record, check)))

    def _start(self, check: Check, on_done: OutcomeCallback) -> None:
        match check:
            case Check.SERIALIZABLE_READ:
                self._probes.probe_range(True, on_done)
            case Check.LINEARIZABLE_READ:
                self._probes.fetch_storage_errors(
                    lambda _corruption, error: on_done(error) if error else self._probes.probe_range(False, on_done)
                )
            case Check.NON_LEARNER:
                on_done("not supported for learner" if self._probes.is_learner() else None)
            case Check.DATA_CORRUPTION:

                def on_alarms(alarms: Sequence[int] | None) -> None:
                    if alarms is None:
                        on_done(TIMED_OUT)
                    elif AlarmType.CORRUPT in alarms:
                        on_done("alarm activated: CORRUPT")
                    else:
                        self._probes.fetch_storage_errors(lambda corruption, _error: on_done(corruption or None))

                self._probes.fetch_alarms(on_alarms)
