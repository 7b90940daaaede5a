"""Validates the simulator: each fault is planted in the product, and one of a few seeds must detect it."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

import pytest

from kvorum.node import corruption, eligibility
from kvorum.node.apply.event_feed import EventFeed
from kvorum.node.apply.keyspaces.quotas import KeyspaceQuotas
from kvorum.node.apply.machine import state_machine
from kvorum.node.apply.machine.auth.users import AuthStore
from kvorum.node.apply.machine.lessor import Lessor
from kvorum.node.apply.maintenance.lease_expiry import LeaseExpiry
from kvorum.node.apply.mvcc import txn
from kvorum.node.apply.mvcc.database import Database, Position
from kvorum.node.apply.mvcc.past import Pinned
from kvorum.node.apply.mvcc.store import Store
from kvorum.node.apply.mvcc.txn import WriteTxn
from kvorum.node.apply.reads import dispatch
from kvorum.node.apply.snapshots import backups
from kvorum.node.apply.v2.tree import Tree
from kvorum.node.apply.v2.window import EventWindow
from kvorum.node.apply.writes import flusher
from kvorum.node.apply.writes.speculative import Speculation
from kvorum.node.front.services.lease import RenewalBatch
from kvorum.node.front.v2 import calls as v2_calls
from kvorum.node.front.v2.watches import Watches
from kvorum.node.front.watch.access import AccessReview
from kvorum.node.join import waiting
from kvorum.node.join.waiting import WaitingMember
from kvorum.node.links import ops
from kvorum.node.raft.core import RawNode, ReadState, follower
from kvorum.node.raft.core.log import RaftLog
from kvorum.node.raft.core.messages import HardState
from kvorum.node.raft.delivery import Delivery
from kvorum.node.raft.driver import Driver
from kvorum.node.raft.joining import Joining
from kvorum.node.raft.stalls import StallDetector
from kvorum.node.raft.wal import log
from kvorum.node.raft.wal.log import WriteAheadLog
from kvorum.node.raft.writer import LogWriter
from kvorum.proxy.callers.resolver import Callers
from kvorum.proxy.keyspaces.cluster import Cluster as ProxyCluster
from kvorum.proxy.keyspaces.service import KeyspaceService
from kvorum.proxy.tenants.tenants import Tenants
from kvorum.proxy.watch import spec
from kvorum.proxy.watch.session import WatchSession
from kvorum.proxy.watch.upstream_stream import UpstreamWatchStream
from tests.node.raft.simulated_disk import SimulatedFile
from tests.sim.database import DatabaseFiles
from tests.sim.faults import Theme
from tests.sim.liveness import STALLED
from tests.sim.proxy import run as proxy_run
from tests.sim.proxy.site import GUEST
from tests.sim.run import run

pytestmark = pytest.mark.slow

Patch = pytest.MonkeyPatch
SEEDS = {
    Theme.ANYTHING: 60,
    Theme.ELECTIONS: 150,
    Theme.MEMBERS: 60,
    Theme.DISKS: 30,
    Theme.POWER: 3,
    Theme.TENANTS: 30,
    Theme.JOIN: 40,
}
"""The number of seeds to try. Most faults need few, which shows that the seeds of `make test` are useful."""


def acks_before_wal_sync(patch: Patch) -> None:
    """The log is synced some time later."""
    begin = LogWriter._begin_sync

    def finish_before_sync(self: LogWriter) -> None:
        waiting = self._take_pending()
        begin(self)
        self._release(waiting)

    patch.setattr(LogWriter, "_begin_sync", finish_before_sync)


def acks_before_inline_wal_sync(patch: Patch) -> None:
    """The acknowledgement leaves while the event loop still waits for the disk."""
    begin = LogWriter._begin_sync

    def release_first(self: LogWriter) -> None:
        if self._should_sync_inline and not self.is_single_voter:
            self._release(self._take_pending())
        if not self.is_syncing:  # the responses may have led to another write
            begin(self)

    patch.setattr(LogWriter, "_begin_sync", release_first)


def responds_before_wal_sync(patch: Patch) -> None:
    patch.setattr(Speculation, "claim_replies", lambda self, index: setattr(self._indexes, "replied", index) or True)


def keeps_leadership_with_hung_disk(patch: Patch) -> None:
    patch.setattr(StallDetector, "_is_sync_stalled", lambda self, node: False)


def delivers_events_before_the_verdict(patch: Patch) -> None:
    patch.setattr(AccessReview, "withhold", lambda self, registrations: None)


def reads_without_read_index(patch: Patch) -> None:
    def split(data: bytes, at: int) -> tuple[bytes | None, bytes | None]:
        return None, data

    patch.setattr(dispatch, "split_linearizable", split)


def reads_use_the_local_commit_index(patch: Patch) -> None:
    def without_quorum(self: RawNode, context: bytes) -> None:
        self._raft.read_states.append(ReadState(self.commit, context))

    patch.setattr(RawNode, "read_index", without_quorum)


def does_not_persist_vote(patch: Patch) -> None:
    append = WriteAheadLog.append

    def append_without_vote(
        self: WriteAheadLog, entries: Any, hard_state: HardState | None = None, **options: bool
    ) -> int:
        return append(self, entries, hard_state and HardState(hard_state.term, 0, hard_state.commit), **options)

    patch.setattr(WriteAheadLog, "append", append_without_vote)


def votes_for_outdated_log(patch: Patch) -> None:
    patch.setattr(RaftLog, "is_up_to_date", lambda self, term, index: True)


def applies_uncommitted_entries(patch: Patch) -> None:
    """A follower treats every entry from its leader as committed."""
    append = follower._handle_append

    def append_and_commit(raft: Any, message: Any) -> None:
        message.commit = message.index + len(message.entries)
        append(raft, message)

    patch.setattr(follower, "_handle_append", append_and_commit)


def persists_stale_cursor(patch: Patch) -> None:
    """Each write is stored with the previous write's cursor."""
    commit = Database.commit

    def commit_stale_cursor(self: Database, position: Position) -> None:
        stale_position = position._replace(cursor=self.position.cursor)
        commit(self, stale_position)
        self.position = position

    patch.setattr(Database, "commit", commit_stale_cursor)


def expires_leases_early_after_election(patch: Patch) -> None:
    """A new leader gives the leases almost no remaining time."""
    restart = Lessor._reschedule_all

    def restart_with_short_ttl(self: Lessor, kept: float) -> None:
        restart(self, kept)
        for lease in self._leases.values():
            self._schedule(lease, kept + 0.1)

    patch.setattr(Lessor, "_reschedule_all", restart_with_short_ttl)


def acknowledges_held_renewals_locally(patch: Patch) -> None:
    """The front repeats a stream's previous response instead of sending the batch to the leader."""
    add = RenewalBatch.add

    def repeat_response(self: RenewalBatch, renew: Any) -> None:
        stream, (_, token, _) = renew.func.__self__, renew.args
        add(self, lambda: stream.on_renewed(token, stream._last_response))

    patch.setattr(RenewalBatch, "add", repeat_response)


def never_sends_second_batch_of_renewals(patch: Patch) -> None:
    """A sent batch is not cleared, so the next renewal starts no timer."""
    patch.setattr(RenewalBatch, "_release", lambda self: [renew() for renew in self._renewals])


def starts_watch_one_revision_late(patch: Patch) -> None:
    slice_ = EventFeed._read_history_slice

    def slice_one_late(self: EventFeed, ask: Any, compacted: int) -> bytes:
        return slice_(self, ask._replace(start=ask.start + 1), compacted)

    patch.setattr(EventFeed, "_read_history_slice", slice_one_late)


def deletes_lease_keys_in_member_specific_order(patch: Patch) -> None:
    delete = Store.delete_keys

    def delete_in_member_order(self: Store, keys: Any) -> bool:
        return delete(self, sorted(keys, reverse=self._headers.header_fields.member_id % 2 == 1))

    patch.setattr(Store, "delete_keys", delete_in_member_order)


def reports_flush_without_flushing(patch: Patch) -> None:
    def fake_flush(self: flusher.Flusher) -> None:
        self._flushed = self.database.position.cursor  # type: ignore[attr-defined]  # it is a Database

    patch.setattr(flusher.Flusher, "_flush", fake_flush)


def removes_member_before_commit_is_durable(patch: Patch) -> None:
    patch.setattr(LogWriter, "persist_commit", lambda self, index: True)


def mistakes_idle_time_for_apply_stall(patch: Patch) -> None:
    """It also transfers leadership to any member, though all are busy with the same request."""
    hand_out = Delivery.deliver

    def keep_old_timestamp(self: Delivery, entries: Any) -> None:
        since = self._waiting_since
        hand_out(self, entries)
        self._waiting_since = since

    patch.setattr(Delivery, "deliver", keep_old_timestamp)
    patch.setattr(StallDetector, "_peers_ahead", lambda self, node: set(node.progress) - {node.id})


def trusts_page_cache_after_failed_sync(patch: Patch) -> None:
    patch.setattr(log, "_rewrite_durably", lambda file, *_: file.sync())


def rewrites_without_dropping_failed_pages(patch: Patch) -> None:
    """After a failed sync, the WAL is rewritten without evicting its pages first."""
    patch.setattr(SimulatedFile, "drop_cache", lambda self: None)


def caches_revoked_permissions(patch: Patch) -> None:
    patch.setattr(AuthStore, "execute", lambda self, request: self._change_handlers[type(request)](request))


def snapshots_only_flushed_data(patch: Patch) -> None:
    def checkpoint(database: Any, path: str, _free_bytes: int) -> None:
        database._put(path, DatabaseFiles(dict(database.stored.flushed)))

    patch.setattr(backups, "make_checkpoint", checkpoint)


def accepts_tokens_after_password_change(patch: Patch) -> None:
    patch.setattr(AuthStore, "_is_token_valid", lambda self, name, revision: name in self._users)


def v2_reads_ignore_quorum(patch: Patch) -> None:
    patch.setattr(v2_calls, "LINEARIZABLE", 0)


def v2_keys_expire_early(patch: Patch) -> None:
    needs_sweep, sweep = Tree.needs_sweep, Tree.sweep
    patch.setattr(Tree, "needs_sweep", lambda self, now_ns: needs_sweep(self, now_ns + 200_000_000))
    patch.setattr(Tree, "sweep", lambda self, now_ns: sweep(self, now_ns + 200_000_000))


def v2_loses_event_history_on_restart(patch: Patch) -> None:
    load = EventWindow.__init__
    patch.setattr(EventWindow, "__init__", lambda self, *state: load(self, *state) or self._entries.clear())


def v2_watch_misses_parent_deletion(patch: Patch) -> None:
    add = Watches.add
    patch.setattr(Watches, "add", lambda self, watch, exists: add(self, watch, exists=False))


def parked_request_sees_later_alarm(patch: Patch) -> None:
    patch.setattr(state_machine, "blocking_keyspace", lambda *_: None)


def reads_overtake_parked_requests(patch: Patch) -> None:
    patch.setattr(dispatch.ReadDispatcher, "_must_wait", lambda *_: False)


def repeats_half_written_request_after_crash(patch: Patch) -> None:
    patch.setattr(WriteTxn, "progress", b"")


def postponed_ranges_see_later_writes(patch: Patch) -> None:
    patch.setattr(txn, "Pinned", lambda *_: Pinned(0))


def expires_leases_behind_a_waiting_keep_alive(patch: Patch) -> None:
    patch.setattr(LeaseExpiry, "_track_parked", lambda *_: None)


def only_the_leader_enforces_quotas(patch: Patch) -> None:
    patch.setattr(KeyspaceQuotas, "_follower_may_raise", lambda *_: False)


def operator_waits_for_every_parked_request(patch: Patch) -> None:
    patch.setattr(state_machine, "holds_of", lambda *_: ((ops.AUTH_MODE, None), (ops.ENTRY, None)))


def rejoins_under_the_old_id(patch: Patch) -> None:
    join = WaitingMember._join

    def take_predecessor(self: WaitingMember, cluster_id: int, statuses: Any, failures: str) -> Any:
        for status in statuses.values():
            status.lacks_second_voter = True
            status.unstarted[:] = [member.ID for member in status.members if member.clientURLs]
        return join(self, cluster_id, statuses, failures)

    patch.setattr(WaitingMember, "_join", take_predecessor)


def creates_cluster_while_a_listed_member_is_silent(patch: Patch) -> None:
    """Each member takes those that respond to it for the whole list."""

    def check_init(self: WaitingMember, statuses: Any, failures: str) -> None:
        if not statuses or any(status.cluster_id for status in statuses.values()):
            raise waiting.rejection("a member has data")

    agree = WaitingMember.agree

    def agree_to_any_size(self: WaitingMember, request: Any) -> Any:
        settings = self._settings
        self._settings = settings._replace(listed_urls=settings.listed_urls[: len(request.members)])
        try:
            return agree(self, request)
        finally:
            self._settings = settings

    patch.setattr(WaitingMember, "_check_init", check_init)
    patch.setattr(WaitingMember, "agree", agree_to_any_size)


def discards_data_before_the_removal_is_committed(patch: Patch) -> None:
    """The leader permits it as soon as it has proposed the removal."""
    serve = Joining._serve

    def permit_early(self: Joining, node: Any, request: Any, reached_urls: Any) -> Any:
        was_idle = self._reconfiguration.is_idle(node)
        response = serve(self, node, request, reached_urls)
        has_proposed = was_idle and not self._reconfiguration.is_idle(node)
        if request.has_data and has_proposed:
            response.result = response.DISCARD
        return response

    patch.setattr(Joining, "_serve", permit_early)


def reseeds_from_a_corrupt_leader(patch: Patch) -> None:
    """The members that differ from the leader are repaired."""

    def blame_others(leader: int, local: Any, responses: Any, _voters: Any) -> Any:
        others = tuple(member for member, response in responses.items() if response.store_hash != local)
        return corruption.CheckResult(others, ())

    patch.setattr(corruption, "compare_with_majority", blame_others)


def restarts_a_wiped_member_under_its_cached_identity(patch: Patch) -> None:
    """The supervisor starts the next generation whatever the disk holds, and raft creates a new WAL."""
    decide = eligibility.decide

    def trust_first_start(disk: Any, *arguments: Any, **options: Any) -> Any:
        was_wiped = any(fence.cause is eligibility.FenceCause.REPLACED for fence in disk.fences)
        return eligibility.Verdict(eligibility.Action.CREATE_WAL) if was_wiped else decide(disk, *arguments, **options)

    patch.setattr(eligibility, "decide", trust_first_start)


def forgets_its_removal_at_a_restart(patch: Patch) -> None:
    """A member records only the removals that its own log has, and not those that a peer reports."""
    on_removed = Driver.on_removed

    def without_fence(self: Driver) -> None:
        if not (self._joining and self._joining.damage):  # a repair would stall, which is not the fault to find
            self._lifecycle._fence = lambda _cause: None
        on_removed(self)

    patch.setattr(Driver, "on_removed", without_fence)


def clone_votes_without_confirming_its_address(patch: Patch) -> None:
    patch.setattr(Joining, "unconfirmed_urls", lambda *_: ())


PLANTED = [
    (acks_before_wal_sync, Theme.ANYTHING, 70),
    (acks_before_inline_wal_sync, Theme.DISKS, 62),
    (responds_before_wal_sync, Theme.POWER, 1),
    (keeps_leadership_with_hung_disk, Theme.ANYTHING, 23),
    (reads_without_read_index, Theme.ANYTHING, 12),
    (reads_use_the_local_commit_index, Theme.ANYTHING, 4),
    (does_not_persist_vote, Theme.ELECTIONS, 11),
    (votes_for_outdated_log, Theme.ANYTHING, 37),
    (applies_uncommitted_entries, Theme.ANYTHING, 23),
    (persists_stale_cursor, Theme.ANYTHING, 4),
    (expires_leases_early_after_election, Theme.ANYTHING, 27),
    (acknowledges_held_renewals_locally, Theme.ANYTHING, 8),
    (never_sends_second_batch_of_renewals, Theme.TENANTS, 1),
    (starts_watch_one_revision_late, Theme.ANYTHING, 6),
    (deletes_lease_keys_in_member_specific_order, Theme.ANYTHING, 3),
    (reports_flush_without_flushing, Theme.ANYTHING, 42),
    (removes_member_before_commit_is_durable, Theme.MEMBERS, 7),
    (mistakes_idle_time_for_apply_stall, Theme.ANYTHING, 3),
    (trusts_page_cache_after_failed_sync, Theme.DISKS, 3),
    (rewrites_without_dropping_failed_pages, Theme.DISKS, 3),
    (caches_revoked_permissions, Theme.ANYTHING, 2),
    (accepts_tokens_after_password_change, Theme.ANYTHING, 55),
    (delivers_events_before_the_verdict, Theme.ANYTHING, 19),
    (snapshots_only_flushed_data, Theme.ANYTHING, 3),
    (v2_reads_ignore_quorum, Theme.ANYTHING, 67),
    (v2_keys_expire_early, Theme.ANYTHING, 4),
    (v2_loses_event_history_on_restart, Theme.ANYTHING, 34),
    (v2_watch_misses_parent_deletion, Theme.ANYTHING, 72),
    (parked_request_sees_later_alarm, Theme.TENANTS, 2),
    (reads_overtake_parked_requests, Theme.TENANTS, 7),
    (repeats_half_written_request_after_crash, Theme.TENANTS, 19),
    (postponed_ranges_see_later_writes, Theme.TENANTS, 1),
    (expires_leases_behind_a_waiting_keep_alive, Theme.TENANTS, 18),
    (only_the_leader_enforces_quotas, Theme.TENANTS, 21),
    (operator_waits_for_every_parked_request, Theme.TENANTS, 1),
    (rejoins_under_the_old_id, Theme.JOIN, 6),
    (creates_cluster_while_a_listed_member_is_silent, Theme.JOIN, 45),
    (discards_data_before_the_removal_is_committed, Theme.JOIN, 10),
    (reseeds_from_a_corrupt_leader, Theme.JOIN, 21),
    (restarts_a_wiped_member_under_its_cached_identity, Theme.JOIN, 16),
    (forgets_its_removal_at_a_restart, Theme.JOIN, 2),
    (clone_votes_without_confirming_its_address, Theme.JOIN, 6),
]
IN_CI = (
    responds_before_wal_sync,
    applies_uncommitted_entries,
    rewrites_without_dropping_failed_pages,
    caches_revoked_permissions,
    v2_watch_misses_parent_deletion,
)
"""These tests check the simulator and not kvorum, so CI runs a sample. `make test-full` runs all."""


@pytest.mark.parametrize(
    ("plant", "theme", "first_seed"),
    [pytest.param(*row, marks=() if row[0] in IN_CI else (pytest.mark.full, pytest.mark.meta)) for row in PLANTED],
)
def test_simulator_detects_planted_fault(
    plant: Callable[[Patch], None], theme: Theme, first_seed: int, monkeypatch: Patch, record_property: Any
) -> None:
    """Any seeds would do. `first_seed` saves time: it detected the fault when it was recorded."""
    plant(monkeypatch)

    def detect(seed: int) -> str | None:
        problems = run(seed, theme=theme, v2=plant.__name__.startswith("v2_")).problems
        # A safety bug may also stall writes, but it must be found by a safety check.
        is_found = problems and (STALLED in problems[0]) == (plant is keeps_leadership_with_hung_disk)
        return problems[0] if is_found else None

    _require_detection(plant, detect, range(first_seed, first_seed + SEEDS[theme]), record_property)


def _require_detection(plant: Any, detect: Callable[[int], str | None], seeds: range, record_property: Any) -> None:
    for seed in seeds:
        if problem := detect(seed):
            print(f"{plant.__name__}: seed {seed}: {problem[-300:]}")
            assert not re.search(r"(Attribute|Name|Type)Error: ", problem), "the planted fault itself is broken"
            if seed > seeds[0]:
                hint = f"{plant.__name__}: set first_seed={seed} to save {seed - seeds[0]} simulations"
                record_property("hint", hint)
            return
    pytest.fail(f"{len(seeds)} seeds did not show it")


# Faults for the simulation with proxies.


def leaves_compacted_upstream_watch_open(patch: Patch) -> None:
    """The member then sends no progress on that stream (W16)."""
    on_canceled = UpstreamWatchStream._on_canceled

    def without_cancel_request(self: UpstreamWatchStream, watch: Any, reply: Any) -> None:
        with pytest.MonkeyPatch.context() as inner:
            inner.setattr(self, "_send_cancel", lambda _watch: None)
            on_canceled(self, watch, reply)

    patch.setattr(UpstreamWatchStream, "_on_canceled", without_cancel_request)


def relays_oversized_revision_as_new_watch(patch: Patch) -> None:
    """A compaction cancels a new watch, even if the member has retained the revision."""
    patch.setattr(spec, "RESUMED", 0)


def does_not_retain_large_revision(patch: Patch) -> None:
    """A compaction at that revision then removes its previous values."""
    create = EventFeed.__init__

    def without_pins(self: EventFeed, *arguments: Any, **options: Any) -> None:
        create(self, *arguments, **options)
        self._pin = lambda _revision, _seconds: None

    patch.setattr(EventFeed, "__init__", without_pins)
    patch.setattr("kvorum.node.front.watch.shared_streams.LargeReplies.add", lambda *_: None)


def ignores_revocations_of_joined_cluster(patch: Patch) -> None:
    """Only those of the clusters in the namespaces file are enforced."""
    on_revoked = KeyspaceService._on_revoked

    def without_joined_cluster(self: KeyspaceService) -> None:
        self.connections.home.revoked = frozenset()
        on_revoked(self)

    patch.setattr(KeyspaceService, "_on_revoked", without_joined_cluster)


def sends_calls_before_reading_revocations(patch: Patch) -> None:
    patch.setattr(ProxyCluster, "may_send", lambda self, is_write: True)


def serves_released_name(patch: Patch) -> None:
    patch.setattr(Tenants, "is_released", lambda self, user, common_name: False)


def moves_open_connection_to_default_keyspace(patch: Patch) -> None:
    """The release of its name would deny the connection too."""
    serves_released_name(patch)
    patch.setattr(Callers, "_confirm", lambda self, peer, authority, old: old)


def ignores_lost_permissions(patch: Patch) -> None:
    """Only the client whose credentials opened a shared watch loses it."""
    patch.setattr(WatchSession, "on_upstream_losses", lambda self, encoded: None)


PROXY_SEEDS = 150
PLANTED_FOR_PROXIES = [
    (leaves_compacted_upstream_watch_open, "no progress", 56),
    (relays_oversized_revision_as_new_watch, "a current watch was canceled|lacks its prev_kv", 29),
    (does_not_retain_large_revision, "lacks its prev_kv", 641),
    (ignores_revocations_of_joined_cluster, "although the client is cut off", 13),
    (sends_calls_before_reading_revocations, "although the client is cut off", 1),
    (serves_released_name, GUEST, 1),
    (moves_open_connection_to_default_keyspace, GUEST, 1),
    (ignores_lost_permissions, "after it had lost the permission", 48),
]


@pytest.mark.full
@pytest.mark.meta  # after any change of timing, a fault may need dozens of seeds
@pytest.mark.parametrize(("plant", "symptom", "first_seed"), PLANTED_FOR_PROXIES)
def test_proxy_simulator_detects_planted_fault(
    plant: Callable[[Patch], None], symptom: str, first_seed: int, monkeypatch: Patch, record_property: Any
) -> None:
    plant(monkeypatch)

    def detect(seed: int) -> str | None:
        return next((problem for problem in proxy_run.run(seed).problems if re.search(symptom, problem)), None)

    _require_detection(plant, detect, range(first_seed, first_seed + PROXY_SEEDS), record_property)
