"""Detects when the users of a process have started: connected, logged in and made their first lists. It does no I/O."""

from dataclasses import dataclass
from typing import Final, Protocol

_IDLE_POLLS: Final = 3
"""A busy process may need more than one poll's time to resume a user between two calls."""


class CallCounts(Protocol):
    calls_begun: int
    calls_ended: int


@dataclass(slots=True)
class _Progress:
    polls_left: float
    calls_begun: int = 0
    idle_polls: int = 0


class StartingUsers:
    """The users that have yet to start. A user has started when its first task has ended.

    A first task that lasts for the whole run counts once it makes no more calls, as a watcher's does. One that may make
    calls forever needs `max_polls`, which counts from its first response.
    """

    def __init__(self) -> None:
        self._users: dict[CallCounts, _Progress] = {}

    def __len__(self) -> int:
        return len(self._users)

    def add(self, user: CallCounts, max_polls: float) -> None:
        self._users[user] = _Progress(max_polls)

    def discard(self, user: CallCounts) -> None:
        self._users.pop(user, None)

    def poll(self) -> None:
        for user, progress in list(self._users.items()):
            is_idle = progress.calls_begun == user.calls_begun == user.calls_ended
            progress.idle_polls = progress.idle_polls + 1 if is_idle else 0
            progress.calls_begun = user.calls_begun
            if user.calls_ended:
                progress.polls_left -= 1
            if progress.idle_polls >= _IDLE_POLLS or progress.polls_left <= 0:
                del self._users[user]
