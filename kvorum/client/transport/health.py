"""Health checks of a transport's endpoints: periodic probes, and detection of a hung or partitioned member.

A probe is a linearizable read of one key, which only a member that has a leader and keeps up serves in time, and a
serializable one, which ranks the members that fail the first. The failure detector sends none while responses arrive.
When calls are in flight without any response for a while, it probes all endpoints, and fails over if another serves
more than the current one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from kvorum import errors
from kvorum.client.exceptions import NOT_ACTIVE
from kvorum.client.transport.endpoints import Endpoint, Service
from kvorum.errors import Code
from kvorum.methods import RANGE
from kvorum.pb.rpc_pb2 import RangeRequest

if TYPE_CHECKING:
    from kvorum.client.transport.upstream import Upstream

INTERVAL_S: Final = 2.0
TIMEOUT_S: Final = 4.0

REQUEST: Final = RangeRequest(key=b"health", limit=1, keys_only=True).SerializeToString()
_SERIALIZABLE: Final = REQUEST + RangeRequest(serializable=True).SerializeToString()

_SILENT: Final = (Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED, Code.CANCELLED)


def serves(code: int, text: str) -> bool:
    """Whether a probe's status shows a healthy member. An authentication error or a leader change does; a learner's
    rejection does not."""
    if text == errors.LEADER_CHANGED.message:
        return True
    return code not in _SILENT and text != errors.NOT_SUPPORTED_FOR_LEARNER.message


def probe(upstream: Upstream, endpoint: Endpoint, timeout_s: float, done: Callable[[Service], None]) -> None:
    """Find out what an endpoint serves. `done` is called once, never within this call."""
    results: list[Service] = []
    is_done = False

    def on_result(service: Service, *, is_final: bool = False) -> None:
        nonlocal is_done
        results.append(service)
        if not is_done and (is_final or len(results) == 2):
            is_done = True
            done(service if is_final else max(results))

    def on_linearizable(code: int, text: str, _message: bytes) -> None:
        if serves(code, text) or (text in NOT_ACTIVE and upstream.serves_any_keyspace):
            on_result(Service.FULL, is_final=True)
        elif text in NOT_ACTIVE:  # a member checks the state after it has reached a quorum
            on_result(Service.INACTIVE, is_final=True)
        else:
            on_result(Service.NONE, is_final=text == errors.NOT_SUPPORTED_FOR_LEARNER.message)

    def on_serializable(code: int, text: str, _message: bytes) -> None:
        if text in NOT_ACTIVE:
            on_result(Service.INACTIVE_WITHOUT_QUORUM)
        else:
            on_result(Service.WITHOUT_QUORUM if serves(code, text) else Service.NONE)

    channel = upstream.channel(endpoint)
    channel.call(RANGE, REQUEST, on_linearizable, None, timeout_s)
    channel.call(RANGE, _SERIALIZABLE, on_serializable, None, timeout_s)


class HealthProber:
    """Probes all endpoints of an upstream while it has more than one, or one that was inactive."""

    def __init__(self, upstream: Upstream) -> None:
        self._upstream = upstream
        self._loop = asyncio.get_running_loop()
        self._asked: set[Endpoint] = set()
        self._timer: asyncio.TimerHandle | None = self._loop.call_later(INTERVAL_S, self._round)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _round(self) -> None:
        self._timer = self._loop.call_later(INTERVAL_S, self._round)
        upstream = self._upstream
        endpoints = upstream.endpoints.all
        if len(endpoints) < 2 and not upstream.search.inactive:
            return
        for endpoint in endpoints:
            if endpoint not in self._asked:
                self._asked.add(endpoint)
                probe(upstream, endpoint, TIMEOUT_S, partial(self._answered, endpoint))

    def _answered(self, endpoint: Endpoint, service: Service) -> None:
        self._asked.discard(endpoint)
        if self._timer is not None:
            self._upstream.on_service(endpoint, service)


SILENCE_S: Final = 1.0
"""Endpoints are probed after this long with calls in flight and no response."""

LOOK_S: Final = SILENCE_S / 4
"""The interval of that check."""

ANSWER_S: Final = 1.0
"""The timeout of those probes."""


class FailureDetector:
    """Detects an unresponsive endpoint while calls are in flight. Use it as a context manager around each call."""

    def __init__(self, upstream: Upstream) -> None:
        self._upstream = upstream
        self._loop = asyncio.get_running_loop()
        self.in_flight = 0
        self.answered = True
        """Whether a call has completed since the last check, or none was in flight then."""
        self._answered_at = 0.0
        self.timer: asyncio.TimerHandle | None = None
        """Of the next check."""
        self._asked: set[Endpoint] = set()
        self._serving: dict[Endpoint, Service] = {}
        self._closed = False

    def __enter__(self) -> None:
        """A call has begun that is to be answered soon. `Core.ask` has these lines too."""
        self.in_flight += 1
        if self.timer is None:
            self.look_soon()

    def __exit__(self, *error: object) -> None:
        self.in_flight -= 1
        self.answered = True

    def look_soon(self) -> None:
        """Schedule the next check."""
        if not self._closed:
            self.timer = self._loop.call_later(LOOK_S, self._look)

    def close(self) -> None:
        self._closed = True
        if self.timer is not None:
            self.timer.cancel()

    def _look(self) -> None:
        self.timer = None
        if self._closed:
            return
        if not self.in_flight:
            self.answered = True
            return
        now = self._loop.time()
        if self.answered:
            self.answered = False
            self._answered_at = now
        if now >= self._answered_at + SILENCE_S and not self._asked and len(self._upstream.endpoints.all) > 1:
            self._ask()
        self.look_soon()

    def _ask(self) -> None:
        self._serving = {}
        self._asked = set(self._upstream.endpoints.all)
        for endpoint in self._upstream.endpoints.all:
            probe(self._upstream, endpoint, ANSWER_S, partial(self._told, endpoint))

    def _told(self, endpoint: Endpoint, service: Service) -> None:
        self._asked.discard(endpoint)
        self._serving[endpoint] = service
        if self._asked or self._closed:
            return
        # Unresponsive endpoints first: only then does a healthy one replace the current one.
        for one, serving in sorted(self._serving.items(), key=lambda item: item[1]):
            self._upstream.on_service(one, serving)
