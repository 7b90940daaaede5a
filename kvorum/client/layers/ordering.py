"""The client's ordering layer: retries a read whose revision is older than one already seen.

That can happen only to a serializable read that reaches a lagging member.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from typing import Any, Final

from google.protobuf.message import Message

from kvorum.client import api
from kvorum.client.api import Method
from kvorum.client.core import Core
from kvorum.client.exceptions import RolledBack, Unavailable
from kvorum.client.exceptions import Timeout as TimedOut
from kvorum.client.interfaces import Deadline, Timeout
from kvorum.client.layers.base import CoreLayer
from kvorum.client.retry import CALL_BACKOFF
from kvorum.client.rollback import is_rolled_back
from kvorum.errors import Code

TRIES_PER_ENDPOINT: Final = 5


class OrderedCore(CoreLayer):
    """Wraps another core so that the revisions of its responses never decrease."""

    def __init__(self, wrapped: Core) -> None:
        super().__init__(wrapped)
        self._max_revision_seen = 0

    async def call[Q: Message, R: Message](
        self, method: Method[Q, R], request: Q, *, endpoint: str | None = None, timeout: Timeout = ...
    ) -> R:
        """Raises Unavailable when all members lag, and RolledBack, once, after a rollback."""
        if method.path != api.RANGE.path:
            reply: Any = await self._wrapped.call(method, request, endpoint=endpoint, timeout=timeout)
            self._max_revision_seen = max(self._max_revision_seen, reply.header.revision)
            result: R = reply
            return result
        deadline = Deadline(self.resolve_timeout(timeout))
        for attempt in range(TRIES_PER_ENDPOINT * len(self.endpoints)):
            reply = await self._wrapped.call(method, request, endpoint=endpoint, timeout=deadline.remaining_s)
            if reply.header.revision >= self._max_revision_seen:
                self._max_revision_seen = reply.header.revision
                response: R = reply
                return response
            if deadline.is_expired:
                break
            self.avoid(self.current_endpoint)
            if attempt >= len(self.endpoints) - 1:
                await asyncio.sleep(CALL_BACKOFF.first_s)
        seen = self._max_revision_seen
        read = partial(self._wrapped.call, api.RANGE, timeout=deadline.remaining_s)
        with suppress(Unavailable, TimedOut):  # without a quorum, a rollback cannot be told from lag
            if await is_rolled_back(read, getattr(request, "key", b""), seen):
                self._max_revision_seen = 0
                raise RolledBack.below(seen)
        raise Unavailable(f"no member has reached revision {self._max_revision_seen}", Code.UNAVAILABLE)
