"""Notifies the background jobs of changes to named keyspaces, so that none of them has to visit the idle ones."""

from __future__ import annotations

from dataclasses import dataclass
from math import inf

from kvorum.node.apply.keyspaces.feeds import KeyspaceFeeds
from kvorum.node.apply.keyspaces.quotas import KeyspaceQuotas
from kvorum.node.apply.leadership import Leadership
from kvorum.node.apply.machine.named import Keyspaces
from kvorum.node.apply.maintenance.compactor import Compactions
from kvorum.node.apply.maintenance.lease_expiry import LeaseExpiry
from kvorum.node.apply.maintenance.scheduler import Scheduler


@dataclass(slots=True)
class KeyspaceTracker:
    keyspaces: Keyspaces
    leadership: Leadership
    scheduler: Scheduler
    feeds: KeyspaceFeeds
    lease_expiry: LeaseExpiry
    compactions: Compactions
    quotas: KeyspaceQuotas
    _term_and_primary: tuple[int, bool] = (0, False)

    def on_leadership(self, now: float) -> None:
        term_and_primary = (self.leadership.term, self.leadership.is_primary)
        if term_and_primary != self._term_and_primary:
            self._term_and_primary = term_and_primary
            for keyspace in self.keyspaces.named.values():
                keyspace.store.follow_term(self.keyspaces.default.store)
                self.lease_expiry.update_deadline(keyspace, now)

    def after_execution(self, now: float) -> bool:
        """Follows up on the executed requests. Returns whether a job has new work."""
        changed, touched = self.keyspaces.take_updates()
        has_work = False
        for keyspace in changed:
            has_work = True
            self.scheduler.on_catalog_change(keyspace, now)
            if not keyspace.is_deleted:
                touched[keyspace] = None
        for keyspace in touched:  # inline instead of a hook of each job: every write passes here
            self.feeds.on_executed(keyspace)
            if keyspace.lessor.due_s != inf:
                self.lease_expiry.update_deadline(keyspace, now)
            if not keyspace.store.compaction.is_idle and self.compactions.start(keyspace):
                has_work = True
            if 0 < keyspace.quota_bytes <= keyspace.used_bytes:
                self.quotas.on_quota_reached(keyspace, now)
        return has_work
