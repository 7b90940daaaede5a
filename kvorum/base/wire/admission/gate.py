"""The admission decisions for one gRPC connection, which only parses and sends, and consults its gate."""

from math import frexp, inf
from typing import TYPE_CHECKING, Final

from kvorum.base.protocol.releases import is_release
from kvorum.base.wire.admission.accounts import CALL_BYTES, REJECT, WAIT, Account
from kvorum.base.wire.admission.rejections import Reason
from kvorum.base.wire.admission.shedding import MIN_CALLS, CallQueue, InputDelay, Progress

if TYPE_CHECKING:
    from kvorum.base.wire.routes import Route

MAX_EXCESS_CALLS: Final = 100
"""At its bound, a connection may open so many further calls that cannot be rejected. It is then no longer read."""

FLOOD_PART: Final = 0.1
"""A paused connection is read now and then. If its further calls take this part of the pool, they are a flood."""

IDLE_QUEUE_S: Final = 10.0


class Gate:
    __slots__ = ("_calls_at_bound", "account", "granted_bytes", "input", "queues", "streams")

    def __init__(self, account: Account) -> None:
        self.account = account
        self.queues: dict[tuple[str, int], CallQueue] | None = None
        """By path and the order of magnitude of the timeout. None until the connection has had many open calls."""
        self.input: InputDelay | None = None
        self.granted_bytes = 0
        """The size of its requests that have waited for memory, and have not finished."""
        self.streams = 0
        """Its open streaming calls."""
        self._calls_at_bound = inf
        """The fewest calls that it has had open since it reached its bound."""

    def queue_of(self, route: "Route", path: str, timeout_s: float, now: float) -> CallQueue | None:
        """The queue in which a call is timed, if it is. A proxy times its own clients' calls. Its lock attempts are
        timed here too, because only a member knows whether they wait for a holder."""
        if not route.is_sheddable or (self.account.is_shared and not route.is_blocking):
            return None
        assert self.queues is not None
        self.input = self.input or InputDelay()
        key = (path, frexp(timeout_s)[1])
        if (queue := self.queues.get(key)) is None:
            progress = self.account.tenant.progress.setdefault((route, key[1]), Progress(now, now))
            queue = self.queues[key] = CallQueue(now, progress)
        return queue

    def delay_s(self, now: float) -> float:
        return 0.0 if self.input is None else self.input.delay_s(now)

    def check_call(
        self, route: "Route", account: Account, request: bytes | None, open_calls: int, *, is_shed: bool
    ) -> Reason | None:
        """Why a unary call is rejected, if it is. `is_shed` is the verdict of its queue. Without its `request`, a call
        that may be a release passes, and must be checked again."""
        has_memory = account.fits_call()
        self._calls_at_bound = inf if has_memory else min(self._calls_at_bound, open_calls)
        if has_memory and not is_shed:
            return None
        if not (route.keeps_session or (route.may_release and (request is None or is_release(route.rpc, request)))):
            return Reason.MISSED_DEADLINES if is_shed else Reason.CALL_MEMORY
        is_flood = (open_calls - self._calls_at_bound) * CALL_BYTES > FLOOD_PART * account.ledger.max_bytes
        return None if account.fits_session(is_flood=is_flood) else Reason.SESSION_MEMORY

    def check_stream(self, route: "Route", account: Account) -> Reason | None:
        fits = account.fits_session(is_flood=self.streams > MIN_CALLS) if route.keeps_session else account.fits(REJECT)
        return None if fits else Reason.STREAM_MEMORY

    def must_pause(self, open_calls: int) -> bool:
        """Whether the connection should not be read until some of its calls have finished. One with streams is paused
        only if nothing can be rejected instead, because its renewals and watches would wait too."""
        if self.account.is_shared or open_calls < MIN_CALLS:
            return False
        if not self.streams:
            return not self.account.fits(WAIT)
        return open_calls > self._calls_at_bound + MAX_EXCESS_CALLS and not self.account.fits(REJECT)

    def tick(self, now: float) -> None:
        if self.queues is not None:
            queues = self.queues.items()
            self.queues = {key: q for key, q in queues if q.length or now - q.progress_at < IDLE_QUEUE_S} or None
