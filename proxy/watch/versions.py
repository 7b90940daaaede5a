"""Detects from a member's version whether the proxy can trust its watch progress responses."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final

from kvorum.base.protocol.methods import STATUS
from kvorum.base.upstream.interfaces import UnaryTransport
from kvorum.base.upstream.replies import parsing_callback
from kvorum.base.upstream.upstream import RETRY_TIMEOUT_S
from kvorum.base.wire.grpc.calls import Fields
from kvorum.pb.rpc_pb2 import StatusResponse

ORDERED_PROGRESS: Final = (3, 5, 8)
"""Older members can send a progress response before the events that it covers (WP8, X14)."""

OLD_VERSION_S: Final = 60.0
"""How long an older version is remembered: the member may be upgraded while no watch stream would show a restart."""

_NUMBERS: Final = re.compile(r"(\d+)\.(\d+)\.(\d+)")


def version_of(status: StatusResponse) -> tuple[int, ...]:
    """The version in a StatusResponse; () if it cannot be parsed."""
    match = _NUMBERS.match(status.version)
    return tuple(map(int, match.groups())) if match is not None else ()


class MemberVersion:
    """What is known about the version of the active endpoint."""

    def __init__(self, upstream: UnaryTransport, now: Callable[[], float]) -> None:
        self._upstream = upstream
        self._now = now
        self._is_ordered: bool | None = None
        self.is_kvorum = False
        self._fetched_at = 0.0
        self._resets = 0
        self._queries: dict[Fields, dict[Callable[[], None], None]] = {}

    @property
    def has_ordered_progress(self) -> bool | None:
        """Whether a progress response always follows all events up to its revision (WP5); None if it is not known."""
        if self._is_ordered is False and self._now() > self._fetched_at + OLD_VERSION_S:
            self._is_ordered = None
        return self._is_ordered

    def reset(self) -> None:
        """The member may have changed."""
        self._is_ordered = None
        self.is_kvorum = False
        self._resets += 1

    def on_extension(self) -> None:
        """Only kvorum sends a WatchExtension. By the first progress request, no token may be valid for a query."""
        self._is_ordered = self.is_kvorum = True

    def fetch(self, credentials: Fields, done: Callable[[], None]) -> None:
        """Queries the version and calls `done`, also after a failure."""
        if credentials in self._queries:
            self._queries[credentials][done] = None
            return
        self._queries[credentials] = {done: None}
        resets = self._resets

        def on_status(code: int, _text: str, status: StatusResponse) -> None:
            if not code and resets == self._resets:
                self._is_ordered, self._fetched_at = version_of(status) >= ORDERED_PROGRESS, self._now()
            for callback in self._queries.pop(credentials):
                callback()

        self._upstream.call(STATUS, b"", parsing_callback(StatusResponse, on_status), credentials, RETRY_TIMEOUT_S)
