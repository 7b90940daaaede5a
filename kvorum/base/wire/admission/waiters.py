"""The work that waits for memory. Smaller holders resume first.

A large request is charged only for what has arrived, so half-received requests could fill the pool and wait for each
other for ever. One that resumes therefore gets a *memory grant*: it no longer waits, and counts as expected memory
until its call ends. A few grants are possible beyond the level at which requests wait.

Among similar holders, the polls that grant something alternate between the order of arrival and the order of size, in
which responses and watches come first. So a request of 20 KB does not wait for a whole burst of large ones, and a large
one still advances in a flood of small ones.
"""

from collections.abc import Callable, Hashable
from typing import Final, NamedTuple

from kvorum.base.timers import CallLater, Timer
from kvorum.base.wire.admission.accounts import (
    REJECT,
    REQUEST_COPIES,
    REQUESTS,
    SESSION,
    WITH_MEMORY_GRANT,
    Account,
    Ledger,
)

POLL_S: Final = 0.005
MAX_POLL_S: Final = 0.1
"""Waiters are polled, so that freeing memory needs no callbacks. The interval doubles while none can resume."""

MAX_POLL_SHARE: Final = 0.1
"""Polls of very many waiters are spaced, so that they take this share of the time."""

RECENT_S: Final = 0.5
"""While the pool is not short, only the grants of this time are expected, so that slow senders delay no others."""

_FURTHER_MEMORY_GRANTS: Final = 0.075
"""For a small account of the largest tenant, this is a pool that is 95 % full. The rest is for the last request and the
smallest clients' calls."""


class _Waiter(NamedTuple):
    account: Account
    own_bytes: Callable[[], int]
    try_resume: Callable[[], bool]
    size_bytes: int

    def rank(self, prefers_small: bool) -> tuple[int, int, int]:
        """Returns the key by which waiters resume. The request's own input does not count, or it would fall behind by
        making progress. That includes the input that was in flight when it began to wait."""
        held_bytes, size_bytes = self.account.size_bytes - self.own_bytes(), self.size_bytes if prefers_small else 0
        return self.account.tenant.size_bytes.bit_length(), held_bytes.bit_length(), size_bytes.bit_length()


class Waiters:
    """A key is any object that identifies the work."""

    def __init__(self, ledger: Ledger, call_later: CallLater, now: Callable[[], float]) -> None:
        self._ledger = ledger
        self._call_later = call_later
        self._now = now
        self._waiting: dict[Hashable, _Waiter] = {}
        self.memory_grants: dict[Hashable, int] = {}
        self.stalled_bytes = 0
        """The grants whose clients have sent nothing lately. They must not delay the others until they are dropped."""
        self._memory_grant_bytes = self._recent_bytes = 0
        self._recent_until = 0.0
        self._prefers_small = False
        self._timer: Timer | None = None
        self._interval_s = self._min_interval_s = POLL_S

    def __len__(self) -> int:
        return len(self._waiting)

    def add(
        self,
        key: Hashable,
        account: Account,
        try_resume: Callable[[], bool],
        own_bytes: Callable[[], int] = lambda: 0,
        size_bytes: int = 0,
    ) -> None:
        """Calls `try_resume` later, until it returns True. `size_bytes` is the size of a request that needs a grant."""
        self._waiting[key] = _Waiter(account, own_bytes, try_resume, size_bytes)
        self._poll_soon()

    def try_memory_grant(self, key: Hashable, account: Account, size_bytes: int) -> bool:
        """Gives a request its memory grant if the pool has the capacity, and returns whether it did."""
        if (now := self._now()) >= self._recent_until:
            self._recent_bytes, self._recent_until = 0, now + RECENT_S
        active_bytes = max(0, self._memory_grant_bytes - self.stalled_bytes)
        granted_bytes = active_bytes if self._ledger.is_short else min(active_bytes, self._recent_bytes)
        expected_bytes = REQUEST_COPIES * (granted_bytes + size_bytes)
        min_bytes = self._ledger.min_progress_bytes
        if granted_bytes >= min_bytes:
            fits = account.fits_request(expected_bytes)
        else:  # the second condition keeps a pool that is full of half-received requests busy
            # One active grant is enough for progress. Further ones stop earlier and allow for the active ones. They
            # ignore their own size, or small requests could overtake a large one for ever.
            level = _FURTHER_MEMORY_GRANTS if granted_bytes else SESSION
            level = level if self._memory_grant_bytes - active_bytes < min_bytes else REJECT
            fits = account.fits(REJECT, expected_bytes, is_large=True) or (
                self._ledger.by_purpose[REQUESTS] < REQUEST_COPIES * min_bytes
                and account.fits(level, REQUEST_COPIES * granted_bytes, is_large=True)
            )
        if not fits:
            return False
        self.memory_grants[key] = size_bytes
        self._memory_grant_bytes += size_bytes
        self._recent_bytes += size_bytes
        return True

    def may_receive(self, key: Hashable, account: Account) -> bool:
        """Whether more of a large request may be buffered. A proxy's are rejected before its small calls."""
        if key in self.memory_grants:
            return account.fits(
                SESSION + WITH_MEMORY_GRANT if self._has_few_memory_grants else WITH_MEMORY_GRANT, is_large=True
            )
        return account.fits(REJECT, is_large=True) if account.is_shared else account.fits_call()

    @property
    def _has_few_memory_grants(self) -> bool:
        return len(self.memory_grants) == 1 or self._memory_grant_bytes <= 2 * self._ledger.min_progress_bytes

    def remove(self, key: Hashable) -> None:
        """Forgets work that is finished, whether it waits, has a memory grant or has needed neither."""
        self._waiting.pop(key, None)
        if key in self.memory_grants:
            self._memory_grant_bytes -= self.memory_grants.pop(key)
            self._poll_soon()

    def _poll_soon(self) -> None:
        if self._waiting and (self._timer is None or self._interval_s > self._min_interval_s):
            self._schedule(self._min_interval_s)

    def _schedule(self, interval_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._interval_s = self._call_later(interval_s, self._poll), interval_s

    def _poll(self) -> None:
        self._timer, started, has_resumed = None, self._now(), False
        waiting, prefers_small = self._waiting, self._prefers_small
        for key, waiter in sorted(waiting.items(), key=lambda item: item[1].rank(prefers_small)):
            # Work that resumes may end other work, or wait again under its key.
            if waiting.get(key) is waiter and waiter.try_resume():
                has_resumed = True
                if waiter.size_bytes:
                    self._prefers_small = not prefers_small
                if waiting.get(key) is waiter:
                    del waiting[key]
        self._min_interval_s = max(POLL_S, (self._now() - started) / MAX_POLL_SHARE)
        if waiting:
            self._schedule(max(self._min_interval_s, 0 if has_resumed else min(MAX_POLL_S, 2 * self._interval_s)))
