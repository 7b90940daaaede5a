"""The apply process: owns the database, applies committed entries and serves reads.

Each event loop iteration (`turn`) receives frames, applies entries and responds (`writes/pipeline.py`), serves reads
and sends events. The store commit and background work run only when due.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from kvorum import errors
from kvorum.node import membership
from kvorum.node.apply.event_feed import EventFeed
from kvorum.node.apply.host.host import Host
from kvorum.node.apply.host.quota import PRESSURE_BYTES, is_disk_full, no_space_reason
from kvorum.node.apply.keyspaces.maintenance import KeyspaceMaintenance
from kvorum.node.apply.keyspaces.metrics import KeyspaceMetrics
from kvorum.node.apply.leadership import Leadership
from kvorum.node.apply.machine import alarms, lessor
from kvorum.node.apply.machine.alarms import Alarms
from kvorum.node.apply.machine.auth import rows as auth_rows
from kvorum.node.apply.machine.auth.tokens import SimpleTokens
from kvorum.node.apply.machine.auth.users import AuthStore
from kvorum.node.apply.machine.lessor import Lessor
from kvorum.node.apply.machine.state_machine import Replies, StateMachine
from kvorum.node.apply.maintenance.auto_compaction import compactor_from_settings
from kvorum.node.apply.maintenance.compactor import Compactor
from kvorum.node.apply.maintenance.internal_proposals import InternalProposals, split_replies
from kvorum.node.apply.maintenance.reclaimer import Reclaimer
from kvorum.node.apply.maintenance.scrubber import Scrubber
from kvorum.node.apply.maintenance.store_health import StoreHealth
from kvorum.node.apply.metrics import ApplyMetrics
from kvorum.node.apply.mvcc.errors import is_corruption
from kvorum.node.apply.mvcc.message import HeaderFields
from kvorum.node.apply.outbox import Outbox
from kvorum.node.apply.reads.dispatch import ReadDispatcher
from kvorum.node.apply.snapshots.backups import Backups
from kvorum.node.apply.snapshots.checkpoint import Checkpoints
from kvorum.node.apply.status import build_state_report
from kvorum.node.apply.timing import ApplyTimer
from kvorum.node.apply.writes.flusher import Flusher
from kvorum.node.apply.writes.pipeline import AWAITING_WAL_SYNC, WritePipeline
from kvorum.node.flags.gates import COMPACT_HASH_CHECK, LEASE_CHECKPOINT, PRIORITY_REQUEST, STOP_ON_DEFRAGMENT
from kvorum.node.links.frames import (
    APPLIED,
    BACKUP_REQUEST,
    CHECKPOINT_REQUEST,
    DEFRAGMENTING,
    DISK_PRESSURE,
    FLUSH_REQUEST,
    FLUSHED,
    GRANT_RETURNED,
    HEADER_BYTES,
    LEADER_CONFIRMED,
    LEADERSHIP,
    PROGRESS,
    READ_INDEX,
    READ_INDEX_REQUEST,
    SERVING,
    Frame,
    Kind,
    Process,
)
from kvorum.node.links.link import Streams
from kvorum.node.links.link_zmq import Arrivals
from kvorum.node.links.state import state_response
from kvorum.node.membership import Membership
from kvorum.node.processes.child import ChildContext
from kvorum.node.slow_log import SlowLog
from kvorum.pb.rpc_pb2 import AlarmType
from kvorum.telemetry.log import Logger

TICK_S: Final = 0.5
"""Interval for checking leases, the quota and auto-compaction; also the maximum poll timeout."""

LONG_READS_BUDGET_S: Final = 0.001
"""Time per loop iteration for sliced reads. A write that arrives meanwhile has to wait."""

TASK_TIMEOUT_S: Final = 0.01

SPACE_CHECK_BYTES: Final = 1 << 20
"""After this many logged bytes, quota and disk space are checked without waiting for the tick."""

EXPIRY_INTERVAL_S: Final = 0.05
"""Minimum interval between lease expiry checks."""

MAX_KEEP_ALIVE_WAIT_S: Final = 1.0
"""Lease expiry waits for pending keep-alives to be served, but no longer than this."""

PROGRESS_INTERVAL_S: Final = 0.1
"""Interval for reporting the applied index to raft."""

# Plain ints for the hot path: an enum member lookup costs as much as a call.
_READS: Final = int(Kind.READS)
_ENTRIES: Final = int(Kind.ENTRIES)
_SPECULATIVE_ENTRIES: Final = int(Kind.SPECULATIVE_ENTRIES)
_READ_INDEX: Final = int(Kind.READ_INDEX)


class Apply:
    """The event loop body that drives the state machine, reads and event feed.

    `child` supplies only settings and IDs; all I/O goes through `links` and `host`.
    """

    def __init__(self, child: ChildContext, links: Streams, logger: Logger, host: Host) -> None:
        """Opens the database, waiting while the disk is full. Raises Stopped and CannotOpen."""
        config = self._config = child.config
        self._child = child
        self._links = links
        self._host = host
        self._now = host.now
        self._logger = logger
        self._fronts = [Process.FRONT + i for i in range(config.front_workers)]
        started = host.now()
        self._lessor = Lessor(checkpoints=LEASE_CHECKPOINT in config.feature_gates)
        store = self._store = host.open_store(self._lessor, HeaderFields(child.cluster_id, child.member_id, 0))
        database = store.database
        self._health = StoreHealth(database, host, logger)
        self._scrubber = Scrubber(database)
        store.hashes_compactions = COMPACT_HASH_CHECK in config.feature_gates
        self._lessor.restore(
            database.scan_table(lessor.LEASE_TABLE),
            database.scan_table(lessor.ATTACHED_TABLE),
            database.scan_table(lessor.CHECKPOINT_TABLE),
        )
        self._alarms = Alarms(database.scan_table(alarms.TABLE))
        self._membership = Membership(database.scan_table(membership.TABLE))
        self._outbox = Outbox(links.outlet, links.send)
        self._metrics = ApplyMetrics()
        self._timer = ApplyTimer(SlowLog(logger.warn, config.warning_apply_duration_s), self._metrics, host.now)
        new_compactor = partial(
            Compactor,
            outbox=self._outbox,
            metrics=self._metrics,
            now=host.now,
            logger=logger,
            batch_limit=config.compaction_batch_limit,
            sleep_interval_s=config.compaction_sleep_interval_s,
        )
        self._compactor = new_compactor(store.compaction)
        tokens = SimpleTokens(config.auth_tokens.ttl_s)
        self._machine = StateMachine(
            member_id=child.member_id,
            incarnation=child.incarnation,
            store=store,
            lessor=self._lessor,
            membership=self._membership,
            alarms=self._alarms,
            users=AuthStore(database.scan_table(auth_rows.TABLE)),
            compaction_waiters=self._compactor,
            on_login=lambda token, user: tokens.add(token, user, host.now()),
            timed=self._timer.timed,
            fronts=self._fronts,
        )
        request_timeout_s = config.request_timeout_s
        self._leadership = Leadership(child.member_id, self._lessor, config.election_timeout_s)
        self._reads = ReadDispatcher(
            self._machine,
            self._outbox,
            self._metrics,
            self._leadership,
            host.now,
            host.run_in_thread,
            max_request_bytes=config.max_request_bytes,
            request_timeout_s=request_timeout_s,
            timer=self._timer,
            tokens=tokens,
            free_bytes=host.free_bytes,
            quota_bytes=config.quota_backend_bytes or 0,
            on_defragment=self._report_defragmenting,
        )
        self._feed = EventFeed(store.history_steps, lambda: self._machine.users.enabled)
        logger.info("opened the database", took_s=round(host.now() - started, 3), revision=store.revision)
        self._read_index = self._reads.read_index
        self._serving = False
        self._is_v2_unprotected = False
        self._reported_member_changes = 0  # the membership's change count when last reported
        self._has_unreported_progress = False  # not yet reported to raft
        self._progress_at = 0.0
        self._writes = WritePipeline(
            self._machine,
            self._timer,
            links,
            child.indexes,
            host,
            respond=self._respond,
            has_commit_waiters=self._has_commit_waiters,
            on_commit=self._on_commit,
            on_error=self._on_commit_error,
        )
        self._requests_committed = 0
        self._bytes_since_check = 0
        self._has_disk_pressure = False
        self._flush_at_index = 0
        self._next_tick_at = 0.0
        self._more_reads = False
        self._background_at = 0.0
        self._last_expiry_check_at = 0.0
        self._next_expiry_at = 0.0
        self._proposals = InternalProposals(
            member_id=child.member_id,
            incarnation=child.incarnation,
            send=links.send,
            auto_compaction=compactor_from_settings(config.auto_compaction, host.now()),
            logger=logger,
            timeout_s=request_timeout_s,
            prioritises_revokes=PRIORITY_REQUEST in config.feature_gates,
        )
        self._named = self._machine.named
        self._keyspace_maintenance = KeyspaceMaintenance(
            self._named, self._leadership, self._proposals, self._metrics, new_compactor, links, host.now, logger
        )
        self._keyspace_metrics = KeyspaceMetrics(self._named.by_id)
        self._feeds = self._keyspace_maintenance.feeds
        self._reclaimer = Reclaimer(store, host, logger, self._keyspace_maintenance)
        self._more_tasks = False
        self._flusher = Flusher(database, logger, host.run_in_thread, config.snapshot_count)
        self._checkpoints = Checkpoints(
            database,
            config.snap_path,
            logger,
            run_in_thread=host.run_in_thread,
            read_checkpoint=host.read_checkpoint,
            now=host.now,
            free_bytes=host.free_bytes,
            on_duration=self._metrics.snapshot_s.observe,
        )
        self._backups = Backups(
            database,
            config.snap_path,
            logger,
            run_in_thread=host.run_in_thread,
            now=host.now,
            free_bytes=host.free_bytes,
            on_duration=self._metrics.snapshot_s.observe,
            on_corruption=self._health.on_read_error,
            keyspace_size=lambda keyspace_id: (
                self._named.by_id[keyspace_id].used_bytes if keyspace_id in self._named.by_id else None
            ),
        )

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
        if self._more_reads or self._feed.has_request or (self._feeds.pending and self._feeds.can_send):
            return 0
        if self._background_at < deadline:
            deadline = self._background_at
        if self._read_index.waiting and (due_at := self._read_index.due_at) is not None and due_at < deadline:
            deadline = due_at
        remaining_s = deadline - self._now()
        return remaining_s if remaining_s > 0 else 0

    def run_once(self, arrivals: Arrivals) -> None:
        """Runs one loop iteration: handles received frames and due work."""
        now = self._now()
        self._host.heartbeat(now)
        writes = self._writes
        reads = self._reads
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
        if self._read_index.waiting:
            self._request_read_index(now)
        if writes.has_entries:
            writes.execute(now)
            now = self._after_execution()
        self._lessor.advance_clock(now)
        if not self._leadership.is_caught_up:
            self._update_leadership(now)
        if self._read_index.waiting:
            reads.enqueue_ready(self._read_index.take_ready(self._machine.applied_index))
        self._more_reads = reads.serve()
        if self._machine.v2 is not None:
            self._machine.v2.send_events(self._outbox)
        self._outbox.flush()
        if not self._feed.is_idle:
            self._send_events()
        if self._feeds.pending:
            self._feeds.send()
        if now >= writes.commit_at:
            writes.commit(now)
        if (
            now >= self._background_at
            or now >= self._next_expiry_at
            or self._lessor.stale_checkpoints
            or reads.long_reads
        ):
            self._run_background(self._now())

    def _is_only_work(self, arrivals: Arrivals) -> bool:
        return len(arrivals.data) == 1 and not (arrivals.control or self._more_reads or self._more_tasks)

    def _after_execution(self) -> float:
        """Returns the current time. New leases start from it, so slow execution never shortens them."""
        now = self._now()
        self._reads.leases.retry_waiting()
        has_keyspace_work = (self._named.touched or self._named.changed) and self._keyspace_maintenance.after_execution(
            now
        )
        if (
            has_keyspace_work
            or self._reported_member_changes != self._membership.changes
            or not self._store.compaction.is_idle
        ):
            self._writes.commit(now)
            self._background_at = 0.0
        return now

    def _run_background(self, now: float) -> None:
        """Lease expiry, long reads, compaction, snapshots and timers. Sets when it is due again."""
        if (now >= self._next_expiry_at or self._lessor.stale_checkpoints) and (
            not self._more_reads or now - self._last_expiry_check_at > MAX_KEEP_ALIVE_WAIT_S
        ):
            self._last_expiry_check_at = now
            self._next_expiry_at = now + EXPIRY_INTERVAL_S
            self._expire_leases(now)
        if self._reads.long_reads or self._checkpoints.is_busy or self._backups.is_busy:
            self._writes.commit(now)  # hashes and snapshots see only what is committed
        self._more_tasks = self._reads.long_reads > 0 and self._reads.run_slices(self._now() + LONG_READS_BUDGET_S)
        self._compactor.run_slice()
        self._keyspace_maintenance.run_slice()
        self._reclaimer.run_migration_slice()
        checkpoint = self._checkpoints.poll()
        if checkpoint is not None:
            self._links.send_control(Process.RAFT, Kind.CHECKPOINT, checkpoint)
        for front, response in self._backups.poll():
            self._links.send_control(front, Kind.BACKUP, response)
        if now >= self._next_tick_at:
            self._next_tick_at = now + TICK_S
            self._tick(now)
        if self._has_unreported_progress and now >= self._progress_at:
            self._report_progress(now)
        self._outbox.flush()
        self._background_at = now if self._more_tasks else self._background_due_at(now)

    def _background_due_at(self, now: float) -> float:
        deadline = min(self._next_tick_at, self._reclaimer.due_at, self._keyspace_maintenance.due_at)
        if (
            self._reads.long_reads or self._checkpoints.is_busy or self._backups.is_busy
        ):  # waiting for a thread or a front
            deadline = min(deadline, now + TASK_TIMEOUT_S)
        if (due_at := self._compactor.due_at) is not None:
            deadline = min(deadline, due_at)
        return min(deadline, self._progress_at) if self._has_unreported_progress else deadline

    def _has_commit_waiters(self) -> bool:
        """See WritePipeline."""
        return not (
            self._feed.is_idle
            and self._leadership.is_caught_up
            and self._reads.is_idle
            and self._store.compaction.is_idle
            and self._reported_member_changes == self._membership.changes
            and not self._lessor.has_backlog
            and not (self._named.touched or self._named.changed or self._feeds.pending)
            and not (self._machine.v2 is not None and self._machine.v2.has_unsent_events)
        )

    def _on_data(self, frame: Frame) -> None:
        if frame.kind == Kind.FORWARDS:
            self._on_forwards(frame)
        elif frame.kind == Kind.REPLIES:
            self._on_proposal_rejected(frame)
        else:
            self._writes.on_frame(frame)

    def _on_control(self, frame: Frame, now: float) -> None:
        kind, data = frame.kind, frame.data
        self._writes.commit(now)  # snapshots and metrics must include every acknowledged write
        self._background_at = 0.0
        if kind == Kind.WATCH_REQUEST:
            self._feed.on_request(data, HEADER_BYTES)
        elif kind == Kind.KEYSPACE_WATCH_REQUEST:
            self._feeds.on_requests(data)
        elif kind == Kind.CHECKPOINT_REQUEST:
            self._checkpoints.request(*CHECKPOINT_REQUEST.unpack_from(data, HEADER_BYTES))
        elif kind == Kind.BACKUP_REQUEST:
            self._backups.request(frame.sender, *BACKUP_REQUEST.unpack_from(data, HEADER_BYTES))
        elif kind == Kind.STATE_REQUEST:
            state = build_state_report(
                self._child, self._machine, self._reads, self._metrics, self._timer, self._health
            )
            state["metrics"] |= self._keyspace_metrics.snapshot(now)
            self._links.send_control(frame.sender, Kind.STATE, state_response(frame, state))
        elif kind == Kind.FLUSH_REQUEST:
            (self._flush_at_index,) = FLUSH_REQUEST.unpack_from(data, HEADER_BYTES)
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
        grant_revoked = self._leadership.on_leadership(term, leader, catch_up_to, single_voter, now)
        self._keyspace_maintenance.on_leadership(now)
        self._reads.fail(self._read_index.on_leadership(term, leader), errors.LEADER_CHANGED)
        self._reads.leases.retry_waiting()
        if grant_revoked:  # earlier reads arrived under the grant, so the store is current for them
            self._links.send_control(Process.RAFT, Kind.GRANT_RETURNED, GRANT_RETURNED.pack(term))

    def _update_leadership(self, now: float) -> None:
        """Updates the leadership state after applying entries."""
        leadership, machine = self._leadership, self._machine
        leadership.on_applied(machine.applied_index, machine.applied_term, now)
        self._keyspace_maintenance.on_leadership(now)
        if not leadership.is_caught_up:
            return
        self._reads.leases.retry_waiting()
        if leadership.has_read_grant:
            self._reads.enqueue_ready(self._read_index.take_all())
        if not self._serving:
            self._serving = True
            for front in self._fronts:
                serving = SERVING.pack(self._store.revision, *self._machine.access)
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
            self._logger.warn("dropped an invalid message forwarded by a peer", size=frame.end - frame.start)

    def _report_members(self) -> None:
        self._reported_member_changes = self._membership.changes
        members = self._membership.state().SerializeToString()
        for process in (Process.RAFT, *self._fronts):
            self._links.send_control(process, Kind.MEMBERS, members)

    def _report_defragmenting(self, is_in_progress: bool) -> None:
        """Has the fronts report NOT_SERVING during defragmentation, if the feature gate is enabled (MA19)."""
        if STOP_ON_DEFRAGMENT in self._config.feature_gates:
            for front in self._fronts:
                self._links.send_control(front, Kind.DEFRAGMENTING, DEFRAGMENTING.pack(is_in_progress))

    def _report_progress(self, now: float) -> None:
        self._has_unreported_progress = False
        self._progress_at = now + PROGRESS_INTERVAL_S
        self._links.send_control(Process.RAFT, Kind.PROGRESS, PROGRESS.pack(self._machine.applied_index))

    # entries

    def _respond(self, replies: Replies) -> None:
        for process, packed in replies.items():
            if process == Process.APPLY:
                self._proposals.on_replies(packed, self._now())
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
        self._bytes_since_check += size_bytes
        if self._bytes_since_check >= SPACE_CHECK_BYTES:
            self._check_space()
        if self._reported_member_changes != self._membership.changes:
            self._report_members()
        self._feed_events()

    def _on_commit_error(self, error: Exception) -> None:
        # A defragmentation that has found the damage responds before the member exits.
        if is_corruption(error) and not self._metrics.defrag_inflight:
            raise error
        self._logger.error("cannot write to the database, trying again", error=str(error))
        if is_disk_full(error):
            self._raise_no_space(str(error), is_disk_shortage=True)

    def _expire_leases(self, now: float) -> None:
        if self._serving:
            self._metrics.expired_leases += self._proposals.expire_leases(self._lessor, now)
            self._keyspace_maintenance.expire_leases(now)
            v2 = self._machine.v2
            if v2 is not None and self._leadership.is_primary and (body := v2.sweep_request(self._host.wall_ns())):
                self._proposals.sweep_v2(body, now)

    def _feed_events(self) -> None:
        events = self._store.take_events()
        if events:
            self._metrics.on_events(events)
            self._feed.on_executed(events, self._store.load_previous)

    def _send_events(self) -> None:
        """Sends pending events to watch, with at most one history slice so that other work is not starved."""
        self._feed_events()
        outlet = self._links.outlet(Process.WATCH, Kind.EVENTS)
        payload = self._feed.take_payload(outlet.has_credit(), self._store.revision, self._store.compacted_revision)
        if payload is not None:
            self._links.send(Process.WATCH, Kind.EVENTS, payload)

    # timers

    def _tick(self, now: float) -> None:
        self._health.tick(now)
        self._scrubber.step()
        if not self._health.corruption:
            self._reclaimer.tick(now, is_verified=self._scrubber.is_done)
        self._store.mvcc.deltas.evict_idle(now)
        if not self._serving:
            return
        is_active = self._machine.replica.rejection is None  # a replica only follows its source's compactions
        self._proposals.tick_auto_compaction(
            self._store.revision, now, is_leader=self._leadership.is_primary and is_active
        )
        self._keyspace_maintenance.tick(now)
        self._reads.leases.retry_waiting()
        self._check_space()
        if self._config.enable_v2:
            self._warn_if_v2_unprotected()

    def _warn_if_v2_unprotected(self) -> None:
        is_unprotected = self._machine.users.enabled and not self._machine.load_v2().accounts.enabled
        if is_unprotected and not self._is_v2_unprotected:
            self._logger.warn("v3 authentication is enabled, but the v2 API is open: enable v2 authentication too")
        self._is_v2_unprotected = is_unprotected

    def _check_space(self) -> None:
        """Raises NOSPACE when the quota or the disk runs out, and flushes if that is due."""
        self._bytes_since_check = 0
        database = self._store.database
        free_bytes = self._host.free_bytes()
        unflushed_bytes = database.unflushed_bytes
        if self._serving:
            _, in_use_bytes = self._store.sizes()
            reason = no_space_reason(in_use_bytes, self._config.quota_backend_bytes, free_bytes, unflushed_bytes)
            if reason is not None:
                self._raise_no_space(
                    reason, is_disk_shortage=no_space_reason(0, None, free_bytes, unflushed_bytes) is not None
                )
        has_pressure = bool(self._alarms.active(AlarmType.NOSPACE)) and (
            self._has_disk_pressure or free_bytes < PRESSURE_BYTES
        )
        if has_pressure != self._has_disk_pressure:
            self._has_disk_pressure = has_pressure
            self._links.send_control(Process.RAFT, Kind.DISK_PRESSURE, DISK_PRESSURE.pack(has_pressure))
        if 0 < self._flush_at_index <= database.position.cursor.index:
            self._flush_at_index = 0
            self._flusher.request_flush()
        flushed = self._flusher.tick(self._now(), has_disk_space=free_bytes >= unflushed_bytes)
        if flushed is not None:
            self._links.send_control(Process.RAFT, Kind.FLUSHED, FLUSHED.pack(flushed))

    def _on_proposal_rejected(self, frame: Frame) -> None:
        """Raft rejected an internal proposal because the WAL's disk is full."""
        self._links.consume(frame.sender, frame.kind, frame.end - frame.start)
        self._proposals.on_replies(split_replies(frame.data), self._now())

    def _raise_no_space(self, reason: str, *, is_disk_shortage: bool) -> None:
        raised = [alarm.memberID for alarm in self._alarms.active(AlarmType.NOSPACE)]
        for member_id in (
            self._child.member_id,
            *([alarms.ALL_KEYSPACES] if is_disk_shortage and self._named.by_id else []),
        ):
            if self._serving and member_id not in raised:
                self._proposals.raise_no_space(reason, self._now(), member_id=member_id)

    def close(self) -> None:
        """Flushes, so that the next start has nothing to replay, and closes the database."""
        self._host.close()
        with self._host.long_operation("flushing the database"):
            self._writes.close()
            self._reads.close()
            self._feed.close()
            self._keyspace_maintenance.close()
            self._checkpoints.close()
            self._backups.close()
            self._flusher.close()
            self._store.close()
