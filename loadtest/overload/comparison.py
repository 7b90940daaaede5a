"""Finds the harm that limits and load shedding do, by comparing with the last release that had neither."""

import re
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Final

from loadtest.overload.run import Result, Settings

BASELINE: Final = "746a44b"
LIMITS_MIB: Final = (0, 512, 1024)
RUNS: Final = 3
MAX_FILL: Final = 0.6
MAX_SLOWDOWN: Final = 2
MIN_SECONDS: Final = 1.0
"""Shorter times count as this, because scheduling alone can double them."""
ELECTION_TIMEOUT_S: Final = 1.0
REQUEST_TIMEOUT_S: Final = 7
"""The time after which a member fails a write that was lost with its leader."""


def fits(baseline: Result, settings: Settings) -> bool:
    return all(not limit or baseline.peak_mib(tier) <= MAX_FILL * limit for tier, limit in settings.limits.items())


def find_harm(baseline: Callable[[int], Result], run: Callable[[], Result]) -> list[str]:
    """The differences that two of three runs have. `baseline` returns its run with that number."""
    pairs: list[tuple[Result, Result]] = []
    for number in range(RUNS):
        pairs.append((baseline(number), run()))
        differences = _differences(pairs)
        if (harm := [text for text, runs in differences.items() if runs > 1]) or not differences:
            return sorted(harm)
    return []


def _differences(pairs: Sequence[tuple[Result, Result]]) -> Counter[str]:
    known = {text for old, _ in pairs for text in _error_kinds(old)}
    found = Counter[str]()
    for old, new in pairs:
        found.update(_error_kinds(new) - known)
        for index, (old_s, new_s) in enumerate(zip(old.seconds, new.seconds, strict=True)):
            if new_s - _chance_delay_s(old, new, index) > MAX_SLOWDOWN * max(old_s, MIN_SECONDS):
                found[f"part {index + 1} takes more than twice the time"] += 1
        if new.delay_s > MAX_SLOWDOWN * max(old.delay_s, MIN_SECONDS):
            found["the quiet client waits more than twice as long"] += 1
    return found


def _chance_delay_s(old: Result, new: Result, index: int) -> float:
    """The time that the load's own stall can add to a part in the new run, and has not added in the old one."""
    # Any release can lose writes in an election, and the timing of the stall decides which part has them.
    if index in new.parts_with_lost_writes - old.parts_with_lost_writes:
        return REQUEST_TIMEOUT_S
    # A part that is shorter than the stall and than an election has waited for neither. A slightly slower run may wait.
    return new.stall_s if old.seconds[index] < min(old.stall_s, ELECTION_TIMEOUT_S) else 0


def _error_kinds(result: Result) -> set[str]:
    """Omits the writes that the load's own election has lost, and masks ports, IDs and sizes."""
    errors = result.errors - result.expected_errors
    return {re.sub(r"\w*\d\w*", "N", text) for text in (*errors, *result.violations)}
