"""The interface of Raft's peer transport, implemented by `peers` and by the simulated network."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Protocol

from kvorum.node.links.stats import MetricValues
from kvorum.node.raft.core import Message


class TransportHandlers(Protocol):
    """A transport's callbacks. They are never invoked from within a Transport method."""

    def on_messages(self, sender: int, messages: Sequence[Message]) -> None:
        """A peer's messages, in send order. All are from `sender` to this member, except that forwarded PROP and
        READ_INDEX messages keep their original sender."""

    def on_forward(self, sender: int, payload: bytes) -> None:
        """A payload that a peer passed to `forward`."""

    def on_unreachable(self, member: int) -> None:
        """Messages to `member` were dropped or may be lost, because it is disconnected or not reading."""

    def on_snapshot_sent(self, member: int, ok: bool) -> None:
        """The result of `send_snapshot`."""

    def on_snapshot_received(self, message: Message) -> None:
        """A complete, durable snapshot has arrived with this SNAP message."""

    def on_removed(self) -> None:
        """A peer reports that this member was permanently removed."""

    def on_moved(self) -> None:
        """A peer reports that this member now runs on another machine, so this disk is outdated."""


class Transport(Protocol):
    """The peer transport. Delivery is at most once, and ordered per member and kind."""

    def set_members(self, urls: Mapping[int, Sequence[str]], removed: Collection[int]) -> None:
        """Sets all peers with their URLs, and the permanently removed IDs."""

    def send(self, messages: Sequence[Message]) -> None:
        """Sends messages other than SNAP asynchronously and in order. Call it once per loop iteration."""

    def forward(self, member: int, payload: bytes) -> None:
        """Sends opaque bytes to a peer's raft process; dropped if it is unreachable or not reading."""

    def send_snapshot(self, message: Message, path: str) -> None:
        """Sends a SNAP message with the checkpoint at `path`. Completes with `on_snapshot_sent`."""

    def connected_since(self, member: int) -> float | None:
        """Since when (monotonic seconds) `member` has been continuously connected; None if it is not."""

    def metrics(self) -> MetricValues:
        """The peer connection metrics; see `kvorum.node.links.stats`."""
