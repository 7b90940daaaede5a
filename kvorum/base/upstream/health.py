"""Health checks of a transport's endpoints: probes, and a client's detection of a hung or partitioned member.

A probe is a linearizable read of one key, which only a member that has a leader and keeps up serves in time, and a
serializable one, which ranks the members that fail the first. The failure detector sends none while responses arrive.
When calls are in flight without any response for a while, it probes all endpoints, and fails over if another serves
more than the current one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Final

from kvorum import errors
from kvorum.base.protocol.methods import RANGE
from kvorum.base.protocol.ranges import LINEARIZABLE_PROBE, SERIALIZABLE_PROBE
from kvorum.base.upstream.endpoints import Endpoint, ServiceLevel
from kvorum.errors import NOT_ACTIVE_MESSAGES, Code

if TYPE_CHECKING:
    from kvorum.base.upstream.upstream import Upstream

_NO_RESPONSE_CODES: Final = (Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED, Code.CANCELLED)


def is_healthy_status(code: int, text: str) -> bool:
    """Whether a probe's status shows a healthy member. An authentication error or a leader change does; a learner's
    rejection does not."""
    if text == errors.LEADER_CHANGED.message:
        return True
    return code not in _NO_RESPONSE_CODES and text != errors.NOT_SUPPORTED_FOR_LEARNER.message


def probe(
    upstream: Upstream,
    endpoint: Endpoint,
    timeout_s: float,
    done: Callable[[ServiceLevel], None],
    is_healthy: Callable[[int, str], bool] = is_healthy_status,
) -> None:
    """Find out what an endpoint serves. `done` is called once, never within this call."""
    results: list[ServiceLevel] = []
    is_done = False

    def on_result(service: ServiceLevel, *, is_final: bool = False) -> None:
        nonlocal is_done
        results.append(service)
        if not is_done and (is_final or len(results) == 2):
            is_done = True
            done(service if is_final else max(results))

    def on_linearizable(code: int, text: str, _message: bytes) -> None:
        if is_healthy(code, text) or (text in NOT_ACTIVE_MESSAGES and upstream.serves_any_keyspace):
            on_result(ServiceLevel.FULL, is_final=True)
        elif text in NOT_ACTIVE_MESSAGES:  # a member checks the state after it has reached a quorum
            on_result(ServiceLevel.INACTIVE, is_final=True)
        else:
            on_result(ServiceLevel.NONE, is_final=text == errors.NOT_SUPPORTED_FOR_LEARNER.message)

    def on_serializable(code: int, text: str, _message: bytes) -> None:
        if text in NOT_ACTIVE_MESSAGES:
            on_result(ServiceLevel.INACTIVE_WITHOUT_QUORUM)
        else:
            on_result(ServiceLevel.WITHOUT_QUORUM if is_healthy(code, text) else ServiceLevel.NONE)

    channel = upstream.channel(endpoint)
    channel.call(RANGE, LINEARIZABLE_PROBE, on_linearizable, None, timeout_s)
    channel.call(RANGE, SERIALIZABLE_PROBE, on_serializable, None, timeout_s)


UNRESPONSIVE_AFTER_S: Final = 1.0
"""Endpoints are probed after this long with calls in flight and no response."""

CHECK_INTERVAL_S: Final = UNRESPONSIVE_AFTER_S / 4

FAST_PROBE_TIMEOUT_S: Final = 1.0


def _is_served(code: int, text: str) -> bool:
    """A hung member sheds calls, including the probes of a client that has many open."""
    return is_healthy_status(code, text) and text != errors.REQUEST_TOO_MANY_REQUESTS.message


class FailureDetector:
    """Detects an unresponsive endpoint while calls are in flight. Use it as a context manager around each call."""

    def __init__(self, upstream: Upstream) -> None:
        self._upstream = upstream
        self._loop = asyncio.get_running_loop()
        self.in_flight = 0
        self.saw_response = False
        """Whether a member has served a call since the last check."""
        self._waiting_since = inf
        """Since when calls have had no response. A pause between calls that time out does not reset it."""
        self.timer: asyncio.TimerHandle | None = None
        self._probing: set[Endpoint] = set()
        self._probe_results: dict[Endpoint, ServiceLevel] = {}
        self._closed = False

    def __enter__(self) -> None:
        """A call that expects a prompt response has started. `Core.call` inlines these lines."""
        self.in_flight += 1
        if self.timer is None:
            self.schedule_check()

    def __exit__(self, error_type: type[BaseException] | None = None, *_error: object) -> None:
        self.in_flight -= 1
        self.saw_response |= error_type is None

    def schedule_check(self) -> None:
        if not self._closed:
            self.timer = self._loop.call_later(CHECK_INTERVAL_S, self._check)

    def close(self) -> None:
        self._closed = True
        if self.timer is not None:
            self.timer.cancel()

    def _check(self) -> None:
        self.timer = None
        if self._closed:
            return
        now = self._loop.time()
        if self.saw_response:
            self.saw_response = False
            self._waiting_since = now if self.in_flight else inf
        else:
            self._waiting_since = min(self._waiting_since, now)
        is_unresponsive = now >= self._waiting_since + UNRESPONSIVE_AFTER_S
        if is_unresponsive and not self._probing and len(self._upstream.endpoints.all) > 1:
            self._probe_all()
        if self.in_flight:
            self.schedule_check()

    def _probe_all(self) -> None:
        self._probe_results = {}
        self._probing = set(self._upstream.endpoints.all)
        for endpoint in self._upstream.endpoints.all:
            probe(self._upstream, endpoint, FAST_PROBE_TIMEOUT_S, partial(self._on_probe_result, endpoint), _is_served)

    def _on_probe_result(self, endpoint: Endpoint, service: ServiceLevel) -> None:
        self._probing.discard(endpoint)
        self._probe_results[endpoint] = service
        if self._probing or self._closed:
            return
        if not self.in_flight:
            self._waiting_since = inf
        # Unresponsive endpoints first: only then does a healthy one replace the current one.
        for probed, level in sorted(self._probe_results.items(), key=lambda item: item[1]):
            self._upstream.on_service(probed, level)
