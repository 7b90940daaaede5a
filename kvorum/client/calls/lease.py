"""Leases are granted and revoked once, though the request may have to be sent twice."""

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


async def grant(core: UnaryCore, ttl: int, id: int = 0, timeout: Timeout = ...) -> rpc.LeaseGrantResponse:
    """Make a lease. Its number is chosen here, so that one whose answer was lost is found again."""
    chosen = id or random.SystemRandom().getrandbits(62) + 1  # programs may seed the global generator alike
    request = rpc.LeaseGrantRequest(TTL=ttl, ID=chosen)
    reply: rpc.LeaseGrantResponse | None = await _once(core, api.LEASE_GRANT, request, errors.LEASE_EXIST, timeout)
    return reply if reply is not None else rpc.LeaseGrantResponse(ID=chosen, TTL=ttl)


async def revoke(core: UnaryCore, id: int, timeout: Timeout = ...) -> None:
    """End a lease. Raises LeaseNotFound."""
    await _once(core, api.LEASE_REVOKE, rpc.LeaseRevokeRequest(ID=id), errors.LEASE_NOT_FOUND, timeout)


async def _once(core: UnaryCore, method: Method[Any, Any], request: Any, done: Status, timeout: Timeout) -> Any:
    """The reply; None if `done` shows that an earlier try, whose answer was lost, has succeeded."""
    deadline = Deadline(core.limit(timeout))
    in_doubt = False
    while True:
        try:
            return await core.ask(method, request, timeout=deadline.left_s)
        except EtcdError as error:
            if in_doubt and error.message == done.message:
                return None
            if not error.maybe_applied or isinstance(error, NoSpace) or deadline.passed:
                raise
            in_doubt = True
