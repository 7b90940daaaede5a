"""Closes watch streams so that their clients can resume them (WP19).

A client resumes after its last event, which a compaction may have passed long ago. Progress prevents that, but the Go
client hands it to the application. So only the watches that have requested it or need it get it.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Any, Final

from kvorum.base.tenancy.time_slices import Steps
from kvorum.base.timers import CallLater
from kvorum.errors import Status
from kvorum.server.watch.stream import STEP_WATCHES, BaseWatchStream

STEP_TIMEOUT_S: Final = 1.0
"""Limits the wait for the current revision, and then the one for the compacted revision."""

OnProbed = Callable[[tuple[float, float] | None], None]
Probe = Callable[[int, OnProbed], None]
"""Finds bounds of the compacted revision that show whether it is above the given one. None is a failure."""


class Retirement:
    """Call `close_streams` once the watches are current. A probe that fails is replaced by the one before it.

    `run` runs the work that grows with the number of watches."""

    def __init__(
        self,
        streams: list[BaseWatchStream[Any]],
        status: Status,
        probes: list[Probe],
        call_later: CallLater,
        run: Callable[[Steps], None],
    ) -> None:
        self._streams, self._status, self._probes, self._call_later = streams, status, probes, call_later
        self._run = run
        self._detached: list[BaseWatchStream[Any]] = []
        self._undecided: list[int] = []
        self._max_compacted = inf  # in doubt, an empty response does less harm than a lost watch
        self._timer = call_later(STEP_TIMEOUT_S, self.close_streams)

    def close_streams(self) -> None:
        self._run(self.detach_streams())

    def detach_streams(self) -> Steps:
        """Removes the watches, and then begins the search for the compacted revision. A second call does nothing."""
        streams, self._streams = self._streams, []
        if not streams:
            return
        self._timer.cancel()
        starts: set[int] = set()
        for stream in streams:
            if not stream.is_closed:
                self._detached.append(stream)
                yield from stream.detach()
                starts.update(start for start, _ in stream.final_progress or ())
        self._undecided = sorted(starts)
        # Only now, because removing very many watches can take longer than this timeout.
        self._timer = self._call_later(STEP_TIMEOUT_S, self._finish)
        self._on_probed((1, inf))

    def _on_probed(self, bounds: tuple[float, float] | None) -> None:
        if bounds is None:
            self._probes.pop()
        else:
            self._max_compacted = min(self._max_compacted, bounds[1])
            self._undecided = [start for start in self._undecided if bounds[0] <= start < bounds[1]]
        if self._detached and self._undecided and self._probes:
            self._probes[-1](self._undecided[(len(self._undecided) - 1) // 2], self._on_probed)
        else:
            self._finish()

    def _finish(self) -> None:
        self._timer.cancel()
        streams, self._detached = self._detached, []
        self._run(self._end_streams(streams))

    def _end_streams(self, streams: list[BaseWatchStream[Any]]) -> Steps:
        for stream in streams:
            while progress := stream.final_progress:
                for _ in range(min(STEP_WATCHES, len(progress))):
                    start, response = progress.popleft()
                    if not start or start < self._max_compacted:
                        stream.wire.send(response)
                yield
            stream.wire.end(*self._status)
            yield
