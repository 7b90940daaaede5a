"""The apply process: owns the database, applies committed entries and serves reads.

Each event loop iteration (`run_once`) receives frames, applies entries and responds (`writes/pipeline.py`), serves
reads, sends events, and gives a turn to parked requests and long reads (`backlog.py`). The store commit and the
background jobs (`maintenance/scheduler.py`) run only when due.
"""

from __future__ import annotations

from math import inf
from typing import Final

from kvorum import errors
from kvorum.node.apply.builder import ApplyComponents
from kvorum.node.apply.host.quota import is_disk_full
from kvorum.node.apply.machine.context import Replies
from kvorum.node.apply.maintenance.internal_proposals import split_replies
from kvorum.node.apply.maintenance.scheduler import TICK_S
from kvorum.node.apply.maintenance.snapshot_results import TASK_TIMEOUT_S
from kvorum.node.apply.maintenance.space import SPACE_CHECK_BYTES
from kvorum.node.apply.mvcc.errors import is_corruption
from kvorum.node.apply.status import build_state_report
from kvorum.node.apply.writes.pipeline import AWAITING_WAL_SYNC, WritePipeline
from kvorum.node.links.frames import (
    APPLIED,
    BACKUP_REQUEST,
    CHECKPOINT_REQUEST,
    FLUSH_REQUEST,
    HEADER_BYTES,
    LEADER_CONFIRMED,
    LEADERSHIP,
    PROGRESS,
    READ_GRANT_RETURNED,
    READ_INDEX,
    READ_INDEX_REQUEST,
    SERVING,
    Frame,
    Kind,
    Process,
)
from kvorum.node.links.link_zmq import Arrivals
from kvorum.node.links.state import state_response

EXPIRY_INTERVAL_S: Final = 0.05

MAX_KEEP_ALIVE_WAIT_S: Final = 1.0
"""Lease expiry waits for pending keep-alives to be served, but no longer than this."""

PROGRESS_INTERVAL_S: Final = 0.1

# Plain ints for the hot path: an enum member lookup costs as much as a call.
_READS: Final = int(Kind.READS)
_ENTRIES: Final = int(Kind.ENTRIES)
_SPECULATIVE_ENTRIES: Final = int(Kind.SPECULATIVE_ENTRIES)
_READ_INDEX: Final = int(Kind.READ_INDEX)


class Apply:
    def __init__(self, components: ApplyComponents) -> None:
        self._components = components
        # Attributes of their own for what a request uses: each lookup counts.
        self._links, self._host, self._now = components.links, components.host, components.host.now
        machine = self._machine = components.machine
        self._store, self._lessor = machine.default.store, machine.default.lessor
        self._membership, self._keyspaces = machine.cluster.membership, machine.keyspaces
        self._leadership, self._metrics, self._outbox = components.leadership, components.metrics, components.outbox
        self._reads, self._read_index = components.reads, components.reads.read_index
        self._backlog, self._shares, self._queues = components.reads.backlog, machine.shares, machine.parking.queues
        self._feeds, self._tracker = components.feeds, components.tracker
        self._flusher, self._space = components.flusher, components.space
        self._writes = WritePipeline(
            machine,
            components.timer,
            components.links,
            components.child.indexes,
            components.host,
            respond=self._respond,
            has_commit_waiters=self._has_commit_waiters,
            on_commit=self._on_commit,
            on_error=self._on_commit_error,
        )
        self._reported_member_changes = 0  # the membership's change count when last reported
        self._has_unreported_progress = False  # not yet reported to raft
        self._requests_committed = 0
        self._more_reads = False
        self._turn_at = 0.0 if self._queues else inf  # when the backlog can continue
        self._progress_at = self._background_at = self._next_expiry_at = self._last_expiry_check_at = 0.0

    def start(self) -> None:
        """Reports the store's position and opens the streams. Call `run_once` afterwards."""
        links = self._links
        cursor = self._machine.cursor
        members = self._membership.state().SerializeToString()
        links.send_control(Process.RAFT, Kind.APPLIED, APPLIED.pack(cursor.index, cursor.term) + members)
        self._report_members()
        links.open_inlet(Process.RAFT, Kind.ENTRIES)
        links.open_inlet(Process.RAFT, Kind.SPECULATIVE_ENTRIES)
        links.open_inlet(Process.RAFT, Kind.REPLIES)

    def poll_timeout_s(self) -> float:
        writes = self._writes
        deadline = writes.due_at
        if writes.state is AWAITING_WAL_SYNC:
            return min(TICK_S, max(0.0, deadline - self._now()))
        if self._more_reads or (self._feeds.pending and self._feeds.has_credit()):
            return 0
        if self._turn_at < deadline:
            deadline = self._turn_at
        if self._background_at < deadline:
            deadline = self._background_at
        if self._read_index.waiting and (due_at := self._read_index.due_at) is not None and due_at < deadline:
            deadline = due_at
        remaining_s = deadline - self._now()
        if self._backlog.reads and remaining_s > TASK_TIMEOUT_S:
            return TASK_TIMEOUT_S
        return remaining_s if remaining_s > 0 else 0

    def run_once(self, arrivals: Arrivals) -> None:
        now = self._now()
        self._host.heartbeat(now)
        writes, reads = self._writes, self._reads
        if writes.state is AWAITING_WAL_SYNC:
            held = writes.resume(arrivals, now)
            if held is None:
                return
            arrivals = held
            self._after_execution()
        control, data = arrivals
        for frame in control:
            if frame.kind == _READ_INDEX:
                self._read_index.on_index(*READ_INDEX.unpack_from(frame.data, HEADER_BYTES))
            else:
                self._on_control(frame, now)
        for frame in data:
            kind = frame.kind
            if kind == _READS:
                reads.on_frame(frame)
            elif kind == _ENTRIES:
                writes.on_frame(frame)
            elif kind == _SPECULATIVE_ENTRIES and self._is_only_work(arrivals) and writes.speculate(frame, now):
                if writes.state is AWAITING_WAL_SYNC:
                    return
                now = self._after_execution()
            else:
                self._on_data(frame)
        self._work(now)

    def _work(self, now: float) -> None:
        """The rest of an iteration, after its frames are queued."""
        writes, reads = self._writes, self._reads
        if self._read_index.waiting:
            self._request_read_index(now)
        if writes.has_entries:
            writes.execute(now)
            now = self._after_execution()
        self._lessor.advance_clock(now)
        if not self._leadership.is_caught_up:
            self._update_leadership(now)
        if self._read_index.waiting:
            reads.enqueue_ready(self._read_index.take_ready(self._machine.dispatched_index))
        self._more_reads = reads.serve()
        if self._machine.cluster.v2 is not None:
            self._machine.cluster.v2.send_events(self._outbox)
        self._outbox.flush()
        if self._feeds.pending:
            self._feeds.send()
        if self._queues or self._backlog.reads or self._turn_at < inf or self._shares.charged:
            now = self._run_backlog()
        if now >= writes.commit_at:
            writes.commit(now)
        if now >= self._background_at or now >= self._next_expiry_at or self._lessor.stale_checkpoints:
            self._run_background(self._now())

    def _run_backlog(self) -> float:
        """Returns the current time."""
        backlog, writes = self._backlog, self._writes
        has_parked_requests, was_busy, executed = (
            bool(self._queues),
            bool(backlog.busy),
            self._machine.executed_requests,
        )
        backlog.run(writes)
        now = self._after_execution() if has_parked_requests else self._now()
        self._outbox.flush()
        if now >= writes.commit_at:  # before the round ends, because keyspaces are charged for it
            writes.commit(now)
        # A member that is still catching up has no clients to protect, and pauses would delay its start many times
        # over.
        if self._keyspaces.named and (was_busy or backlog.busy) and self._leadership.is_serving:
            backlog.pace(self._host.cpu_wait_s())
        # After a parked request, the next iteration sends its events.
        self._turn_at = backlog.due_at(now) if executed == self._machine.executed_requests else now
        self._shares.end_round(backlog.busy, has_unread_requests=writes.has_entries or self._more_reads)
        return now

    def _is_only_work(self, arrivals: Arrivals) -> bool:
        return len(arrivals.data) == 1 and not (arrivals.control or self._more_reads or self._turn_at < inf)

    def _after_execution(self) -> float:
        """Returns the current time. New leases start from it, so slow execution never shortens them."""
        now = self._now()
        self._reads.leases.retry_waiting()
        self._feeds.on_executed(self._machine.default)
        if long_replies := self._machine.long_replies:
            for long_reply in long_replies:
                self._reads.send_long_reply(*long_reply)
            long_replies.clear()
        if compaction_replies := self._machine.compaction_replies:
            self._machine.compaction_replies = []
            for reply in compaction_replies:
                self._components.compactions.add_waiter(*reply)
        if (
            (self._keyspaces.has_updates and self._tracker.after_execution(now))
            or compaction_replies
            or self._reported_member_changes != self._membership.changes
            or not self._store.compaction.is_idle
        ):
            self._writes.commit(now)
            self._background_at = 0.0
        return now

    def _run_background(self, now: float) -> None:
        """Lease expiry and the scheduler's jobs. Sets when it is due again."""
        components = self._components
        components.child.indexes.count_apply_tick()
        self._reads.fail(self._read_index.take_stalled(self._machine.dispatched_index, now), errors.TIMEOUT)
        if (now >= self._next_expiry_at or self._lessor.stale_checkpoints) and (
            not self._more_reads or now - self._last_expiry_check_at > MAX_KEEP_ALIVE_WAIT_S
        ):
            self._last_expiry_check_at = now
            self._next_expiry_at = now + EXPIRY_INTERVAL_S
            if self._leadership.is_serving:
                components.lease_expiry.expire(now)
        if components.checkpoints.is_busy or components.backups.is_busy:
            self._writes.commit(now)  # snapshots see only what is committed
        deadline = components.scheduler.run(now)
        if self._has_unreported_progress and now >= self._progress_at:
            self._report_progress(now)
        self._outbox.flush()
        if self._has_unreported_progress:
            deadline = min(deadline, self._progress_at)
        self._background_at = deadline

    def _has_commit_waiters(self) -> bool:
        return not (
            not self._store.is_watched()
            and self._leadership.is_caught_up
            and self._reads.is_idle
            and not self._queues
            and self._store.compaction.is_idle
            and self._reported_member_changes == self._membership.changes
            and not self._lessor.has_backlog
            and not (self._keyspaces.has_updates or self._feeds.pending)
            and not (self._machine.cluster.v2 is not None and self._machine.cluster.v2.has_unsent_events)
        )

    def _on_data(self, frame: Frame) -> None:
        if frame.kind == Kind.FORWARDS:
            self._on_forwards(frame)
        elif frame.kind == Kind.ABANDONED_READS:
            self._reads.on_abandoned_reads(frame)
        elif frame.kind == Kind.REPLIES:
            self._on_proposal_rejected(frame)
        else:
            self._writes.on_frame(frame)

    def _on_control(self, frame: Frame, now: float) -> None:
        kind, data, components = frame.kind, frame.data, self._components
        self._writes.commit(now)  # snapshots and metrics must include every acknowledged write
        self._background_at = 0.0
        if kind == Kind.WATCH_REQUEST:
            self._feeds.on_requests(data)
        elif kind == Kind.CHECKPOINT_REQUEST:
            components.checkpoints.request(*CHECKPOINT_REQUEST.unpack_from(data, HEADER_BYTES))
        elif kind == Kind.BACKUP_REQUEST:
            request_id, keyspace_id = BACKUP_REQUEST.unpack_from(data, HEADER_BYTES)
            is_ready = self._writes.catch_up_check(self._keyspaces.named.get(keyspace_id))
            components.backups.request(frame.sender, request_id, keyspace_id, is_ready)
        elif kind == Kind.STATE_REQUEST:
            self._links.send_control(
                frame.sender, Kind.STATE, state_response(frame, build_state_report(components, now))
            )
        elif kind == Kind.FLUSH_REQUEST:
            (self._space.flush_at_index,) = FLUSH_REQUEST.unpack_from(data, HEADER_BYTES)
        elif kind == Kind.LEADER_CONFIRMED:
            term, valid_until = LEADER_CONFIRMED.unpack_from(data, HEADER_BYTES)
            self._leadership.on_quorum_confirmed(term, valid_until, now)
            self._reads.leases.retry_waiting()
        else:
            assert kind == Kind.LEADERSHIP, f"apply got a control frame of kind {kind}"
            self._on_leadership(frame, now)

    # leadership

    def _on_leadership(self, frame: Frame, now: float) -> None:
        term, leader, catch_up_to, single_voter = LEADERSHIP.unpack_from(frame.data, HEADER_BYTES)
        self._store.set_term(term)
        read_grant_revoked = self._leadership.on_leadership(term, leader, catch_up_to, single_voter, now)
        self._tracker.on_leadership(now)
        self._reads.fail(self._read_index.on_leadership(term, leader, now), errors.LEADER_CHANGED)
        self._reads.leases.retry_waiting()
        if read_grant_revoked:  # earlier reads arrived under the read grant, so the store is current for them
            self._links.send_control(Process.RAFT, Kind.READ_GRANT_RETURNED, READ_GRANT_RETURNED.pack(term))

    def _update_leadership(self, now: float) -> None:
        leadership, machine = self._leadership, self._machine
        was_serving = leadership.is_serving
        # At startup, a parked request may be one that this member has acknowledged, such as AuthEnable.
        leadership.on_applied(
            machine.dispatched_index if was_serving else machine.applied_index, machine.dispatched_term, now
        )
        self._tracker.on_leadership(now)
        if not leadership.is_caught_up:
            return
        self._reads.leases.retry_waiting()
        if leadership.has_read_grant:
            self._reads.enqueue_ready(self._read_index.take_all())
        if not was_serving:
            for front in self._components.fronts:
                serving = SERVING.pack(self._store.revision, *self._machine.default.access)
                self._links.send_control(front, Kind.SERVING, serving)

    def _request_read_index(self, now: float) -> None:
        """Sends a ReadIndex request if due, also covering the reads just received, and fails timed-out reads."""
        read_index = self._read_index
        due_at = read_index.due_at
        if due_at is not None and now >= due_at:
            self._reads.fail(read_index.take_expired(now), errors.TIMEOUT)
        request_id = read_index.next_request(now)
        if request_id is not None:
            self._links.send_control(Process.RAFT, Kind.READ_INDEX_REQUEST, READ_INDEX_REQUEST.pack(request_id))

    def _on_forwards(self, frame: Frame) -> None:
        if not self._reads.on_forwards(frame):
            self._components.logger.warn("dropped an invalid message forwarded by a peer", size=frame.end - frame.start)

    def _report_members(self) -> None:
        self._reported_member_changes = self._membership.changes
        members = self._membership.state().SerializeToString()
        for process in (Process.RAFT, *self._components.fronts):
            self._links.send_control(process, Kind.MEMBERS, members)

    def _report_progress(self, now: float) -> None:
        self._has_unreported_progress = False
        self._progress_at = now + PROGRESS_INTERVAL_S
        self._links.send_control(Process.RAFT, Kind.PROGRESS, PROGRESS.pack(self._machine.dispatched_index))

    # entries

    def _respond(self, replies: Replies) -> None:
        for process, packed in replies.items():
            if process == Process.APPLY:
                self._components.proposals.on_replies(packed, self._now())
                self._next_expiry_at = 0.0  # the next revokes follow without waiting for the timer
            else:
                self._outbox.add(process, packed)
        self._outbox.flush()

    def _on_commit(self, size_bytes: int, took_s: float) -> None:
        self._metrics.commit_s.observe(took_s)
        self._has_unreported_progress = True
        self._background_at = min(self._background_at, self._progress_at)
        requests = self._machine.executed_requests
        self._flusher.on_commit(requests - self._requests_committed, size_bytes)
        self._requests_committed = requests
        space = self._space
        space.unchecked_bytes += size_bytes
        if space.unchecked_bytes >= SPACE_CHECK_BYTES:
            space.check()
        if self._reported_member_changes != self._membership.changes:
            self._report_members()

    def _on_commit_error(self, error: Exception) -> None:
        # A defragmentation that has found the damage responds before the member exits.
        if is_corruption(error) and not self._metrics.defrag_inflight:
            raise error
        self._components.logger.error("cannot write to the database, trying again", error=str(error))
        if is_disk_full(error):
            self._space.raise_no_space(str(error), is_disk_shortage=True)

    def _on_proposal_rejected(self, frame: Frame) -> None:
        """Raft rejected an internal proposal because the WAL's disk is full."""
        self._links.consume(frame.sender, frame.kind, frame.end - frame.start)
        self._components.proposals.on_replies(split_replies(frame.data), self._now())

    def close(self) -> None:
        """Flushes, so that the next start has nothing to replay, and closes the database."""
        self._host.close()
        with self._host.long_operation("flushing the database"):
            self._writes.close()
            self._reads.close()
            self._components.scheduler.close()
            self._store.close()
