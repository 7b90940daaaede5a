"""The client's ordering layer: retries a read whose revision is older than one already seen.

That can happen only to a serializable read that reaches a lagging member.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from typing import Any, Final, TypeVar

from google.protobuf.message import Message

from kvorum.client import api
from kvorum.client.api import Method
from kvorum.client.core import PAUSE_S, Core
from kvorum.client.exceptions import RolledBack, Unavailable
from kvorum.client.exceptions import Timeout as TimedOut
from kvorum.client.interfaces import Deadline, Timeout
from kvorum.client.layers.base import CoreLayer
from kvorum.client.rollback import is_rolled_back
from kvorum.errors import Code

Q = TypeVar("Q", bound=Message)
R = TypeVar("R", bound=Message)

TRIES_PER_ENDPOINT: Final = 5


class OrderedCore(CoreLayer):
    """The calls of another core, in the order of revisions."""

    def __init__(self, whole: Core) -> None:
        super().__init__(whole)
        self._newest = 0

    async def ask(self, method: Method[Q, R], request: Q, *, endpoint: str | None = None, timeout: Timeout = ...) -> R:
        """See Core. Raises Unavailable when all members lag, and RolledBack, once, after a rollback."""
        if method.path != api.RANGE.path:
            reply: Any = await self._whole.ask(method, request, endpoint=endpoint, timeout=timeout)
            self._newest = max(self._newest, reply.header.revision)
            done: R = reply
            return done
        deadline = Deadline(self.limit(timeout))
        for number in range(TRIES_PER_ENDPOINT * len(self.endpoints)):
            reply = await self._whole.ask(method, request, endpoint=endpoint, timeout=deadline.left_s)
            if reply.header.revision >= self._newest:
                self._newest = reply.header.revision
                answer: R = reply
                return answer
            if deadline.passed:
                break
            self.avoid(self.current)
            if number >= len(self.endpoints) - 1:
                await asyncio.sleep(PAUSE_S)
        seen = self._newest
        read = partial(self._whole.ask, api.RANGE, timeout=deadline.left_s)
        with suppress(Unavailable, TimedOut):  # without a quorum, a rollback cannot be told from lag
            if await is_rolled_back(read, getattr(request, "key", b""), seen):
                self._newest = 0
                raise RolledBack.below(seen)
        raise Unavailable(f"no member has reached revision {self._newest}", Code.UNAVAILABLE)
