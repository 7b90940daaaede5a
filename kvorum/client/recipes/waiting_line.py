"""The line in which a queue's consumers wait, so that an item wakes only the first of them.

It is a lock under `__NAME/waiters/`, outside the keys that the Go client takes for items. It only saves calls: any
consumer may take an item at any time. So one that cannot keep a place, for whatever reason, waits without one.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from functools import partial
from typing import Final

from kvorum.client.core import Core
from kvorum.client.exceptions import EtcdError
from kvorum.client.interrupts import Undo
from kvorum.client.leases import AsyncLease
from kvorum.client.recipes import protocol
from kvorum.client.recipes.driver import run_recipe
from kvorum.client.settings import log
from kvorum.errors import ApiError, Code

PLACE_TTL_S: Final = 10
"""How long a consumer that has crashed can hold up those behind it."""


class WaitingLine:
    def __init__(self, core: Core, new_lease: Callable[[int], AsyncLease], queue_prefix: bytes) -> None:
        self.core = core
        self.new_lease = new_lease
        self.name = b"__" + queue_prefix + b"waiters"
        self.is_denied = False
        """Whether the client has no permission for its keys."""


class Standing(Enum):
    OUTSIDE = auto()
    BEHIND = auto()
    FIRST = auto()


class Place:
    """The place of one call of `take`. The next consumer moves up when its key is deleted or its lease ends."""

    def __init__(self, line: WaitingLine) -> None:
        self._line = line
        self._undo = Undo()
        self.standing = Standing.OUTSIDE
        self.key = b""
        """Empty unless it is first."""

    @property
    def may_join(self) -> bool:
        return self.standing is Standing.OUTSIDE and not self._line.is_denied

    async def wait_until_first(self) -> bool:
        """Joins the line, and returns whether it has become first after waiting for others."""
        line = self._line
        lease = line.new_lease(PLACE_TTL_S)
        try:
            await lease._open(..., self._undo)
            self.standing = Standing.BEHIND
            entry = await lease._while_alive(partial(run_recipe, line.core, protocol.acquire(line.name, lease.id)))
        except (EtcdError, ApiError) as error:
            code = error.status.code if isinstance(error, ApiError) else error.code
            line.is_denied = code == Code.PERMISSION_DENIED
            log().info("waiting for an item without a place in %r: %s", line.name, error)
            self.leave()
            return False
        self.standing = Standing.FIRST
        self.key = entry.key
        return not entry.is_first

    def leave(self) -> None:
        """Revokes its lease in the background."""
        self._undo.run()
        self._undo = Undo()
        self.standing = Standing.OUTSIDE
        self.key = b""
