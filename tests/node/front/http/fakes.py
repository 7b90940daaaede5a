"""A fake member behind the front's HTTP routes."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from kvorum.node.front.http.health_checks import OutcomeCallback
from kvorum.node.links.frames import Process


class FakeMember:
    """A member whose probes return the configured result at once, or never if they are listed in `unresponsive`."""

    member_id = 0x8E9E05C52164694D

    def __init__(self) -> None:
        self.active: Sequence[int] | None = ()
        self.leader = True
        self.storage_errors = ("", "")
        self.learner = False
        self.read_errors: dict[bool, str] = {}
        self.unresponsive: set[str] = set()
        self.probed: list[str] = []
        self.held: list[Callable[[], None]] = []
        self.version: str | None = "3.7.0"
        self.states: dict[int, dict[str, Any]] = {
            Process.RAFT: {"term": 2, "leader": self.member_id, "committed": 10, "metrics": {}},
            Process.APPLY: {"applied": 9, "metrics": {"etcd_mvcc_put_total": 3}},
        }

    def probe_range(self, serializable: bool, on_done: OutcomeCallback) -> None:
        name = "serializable" if serializable else "linearizable"
        self.probed.append(name)
        error = self.read_errors.get(serializable)
        if name in self.unresponsive:
            self.held.append(lambda: on_done(error))
        else:
            on_done(error)

    def fetch_alarms(self, on_done: Callable[[Sequence[int] | None], None]) -> None:
        self.probed.append("alarms")
        if "alarms" not in self.unresponsive:
            on_done(self.active)

    def fetch_storage_errors(self, on_done) -> None:
        on_done(*self.storage_errors)

    def has_leader(self) -> bool:
        return self.leader

    def is_learner(self) -> bool:
        return self.learner

    def cluster_version(self) -> str | None:
        return self.version

    def gather_states(self, on_done: Callable[[Mapping[int, Mapping[str, Any]]], None]) -> None:
        on_done(self.states)

    def processes(self) -> Sequence[int]:
        return (Process.RAFT, Process.APPLY, Process.WATCH)

    def pids(self) -> Sequence[int]:
        return ()

    def command_line(self) -> Sequence[str]:
        return ("kvorum", "--name", "a", "--discovery-password", "secret")
