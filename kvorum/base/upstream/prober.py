"""The proxy's continuous health checks of one cluster.

Heartbeats go to the member in use. When they stall (`stall.py`), the prober tries the other endpoints. Without a
healthy one it dials the same endpoint again, since a name or a load balancer may lead to another member. Slower probes
rank all endpoints for the case that none has a quorum.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from kvorum import errors
from kvorum.base.protocol.methods import RANGE
from kvorum.base.protocol.ranges import LINEARIZABLE_PROBE, SERIALIZABLE_PROBE
from kvorum.base.upstream.endpoints import Endpoint, Health, ServiceLevel
from kvorum.base.upstream.epoch_probes import EpochProbes
from kvorum.base.upstream.health import is_healthy_status, probe
from kvorum.base.upstream.stall import CONFIRM_TICKS, FAILED_TICKS, HEARTBEAT_TICKS, TICK_S, Stall
from kvorum.base.upstream.upstream import Upstream
from kvorum.base.wire.client import Channel
from kvorum.errors import NOT_ACTIVE_MESSAGES

RANKING_TICKS: Final = 8
TIMEOUT_S: Final = 4.0

REDIAL_TICKS: Final = 4
"""Between new connections in a lasting outage. At first there is one per tick."""

UNREACHABLE_TICKS: Final = 5
UNSERVED_TICKS: Final = FAILED_TICKS + 4
"""The proxy reports that it is not ready after so long without input from any member, or without a failover."""

_REQUIRE_LEADER: Final = {"hasleader": "true"}
"""A member that rejects the probe for its missing token might not check the quorum first."""


class _Alternative(NamedTuple):
    endpoint: Endpoint
    channel: Channel
    since_tick: int


class HealthProber:
    def __init__(self, upstream: Upstream) -> None:
        self.unreachable_ticks = 0
        """Since the last input from any member."""
        self.epochs = EpochProbes(upstream)
        self.on_auth_required: Callable[[], None] = lambda: None
        """Called whenever a probe is rejected for lack of a login."""
        self._upstream = upstream
        self._ticks = self._unserved_ticks = 0
        self._channel = upstream.channel(upstream.endpoints.current)
        self._stall = Stall()
        self._service = ServiceLevel.FULL
        """From the last heartbeat. An alternative must serve no less."""
        self._message_mark = self._acked_bytes = self._unsent_bytes = 0
        self._received_at = 0.0
        self._alternative: _Alternative | None = None
        self._spares: set[Channel] = set()
        """Further connections to the endpoint in use."""
        self._ranking: set[Endpoint] = set()
        self._error = ""
        self._has_warned = False
        self._timer: asyncio.TimerHandle | None = upstream.loop.call_later(TICK_S, self._tick)

    @property
    def is_ready(self) -> bool:
        return self.unreachable_ticks < UNREACHABLE_TICKS and self._unserved_ticks < UNSERVED_TICKS

    @property
    def lacks_leader(self) -> bool:
        """A standby is not ready either, but its calls wait for the active cluster."""
        return not self.is_ready and self._service is not ServiceLevel.INACTIVE

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
            self._reset()

    def _tick(self) -> None:
        upstream = self._upstream
        self._timer = upstream.loop.call_later(TICK_S, self._tick)
        self._ticks += 1
        channel = upstream.channel(upstream.endpoints.current)
        if channel is not self._channel:
            self._channel = channel
            self._reset()
        self._observe()
        stall, alternative = self._stall, self._alternative
        if stall.has_failed and not self._has_warned:
            self._has_warned = True
            error = self._error or "no response"
            upstream.logger.warn("the endpoint in use does not serve", endpoint=channel.address, error=error)
        if stall.has_failed and alternative is not None and self._may_switch_to(alternative):
            self._spares.discard(alternative.channel)
            upstream.fail_over(alternative.endpoint, alternative.channel)
            self._channel, self._unserved_ticks = alternative.channel, 0
            self._reset()
            return
        if self._ticks % HEARTBEAT_TICKS == 0:
            self._read(channel, partial(self._on_heartbeat, channel))
            if stall.is_suspect:
                channel.call(RANGE, SERIALIZABLE_PROBE, partial(self._on_serializable, stall), None, TIMEOUT_S)
        if stall.is_suspect and (stall.ticks <= 2 * FAILED_TICKS or self._ticks % REDIAL_TICKS == 0):
            self._search()
        if self._ticks % RANKING_TICKS == 0:
            self._rank()

    def _observe(self) -> None:
        """Advances the counters by what has arrived since the last tick."""
        mark, self._message_mark = self._message_mark, self._channel.message_mark
        # The kernel of a hung member acknowledges data too, but it stops at the moment when a backlog forms.
        acked_bytes, unsent_bytes = self._channel.upload_state()
        is_uploading = self._unsent_bytes > 0 and acked_bytes > self._acked_bytes
        self._acked_bytes, self._unsent_bytes = acked_bytes, unsent_bytes
        if is_uploading:
            self.unreachable_ticks = 0
        has_response = self._channel.connected and mark != self._message_mark
        if has_response and mark:  # without an earlier mark, the connection is only new
            self._channel.rejections = 0
        has_moved_data = is_uploading or has_response
        self._stall.tick(has_moved_data)
        is_busy = has_moved_data and self._stall.ticks >= FAILED_TICKS and not self._stall.has_failed
        self._unserved_ticks = 0 if is_busy else self._unserved_ticks + 1
        for channel in (*self._upstream.channels, *self._spares):
            self._note_input(channel)
        self.unreachable_ticks += 1

    def _note_input(self, channel: Channel) -> None:
        if channel.received_at > self._received_at:
            self._received_at, self.unreachable_ticks = channel.received_at, 0

    def _may_switch_to(self, alternative: _Alternative) -> bool:
        is_known = alternative.endpoint in self._upstream.endpoints.usable
        is_confirmed = self._ticks >= alternative.since_tick + CONFIRM_TICKS
        return is_confirmed and is_known and alternative.channel.connected

    def _reset(self) -> None:
        self._stall, self._error = Stall(), ""
        self._alternative = self._upstream.alternative = None
        while self._spares:
            self._upstream.close_channel(self._spares.pop())

    def _read(self, channel: Channel, done: Callable[[ServiceLevel, str], None]) -> None:
        """Sends a linearizable probe. `done` gets the result and the error."""

        def on_response(code: int, text: str, _message: bytes) -> None:
            if self._timer is None:
                return
            self._note_input(channel)
            if text == errors.USER_EMPTY.message:
                self.on_auth_required()
            if text in NOT_ACTIVE_MESSAGES:
                done(ServiceLevel.FULL if self._upstream.serves_any_keyspace else ServiceLevel.INACTIVE, text)
            elif is_healthy_status(code, text) and text != errors.LEADER_CHANGED.message and channel.connected:
                done(ServiceLevel.FULL, "")
            else:
                done(ServiceLevel.NONE, text)

        channel.call(RANGE, LINEARIZABLE_PROBE, on_response, _REQUIRE_LEADER, TIMEOUT_S)

    def _on_heartbeat(self, channel: Channel, service: ServiceLevel, error: str) -> None:
        upstream = self._upstream
        if channel is not upstream.channel(upstream.endpoints.current):
            return
        if service is ServiceLevel.NONE:
            self._error = error
            return
        self._reset()
        self._service = service
        if self._has_warned:
            self._has_warned = False
            upstream.logger.info("the endpoint in use serves", endpoint=channel.address)
        if service is ServiceLevel.FULL:  # another proxy may reach the active cluster
            self._unserved_ticks = 0
            upstream.on_service(upstream.endpoints.current, service)

    def _on_serializable(self, stall: Stall, code: int, text: str, _message: bytes) -> None:
        if is_healthy_status(code, text) or text in NOT_ACTIVE_MESSAGES:
            stall.on_serializable_response()

    # Alternatives.

    def _search(self) -> None:
        upstream, endpoints = self._upstream, self._upstream.endpoints
        if self._alternative is not None:
            candidates = [(self._alternative.endpoint, self._alternative.channel)]
        else:
            others = [endpoint for endpoint in endpoints.usable if endpoint != endpoints.current]
            candidates = [(endpoint, upstream.channel(endpoint)) for endpoint in others]
            # A new connection would bypass the backoff after a rejection.
            if not self._channel.rejections and all(endpoints.health(other) is not Health.UP for other in others):
                candidates.append((endpoints.current, self._new_spare(same_peer=False)))
        if self._channel.is_saturated:
            candidates.append((endpoints.current, self._new_spare(same_peer=True)))
        for endpoint, channel in candidates:
            self._read(channel, partial(self._on_candidate, self._stall, endpoint, channel))

    def _new_spare(self, *, same_peer: bool) -> Channel:
        spare = self._upstream.new_channel(self._upstream.endpoints.current)
        spare.peer_order = {self._channel.peer: -1 if same_peer else 1}
        self._spares.add(spare)
        return spare

    def _on_candidate(
        self, stall: Stall, endpoint: Endpoint, channel: Channel, service: ServiceLevel, error: str
    ) -> None:
        upstream = self._upstream
        if stall is not self._stall:
            return
        if self._channel.is_saturated and channel.peer == self._channel.peer:
            # Heartbeats cannot start while idle streams use up the member's --max-concurrent-streams.
            self._on_heartbeat(self._channel, service, error)
        elif service < self._service:
            if channel is upstream.alternative:
                self._alternative = upstream.alternative = None
        elif self._alternative is None:
            self._alternative, upstream.alternative = _Alternative(endpoint, channel, self._ticks), channel
        if channel in self._spares and channel is not upstream.alternative:
            self._spares.remove(channel)
            upstream.close_channel(channel)

    # Ranking.

    def _rank(self) -> None:
        upstream = self._upstream
        endpoints = upstream.endpoints.all
        if len(endpoints) < 2:
            return
        for endpoint in endpoints:
            if endpoint not in self._ranking:
                self._ranking.add(endpoint)
                probe(upstream, endpoint, TIMEOUT_S, partial(self._on_ranked, endpoint))

    def _on_ranked(self, endpoint: Endpoint, service: ServiceLevel) -> None:
        self._ranking.discard(endpoint)
        has_quorum = service in (ServiceLevel.FULL, ServiceLevel.INACTIVE)
        is_busy = not has_quorum and endpoint == self._upstream.endpoints.current and not self._stall.has_failed
        if self._timer is not None and not is_busy:
            self.epochs.on_service(endpoint, service)
            self._upstream.on_service(endpoint, service)
