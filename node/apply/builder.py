"""Builds the components of the apply process, and registers its background jobs."""

from __future__ import annotations

from functools import partial

from kvorum.base.telemetry.log import Logger
from kvorum.node.apply.host.host import Host
from kvorum.node.apply.keyspaces.feeds import KeyspaceFeeds
from kvorum.node.apply.keyspaces.metrics import KeyspaceMetrics
from kvorum.node.apply.keyspaces.purge import Purger
from kvorum.node.apply.keyspaces.quotas import KeyspaceQuotas
from kvorum.node.apply.keyspaces.tracker import KeyspaceTracker
from kvorum.node.apply.leadership import Leadership
from kvorum.node.apply.machine.auth.tokens import SimpleTokens
from kvorum.node.apply.machine.lessor import Lessor
from kvorum.node.apply.machine.state_machine import StateMachine
from kvorum.node.apply.maintenance.auto_compaction import AutoCompaction
from kvorum.node.apply.maintenance.blob_indexer import BlobIndexer
from kvorum.node.apply.maintenance.compactor import Compactions, Compactor
from kvorum.node.apply.maintenance.internal_proposals import InternalProposals
from kvorum.node.apply.maintenance.lease_expiry import LeaseExpiry
from kvorum.node.apply.maintenance.reclaimer import Reclaimer
from kvorum.node.apply.maintenance.repair import RepairSupport
from kvorum.node.apply.maintenance.scheduler import BackgroundJob, Periodic, Scheduler
from kvorum.node.apply.maintenance.scrubber import Scrubber
from kvorum.node.apply.maintenance.snapshot_results import SnapshotResults
from kvorum.node.apply.maintenance.space import SpaceMonitor
from kvorum.node.apply.maintenance.store_health import StoreHealth
from kvorum.node.apply.maintenance.stored_state import StoredStateMonitor
from kvorum.node.apply.maintenance.v2_warning import OpenV2Warning
from kvorum.node.apply.metrics import ApplyMetrics
from kvorum.node.apply.mvcc.compaction import Compaction
from kvorum.node.apply.mvcc.message import HeaderFields
from kvorum.node.apply.outbox import Outbox
from kvorum.node.apply.reads.dispatch import ReadDispatcher
from kvorum.node.apply.snapshots.backups import Backups, export_in_subprocess
from kvorum.node.apply.snapshots.checkpoint import Checkpoints
from kvorum.node.apply.snapshots.thread_export import ThreadExport
from kvorum.node.apply.timing import ApplyTimer
from kvorum.node.apply.writes.flusher import Flusher
from kvorum.node.cluster_settings import effective_quota, effective_retention
from kvorum.node.compared_settings import compared_settings
from kvorum.node.config import AutoCompaction as Retention
from kvorum.node.flags.gates import COMPACT_HASH_CHECK, LEASE_CHECKPOINT, STOP_ON_DEFRAGMENT
from kvorum.node.links.frames import (
    DEFRAGMENTING,
    Kind,
    Process,
)
from kvorum.node.links.link import Streams
from kvorum.node.processes.child import ChildContext
from kvorum.node.slow_log import SlowLog


class ApplyComponents:
    """Everything that the loop drives. `child` supplies only settings and IDs; all I/O goes through `links` and `host`.

    Opens the database, waiting while the disk is full. Raises Stopped and CannotOpen.
    """

    def __init__(self, child: ChildContext, links: Streams, logger: Logger, host: Host) -> None:
        self.child, self.links, self.logger, self.host = child, links, logger, host
        self.fronts = [Process.FRONT + i for i in range(child.config.front_workers)]
        self.outbox = Outbox(links.outlet, links.send)
        self.metrics = ApplyMetrics()
        self.timer = ApplyTimer(SlowLog(logger.warn, child.config.warning_apply_duration_s), self.metrics, host.now)
        self._tokens = SimpleTokens(child.config.auth_tokens.ttl_s)
        started = host.now()
        self._open_state_machine()
        self._build_reads()
        logger.info("opened the database", took_s=round(host.now() - started, 3), revision=self.store.revision)
        self._build_snapshots()
        self._build_jobs()

    def _open_state_machine(self) -> None:
        child, host, gates = self.child, self.host, self.child.config.feature_gates
        leases = Lessor(checkpoints=LEASE_CHECKPOINT in gates)
        store = self.store = host.open_store(leases, HeaderFields(child.cluster_id, child.member_id, 0))
        store.hashes_compactions = COMPACT_HASH_CHECK in gates
        self.health = StoreHealth(store.database, host, self.logger)
        self.machine = StateMachine(
            member_id=child.member_id,
            incarnation=child.incarnation,
            store=store,
            lessor=leases,
            on_login=lambda token, user, keyspace: self._tokens.add(token, user, host.now(), keyspace),
            timed=self.timer.timed,
            fronts=self.fronts,
            now=host.now,
        )
        self.leadership = Leadership(child.member_id, leases, child.config.election_timeout_s)

    def _retention(self) -> Retention:
        return effective_retention(self.child.config, self.machine.cluster.settings)

    def _new_compactor(self, compaction: Compaction) -> Compactor:
        limit, sleep_s = self.child.config.compaction_batch_limit, self.child.config.compaction_sleep_interval_s
        return Compactor(compaction, self.outbox, self.metrics, self.host.now, self.logger, limit, sleep_s)

    def _build_reads(self) -> None:
        config, host, machine = self.child.config, self.host, self.machine
        self.reads = ReadDispatcher(
            machine,
            self.outbox,
            self.metrics,
            self.leadership,
            host.now,
            host.run_in_thread,
            max_request_bytes=config.max_request_bytes,
            request_timeout_s=config.request_timeout_s,
            timer=self.timer,
            tokens=self._tokens,
            free_bytes=host.free_bytes,
            quota_bytes=lambda: max(0, effective_quota(config, machine.cluster.settings)),
            on_defragment=self._on_defragment,
            member_settings=compared_settings(config),
            must_delay_defragment=lambda: self.space.must_delay_defragment(),
        )
        self.feeds = KeyspaceFeeds(machine.keyspaces, self.links, host.now)
        self.keyspace_metrics = KeyspaceMetrics(machine.keyspaces.named)

    def _on_defragment(self, is_in_progress: bool) -> None:
        """Makes space for it, and has the fronts report NOT_SERVING meanwhile if the feature gate is enabled (MA19)."""
        self.space.on_defragment(is_in_progress)
        if STOP_ON_DEFRAGMENT in self.child.config.feature_gates:
            for front in self.fronts:
                self.links.send_control(front, Kind.DEFRAGMENTING, DEFRAGMENTING.pack(is_in_progress))

    def _build_snapshots(self) -> None:
        config, host, database, named = self.child.config, self.host, self.store.database, self.machine.keyspaces.named
        self.flusher = Flusher(database, self.logger, host.run_in_thread, config.snapshot_count)
        self.checkpoints = Checkpoints(
            database,
            config.snap_path,
            self.logger,
            run_in_thread=host.run_in_thread,
            read_checkpoint=host.read_checkpoint,
            now=host.now,
            free_bytes=host.free_bytes,
            on_duration=self.metrics.snapshot_s.observe,
            on_corruption=self.health.on_read_error if config.join else None,
        )
        self.backups = Backups(
            database,
            config.snap_path,
            self.logger,
            run_in_thread=host.run_in_thread,
            now=host.now,
            free_bytes=host.free_bytes,
            on_duration=self.metrics.snapshot_s.observe,
            start_export=partial(export_in_subprocess, member_settings=compared_settings(config)),
            start_thread_export=partial(ThreadExport, member_settings=compared_settings(config)),
            on_corruption=self.health.on_read_error,
            keyspace_size=lambda keyspace_id: named[keyspace_id].used_bytes if keyspace_id in named else None,
        )

    def _build_jobs(self) -> None:
        child, config, links, logger, host = self.child, self.child.config, self.links, self.logger, self.host
        machine, keyspaces, store, leadership = self.machine, self.machine.keyspaces, self.store, self.leadership
        proposals = self.proposals = InternalProposals(
            member_id=child.member_id,
            incarnation=child.incarnation,
            send=links.send,
            logger=logger,
            timeout_s=config.request_timeout_s,
        )
        self.lease_expiry = LeaseExpiry(machine, leadership, proposals, self.metrics, host)
        self.space = SpaceMonitor(child, links, host, machine, leadership, proposals, self.flusher)
        compactions = self.compactions = Compactions(keyspaces, self._new_compactor, host.now)
        quotas = KeyspaceQuotas(leadership, proposals)
        self.stored_state = StoredStateMonitor(keyspaces, logger)
        scrubber = Scrubber(store.database)
        jobs: list[BackgroundJob] = [
            self.lease_expiry,
            self.feeds,
            compactions,
            Purger(keyspaces, host.now, logger),
            self.health,
            scrubber,
            BlobIndexer(store.database, host.now),
            Reclaimer(keyspaces, self.health, scrubber, host, logger),
            SnapshotResults(self.checkpoints, self.backups, links),
            Periodic(store.mvcc.deltas.evict_idle),
            Periodic(self.reads.lists.evict_idle),
            Periodic(self.reads.expire_pins),
            self.stored_state,
            AutoCompaction(machine.default, self._retention, leadership, proposals, logger),
            Periodic(lambda _now: self.reads.leases.retry_waiting(), before_serving=False),
            self.space,
            quotas,
            *([OpenV2Warning(machine, logger)] if config.enable_v2 and not config.allow_v2_without_auth else []),
            *([RepairSupport(machine, self.health, leadership, proposals, links, logger)] if config.join else []),
        ]
        machine.context.warn = logger.warn
        self.audit_log = None
        if config.audit is not None:
            from kvorum.node.apply.maintenance.audit import DeletionAudit
            from kvorum.server.audit.log import open_audit_log  # these are loaded only with the flag

            self.audit_log = open_audit_log(config.audit, "member", config.name, logger)
            audit = machine.context.deletion_observer = DeletionAudit(self.audit_log, child.cluster_id)
            jobs.append(audit)
        self.scheduler = Scheduler(jobs, leadership)
        self.tracker = KeyspaceTracker(
            keyspaces, leadership, self.scheduler, self.feeds, self.lease_expiry, compactions, quotas
        )
        self.tracker.after_execution(host.now())  # announces the loaded keyspaces
