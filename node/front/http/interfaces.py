"""The interface through which the front's HTTP endpoints query the member."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

from kvorum.base.protocol.epochs import Epoch
from kvorum.errors import Status

States = Mapping[int, Mapping[str, Any]]
"""State reports by process. A process that did not respond in time is missing."""


class MemberView(Protocol):
    member_id: int

    def cluster_version(self) -> str | None:
        """MAJOR.MINOR.PATCH, or None while it is not decided."""

    def gather_states(self, on_done: Callable[[States], None]) -> None:
        """Queries the state of every process, including this one; `on_done` gets the timely responses."""

    def read_epoch(self, on_done: Callable[[Epoch | Status | None], None]) -> None:
        """Reports the default keyspace's epoch if it has one, or the error."""

    def processes(self) -> Sequence[int]: ...

    def pids(self) -> Sequence[int]:
        """Their process ids, with the supervisor's; may be called from any thread."""

    def command_line(self) -> Sequence[str]:
        """The command that started the member; may be called from any thread."""
