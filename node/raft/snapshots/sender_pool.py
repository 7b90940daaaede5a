"""Starts and monitors raft's snapshot sender subprocesses, one per lagging follower."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable, Sequence
from typing import Final

from kvorum.base.backoff import Backoff
from kvorum.base.runtime.spawn import ChildProcess
from kvorum.base.telemetry.log import Logger, LogSettings
from kvorum.node.config import PeerTls
from kvorum.node.links.stats import Histogram, MetricValues, histogram
from kvorum.node.raft.core import Message
from kvorum.node.raft.peers.codec import encode
from kvorum.node.raft.peers.identity import PeerIdentity
from kvorum.node.raft.snapshots.sender import SendJob, main

PROCESSES_MAX: Final = 3
"""Limit on concurrent transfers; further ones fail. Each process uses 35 MiB, 20 of them private."""

BACKOFF: Final = Backoff(1.0, 30.0)
"""Failures are reported with exponential backoff, because the core retries immediately."""


class _TransferState:
    __slots__ = ("consecutive_failures", "duration_s", "failures", "process", "started_at", "successes", "timer")

    def __init__(self) -> None:
        self.process: ChildProcess | None = None
        self.timer: asyncio.TimerHandle | None = None
        self.started_at = 0.0
        self.consecutive_failures = 0
        self.successes = 0
        self.failures = 0
        self.duration_s: Histogram = histogram("etcd_network_snapshot_send_total_duration_seconds")


class SenderPool:
    """The pool of sender processes. `send` implements `Transport.send_snapshot` and needs a running event loop."""

    def __init__(
        self,
        *,
        identity: PeerIdentity,
        tls: PeerTls | None,
        urls: Callable[[int], Sequence[str]],
        on_sent: Callable[[int, bool], None],
        log: LogSettings,
        logger: Logger,
    ) -> None:
        """`urls`: a member's peer URLs. `on_sent` is `TransportHandlers.on_snapshot_sent`."""
        self._loop = asyncio.get_running_loop()
        self._identity = identity
        self._tls = tls
        self._urls = urls
        self._on_sent = on_sent
        self._log = log
        self._logger = logger
        self._members: dict[int, _TransferState] = {}
        self._watched: set[ChildProcess] = set()  # includes killed processes that have not exited yet

    def send(self, message: Message, path: str) -> None:
        """Starts a sender (3 ms), silently killing any earlier one for the same member."""
        to = message.to
        self.stop(to)
        member = self._members.setdefault(to, _TransferState())
        member.started_at = time.monotonic()
        in_flight = sum(other.process is not None for other in self._members.values())
        if in_flight >= PROCESSES_MAX:
            self._logger.warn("snapshot delayed by other transfers", remote_peer_id=f"{to:x}", under_way=in_flight)
            self._on_finished(to, False)
            return
        job = SendJob(
            parent_pid=os.getpid(),
            member=to,
            urls=tuple(self._urls(to)),
            tls=self._tls,
            metadata=self._identity.metadata(to),
            path=path,
            message=b"".join(encode([message])),
            log=self._log,
        )
        process = ChildProcess(main, (job,), "kvorum-snapshot")
        try:
            process.start()
        except OSError as error:  # temporarily out of processes or memory
            self._logger.warn("cannot send a snapshot", remote_peer_id=f"{to:x}", error=str(error))
            self._on_finished(to, False)
            return
        member.process = process
        self._watched.add(process)
        self._loop.add_reader(process.sentinel, self._on_exit, to, process)

    def stop(self, to: int) -> None:
        """Silently cancels the transfer to a member, after its removal or a loss of leadership."""
        member = self._members.get(to)
        if member is None:
            return
        if member.timer is not None:
            member.timer.cancel()
            member.timer = None
        if member.process is not None:
            member.process.kill()  # do not wait: it may be blocked on a hung disk
            member.process = None

    def stop_all(self) -> None:
        for to in self._members:
            self.stop(to)

    def close(self) -> None:
        self.stop_all()
        for process in list(self._watched):
            self._reap(process)

    def metrics(self) -> MetricValues:
        members = [(f"{to:x}", member) for to, member in self._members.items()]
        return {
            "etcd_network_snapshot_send_inflights_total": [
                [[name], int(member.process is not None)] for name, member in members
            ],
            "etcd_network_snapshot_send_success": [[[name], member.successes] for name, member in members],
            "etcd_network_snapshot_send_failures": [[[name], member.failures] for name, member in members],
            "etcd_network_snapshot_send_total_duration_seconds": [
                [[name], member.duration_s.snapshot()] for name, member in members
            ],
        }

    def _on_exit(self, to: int, process: ChildProcess) -> None:
        status = self._reap(process)
        member = self._members[to]
        if member.process is not process:
            return
        member.process = None
        if status is not None and status < 0:
            self._logger.warn("a snapshot sender process was killed", remote_peer_id=f"{to:x}", signal=-status)
        self._on_finished(to, status == 0)

    def _reap(self, process: ChildProcess) -> int | None:
        self._watched.discard(process)
        self._loop.remove_reader(process.sentinel)
        process.join()
        status: int | None = process.exitcode
        process.close()
        return status

    def _on_finished(self, to: int, ok: bool) -> None:
        member = self._members[to]
        backoff_s = 0.0
        if ok:
            member.successes += 1
            member.consecutive_failures = 0
            member.duration_s.observe(time.monotonic() - member.started_at)
        else:
            member.failures += 1
            member.consecutive_failures += 1
            backoff_s = BACKOFF.after_failures(member.consecutive_failures)
        member.timer = self._loop.call_later(backoff_s, self._report, to, ok)

    def _report(self, to: int, ok: bool) -> None:
        self._members[to].timer = None
        self._on_sent(to, ok)
