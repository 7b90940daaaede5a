"""Bounds one tenant's calls in flight. Further calls wait in its queue."""

from kvorum.base.wire.admission.wait_queue import WaitQueue


class CallWindow:
    """The limits are multiplied by `weight`. A call of any size enters while the window is below both."""

    def __init__(self, max_calls: int, max_bytes: int, queue_type: type[WaitQueue] = WaitQueue) -> None:
        self.weight = 1
        self.calls = 0
        self.max_calls = max_calls
        self._max_bytes = max_bytes
        self._size_bytes = 0
        self.queue = queue_type()

    def has_capacity(self) -> bool:
        return self.calls < self.max_calls * self.weight and self._size_bytes < self._max_bytes * self.weight

    def enter(self, size_bytes: int) -> None:
        self.calls += 1
        self._size_bytes += size_bytes

    def leave(self, size_bytes: int) -> None:
        """Call `resume_queued` afterwards."""
        self.calls -= 1
        self._size_bytes -= size_bytes

    def resume_queued(self) -> None:
        self.queue.resume_while(self.has_capacity)
