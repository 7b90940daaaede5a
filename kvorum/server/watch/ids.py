"""Sends one response to many identical watches of a stream, for which it differs only in the watch ID."""

from __future__ import annotations

from collections.abc import Callable

from kvorum.base.protocol.watch_replies import Reply
from kvorum.base.wire.routes import ReplyStream


class WatchIds[V](dict[bytes, V]):
    """Watches by their encoded ID fields. Change it only through its own methods."""

    __slots__ = ("_by_length",)

    def __init__(self, watches: dict[bytes, V]) -> None:
        super().__init__(watches)
        self._by_length: list[list[bytes]] | None = None
        """The ID fields in the order of sending; None if they must be grouped again."""

    def add(self, watches: dict[bytes, V]) -> None:
        self._by_length = None
        self.update(watches)

    def discard(self, id_field: bytes) -> None:
        self._by_length = None
        del self[id_field]

    def _grouped(self) -> list[list[bytes]]:
        if self._by_length is None:
            by_length: dict[int, list[bytes]] = {}
            for id_field in self:
                by_length.setdefault(len(id_field), []).append(id_field)
            self._by_length = [by_length[length] for length in sorted(by_length)]
        return self._by_length

    def send(self, reply: Reply, wire: ReplyStream, send_framed: Callable[[bytes, int], bool | None]) -> int:
        """Returns how many were served before the stream was full, or `send_framed` returned False."""
        served = 0
        for id_fields in self._grouped():
            for framed, count in reply.chunks(id_fields):
                if (served and not wire.writable) or send_framed(framed, count * reply.pieces) is False:
                    return served
                served += count
        return served

    def take_served(self, count: int) -> WatchIds[V]:
        """Removes and returns the watches that `send` has served. The cost does not depend on the others."""
        served: dict[bytes, V] = {}
        for id_fields in self._grouped():
            taken = id_fields[: count - len(served)]
            del id_fields[: len(taken)]
            served.update({id_field: self.pop(id_field) for id_field in taken})
        self._by_length = list(filter(None, self._grouped()))
        return WatchIds(served)
