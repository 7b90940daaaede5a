"""The one kind of queue in which calls wait inside a server. The pool is charged for them, so it needs no limit."""

from collections.abc import Callable
from typing import NamedTuple, Protocol

from kvorum.base.wire.admission.rejections import Reason, reject
from kvorum.base.wire.admission.retry_order import RetryQueue
from kvorum.errors import CANCELLED_TEXT, Code, Status

Resume = Callable[[Status | None], None]
"""Called once: with None to continue a call that has waited, or with the status to fail it with."""

_CANCELLED = Status(Code.CANCELLED, CANCELLED_TEXT)


class WaitingCall(Protocol):
    @property
    def is_closed(self) -> bool:
        """Whether its client has given up."""


class _Entry(NamedTuple):
    resume: Resume
    deadline: float
    call: WaitingCall | None
    error: Status | None
    is_release: bool

    @property
    def is_abandoned(self) -> bool:
        return self.call is not None and self.call.is_closed


class WaitQueue(RetryQueue[_Entry]):
    """Calls resume in order of arrival. Its owner calls `expire` periodically while it is not empty."""

    def add(
        self,
        resume: Resume,
        deadline: float,
        call: WaitingCall | None = None,
        error: Status | None = None,
        *,
        is_release: bool = False,
    ) -> None:
        """The wait ends early if `call` is closed. At the deadline it fails with `error`, or is rejected.

        A release waits for as long as its client does, and at least until the deadline: a late one still frees a lock.
        """
        self.append(_Entry(resume, deadline, call, error, is_release))

    def resume_while(self, has_capacity: Callable[[], bool]) -> None:
        while self and has_capacity():
            entry = self.popleft()
            entry.resume(_CANCELLED if entry.is_abandoned and not entry.is_release else None)

    def resume_all(self, error: Status | None = None) -> None:
        """Calls that wait again are not resumed a second time."""
        entries = list(self)
        self.clear()
        for entry in entries:
            entry.resume(error)

    def expire(self, now: float) -> int:
        """Ends the waits that are over, and returns how many have timed out."""
        entries, over = list(self), WaitQueue()
        self.clear()
        for entry in entries:
            ends = all if entry.is_release and entry.call is not None else any
            (over if ends((entry.deadline <= now, entry.is_abandoned)) else self).append(entry)
        timed_out = sum(not entry.is_abandoned for entry in over)
        for entry in over:
            entry.resume(_CANCELLED if entry.is_abandoned else entry.error or reject(Reason.QUEUE_TIMEOUT))
        return timed_out


class ReadWaitQueue(WaitQueue):
    """A queue of reads, which resume in the order of `RetryQueue`."""

    def resume_while(self, has_capacity: Callable[[], bool]) -> None:
        while self and has_capacity():
            entry = self.drop_oldest() if self[0].is_abandoned else self.take()
            entry.resume(_CANCELLED if entry.is_abandoned else None)

    def expire(self, now: float) -> int:
        self.count_abandoned(sum(entry.is_abandoned for entry in self))
        return super().expire(now)
