"""One registry per watched keyspace, multiplexed on the links to apply and the fronts.

A front serves a keyspace in *scopes* (`node/front/keyspaces/scope.py`). To its registry, each scope is a front.

The keyspaces share the links, so a receiver returns their credit at once. It bounds a keyspace's unprocessed events by
pausing that keyspace alone, which the sender treats like a lack of credit (invariant 8).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Final

from kvorum.base.runtime.memory import shares
from kvorum.node.links.frames import PAUSE, RESUME, SECTION, Frame, Kind, Process, pause_bytes, split_sections
from kvorum.node.links.link import Streams
from kvorum.node.links.requests import DEFAULT_KEYSPACE_ID
from kvorum.node.watch.large import Steps
from kvorum.node.watch.outbox import FRAME_BYTES, Pieces
from kvorum.node.watch.registry import Registry

SWEEP_INTERVAL_S: Final = 5.0
"""Idle registries run this often, to unsubscribe from events. Unused ones are then dropped."""


class _FrontLink:
    """Collects all keyspaces' deliveries for one front into frames."""

    def __init__(self, front: int, links: Streams) -> None:
        self.outlet = links.outlet(front, Kind.DELIVERIES)
        self.scopes: dict[int, _Scope] = {}
        self.blocked: dict[int, None] = {}
        """The keyspaces that wait for credit."""
        self.parts: Pieces = []
        self.size_bytes = 0
        self._send = partial(links.send, front, Kind.DELIVERIES)

    def flush(self) -> None:
        self._send(b"".join(self.parts))
        self.parts.clear()
        self.size_bytes = 0


@dataclass(slots=True)
class _Scope:
    """One scope's share of its front's link."""

    link: _FrontLink
    number: int
    keyspace_id: int
    is_paused: bool = False

    def has_credit(self) -> bool:
        if self.is_paused:
            return False  # its registry runs again at the front's RESUME
        if self.link.outlet.has_credit():
            return True
        self.link.blocked[self.keyspace_id] = None
        return False

    def send(self, items: Pieces, size_bytes: int) -> None:
        link = self.link
        link.parts += (SECTION.pack(self.number, size_bytes), *items)
        link.size_bytes += size_bytes
        if link.size_bytes >= FRAME_BYTES:
            link.flush()


class KeyspaceRegistries:
    """Only registries with input or unfinished work are run."""

    def __init__(self, fronts: Iterable[int], links: Streams) -> None:
        self._links = links
        self._fronts = {front: _FrontLink(front, links) for front in fronts}
        self.registries: dict[int, Registry] = {}
        self._due: dict[int, None] = {}
        self._closing: deque[Steps] = deque()  # the remaining slices of dropped registries
        self.last_served: Collection[int] = ()
        """The keyspaces of the last `run_once`."""
        self._backlogs: dict[int, int] = {}  # bytes received since the registry last had no backlog
        self._requests: list[bytes] = []
        self._ring_bytes = shares.recent_events
        self._sweep_at = 0.0

    def on_events(self, frame: Frame) -> None:
        self._links.consume(frame.sender, frame.kind, frame.end - frame.start)
        for keyspace_id, data, offset in split_sections(frame.data):
            if size_bytes := len(data) - offset:
                registry = self.registries[keyspace_id]
                registry.on_events(data, offset)
                self._due[keyspace_id] = None
                if registry.has_backlog:
                    before = self._backlogs.get(keyspace_id, 0)
                    self._backlogs[keyspace_id] = before + size_bytes
                    if before < pause_bytes() <= before + size_bytes:
                        self._send_request(keyspace_id, PAUSE)
            elif keyspace_id in self.registries:  # deleted: apply has notified the fronts
                self._drop(keyspace_id)

    def on_watches(self, frame: Frame) -> None:
        link = self._fronts[frame.sender]
        for number, data, offset in split_sections(frame.data):
            payload = data[offset:]
            front = number << 8 | frame.sender
            if (scope := link.scopes.get(number)) is None:
                if len(payload) <= len(PAUSE):
                    continue
                scope = link.scopes[number] = _Scope(link, number, int.from_bytes(payload[:8]))
                self._registry(scope.keyspace_id).add_front(front, scope.has_credit, scope.send)
            self._due[scope.keyspace_id] = None
            if payload in (PAUSE, RESUME):
                scope.is_paused = payload == PAUSE
            elif payload:
                self.registries[scope.keyspace_id].on_watches(front, payload, 8)
            else:
                self.registries[scope.keyspace_id].remove_front(front)
                del link.scopes[number]

    def run_once(self, now_s: float) -> bool:
        """Runs a slice of each registry that is due, and sends the output. Returns whether more work is pending."""
        due, self._due = self._due, {}
        self.last_served = due
        links = self._fronts.values()
        for link in links:
            if link.blocked and link.outlet.has_credit():
                due |= link.blocked
                link.blocked.clear()
        if is_sweep := now_s >= self._sweep_at:
            self._sweep_at = now_s + SWEEP_INTERVAL_S
            due |= dict.fromkeys(self.registries)
        backlogs = self._backlogs
        for keyspace_id in due:
            if (registry := self.registries.get(keyspace_id)) is not None:
                if registry.run_once(now_s):
                    self._due[keyspace_id] = None
                if keyspace_id in backlogs and not registry.has_backlog and backlogs.pop(keyspace_id) >= pause_bytes():
                    self._send_request(keyspace_id, RESUME)
                if is_sweep and registry.is_unused:
                    self._drop(keyspace_id)
        if self._closing and next(self._closing[0], None) is None:
            self._closing.popleft()
        for link in links:
            if link.parts:
                link.flush()
        if self._requests:
            self._links.send_control(Process.APPLY, Kind.WATCH_REQUEST, b"".join(self._requests))
            self._requests.clear()
        return bool(self._due or self._closing)

    def _registry(self, keyspace_id: int) -> Registry:
        if keyspace_id not in self.registries:
            ring_bytes = shares.recent_events if keyspace_id == DEFAULT_KEYSPACE_ID else self._ring_bytes
            self.registries[keyspace_id] = Registry(partial(self._send_request, keyspace_id), ring_bytes)
            self._resize_rings()
        return self.registries[keyspace_id]

    def _send_request(self, keyspace_id: int, payload: bytes) -> None:
        self._requests += (SECTION.pack(keyspace_id, len(payload)), payload)

    def _drop(self, keyspace_id: int) -> None:
        registry = self.registries.pop(keyspace_id)
        if not registry.is_unused:
            for link in self._fronts.values():
                link.scopes = {number: one for number, one in link.scopes.items() if one.keyspace_id != keyspace_id}
        self._closing.append(registry.close())
        self._backlogs.pop(keyspace_id, None)
        self._resize_rings()

    def _resize_rings(self) -> None:
        """The named keyspaces' ring buffers have two shares together. The default keyspace's does not shrink."""
        named = len(self.registries) - (DEFAULT_KEYSPACE_ID in self.registries)
        ring_bytes = 2 * shares.recent_events >> named.bit_length()
        if ring_bytes != self._ring_bytes:
            self._ring_bytes = ring_bytes
            for keyspace_id in self.registries.keys() - {DEFAULT_KEYSPACE_ID}:
                self.registries[keyspace_id].resize(ring_bytes)
