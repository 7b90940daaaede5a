"""Applies the losses that a member reports on one upstream stream to that stream's watches (`access.py`).

A stream can have 100,000 watches, so they are reviewed in slices. One that gets a response meanwhile is reviewed first.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from kvorum.base.protocol.access_losses import Loss, LossLog, Suspicion
from kvorum.base.timers import CallSoon

if TYPE_CHECKING:
    from kvorum.proxy.watch.upstream_stream import UpstreamWatch

SLICE_WATCHES: Final = 500
"""The watches that are reviewed per event loop iteration, in about two milliseconds."""


class LossSweep:
    """It lasts until the stream is opened again, because each member counts its own access versions."""

    def __init__(
        self,
        watches: Iterable[UpstreamWatch],
        on_losses: Callable[[UpstreamWatch, Suspicion], None],
        call_soon: CallSoon,
    ) -> None:
        self._watches = watches
        self._on_losses = on_losses
        self._call_soon = call_soon
        self._log = LossLog()
        self._remaining: list[UpstreamWatch] = []

    def add(self, version: int, losses: Sequence[Loss]) -> None:
        """Records the losses that lead to an access version. A sweep in progress is followed by another."""
        self._log.advance(version, losses)
        if not self._remaining:
            self._begin()

    def review(self, watch: UpstreamWatch) -> None:
        if watch.access_version < self._log.version and watch.is_created:
            suspicion = self._log.suspicion_since(watch.access_version)
            watch.access_version = self._log.version
            self._on_losses(watch, suspicion)

    def stop(self) -> None:
        self._watches = ()
        self._remaining.clear()

    def _begin(self) -> None:
        self._remaining = list(self._watches)
        self._review_slice(self._log.version)

    def _review_slice(self, version: int) -> None:
        """Continues the sweep that began at this access version."""
        for _ in range(min(SLICE_WATCHES, len(self._remaining))):
            self.review(self._remaining.pop())
        if self._remaining:
            self._call_soon(partial(self._review_slice, version))
        elif version != self._log.version:
            self._begin()
