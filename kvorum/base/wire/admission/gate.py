"""The admission decisions for one gRPC connection, which only parses and sends, and consults its gate."""

from collections import defaultdict
from collections.abc import Set
from math import frexp, inf
from typing import Final

from kvorum.base.protocol.methods import CAMPAIGN, LOCK, RANGE, TXN
from kvorum.base.protocol.request_kinds import is_lock_txn, is_release
from kvorum.base.wire.admission.accounts import CALL_BYTES, REJECT, SMALL_BYTES, WAIT, Account
from kvorum.base.wire.admission.calls import AdmittedRoute
from kvorum.base.wire.admission.rejections import Reason
from kvorum.base.wire.admission.shedding import MIN_CALLS, AttemptShedder, InputDelay, Shedder

MAX_EXCESS_CALLS: Final = 100
"""At its bound, a connection may open so many further calls that cannot be rejected. It is then no longer read."""

FLOOD_PART: Final = 0.1
"""A paused connection is read now and then. If its further calls take this part of the pool, they are a flood."""

_NO_STREAMS: Final = frozenset[int]()


class Gate:
    __slots__ = (
        "_attempt_shedders",
        "_calls_at_bound",
        "_shedders",
        "account",
        "cancelled",
        "dropped_reads",
        "input",
        "memory_grant_bytes",
        "streams",
        "unchecked_calls",
    )

    def __init__(self, account: Account) -> None:
        self.account = account
        self.input: InputDelay | None = None
        """None until the connection has had many open calls."""
        self.cancelled: Set[int] = _NO_STREAMS
        """The streams that are reset further on in the input that the connection is parsing."""
        self.dropped_reads = 0
        """The ranges that were shed or cancelled since the last read of the socket."""
        self._shedders: dict[int, Shedder] | None = None
        """By the order of magnitude of the timeout, so that impatient calls do not cost the others their time."""
        self._attempt_shedders: dict[int, AttemptShedder] | None = None
        self.unchecked_calls: float = MIN_CALLS
        """With fewer open calls, a unary call needs `check_call` only if memory is short."""
        self.memory_grant_bytes = 0
        """The size of the connection's requests that have waited for memory, and have not finished."""
        self.streams = 0
        """The number of the connection's open streaming calls."""
        self._calls_at_bound = inf
        """The fewest calls that the connection has had open since its account stopped fitting."""

    @property
    def is_stale(self) -> bool:
        """Whether the last read of the socket has shown many clients that give up on their ranges, and will retry."""
        return self.dropped_reads >= MIN_CALLS

    def on_read(self, has_backlog: bool, now: float) -> bool:
        """Records a read of the socket. Returns whether the connection must send a PING to measure its delay."""
        if self.input is None:
            return False
        self.cancelled = _NO_STREAMS
        self.dropped_reads = 0
        self.unchecked_calls = 0 if has_backlog else inf
        return self.input.on_read(has_backlog, now)

    def on_queued_input(self, queued_s: float, now: float) -> bool:
        """Records how long the next part of the last read has waited for its tenant's time. Returns whether the
        connection must send a PING to measure its delay."""
        if self.input is None:
            return False
        self.unchecked_calls = 0
        return self.input.on_queued(queued_s, now)

    def set_cancelled(self, streams: Set[int]) -> None:
        """Call it after `on_read`."""
        self.cancelled = streams
        if streams:
            self.unchecked_calls = 0

    def check_call(
        self,
        route: AdmittedRoute,
        account: Account,
        timeout_s: float | None,
        request: bytes | None,
        calls: int,
        now: float,
        stream_id: int = 0,
    ) -> Reason | None:
        """Returns the reason to reject a call, or None. `calls` is the number of the connection's open calls. Without
        its `request`, a call that may be a release passes, and must be checked again."""
        if self.input is None and calls >= MIN_CALLS:
            self.input = InputDelay()
            self.unchecked_calls = inf
        is_shed = False
        if timeout_s is not None and route.is_sheddable:
            is_shed = stream_id in self.cancelled or self._is_shed(route, timeout_s, request, now)
            self.dropped_reads += is_shed and route.rpc == RANGE
        if route.is_stream:
            return Reason.MISSED_DEADLINES if is_shed else self._check_stream(route, account)
        if request is not None and len(request) > SMALL_BYTES:  # it already has its memory
            return Reason.MISSED_DEADLINES if is_shed else None
        has_memory = account.fits_call()
        self._calls_at_bound = inf if has_memory else min(self._calls_at_bound, calls)
        if has_memory and not is_shed:
            return None
        if _is_session_call(route, request):
            return self._check_session_call(account, calls)
        return Reason.MISSED_DEADLINES if is_shed else Reason.CALL_MEMORY

    def _check_session_call(self, account: Account, calls: int) -> Reason | None:
        """Checks a call that keeps or ends a session against its higher limit, once other calls are rejected."""
        is_flood = (calls - self._calls_at_bound) * CALL_BYTES > FLOOD_PART * account.ledger.max_bytes
        return None if account.fits_session(is_flood=is_flood) else Reason.SESSION_MEMORY

    def _is_shed(self, route: AdmittedRoute, timeout_s: float, request: bytes | None, now: float) -> bool:
        if self.input is None or not (delay_s := self.input.delay_s(now)):
            return False
        if route.rpc in (LOCK, CAMPAIGN) or (route.rpc == TXN and request is not None and is_lock_txn(request)):
            self._attempt_shedders = self._attempt_shedders or defaultdict(AttemptShedder)
            return not self._attempt_shedders[frexp(timeout_s)[1]].admits(timeout_s, delay_s, now)
        self._shedders = self._shedders or defaultdict(Shedder)
        return not self._shedders[frexp(timeout_s)[1]].admits(timeout_s, delay_s, now)

    def on_unsent_request(self, timeout_s: float) -> None:
        """Counts a call as expired that its client has cancelled before it could send the request. The measured delay
        does not include the client's own queue."""
        if self._shedders and (shedder := self._shedders.get(frexp(timeout_s)[1])):
            shedder.expired += 1

    def _check_stream(self, route: AdmittedRoute, account: Account) -> Reason | None:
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


def _is_session_call(route: AdmittedRoute, request: bytes | None) -> bool:
    """Whether a call keeps or ends a session. One that may be a release counts as such until its request is known."""
    if route.keeps_session:
        return True
    return route.may_release and (request is None or is_release(route.rpc, request))
