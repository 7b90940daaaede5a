"""The supervisor's failure detection and restart policy. Pure; times are monotonic seconds.

A *generation* is one run of all the member's processes. One failed child ends it.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from enum import Enum
from functools import partial
from typing import Final

from kvorum.base.runtime.lifeline import ControlMessage
from kvorum.base.runtime.liveness import HangDetector
from kvorum.node.eligibility import NO_FINDING, Finding, Problem

MAX_UNREADY_GENERATIONS: Final = 3
"""Limit on consecutive generations that fail before they are ready."""

BACK_OFF_S: Final = (0.0, 0.1, 0.2, 0.4, 0.8, 1.0)
"""Restart delays after consecutive short-lived generations."""

READY_BACK_OFF_S: Final = 0.2
"""The maximum delay after a generation that was serving, since clients are waiting."""

STABLE_AFTER_S: Final = 10.0

_PROBLEMS: Final = {
    ControlMessage.DAMAGED: Problem.WAL_DAMAGED,
    ControlMessage.STORE_DAMAGED: Problem.STORE_DAMAGED,
    ControlMessage.OTHER_ADDRESS: Problem.OTHER_ADDRESS,
}


class GenerationState(Enum):
    STARTING = "starting"
    READY = "ready"
    FAILED = "failed"
    RESTARTING = "restarting"
    FINISHED = "finished"


@dataclass(slots=True)
class _Child:
    heartbeats: HangDetector
    ready: bool = False
    long_operation: str = ""
    last_error: str = ""


class Generation:
    """The liveness state of one generation's children, by name."""

    def __init__(self, names: Iterable[str], now_s: float, heartbeat_timeout_s: float) -> None:
        self._children = {name: _Child(HangDetector(now_s, heartbeat_timeout_s)) for name in names}
        self.state = GenerationState.STARTING
        self.failed_child = ""
        self.is_fatal = False
        self.finding = NO_FINDING
        self.reason = ""
        """Why it failed, finished or is restarting, for the log."""

    def on_message(self, name: str, message: ControlMessage, text: str, now_s: float) -> None:
        child = self._children[name]
        child.heartbeats.on_message(now_s)
        match message:
            case ControlMessage.HEARTBEAT:
                pass
            case ControlMessage.READY:
                child.ready = True
                if self.state is GenerationState.STARTING and all(child.ready for child in self._children.values()):
                    self.state = GenerationState.READY
            case ControlMessage.LONG_BEGIN:
                child.long_operation = text
            case ControlMessage.LONG_END:
                child.long_operation = ""
            case ControlMessage.FAILED:
                child.last_error = text
            case (
                ControlMessage.FATAL
                | ControlMessage.DAMAGED
                | ControlMessage.STORE_DAMAGED
                | ControlMessage.OTHER_ADDRESS
            ):
                self.is_fatal = True
                if message in _PROBLEMS and self.finding.problem is not Problem.WAL_DAMAGED:
                    self.finding = Finding(_PROBLEMS[message], text)
                self.fail(name, text)
            case ControlMessage.FINISHED:
                if self.state in (GenerationState.STARTING, GenerationState.READY):
                    self.state, self.reason = GenerationState.FINISHED, text
            case ControlMessage.RESTART:
                if self.state in (GenerationState.STARTING, GenerationState.READY):
                    self.state, self.reason = GenerationState.RESTARTING, text
            case ControlMessage.STOP:
                raise AssertionError("unexpected stop message from a child")

    def on_exit(self, name: str, exit_status: int | None) -> None:
        """A child exited. `exit_status` is its exit code, or the negated number of the signal that killed it."""
        error = self._children[name].last_error
        if exit_status is None:
            description = "is gone"
        elif exit_status < 0:
            description = f"killed by signal {-exit_status}"
        else:
            description = f"exited with {exit_status}"
        self.fail(name, f"{error} ({description})" if error else description)

    def check_heartbeats(self, now_s: float, is_busy: Callable[[str], bool] = lambda _name: False) -> None:
        for name, child in self._children.items():
            if not child.long_operation and child.heartbeats.is_hung(now_s, partial(is_busy, name)):
                self.fail(name, f"no heartbeat for {child.heartbeats.allowed_s:g} s")

    def next_check_s(self) -> float | None:
        """The next heartbeat deadline; None while all children are in long operations."""
        due = [child.heartbeats.deadline_s for child in self._children.values() if not child.long_operation]
        return min(due) if due else None

    def fail(self, name: str, reason: str) -> None:
        """Marks a child as failed. The first reason is retained."""
        if self.state in (GenerationState.STARTING, GenerationState.READY):
            self.state, self.failed_child, self.reason = GenerationState.FAILED, name, reason


class RestartPolicy:
    def __init__(self) -> None:
        self._unready = 0
        self._short_lived = 0

    def delay_after_failure(self, was_ready: bool, uptime_s: float) -> float | None:
        """Seconds to wait before the next generation; None: the member gives up."""
        self._unready = 0 if was_ready else self._unready + 1
        if self._unready == MAX_UNREADY_GENERATIONS:
            return None
        wait_s = self._back_off_s(uptime_s)
        return min(wait_s, READY_BACK_OFF_S) if was_ready else wait_s

    def delay_after_request(self, uptime_s: float) -> float:
        """Seconds to wait before a restart that a child requested."""
        self._unready = 0
        return self._back_off_s(uptime_s)

    def _back_off_s(self, uptime_s: float) -> float:
        self._short_lived = 0 if uptime_s >= STABLE_AFTER_S else self._short_lived + 1
        return BACK_OFF_S[min(max(self._short_lived - 1, 0), len(BACK_OFF_S) - 1)]
