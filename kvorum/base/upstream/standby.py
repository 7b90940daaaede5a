"""Finds the active cluster among a transport's endpoints, and holds the calls that an inactive one has rejected.

Such calls were not applied, so writes are retried too. Small probes do the search, however many calls wait for it.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from kvorum.base.backoff import Backoff
from kvorum.base.protocol.methods import RANGE
from kvorum.base.protocol.ranges import LINEARIZABLE_PROBE
from kvorum.base.upstream.endpoints import Endpoint
from kvorum.base.upstream.health import is_healthy_status
from kvorum.base.upstream.interfaces import CLIENT_DENIED, is_denied
from kvorum.base.wire.client import Channel
from kvorum.base.wire.grpc import codec
from kvorum.base.wire.grpc.calls import UnaryClientCall
from kvorum.errors import NOT_ACTIVE_MESSAGES, Code

if TYPE_CHECKING:
    from kvorum.base.upstream.upstream import Upstream

PROBE_BACKOFF: Final = Backoff(0.025, 0.2)
PROBE_TIMEOUT_S: Final = 4.0
"""Long enough for a busy or distant member. An unresponsive one does not delay the probes of others."""
MERGE_TIMEOUT_S: Final = 1.0

FIRST_CHOICE_S: Final = 0.5
"""How long the randomly chosen first endpoint may respond after another. Always taking the fastest would send all
proxies to the leader."""

DEADLINE_MARGIN_S: Final = 0.25
"""A rejected call fails up to this long before its deadline, so that the caller sees the reason and not a timeout."""

DRAIN_S: Final = 1.0
"""Time for calls in flight at an inactive endpoint to get their rejection. Closing the connection earlier would leave
their outcome unknown."""


class HoldableCall(UnaryClientCall):
    __slots__ = ("channel", "pinned")

    channel: Channel
    pinned: bool
    """Whether the call is bound to one endpoint."""


class ActiveClusterSearch:
    """The part of an Upstream that handles replicas, and frozen and retired clusters."""

    def __init__(self, upstream: Upstream) -> None:
        self._upstream = upstream
        self._loop = upstream.loop
        self.inactive: set[Endpoint] = set()
        """Endpoints that have reported an inactive keyspace, and have not passed a probe since."""
        self.may_resend: Callable[[], bool] = lambda: True
        """A proxy first reads the revocations of the cluster that has become active."""
        self._standby: set[Endpoint] = set()
        """Endpoints that have ever reported one."""
        self._held: dict[HoldableCall, asyncio.TimerHandle] = {}
        self._probing: set[Endpoint] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._closed = False

    async def choose_first_endpoint(self) -> None:
        """Moves to an active endpoint, if there is one, before the first call.

        A rejection would come too late: a standby serves logins, and the active cluster rejects their tokens.
        """
        upstream = self._upstream
        endpoints = upstream.endpoints.all
        if len(endpoints) < 2:
            return
        results: asyncio.Queue[tuple[Endpoint, bool]] = asyncio.Queue()

        def on_result(endpoint: Endpoint, serving: bool) -> None:
            results.put_nowait((endpoint, serving))

        for endpoint in endpoints:
            self._probe(endpoint, partial(on_result, endpoint))
        active: list[Endpoint] = []
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(None) as timeout:
                for _ in endpoints:
                    endpoint, serving = await results.get()
                    if serving:
                        active.append(endpoint)
                        timeout.reschedule(timeout.when() or self._loop.time() + FIRST_CHOICE_S)
                    if upstream.endpoints.current in active:
                        return
        if active := [endpoint for endpoint in active if endpoint in upstream.endpoints.all]:
            upstream.prefer(random.choice(active))

    def on_rejection(self, endpoint: Endpoint | None) -> None:
        """The endpoint has rejected a call or stream: probe all endpoints."""
        if endpoint is not None:
            self._mark_inactive(endpoint)
        if self._timer is None:
            self._timer = self._loop.call_later(0, self._probe_round, PROBE_BACKOFF.first_s)

    def hold(self, call: HoldableCall, text: str, until: float) -> bool:
        """Retry the call once an endpoint serves, or fail it with `text` by `until`. False if that is too soon."""
        now = self._upstream.now()
        if call.deadline_at is not None:
            until = min(until, call.deadline_at - min(DEADLINE_MARGIN_S, (call.deadline_at - now) / 4))
        if now >= until:
            return False
        call.reset_for_retry()
        self._held[call] = self._loop.call_at(until, self._fail, call, Code.UNAVAILABLE, text)
        return True

    def drain_and_disconnect(self, endpoint: Endpoint) -> None:
        """Soon close the connection to an endpoint that stays inactive: a frozen cluster keeps its watches open."""

        def drop() -> None:
            if endpoint in self.inactive and endpoint != self._upstream.endpoints.current:
                self._upstream.channel(endpoint).drop("another cluster is active")

        self._loop.call_later(DRAIN_S, self._probe, endpoint, lambda _serving: drop(), DRAIN_S)

    def merge_with_standby(self, listed: Sequence[Endpoint], done: Callable[[tuple[Endpoint, ...]], object]) -> None:
        """Pass `done` the endpoints to use after a member list, which must not displace those of the other cluster."""
        known = self._upstream.endpoints.all
        unlisted = [endpoint for endpoint in known if endpoint not in listed]
        pending = {*listed, *unlisted}

        def on_probed(endpoint: Endpoint, _serving: bool) -> None:
            pending.remove(endpoint)
            if pending:
                return
            if self.inactive.intersection(listed):
                done(tuple(known))
            else:
                done((*listed, *(standby for standby in unlisted if standby in self._standby)))

        if not unlisted:
            done(tuple(listed))
            return
        for endpoint in pending:
            self._probe(endpoint, partial(on_probed, endpoint), MERGE_TIMEOUT_S)

    def close(self) -> None:
        self._closed = True
        for call in list(self._held):
            self._fail(call, Code.CANCELLED, "grpc: the client connection is closing")

    def _mark_inactive(self, endpoint: Endpoint) -> None:
        self.inactive.add(endpoint)
        self._standby.add(endpoint)
        self._upstream.endpoints.on_unhealthy(endpoint)

    def _probe(self, endpoint: Endpoint, done: Callable[[bool], None], timeout_s: float = PROBE_TIMEOUT_S) -> None:
        def on_response(code: int, text: str, _message: bytes) -> None:
            serving = is_healthy_status(code, text) or (
                text in NOT_ACTIVE_MESSAGES and self._upstream.serves_any_keyspace
            )
            if serving:
                self.inactive.discard(endpoint)
            elif text in NOT_ACTIVE_MESSAGES:
                self._mark_inactive(endpoint)
            if not self._closed:
                done(serving)

        if not self._closed:
            self._upstream.channel(endpoint).call(RANGE, LINEARIZABLE_PROBE, on_response, None, timeout_s)

    def _probe_round(self, interval_s: float) -> None:
        self._timer = self._loop.call_later(interval_s, self._next_round, PROBE_BACKOFF.after(interval_s))
        for endpoint in self._upstream.endpoints.all:
            if endpoint not in self._probing:
                self._probing.add(endpoint)
                self._probe(endpoint, partial(self._on_probe, endpoint))

    def _next_round(self, interval_s: float) -> None:
        self._timer = None
        for call in [call for call in self._held if call.finished]:  # nothing else bounds a client's cancelled calls
            self._held.pop(call).cancel()
        if self._held:
            self._probe_round(interval_s)

    def _on_probe(self, endpoint: Endpoint, serving: bool) -> None:
        self._probing.remove(endpoint)
        upstream = self._upstream
        if not serving or endpoint not in upstream.endpoints.usable:
            return
        upstream.on_probe(endpoint, True)
        for call in list(self._held) if self.may_resend() else ():
            if is_denied(call.fields):
                self._fail(call, *CLIENT_DENIED)
                continue
            self._held.pop(call).cancel()
            if not call.finished:  # its caller may have cancelled it
                call.channel = upstream.channel(upstream.endpoints.current)
                call.channel.launch(call, upstream.now())

    def _fail(self, call: HoldableCall, code: int, text: str) -> None:
        self._held.pop(call).cancel()
        call.pinned = True  # prevents another retry
        call.finish(code, text, codec.NO_METADATA)
