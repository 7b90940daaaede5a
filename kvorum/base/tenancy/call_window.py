"""Bounds one tenant's calls in flight. Further calls wait in arrival order, in a queue that is bounded too."""

from collections import deque
from collections.abc import Callable
from typing import Final

from kvorum.errors import REQUEST_TOO_MANY_REQUESTS, Status

CALL_OVERHEAD_BYTES: Final = 2048
"""The memory of a waiting call, beside its request."""

Resume = Callable[[Status | None], None]
"""Starts a call that has waited, or fails it with this status."""


class QueueMemory:
    """The memory that the queues of one process share. One grows only while it leaves twice its size free."""

    def __init__(self, size_bytes: int) -> None:
        self.free_bytes = size_bytes

    def reserve(self, size_bytes: int, held_bytes: int) -> bool:
        """Takes memory for a queue that already holds `held_bytes`, unless that would exceed its share."""
        if 2 * (held_bytes + size_bytes) > self.free_bytes - size_bytes:
            return False
        self.free_bytes -= size_bytes
        return True


class CallWindow:
    """The limits are multiplied by `weight`. A call of any size enters while the window is below both."""

    def __init__(self, max_calls: int, max_bytes: int, memory: QueueMemory) -> None:
        self.weight = 1
        self.calls = 0
        self.max_calls = max_calls
        self._max_bytes = max_bytes
        self._memory = memory
        self._size_bytes = 0
        self.queue: deque[tuple[Resume, int, float]] = deque()
        self._queued_bytes = 0

    @property
    def has_capacity(self) -> bool:
        return self.calls < self.max_calls * self.weight and self._size_bytes < self._max_bytes * self.weight

    def enter(self, size_bytes: int) -> None:
        self.calls += 1
        self._size_bytes += size_bytes

    def leave(self, size_bytes: int) -> None:
        """Call `resume_queued` afterwards."""
        self.calls -= 1
        self._size_bytes -= size_bytes

    def enqueue(self, resume: Resume, size_bytes: int, now: float) -> bool:
        """Returns False if the queue is full."""
        size_bytes += CALL_OVERHEAD_BYTES
        if not self._memory.reserve(size_bytes, self._queued_bytes):
            return False
        self._queued_bytes += size_bytes
        self.queue.append((resume, size_bytes, now))
        return True

    def resume_queued(self) -> None:
        while self.queue and self.has_capacity:
            self._pop()(None)

    def reject_queued(self, before: float, status: Status = REQUEST_TOO_MANY_REQUESTS) -> int:
        """Fails the calls that were queued before this time, and returns their number."""
        rejected = []
        while self.queue and self.queue[0][2] < before:
            rejected.append(self._pop())
        for resume in rejected:
            resume(status)
        return len(rejected)

    def _pop(self) -> Resume:
        resume, size_bytes, _ = self.queue.popleft()
        self._queued_bytes -= size_bytes
        self._memory.free_bytes += size_bytes
        return resume
