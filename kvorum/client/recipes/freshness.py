"""Measures when the reader of a watch was last known to be current.

A response on the watch is no proof, because a member or proxy that is cut off still responds. A linearizable read gives
the cluster's revision. Once the watch has reached that revision, it was current when the read was sent.

Those reads count against a tenant's request rate, so they begin only when the program first uses the age. Until then
the watch's responses stand in for them, so that the first age of a healthy program is small.
"""

from __future__ import annotations

import asyncio
import time
from math import inf
from typing import Final

from kvorum.base.wire.grpc.calls import RpcError
from kvorum.client import api
from kvorum.client.core import Core
from kvorum.client.exceptions import EtcdError
from kvorum.client.interfaces import DEFAULT_TIMEOUT_S
from kvorum.client.settings import log
from kvorum.client.watch import AsyncWatchReplies
from kvorum.pb import rpc_pb2 as rpc

CHECK_INTERVAL_S: Final = 1.0
UNOBSERVED_INTERVAL_S: Final = 5.0
"""The interval while the program does not read the age, after it has done so once."""


class Freshness:
    def __init__(self) -> None:
        self._current_at = -inf
        self._was_ever_observed = False
        self._is_observed = False
        """Whether the program has read the age since the last check."""
        self._revision = 0
        self._target: tuple[int, float] | None = None
        """A revision that the watch has yet to reach, and when the cluster was at or below it."""

    def age(self) -> float:
        self._is_observed = self._was_ever_observed = True
        return self.unobserved_age()

    def unobserved_age(self) -> float:
        """The age, without starting the reads that confirm it."""
        return time.monotonic() - self._current_at

    def on_listed(self, revision: int, sent_at: float) -> None:
        self._revision, self._current_at, self._target = revision, sent_at, None

    def on_response(self, revision: int) -> None:
        """The watch has delivered all changes up to this revision."""
        self._estimate(time.monotonic())
        self._on_reached(revision)

    def _estimate(self, responded_at: float) -> None:
        if not self._was_ever_observed:
            self._current_at = max(self._current_at, responded_at)

    def _on_reached(self, revision: int) -> None:
        self._revision = max(self._revision, revision)
        if self._target is not None and self._target[0] <= self._revision:
            self._current_at, self._target = self._target[1], None

    async def check_forever(self, core: Core, key: bytes, watch: AsyncWatchReplies) -> None:
        sent_at = time.monotonic()
        while True:
            await asyncio.sleep(CHECK_INTERVAL_S)
            self._estimate(watch._progress_at)
            is_due = self._is_observed or time.monotonic() >= sent_at + UNOBSERVED_INTERVAL_S
            if not (is_due and self._was_ever_observed):
                continue
            self._is_observed = False
            sent_at, reached = time.monotonic(), self._revision
            try:
                reply = await core.call(
                    api.RANGE, rpc.RangeRequest(key=key, count_only=True), timeout=DEFAULT_TIMEOUT_S
                )
                if reply.header.revision < reached:  # a rollback, which the watch detects once it is idle
                    continue
                self._target = self._target or (reply.header.revision, sent_at)
                self._on_reached(reached)
                if self._target is not None:
                    await watch.request_progress()
            except (EtcdError, RpcError) as error:
                log().info("cannot confirm that a live prefix is current: %s", error)
