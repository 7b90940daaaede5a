"""Idempotent lease grants and revokes, which the client can retry after a lost response."""

from __future__ import annotations

import random
from typing import Any

from kvorum import errors
from kvorum.client import api
from kvorum.client.api import Method
from kvorum.client.exceptions import EtcdError, NoSpace
from kvorum.client.interfaces import Deadline, Timeout, UnaryCore
from kvorum.errors import Status
from kvorum.pb import rpc_pb2 as rpc


def new_lease_id() -> int:
    return random.SystemRandom().getrandbits(62) + 1  # programs may seed the global generator alike


async def grant(core: UnaryCore, ttl: int, id: int = 0, timeout: Timeout = ...) -> rpc.LeaseGrantResponse:
    """Grant a lease. The client chooses the ID, so that a retry finds the same lease."""
    lease_id = id or new_lease_id()
    request = rpc.LeaseGrantRequest(TTL=ttl, ID=lease_id)
    reply: rpc.LeaseGrantResponse | None = await _call_at_most_once(
        core, api.LEASE_GRANT, request, errors.LEASE_EXIST, timeout
    )
    return reply if reply is not None else rpc.LeaseGrantResponse(ID=lease_id, TTL=ttl)


async def revoke(core: UnaryCore, id: int, timeout: Timeout = ...) -> None:
    """Revoke a lease. Raises LeaseNotFound."""
    await _call_at_most_once(core, api.LEASE_REVOKE, rpc.LeaseRevokeRequest(ID=id), errors.LEASE_NOT_FOUND, timeout)


async def _call_at_most_once(
    core: UnaryCore, method: Method[Any, Any], request: Any, already_done: Status, timeout: Timeout
) -> Any:
    """The response; None if the error `already_done` shows that an earlier attempt succeeded."""
    deadline = Deadline(core.resolve_timeout(timeout))
    maybe_applied = False
    while True:
        try:
            return await core.call(method, request, timeout=deadline.remaining_s)
        except EtcdError as error:
            if maybe_applied and error.message == already_done.message:
                return None
            if not error.maybe_applied or isinstance(error, NoSpace) or deadline.is_expired:
                raise
            maybe_applied = True
