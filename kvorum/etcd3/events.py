"""python-etcd3's watch event and response types."""

from __future__ import annotations

from typing import Any

from kvorum.pb import mvcc_pb2 as mvcc
from kvorum.pb import rpc_pb2 as rpc


class Event:
    """A change of a key. It has the key's fields (`value`, `mod_revision`, …), and the previous ones as `prev_value`
    etc."""

    def __init__(self, event: mvcc.Event) -> None:
        self.key = event.kv.key
        self._event = event

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        if name.startswith("prev_"):
            return getattr(self._event.prev_kv, name.removeprefix("prev_"))
        return getattr(self._event.kv, name)

    def __str__(self) -> str:
        return f"{type(self).__name__} key={self.key!r} value={self._event.kv.value!r}"


class PutEvent(Event):
    """A key was put."""


class DeleteEvent(Event):
    """A key was deleted."""


def new_event(event: mvcc.Event) -> Event:
    """Wraps an event in the class for its type."""
    return DeleteEvent(event) if event.type == mvcc.Event.DELETE else PutEvent(event)


class WatchResponse:
    """The header and events of one watch response."""

    def __init__(self, header: rpc.ResponseHeader, events: list[Event]) -> None:
        self.header = header
        self.events = events
