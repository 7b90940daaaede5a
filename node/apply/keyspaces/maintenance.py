"""Drives lease expiry, compaction, quotas and event feeds for named keyspaces.

Each job keeps a table of the keyspaces that need it, so a loop iteration spends nothing on idle ones.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from typing import Final

from kvorum.keyspaces import ANY_EPOCH
from kvorum.node.apply.keyspaces.feeds import KeyspaceFeeds
from kvorum.node.apply.keyspaces.purge import Purger
from kvorum.node.apply.leadership import Leadership
from kvorum.node.apply.machine.named import NamedKeyspace, NamedKeyspaces
from kvorum.node.apply.maintenance.auto_compaction import AutoCompactor, PeriodicCompactor, RevisionCompactor
from kvorum.node.apply.maintenance.compactor import Compactor
from kvorum.node.apply.maintenance.internal_proposals import InternalProposals
from kvorum.node.apply.metrics import ApplyMetrics
from kvorum.node.apply.mvcc.compaction import Compaction
from kvorum.node.links.link import Streams
from kvorum.node.links.requests import ADDRESS
from kvorum.pb.rpc_pb2 import AlarmType
from kvorum.telemetry.log import Logger

MAX_EXPIRING_KEYSPACES: Final = 64
"""The maximum number of keyspaces that propose revocations in one loop iteration."""


@dataclass(slots=True)
class _Retention:
    settings: tuple[int, int]
    policy: AutoCompactor
    target: int | None = None


class KeyspaceMaintenance:
    """`new_compactor` paces one keyspace's compaction."""

    def __init__(
        self,
        named: NamedKeyspaces,
        leadership: Leadership,
        proposals: InternalProposals,
        metrics: ApplyMetrics,
        new_compactor: Callable[[Compaction], Compactor],
        links: Streams,
        now: Callable[[], float],
        logger: Logger,
    ) -> None:
        self._named = named
        self._leadership = leadership
        self._proposals = proposals
        self._metrics = metrics
        self._new_compactor = new_compactor
        self._now = now
        self.feeds = KeyspaceFeeds(named.by_id, links, now)
        self._purger = Purger(named.default.store.database, now, logger)
        self._compactors: dict[NamedKeyspace, Compactor] = {}  # round robin
        self._next_slice_at = 0.0
        self._retentions: dict[NamedKeyspace, _Retention] = {}
        self._lease_deadlines: dict[NamedKeyspace, float] = {}  # `Lessor.due_s`
        self._term_and_primary = (0, False)
        self.reclaims = 0
        """Counts finished compactions and purges."""
        self.after_execution(now())

    def used_bytes(self) -> int:
        """The size of all named keyspaces."""
        return sum(keyspace.store.sizes()[1] for keyspace in self._named.by_id.values())

    def on_leadership(self, now: float) -> None:
        """Passes a new term, promotion or demotion on to all keyspaces."""
        term_and_primary = (self._leadership.term, self._leadership.is_primary)
        if term_and_primary != self._term_and_primary:
            self._term_and_primary = term_and_primary
            for keyspace in self._named.by_id.values():
                keyspace.store.follow_term(self._named.default.store)
                self._update_lease_deadline(keyspace, now)

    def after_execution(self, now: float) -> bool:
        """Follows up on the executed requests. Returns whether `run_slice` has new work."""
        named = self._named
        has_work = bool(named.changed)
        for keyspace in named.changed:
            self._on_catalog_change(keyspace, now)
        named.changed.clear()
        for keyspace in named.touched:
            store = keyspace.store
            events = store.take_events()
            self._metrics.on_events(events)
            self.feeds.on_events(keyspace, events)
            if keyspace.lessor.due_s != inf:
                self._update_lease_deadline(keyspace, now)
            if not store.compaction.is_idle and (keyspace.compaction_waiters or keyspace not in self._compactors):
                self._start_compaction(keyspace)
                has_work = True
            if self._leadership.is_primary and 0 < keyspace.quota_bytes <= keyspace.used_bytes:
                self._raise_no_space(keyspace, now)
        named.touched.clear()
        return has_work

    def _on_catalog_change(self, keyspace: NamedKeyspace, now: float) -> None:
        if keyspace.is_deleted:
            self._start_compaction(keyspace)
            self._compactors.pop(keyspace).abandon()
            self._retentions.pop(keyspace, None)
            self._lease_deadlines.pop(keyspace, None)
            self.feeds.on_deleted(keyspace.id)
            self._purger.queue.append(keyspace.id)
            return
        self._named.touched[keyspace] = None
        self._update_lease_deadline(keyspace, now)
        settings = keyspace.replica.entry.settings
        seconds, revisions = retention = (settings.retention_seconds, settings.retention_revisions)
        if not any(retention) or keyspace.replica.rejection is not None:
            self._retentions.pop(keyspace, None)
        elif keyspace not in self._retentions or self._retentions[keyspace].settings != retention:
            policy = PeriodicCompactor(seconds, now) if seconds else RevisionCompactor(revisions, now)
            self._retentions[keyspace] = _Retention(retention, policy)

    def _raise_no_space(self, keyspace: NamedKeyspace, now: float) -> None:
        if not keyspace.alarms.active(AlarmType.NOSPACE):
            reason = (
                f'keyspace "{keyspace.name}" has {keyspace.used_bytes} bytes, and its quota is {keyspace.quota_bytes}'
            )
            self._proposals.raise_no_space(reason, now, address=ADDRESS.pack(keyspace.id, ANY_EPOCH))

    # leases

    def _update_lease_deadline(self, keyspace: NamedKeyspace, now: float) -> None:
        keyspace.lessor.advance_clock(now)
        self._lease_deadlines.pop(keyspace, None)
        if (due_s := keyspace.lessor.due_s) != inf:
            self._lease_deadlines[keyspace] = due_s

    def expire_leases(self, now: float) -> None:
        """Proposes the revocations and checkpoints that are due. Their responses trigger the next call."""
        for keyspace in self._named.renewed:
            if not keyspace.is_deleted:
                self._update_lease_deadline(keyspace, now)
        self._named.renewed.clear()
        lease_time = self._named.default.lessor.lease_time()
        budget = MAX_EXPIRING_KEYSPACES
        for keyspace in [keyspace for keyspace, due_s in self._lease_deadlines.items() if due_s <= lease_time]:
            expired = self._proposals.expire_leases(keyspace.lessor, now, keyspace.address)
            self._metrics.expired_leases += expired
            self._update_lease_deadline(keyspace, now)
            budget -= expired > 0
            if not budget:
                break

    # compaction

    def _start_compaction(self, keyspace: NamedKeyspace) -> None:
        if keyspace not in self._compactors:
            self._compactors[keyspace] = self._new_compactor(keyspace.store.compaction)
        for waiter in keyspace.compaction_waiters:
            self._compactors[keyspace].add_waiter(*waiter)
        keyspace.compaction_waiters.clear()

    @property
    def due_at(self) -> float:
        """When `run_slice` has work."""
        if not self._compactors:
            return self._purger.due_at
        return min(self._purger.due_at, self._next_slice_at)

    def run_slice(self) -> None:
        """A slice of a purge, and one of the next keyspace's compaction. All compactions share one pace."""
        self.reclaims += self._purger.run()
        if self._compactors and self._now() >= self._next_slice_at:
            keyspace = next(iter(self._compactors))
            compactor = self._compactors.pop(keyspace)
            compactor.run_slice()
            if (due_at := compactor.due_at) is not None:
                self._compactors[keyspace] = compactor
                self._next_slice_at = due_at
            self.reclaims += keyspace.store.compaction.is_idle

    def tick(self, now: float) -> None:
        """Auto-compaction: every member keeps the schedules, and the leader proposes."""
        for keyspace, retention in self._retentions.items():
            state = keyspace.store.mvcc
            if retention.target is not None and retention.target <= state.compacted_revision:
                retention.policy.on_compacted(now, retention.target)
                retention.target = None
            if (target := retention.policy.tick(now, state.revision)) is not None:
                retention.target = target
                if self._leadership.is_primary and target > state.compacted_revision:
                    self._proposals.compact_keyspace(keyspace.address, target)

    def close(self) -> None:
        """Releases all views of the database."""
        self.feeds.close()
        for keyspace in self._compactors:
            keyspace.store.compaction.release()
