"""The pure core of the proxy's failure detection: decides when a member has failed, and when it is only busy.

Time is counted in ticks, so that a pause of the proxy is not held against the member.
"""

from typing import Final

TICK_S: Final = 0.25

HEARTBEAT_TICKS: Final = 2
"""Between linearizable reads from the member in use. They overlap, so that latency leaves no gap in the responses."""

SUSPECT_TICKS: Final = 3
FAILED_TICKS: Final = 8
"""Without a response to a heartbeat, the proxy first searches for an alternative, and then switches to it."""

CONFIRM_TICKS: Final = 3
"""The alternative must have served this much earlier. After an election, all members resume within a heartbeat."""


class Stall:
    """The time since the member in use last served a heartbeat."""

    def __init__(self) -> None:
        self.ticks = 0
        self._quiet_ticks = 0
        self._serializable_at: set[int] = set()

    def tick(self, has_moved_data: bool) -> None:
        self.ticks += 1
        self._quiet_ticks = 1 if has_moved_data else self._quiet_ticks + 1

    def on_serializable_response(self) -> None:
        if not self._has_no_backlog:
            self._serializable_at.add(self.ticks)

    @property
    def is_suspect(self) -> bool:
        return self.ticks >= SUSPECT_TICKS

    @property
    def has_failed(self) -> bool:
        """A member that moves other data is busy: the heartbeats are behind that data. But if later serializable
        reads keep overtaking them, it has lost its leader or its raft process hangs."""
        return self.ticks >= FAILED_TICKS and (self._quiet_ticks >= FAILED_TICKS or self._has_no_backlog)

    @property
    def _has_no_backlog(self) -> bool:
        return len(self._serializable_at) >= 2
