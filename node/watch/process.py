"""The watch process: owns the member's watchers and sends their events to the fronts.

Each loop iteration receives credit, events from apply and requests from the fronts, delivers the events, serves one
catch-up slice, and sends each front one frame.
"""

from __future__ import annotations

import gc
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from kvorum.base.runtime import malloc
from kvorum.node.links.frames import HEADER_BYTES, Frame, Kind, Process
from kvorum.node.links.link import Streams
from kvorum.node.links.link_zmq import Arrivals, BlockingReader, Links
from kvorum.node.links.state import state_response
from kvorum.node.processes.child import ChildContext
from kvorum.node.watch.keyspaces import KeyspaceRegistries
from kvorum.node.watch.registry import Registry

MAX_POLL_TIMEOUT_S: Final = 0.5
"""The maximum poll timeout; the supervisor expects a heartbeat every second."""


class Watch:
    """The event loop body that drives the registry. `now` is monotonic seconds."""

    def __init__(self, fronts: Sequence[int], links: Streams, now: Callable[[], float]) -> None:
        self._links = links
        self._now = now
        self._registry = Registry(partial(links.send_control, Process.APPLY, Kind.WATCH_REQUEST))
        self._named = KeyspaceRegistries(fronts, links)
        self._busy = False
        self._unconsumed_bytes = 0
        for front in fronts:
            outlet = links.outlet(front, Kind.DELIVERIES)
            self._registry.add_front(front, outlet.has_credit, partial(links.send, front, Kind.DELIVERIES))

    def start(self) -> None:
        """Opens the event stream. Call `run_once` afterwards."""
        self._links.open_inlet(Process.APPLY, Kind.EVENTS)
        self._links.open_inlet(Process.APPLY, Kind.KEYSPACE_EVENTS)

    def poll_timeout_s(self) -> float:
        return 0 if self._busy else MAX_POLL_TIMEOUT_S

    def run_once(self, arrivals: Arrivals) -> None:
        links = self._links
        for frame in arrivals.control:
            assert frame.kind == Kind.STATE_REQUEST, f"watch got a control frame of kind {frame.kind}"
            links.send_control(frame.sender, Kind.STATE, state_response(frame, self._state_report()))
        for frame in arrivals.data:
            self._on_frame(frame)
        self._busy = self._registry.run_once(self._now())
        if self._named.registries and self._named.run_once(self._now()):
            self._busy = True
        if self._unconsumed_bytes and not self._registry.has_backlog:  # credit bounds the backlog
            links.consume(Process.APPLY, Kind.EVENTS, self._unconsumed_bytes)
            self._unconsumed_bytes = 0

    def _on_frame(self, frame: Frame) -> None:
        if frame.kind == Kind.EVENTS:
            self._registry.on_events(frame.data, HEADER_BYTES)
            self._unconsumed_bytes += frame.end - frame.start
        elif frame.kind == Kind.KEYSPACE_EVENTS:
            self._named.on_events(frame)
        elif frame.kind == Kind.KEYSPACE_WATCHES:
            self._named.on_watches(frame)
        else:
            assert frame.kind == Kind.WATCHES, f"watch got a frame of kind {frame.kind}"
            self._registry.on_watches(frame.sender, frame.data, HEADER_BYTES)

    def _state_report(self) -> dict[str, Any]:
        registry = self._registry
        registries = [registry, *self._named.registries.values()]
        return {
            "revision": registry.revision,
            "registrations": registry.watchers,
            "pending_bytes": registry.pending_bytes,
            "metrics": {
                "etcd_debugging_mvcc_slow_watcher_total": sum(item.unsynced_count for item in registries),
                "etcd_debugging_mvcc_pending_events_total": sum(item.pending_events for item in registries),
            },
        }


def main(child: ChildContext) -> None:
    malloc.tune_malloc()
    fronts = [Process.FRONT + i for i in range(child.config.front_workers)]
    links = Links(child.run_dir, Process.WATCH, [Process.APPLY, *fronts], child.buffers)
    try:
        watch = Watch(fronts, links, time.monotonic)
        watch.start()
        child.lifeline.report_ready()
        gc.collect()
        gc.freeze()
        gc.disable()
        reader = BlockingReader(links, child.lifeline)
        while (arrivals := reader.wait(watch.poll_timeout_s())) is not None:
            child.lifeline.heartbeat(time.monotonic())
            watch.run_once(arrivals)
    finally:
        links.close()
