"""Remembers the sizes of the lists that a server has dropped for lack of memory.

A read that waits after its reply was dropped is executed twice. Further reads of that range can wait before they are
executed instead. Nothing is remembered while the server keeps up, so reads then pay only for one check.
"""

from collections.abc import Hashable
from typing import Final

from google.protobuf.message import DecodeError

from kvorum.base.timers import CallLater
from kvorum.pb.rpc_pb2 import RangeRequest

MAX_RANGES: Final = 1024

FORGET_S: Final = 5.0
"""The sizes are forgotten after this time, even while reads wait. They may wait only because a distant member needs
more of them in flight than can be reserved."""


class KnownSizes(dict[int, int]):
    def __init__(self, call_later: CallLater) -> None:
        super().__init__()
        self._call_later = call_later

    def remember(self, scope: Hashable, request: bytes, size_bytes: int) -> None:
        """`scope` identifies the keyspace or tenant, and `request` is a RangeRequest."""
        if not self:
            self._call_later(FORGET_S, self.clear)
        elif len(self) >= MAX_RANGES:
            del self[next(iter(self))]
        self[_range_id(scope, request)] = size_bytes

    def size_of(self, scope: Hashable, request: bytes) -> int | None:
        try:
            return self.get(_range_id(scope, request))
        except DecodeError:
            return None  # the apply process rejects it


def _range_id(scope: Hashable, request: bytes) -> int:
    """The same for requests whose replies have about the same size."""
    read = RangeRequest.FromString(request)
    return hash((scope, read.key, read.range_end, read.limit.bit_length(), read.keys_only, read.count_only))
