"""One registry per watched named keyspace, multiplexed on the links to apply and the fronts.

A front serves a keyspace in *scopes* (`node/front/keyspaces/scope.py`). To its registry, each scope is a front.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import Final

from kvorum.node.links.frames import PAUSE, PAUSE_BYTES, RESUME, SECTION, Frame, Kind, Process, iter_sections
from kvorum.node.links.link import Streams
from kvorum.node.watch.outbox import FRAME_BYTES
from kvorum.node.watch.registry import Registry
from kvorum.node.watch.ring import RING_BYTES

RINGS_BYTES: Final = 2 * RING_BYTES
"""All ring buffers together."""

SWEEP_INTERVAL_S: Final = 5.0
"""Idle registries run this often, to unsubscribe from events."""


class _FrontLink:
    """Collects all keyspaces' deliveries for one front into frames."""

    def __init__(self, front: int, links: Streams) -> None:
        self.outlet = links.outlet(front, Kind.KEYSPACE_DELIVERIES)
        self.scopes: dict[int, int] = {}  # to keyspace IDs
        self.paused_scopes: set[int] = set()
        self.blocked: dict[int, None] = {}
        self._send = partial(links.send, front, Kind.KEYSPACE_DELIVERIES)
        self._parts: list[bytes] = []
        self._size_bytes = 0

    def has_credit(self, keyspace_id: int, scope: int) -> bool:
        if scope in self.paused_scopes:
            return False  # its registry runs again at the front's RESUME
        if self.outlet.has_credit():
            return True
        self.blocked[keyspace_id] = None
        return False

    def add(self, scope: int, payload: bytes) -> None:
        self._parts += (SECTION.pack(scope, len(payload)), payload)
        self._size_bytes += len(payload)
        if self._size_bytes >= FRAME_BYTES:
            self.flush()

    def flush(self) -> None:
        if self._parts:
            self._send(b"".join(self._parts))
            self._parts.clear()
            self._size_bytes = 0


class KeyspaceRegistries:
    """Only registries with input or unfinished work are run."""

    def __init__(self, fronts: Iterable[int], links: Streams) -> None:
        self._links = links
        self._fronts = {front: _FrontLink(front, links) for front in fronts}
        self.registries: dict[int, Registry] = {}
        self._due: dict[int, None] = {}
        self._backlogs: dict[int, int] = {}  # bytes received since the registry last had no backlog
        self._requests: list[bytes] = []
        self._ring_bytes = RING_BYTES
        self._sweep_at = 0.0

    def on_events(self, frame: Frame) -> None:
        self._links.consume(Process.APPLY, Kind.KEYSPACE_EVENTS, frame.end - frame.start)
        for keyspace_id, payload in iter_sections(frame.data):
            if payload:
                self.registries[keyspace_id].on_events(payload, 0)
                self._due[keyspace_id] = None
                before = self._backlogs.get(keyspace_id, 0)
                self._backlogs[keyspace_id] = before + len(payload)
                if before < PAUSE_BYTES <= before + len(payload):
                    self._send_request(keyspace_id, PAUSE)
            elif keyspace_id in self.registries:  # deleted: apply has notified the fronts
                self._drop(keyspace_id)

    def on_watches(self, frame: Frame) -> None:
        link = self._fronts[frame.sender]
        for scope, payload in iter_sections(frame.data):
            number = scope << 8 | frame.sender
            if len(payload) > len(PAUSE) and scope not in link.scopes:
                keyspace_id = link.scopes[scope] = int.from_bytes(payload[:8])
                self._registry(keyspace_id).add_front(
                    number, partial(link.has_credit, keyspace_id, scope), partial(link.add, scope)
                )
            elif scope not in link.scopes:
                continue
            registry = self.registries[link.scopes[scope]]
            self._due[link.scopes[scope]] = None
            if payload in (PAUSE, RESUME):
                (link.paused_scopes.add if payload == PAUSE else link.paused_scopes.discard)(scope)
            elif payload:
                registry.on_watches(number, payload, 8)
            else:
                link.paused_scopes.discard(scope)
                registry.remove_front(number)
                del link.scopes[scope]

    def run_once(self, now_s: float) -> bool:
        due, self._due = self._due, {}
        for link in self._fronts.values():
            if link.blocked and link.outlet.has_credit():
                due |= link.blocked
                link.blocked.clear()
        if now_s >= self._sweep_at:
            self._sweep_at = now_s + SWEEP_INTERVAL_S
            due |= dict.fromkeys(self.registries)
        for keyspace_id in due:
            if (registry := self.registries.get(keyspace_id)) is not None:
                if registry.run_once(now_s):
                    self._due[keyspace_id] = None
                if not registry.has_backlog and self._backlogs.pop(keyspace_id, 0) >= PAUSE_BYTES:
                    self._send_request(keyspace_id, RESUME)
                if registry.is_unused:
                    self._drop(keyspace_id)
        for link in self._fronts.values():
            link.flush()
        if self._requests:
            self._links.send_control(Process.APPLY, Kind.KEYSPACE_WATCH_REQUEST, b"".join(self._requests))
            self._requests.clear()
        return bool(self._due)

    def _registry(self, keyspace_id: int) -> Registry:
        if keyspace_id not in self.registries:
            self.registries[keyspace_id] = Registry(partial(self._send_request, keyspace_id), self._ring_bytes)
            self._resize_rings()
        return self.registries[keyspace_id]

    def _send_request(self, keyspace_id: int, payload: bytes) -> None:
        self._requests += (SECTION.pack(keyspace_id, len(payload)), payload)

    def _drop(self, keyspace_id: int) -> None:
        registry = self.registries.pop(keyspace_id)
        if not registry.is_unused:
            for link in self._fronts.values():
                link.scopes = {scope: other for scope, other in link.scopes.items() if other != keyspace_id}
                link.paused_scopes &= link.scopes.keys()
        registry.close()
        self._backlogs.pop(keyspace_id, None)
        self._resize_rings()

    def _resize_rings(self) -> None:
        ring_bytes = RINGS_BYTES >> len(self.registries).bit_length()
        if ring_bytes != self._ring_bytes:
            self._ring_bytes = ring_bytes
            for registry in self.registries.values():
                registry.resize(ring_bytes)
