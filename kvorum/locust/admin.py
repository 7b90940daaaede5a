"""Creates the client with which a load test checks its access and deletes its keys and leases afterwards.

Its calls are not reported as load. The cluster may still be overloaded at that point, so the client retries a call that
was rate-limited or whose outcome is unknown. It raises any other error at once, and gives up when no call has succeeded
for 20 s. This module deletes nothing itself.
"""

import time
from functools import partial
from typing import Final

from google.protobuf.message import Message

from kvorum.client.aio import AsyncClient, client_from_core
from kvorum.client.api import Method
from kvorum.client.core import Core
from kvorum.client.factory import create_core
from kvorum.client.interfaces import Timeout
from kvorum.client.layers.base import CoreLayer
from kvorum.client.retry_loop import LOAD_TEST, with_retries
from kvorum.locust.settings import Target

_TIMEOUT_S: Final = 10.0
_GIVE_UP_S: Final = 20.0


class _RetryingCore(CoreLayer):
    """Retries rate-limited calls, and writes whose outcome is unknown, since deletes and revokes are idempotent."""

    def __init__(self, wrapped: Core) -> None:
        super().__init__(wrapped)
        self._succeeded_at = 0.0

    async def call[Q: Message, R: Message](
        self, method: Method[Q, R], request: Q, *, endpoint: str | None = None, timeout: Timeout = ...
    ) -> R:
        started_at = time.monotonic()

        def is_expired() -> bool:
            return time.monotonic() >= max(started_at, self._succeeded_at) + _GIVE_UP_S

        call = partial(super().call, method, request, endpoint=endpoint, timeout=timeout)
        reply = await with_retries(call, LOAD_TEST, is_expired=is_expired, sleep=self.sleep_with_jitter)
        self._succeeded_at = time.monotonic()
        return reply

    async def close(self) -> None:
        await self._wrapped.close()


def admin_client(target: Target, authority: str) -> AsyncClient:
    """Returns a client of the target. `authority` is the HTTP/2 `:authority` that selects a tenant, or empty."""
    settings = target.settings.for_new_client()
    settings.authority = authority
    settings.timeout_s = _TIMEOUT_S
    return client_from_core(_RetryingCore(create_core(settings)))
