"""The lock or election session of `kvorumctl lock` and `elect`, made of the client's lease and lock recipe.

`Client.lock` is stricter than these commands. It always watches its key, and gives up the lock if that watch fails.
"""

from __future__ import annotations

import time
from contextlib import suppress
from functools import partial
from typing import Final

from kvorum import Client
from kvorum.client.exceptions import EtcdError, LeaseNotFound, LockLost, Timeout, Unavailable
from kvorum.client.recipes import protocol
from kvorum.client.recipes.driver import run_recipe
from kvorum.errors import ApiError

MIN_REVOKE_TIMEOUT_S: Final = 0.5


class LockSession:
    """A lock or, with a value, a leadership. Its lease and key exist from `acquire` to `release`."""

    entry: protocol.QueueEntry
    """The holder's key and revision, once it is acquired."""

    def __init__(self, client: Client, name: bytes, ttl: int, value: bytes = b"") -> None:
        self._client = client
        self._name = name
        self._value = value
        self._lease = client.lease(ttl)
        self._is_acquired = False
        self.lost = self._lease.lost
        """Set when it is lost: its lease expired, was revoked, or could not be renewed in time."""

    @property
    def locked(self) -> bool:
        """Whether it is certainly held."""
        return self._is_acquired and not self.lost.is_set() and self._lease.alive

    def acquire(self) -> None:
        """Wait until it is held. Raises LockLost if the caller's key is deleted. Cleans up after any error."""
        try:
            steps = protocol.acquire(self._name, self._lease.open().id, self._value)
            wait = partial(run_recipe, self._client._inner._core, steps)
            try:
                self.entry = self._client._run_in_loop(self._lease._inner._while_alive(wait))
            except (ApiError, EtcdError) as error:
                raise LockLost(str(error)) from None
            self._is_acquired = True
        except BaseException:
            self._revoke_lease()
            raise

    def watch_key(self) -> None:
        """Wait until the holder's key is deleted, then set `lost`. Raises ApiError or EtcdError if the watch fails."""
        self._client._run_in_loop(run_recipe(self._client._inner._core, protocol.wait_until_lost(self.entry)))
        self.lost.set()

    def release(self) -> None:
        """Release it to the next waiter. Raises LockLost if it was already lost."""
        locked = self.locked
        self._revoke_lease()
        if not locked:
            raise LockLost("it was lost before it was released")

    def _revoke_lease(self) -> None:
        """Revoke the lease. If no member is reachable, it is left to expire."""
        self._is_acquired = False
        if self._lease.id:
            self._lease.leave()
            timeout_s = max(MIN_REVOKE_TIMEOUT_S, self._lease._inner.ends_at - time.monotonic())
            with suppress(LeaseNotFound, Unavailable, Timeout):
                self._client.revoke_lease(self._lease.id, timeout=timeout_s)
