"""The watch process: owns the member's watchers and sends their events to the fronts.

Each loop iteration receives credit, events from apply and requests from the fronts, delivers the events, serves one
catch-up slice, and sends each front one frame.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Any, Final

from kvorum.base.runtime import malloc
from kvorum.base.runtime.collector import Collector
from kvorum.base.telemetry.log import Logger
from kvorum.base.telemetry.long_steps import MIN_STEP_S, long_steps
from kvorum.node.links.frames import Kind, Process
from kvorum.node.links.link import Streams
from kvorum.node.links.link_zmq import Arrivals, BlockingReader, Links
from kvorum.node.links.requests import DEFAULT_KEYSPACE_ID
from kvorum.node.links.state import state_response
from kvorum.node.processes.child import ChildContext
from kvorum.node.watch.keyspaces import KeyspaceRegistries

MAX_POLL_TIMEOUT_S: Final = 0.5
"""The maximum poll timeout; the supervisor expects a heartbeat every second."""

_EVENTS: Final = int(Kind.EVENTS)


class Watch:
    """The event loop body that drives the registries. `now` is monotonic seconds."""

    def __init__(self, fronts: Sequence[int], links: Streams, now: Callable[[], float]) -> None:
        self._links = links
        self._now = now
        self._keyspaces = KeyspaceRegistries(fronts, links)
        self._busy = False

    def start(self) -> None:
        """Opens the event stream. Call `run_once` afterwards."""
        self._links.open_inlet(Process.APPLY, Kind.EVENTS)

    def poll_timeout_s(self) -> float:
        return 0 if self._busy else MAX_POLL_TIMEOUT_S

    def run_once(self, arrivals: Arrivals) -> None:
        links = self._links
        for frame in arrivals.control:
            assert frame.kind == Kind.STATE_REQUEST, f"watch got a control frame of kind {frame.kind}"
            links.send_control(frame.sender, Kind.STATE, state_response(frame, self._state_report()))
        for frame in arrivals.data:
            if frame.kind == _EVENTS:
                self._keyspaces.on_events(frame)
            else:
                assert frame.kind == Kind.WATCHES, f"watch got a frame of kind {frame.kind}"
                self._keyspaces.on_watches(frame)
        self._busy = self._keyspaces.run_once(self._now())

    def record_step(self, took_s: float) -> None:
        """Records the duration of the last `run_once`. Its cause is known if it served only one keyspace."""
        if len(self._keyspaces.last_served) == 1:
            (keyspace_id,) = self._keyspaces.last_served
            long_steps.attribute(keyspace_id=keyspace_id)
        long_steps.record(took_s)

    def _state_report(self) -> dict[str, Any]:
        registries = self._keyspaces.registries.values()
        default = self._keyspaces.registries.get(DEFAULT_KEYSPACE_ID)
        return {
            "revision": 0 if default is None else default.revision,
            "registrations": sum(item.watchers for item in registries),
            "pending_bytes": sum(item.pending_bytes for item in registries),
            "metrics": {
                "etcd_debugging_mvcc_slow_watcher_total": sum(item.unsynced_count for item in registries),
                "etcd_debugging_mvcc_pending_events_total": sum(item.pending_events for item in registries),
            },
        }


def main(child: ChildContext) -> None:
    malloc.tune_malloc()
    fronts = [Process.FRONT + i for i in range(child.config.front_workers)]
    links = Links(
        child.run_dir, Process.WATCH, [Process.APPLY, *fronts], child.buffers, zeromq_only=child.config.zeromq_only
    )
    try:
        watch = Watch(fronts, links, time.monotonic)
        watch.start()
        child.lifeline.report_ready()
        collector = Collector()
        long_steps.log_to(Logger.open(child.config.log), "watch")
        reader = BlockingReader(links, child.lifeline)
        while (arrivals := reader.wait(watch.poll_timeout_s())) is not None:
            now_s = time.monotonic()
            child.lifeline.heartbeat(now_s)
            watch.run_once(arrivals)
            if (took_s := time.monotonic() - now_s) > MIN_STEP_S:
                watch.record_step(took_s)
            collector.tick(now_s)
    finally:
        links.close()
