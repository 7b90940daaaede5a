"""Supplies the front's HTTP endpoints with process states, and with health probes that use the client read path."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from kvorum.base.protocol.epochs import Epoch
from kvorum.base.runtime.platforms import if_supported
from kvorum.base.wire.call import CallbackCall
from kvorum.errors import NOT_ACTIVE, Status
from kvorum.node.front.epoch import read_epoch
from kvorum.node.front.http.health_checks import OutcomeCallback
from kvorum.node.front.member import Member
from kvorum.node.links.frames import Process
from kvorum.node.links.requests import INTERNAL_USER, PROBE, Op
from kvorum.node.links.state import StateQueries, States, storage_errors
from kvorum.node.processes.child import ChildContext
from kvorum.pb.rpc_pb2 import RangeRequest

LINEARIZABLE_PROBE: Final = RangeRequest(key=b"health").SerializeToString()
SERIALIZABLE_PROBE: Final = RangeRequest(key=b"health", serializable=True).SerializeToString()


class LocalMemberView:
    def __init__(self, child: ChildContext, member: Member, states: StateQueries) -> None:
        self.member_id = child.member_id
        self._child = child
        self._member = member
        self._states = states
        fronts = (Process.FRONT + i for i in range(child.config.front_workers))
        self._processes = (Process.RAFT, Process.APPLY, Process.WATCH, *fronts)

    def cluster_version(self) -> str | None:
        """See MemberView. A member serves only once the cluster's version is agreed."""
        return self._member.cluster_version or None

    def gather_states(self, on_done: Callable[[Mapping[int, Mapping[str, Any]]], None]) -> None:
        self._states.query(set(self._processes), on_done)

    def read_epoch(self, on_done: Callable[[Epoch | Status | None], None]) -> None:
        read_epoch(self._member, on_done)

    def tls_files(self) -> list[tuple[str, str]]:
        """The member's certificate files with their keys, for `certificate_metrics`."""
        clients, peers = self._child.config.client_tls, self._child.config.peer_tls
        listeners = [tls for tls in (clients, peers) if tls is not None]
        files = [
            *((tls.trusted_ca_file, "") for tls in listeners),
            *((tls.cert_file, tls.key_file) for tls in listeners),
            (peers.client_cert_file, peers.client_key_file),
        ]
        if (join := self._child.config.join) is not None and join.issuing_file:
            from kvorum.base.wire.tls.expiry import CLUSTER_SECRET  # a member without TLS does not load ssl

            files.append((join.issuing_file, CLUSTER_SECRET))
        return files

    def processes(self) -> Sequence[int]:
        return self._processes

    def pids(self) -> Sequence[int]:
        supervisor = self._child.parent_pid
        children = _read_if_present(f"/proc/{supervisor}/task/{supervisor}/children")
        if not children:  # The metrics of the supervisor alone would pass for those of the whole member.
            return ()
        return (supervisor, *map(int, children.split()))

    def command_line(self) -> Sequence[str]:
        arguments = _read_if_present(f"/proc/{self._child.parent_pid}/cmdline").split(b"\0")[:-1]
        return [argument.decode(errors="replace") for argument in arguments]

    def probe_range(self, serializable: bool, on_done: OutcomeCallback) -> None:
        def on_result(result: bytes | Status) -> None:
            is_live = serializable and result in NOT_ACTIVE  # a keyspace that is not active is live, but not ready
            on_done(result.message if isinstance(result, Status) and not is_live else None)

        probe = SERIALIZABLE_PROBE if serializable else LINEARIZABLE_PROBE
        self._member.calls.read(CallbackCall(on_result), Op.RANGE, probe, PROBE, INTERNAL_USER)

    def fetch_alarms(self, on_done: Callable[[Sequence[int] | None], None]) -> None:

        def on_states(states: States) -> None:
            apply = states.get(Process.APPLY)
            on_done(None if apply is None else apply["alarm_types"])

        self._states.query({Process.APPLY}, on_states)

    def fetch_storage_errors(self, on_done: Callable[[str, str], None]) -> None:

        def on_states(states: States) -> None:
            corruption, error = storage_errors(*states.values())
            if Process.RAFT not in states:
                error = error or "the raft process does not respond; a WAL sync may be stalled"
            on_done(corruption, error)

        self._states.query({Process.RAFT, Process.APPLY}, on_states)

    def has_leader(self) -> bool:
        return self._member.leader != 0

    def is_learner(self) -> bool:
        return self._member.is_learner


def _read_if_present(path: str) -> bytes:
    with suppress(FileNotFoundError), if_supported():
        return Path(path).read_bytes()
    return b""
