"""Keeps a proxy's default keyspace away from an old source that is still active beside its promoted standby."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from kvorum.base.protocol.epochs import Epoch, Epochs
from kvorum.base.protocol.methods import HEALTH_CHECK
from kvorum.base.upstream.endpoints import Endpoint, ServiceLevel
from kvorum.base.upstream.replies import parsing_callback
from kvorum.base.upstream.upstream import Upstream
from kvorum.pb.relay_pb2 import EpochCheckRequest, EpochCheckResponse

TIMEOUT_S: Final = 4.0
START_S: Final = 1.0
"""How long an unresponsive endpoint may delay the start. A later response still moves the proxy."""

_REQUEST: Final = EpochCheckRequest(reports_epoch=True).SerializeToString()


class EpochProbes:
    """Queries all endpoints at the start, and again when the service of any has changed, as at a promotion."""

    def __init__(self, upstream: Upstream) -> None:
        self._upstream = upstream
        self._epochs = Epochs[Endpoint]()
        self._services: dict[Endpoint, ServiceLevel] = {}
        self._due: set[Endpoint] = set()

    async def read_all(self) -> None:
        """Returns once all endpoints have responded, or an active one that has no other copy."""
        pending = set(self._upstream.endpoints.all)
        if len(pending) < 2:
            return
        settled = asyncio.Event()

        def on_done(endpoint: Endpoint, is_only_copy: bool) -> None:
            pending.discard(endpoint)
            if is_only_copy or not pending:
                settled.set()

        for endpoint in self._upstream.endpoints.all:
            self._query(endpoint, on_done)
        with suppress(TimeoutError):
            async with asyncio.timeout(START_S):
                await settled.wait()

    def on_service(self, endpoint: Endpoint, service: ServiceLevel) -> None:
        """Takes the result of a periodic probe."""
        if self._upstream.serves_any_keyspace:
            return
        if self._services.get(endpoint) is not service:
            self._services[endpoint] = service
            self._due = set(self._upstream.endpoints.all)
        if endpoint in self._due and service is not ServiceLevel.NONE:
            self._due.remove(endpoint)
            self._query(endpoint, lambda _endpoint, _is_only_copy: None)

    def _query(self, endpoint: Endpoint, on_done: Callable[[Endpoint, bool], None]) -> None:
        def on_response(code: int, _text: str, response: EpochCheckResponse) -> None:
            if code:
                self._due.add(endpoint)
            else:
                self._record(endpoint, Epoch(response.lineage, response.epoch) if response.lineage else None)
            on_done(endpoint, response.status == EpochCheckResponse.SERVING and not response.lineage)

        done = parsing_callback(EpochCheckResponse, on_response)
        self._upstream.call(HEALTH_CHECK, _REQUEST, done, None, TIMEOUT_S, endpoint)

    def _record(self, endpoint: Endpoint, epoch: Epoch | None) -> None:
        epochs, known = self._epochs, self._upstream.endpoints.all
        epochs.report(endpoint, epoch)
        epochs.by_member = {member: one for member, one in epochs.by_member.items() if member in known}
        self._upstream.exclude(frozenset(filter(epochs.is_superseded, known)))
