"""Detects that all members of a frozen etcd have stopped, so that its replica can be promoted.

A cutover replaces etcd with a *replica*, a copy in a kvorum cluster. It first *freezes* etcd with an alarm, which stops
writes but neither reads nor lease renewals. The operator must therefore stop etcd before the replica serves clients.
This module only observes that; it stops nothing itself.

A closed client port does not prove that a member has stopped. After SIGTERM etcd closes one listener at a time, and
goes on renewing leases on the open streams of each. So the detector holds a stream to every member, and also checks its
peer port, which closes last. If a member still serves 60 s after the operator's confirmation, the detector raises an
error, and the replica is not promoted.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import aclosing
from math import inf
from typing import Final

from kvorum import errors
from kvorum.base.protocol import methods
from kvorum.pb.rpc_pb2 import WatchCreateRequest
from kvorum.tools.source.batches import RawWatchResponse
from kvorum.tools.source.interfaces import RETRY_DELAY_S, Connection, ReplicationError, listening_endpoints
from kvorum.tools.tasks import run_with_background

DRAIN_S: Final = 8.0
"""The wait for a member to which no stream could be opened. etcd drains for 5 s plus two election timeouts."""
GRACEFUL_S: Final = 1.0
"""A stream that outlives its port by this long shows a graceful shutdown."""
OPEN_TIMEOUT_S: Final = 5.0
STOP_TIMEOUT_S: Final = 60.0
"""The time that the members may take to stop, after the operator's confirmation."""
STOP_POLL_S: Final = 0.02


class ShutdownDetector:
    """Tracks for each member until when it may still serve a client.

    The streams that it holds are watches after the final `revision`. So they also report a write that the freeze has
    let through, which sets `saw_write` for good.

    `_serves_until` holds each member's state:
    - no value: the first attempt to open a stream has not finished;
    - infinity: a stream is open;
    - a time: no stream is open. The time is when the stream closed, or DRAIN_S later if none could be opened.

    etcd counts as stopped only when no port accepts connections and all those times have passed.
    """

    def __init__(self, connection: Connection, endpoints: Sequence[str], peers: Sequence[str], revision: int) -> None:
        self._connection = connection
        self._endpoints = endpoints
        self._peers = peers
        self._request = WatchCreateRequest(key=b"\0", range_end=b"\0", start_revision=revision + 1)
        self._now = asyncio.get_running_loop().time
        self._serves_until: dict[str, float] = {}
        """The time on the event loop's clock until which each member may serve clients, by endpoint."""
        self.saw_write = False

    async def hold_streams(self) -> None:
        """Keeps a stream open to every member. It returns only if one of them reports a write."""
        await run_with_background(*map(self._hold_stream, self._endpoints))

    async def _hold_stream(self, endpoint: str) -> None:
        while not self.saw_write:
            if await self._connection.is_listening(endpoint):
                drain_s = await self._watch_until_closed(endpoint)
                self._serves_until[endpoint] = self._now() + drain_s
            else:
                self._serves_until.setdefault(endpoint, self._now() + DRAIN_S)
            await asyncio.sleep(0 if self.saw_write else RETRY_DELAY_S)

    async def _watch_until_closed(self, endpoint: str) -> float:
        """Holds one stream until it closes. Returns how much longer the member may then serve other streams."""
        drain_s = DRAIN_S
        try:
            async with (
                asyncio.timeout(OPEN_TIMEOUT_S) as opening,
                aclosing(self._connection.watch(methods.WATCH, self._request, endpoint=endpoint)) as responses,
            ):
                async for response in responses:
                    opening.reschedule(None)
                    self._serves_until[endpoint] = inf
                    drain_s = 0.0
                    if RawWatchResponse(response).count:
                        self.saw_write = True
                        break
        except ReplicationError as error:
            if error.status is not None and error.status.message == errors.NOT_SUPPORTED_FOR_LEARNER.message:
                return 0.0  # A learner serves no streams at all.
        except TimeoutError:
            return DRAIN_S
        return drain_s

    async def wait_until_held(self) -> None:
        """Waits until a stream was tried at every member. Call it before the stop: a stopping member accepts none."""
        while len(self._serves_until) < len(set(self._endpoints)):
            await asyncio.sleep(STOP_POLL_S / 4)

    async def wait_until_stopped(self) -> None:
        """Waits until no member can serve a client, or raises ReplicationError."""
        deadline = self._now() + STOP_TIMEOUT_S
        closed_at = inf
        is_graceful = False
        while True:
            if ports := await listening_endpoints(self._connection, [*self._endpoints, *self._peers]):
                activity = f"accepts connections at {', '.join(ports)}"
            elif streams := [endpoint for endpoint, until in self._serves_until.items() if until > self._now()]:
                activity = f"serves open streams at {', '.join(streams)}"
                closed_at = min(closed_at, self._now())
                is_graceful |= inf in self._serves_until.values() and self._now() > closed_at + GRACEFUL_S
            else:
                break
            if self._now() > deadline:
                raise ReplicationError(f"etcd still {activity}")
            await asyncio.sleep(STOP_POLL_S)
        if is_graceful and len(self._peers) < len(self._endpoints):
            await asyncio.sleep(DRAIN_S)  # A second listener, usually on localhost, starts to drain only now.
