"""The order in which a queue of reads is served when its clients time out and retry. This module is pure.

In order of arrival, each read of a long queue starts just before its deadline, so none completes, and the retries keep
the queue long. The newest read has the most time left. But serving it first would prolong the wait of clients that
have caused no harm, so that happens only in proportion to the reads that were abandoned in the queue.
"""

from collections import deque
from typing import Final

OVERTAKES_PER_ABANDONED: Final = 4
"""More than one, because a queue does not notice the reads that it has started too late."""

OLDEST_EVERY: Final = 8
"""At least one of this many reads is the oldest, so that a client with a long timeout does not starve."""


class RetryQueue[T](deque[T]):
    """A queue that is first in, first out, until its owner reports abandoned reads."""

    _overtakes = 0
    """How many more times the newest read may go first."""
    _overtakes_in_a_row = 0

    def count_abandoned(self, count: int) -> None:
        """The owner has removed this many reads, because their clients have given up."""
        self._overtakes += count * OVERTAKES_PER_ABANDONED

    def drop_oldest(self) -> T:
        """Removes the oldest read, because its client has given up."""
        self.count_abandoned(1)
        return self.popleft()

    def take(self) -> T:
        """Removes the read that is to be served next."""
        self._overtakes = min(self._overtakes, len(self) - 1)  # a past overload does not reorder later reads
        if self._overtakes > 0 and self._overtakes_in_a_row < OLDEST_EVERY - 1:
            self._overtakes -= 1
            self._overtakes_in_a_row += 1
            return self.pop()
        self._overtakes_in_a_row = 0
        return self.popleft()
