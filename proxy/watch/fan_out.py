"""Chooses when a large cohort's event is written directly to the sockets, and for which of its streams."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from kvorum.base.protocol.watch_replies import Reply
from kvorum.base.timers import CallSoon
from kvorum.base.wire.grpc.fan_out import MIN_BATCH_STREAMS, write_each
from kvorum.base.wire.grpc.server_calls import ServerStream
from kvorum.base.wire.routes import Route

if TYPE_CHECKING:
    from kvorum.proxy.watch.cohort import CohortMember, Ids

QUIET_ITERATIONS: Final = 16
"""A direct write saves about a tenth of a write, and adds a whole one if another event follows in its iteration."""

MAX_DIRECT_STREAMS: Final = 512
"""Where there are tenants, the events of a larger cohort are buffered. Its direct writes would be one long step,
whereas the server writes buffered output in each tenant's time."""


class BurstDetector:
    """Predicts whether a fan-out is the only one of its event loop iteration. The proxy gets a burst's events one by
    one, so it cannot know. After a burst, it buffers events until several in a row have come singly."""

    __slots__ = ("_buffered_iterations", "_call_soon", "_has_fan_out")

    def __init__(self, call_soon: CallSoon) -> None:
        self._call_soon = call_soon
        self._has_fan_out = False
        self._buffered_iterations = 0

    def begin_fan_out(self) -> bool:
        """Returns whether it should write directly."""
        if self._has_fan_out:
            self._buffered_iterations = QUIET_ITERATIONS + 1
        else:
            self._has_fan_out = True
            self._call_soon(self._end_iteration)
        return not self._buffered_iterations

    def _end_iteration(self) -> None:
        self._has_fan_out = False
        self._buffered_iterations = max(0, self._buffered_iterations - 1)


class FanOut:
    """A cohort's streams in flat lists, each of which gets the same frame. Valid until its membership changes."""

    __slots__ = ("_buffered", "_lists", "_members")

    def __init__(self, members: Mapping[CohortMember, Ids]) -> None:
        self._members = members
        self._lists: dict[tuple[bytes, int, Route], tuple[list[CohortMember], list[ServerStream]]] = {}
        self._buffered: dict[CohortMember, Ids] = {}
        """Other kinds of stream, and those whose connection gets several responses, which should share a write."""
        counts = Counter([wire.connection for stream in members if type(wire := stream.wire) is ServerStream])
        for stream, ids in members.items():
            wire = stream.wire
            if (
                type(ids) is bytes
                and type(wire) is ServerStream
                and counts[wire.connection] == 1
                and not wire.head.gzip
            ):
                streams, wires = self._lists.setdefault((ids, wire.id, wire.route), ([], []))
                streams.append(stream)
                wires.append(wire)
            else:
                self._buffered[stream] = ids
        lists, self._lists = self._lists, {}
        for key, (streams, wires) in lists.items():
            if len(streams) >= MIN_BATCH_STREAMS:
                self._lists[key] = streams, wires
            else:  # a list for each watch ID would take more memory than the watches
                self._buffered.update(dict.fromkeys(streams, key[0]))

    def write(self, reply: Reply) -> Mapping[CohortMember, Ids]:
        """Returns the watches that need the normal send path."""
        if self._would_delay_tenants():
            return self._members
        unwritten = self._buffered.copy()
        for (id_field, _, _), (streams, wires) in self._lists.items():
            for index in write_each(wires, reply.framed(id_field), reply.pieces):
                unwritten[streams[index]] = id_field
            connection = wires[0].connection
            connection.wake(connection)  # only its server's next flush allows further direct writes
        return unwritten

    def _would_delay_tenants(self) -> bool:
        if len(self._members) - len(self._buffered) <= MAX_DIRECT_STREAMS:
            return False
        _, wires = next(iter(self._lists.values()))
        return wires[0].connection.shared.has_tenants()
