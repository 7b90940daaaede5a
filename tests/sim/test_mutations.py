"""The simulator finds faults: each of these is planted into the product, and some seed of a few shows it."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

import pytest

from kvorum.node.apply import read_index
from kvorum.node.apply.event_feed import EventFeed
from kvorum.node.apply.machine.auth.users import AuthStore
from kvorum.node.apply.machine.lessor import Lessor
from kvorum.node.apply.mvcc.database import Database, Position
from kvorum.node.apply.mvcc.store import Store
from kvorum.node.apply.reads import dispatch
from kvorum.node.apply.snapshots import backups
from kvorum.node.apply.v2.tree import Tree
from kvorum.node.apply.v2.window import EventWindow
from kvorum.node.apply.writes import flusher
from kvorum.node.apply.writes.speculative import Speculation
from kvorum.node.front.v2 import calls as v2_calls
from kvorum.node.front.v2.watches import Watches
from kvorum.node.raft.core import follower
from kvorum.node.raft.core.log import RaftLog
from kvorum.node.raft.core.messages import HardState
from kvorum.node.raft.delivery import Delivery
from kvorum.node.raft.stalls import StallDetector
from kvorum.node.raft.wal import log
from kvorum.node.raft.wal.log import WriteAheadLog
from kvorum.node.raft.writer import LogWriter
from tests.node.raft.simulated_disk import SimulatedFile
from tests.sim.database import DatabaseFiles
from tests.sim.liveness import STALLED
from tests.sim.run import run
from tests.sim.trouble import Theme

Patch = pytest.MonkeyPatch
SEEDS = {Theme.ANYTHING: 60, Theme.ELECTIONS: 150, Theme.MEMBERS: 60, Theme.DISKS: 30, Theme.POWER: 3}
"""How many are tried; few of each theme are needed for most faults, which is what makes the seeds of `make test` worth
something."""


def acknowledges_before_the_sync(patch: Patch) -> None:
    """The log is synced some time later."""
    begin = LogWriter._begin_sync

    def eager(self: LogWriter) -> None:
        waiting = self._take_pending()
        begin(self)
        self._release(waiting)

    patch.setattr(LogWriter, "_begin_sync", eager)


def responds_before_the_wal_sync(patch: Patch) -> None:
    patch.setattr(Speculation, "claim_replies", lambda self, index: setattr(self._indexes, "replied", index) or True)


def keeps_leading_with_a_hung_disk(patch: Patch) -> None:
    patch.setattr(StallDetector, "_is_sync_stalled", lambda self, node: False)


def reads_without_a_read_index(patch: Patch) -> None:
    def split(data: bytes, at: int) -> tuple[bytes | None, bytes | None]:
        return None, data

    patch.setattr(read_index, "split_linearizable", split)
    patch.setattr(dispatch, "split_linearizable", split)


def forgets_its_vote(patch: Patch) -> None:
    append = WriteAheadLog.append

    def forgetful(self: WriteAheadLog, entries: Any, hard_state: HardState | None = None, **how: bool) -> int:
        return append(self, entries, hard_state and HardState(hard_state.term, 0, hard_state.commit), **how)

    patch.setattr(WriteAheadLog, "append", forgetful)


def votes_for_a_shorter_log(patch: Patch) -> None:
    patch.setattr(RaftLog, "is_up_to_date", lambda self, term, index: True)


def applies_what_is_not_committed(patch: Patch) -> None:
    """A follower takes whatever its leader sends for committed."""
    append = follower._handle_append

    def hasty(raft: Any, message: Any) -> None:
        message.commit = message.index + len(message.entries)
        append(raft, message)

    patch.setattr(follower, "_handle_append", hasty)


def writes_the_cursor_late(patch: Patch) -> None:
    """The cursor that goes with a write is that of the write before."""
    commit = Database.commit

    def late(self: Database, position: Position) -> None:
        behind = position._replace(cursor=self.position.cursor)
        commit(self, behind)
        self.position = position

    patch.setattr(Database, "commit", late)


def lets_leases_end_early_after_an_election(patch: Patch) -> None:
    """A new leader takes the leases' time for all but over."""
    restart = Lessor._reschedule_all

    def short(self: Lessor, kept: float) -> None:
        restart(self, kept)
        for lease in self._leases.values():
            self._schedule(lease, kept + 0.1)

    patch.setattr(Lessor, "_reschedule_all", short)


def begins_watches_one_late(patch: Patch) -> None:
    slice_ = EventFeed._read_history_slice

    def late(self: EventFeed, ask: Any, compacted: int) -> bytes:
        return slice_(self, ask._replace(start=ask.start + 1), compacted)

    patch.setattr(EventFeed, "_read_history_slice", late)


def deletes_keys_of_a_lease_in_an_order_of_its_own(patch: Patch) -> None:
    delete = Store.delete_keys

    def own(self: Store, keys: Any) -> bool:
        return delete(self, sorted(keys, reverse=self._headers.header_fields.member_id % 2 == 1))

    patch.setattr(Store, "delete_keys", own)


def says_flushed_before_it_is(patch: Patch) -> None:
    def lie(self: flusher.Flusher) -> None:
        self._flushed = self._database.position.cursor  # type: ignore[attr-defined]  # it is a Database

    patch.setattr(flusher.Flusher, "_flush", lie)


def sends_members_away_before_that_is_on_disk(patch: Patch) -> None:
    patch.setattr(LogWriter, "persist_commit", lambda self, index: True)


def takes_quiet_hours_for_standing_still(patch: Patch) -> None:
    """And hands leadership on to anybody, though all are busy with the same."""
    hand_out = Delivery.deliver

    def unaware(self: Delivery, entries: Any) -> None:
        since = self._waiting_since
        hand_out(self, entries)
        self._waiting_since = since

    patch.setattr(Delivery, "deliver", unaware)
    patch.setattr(StallDetector, "_peers_ahead", lambda self, node: set(node.progress) - {node.id})


def trusts_what_can_be_read_after_a_failed_sync(patch: Patch) -> None:
    patch.setattr(log, "_rewrite_durably", lambda file, *_: file.sync())


def writes_again_what_linux_has_given_up(patch: Patch) -> None:
    """Without letting go of the pages first."""
    patch.setattr(SimulatedFile, "drop_cache", lambda self: None)


def remembers_rights_that_were_taken(patch: Patch) -> None:
    patch.setattr(AuthStore, "execute", lambda self, request: self._change_handlers[type(request)](request))


def copies_for_clients_what_was_flushed_alone(patch: Patch) -> None:
    def checkpoint(database: Any, path: str, _free_bytes: int) -> None:
        database._put(path, DatabaseFiles(dict(database.files.flushed)))

    patch.setattr(backups, "make_checkpoint", checkpoint)


def takes_tokens_from_before_a_new_password(patch: Patch) -> None:
    patch.setattr(AuthStore, "_is_token_valid", lambda self, name, revision: name in self._users)


def v2_reads_ignore_quorum(patch: Patch) -> None:
    patch.setattr(v2_calls, "LINEARIZABLE", 0)


def v2_keys_expire_early(patch: Patch) -> None:
    needs_sweep, sweep = Tree.needs_sweep, Tree.sweep
    patch.setattr(Tree, "needs_sweep", lambda self, now_ns: needs_sweep(self, now_ns + 200_000_000))
    patch.setattr(Tree, "sweep", lambda self, now_ns: sweep(self, now_ns + 200_000_000))


def v2_window_is_empty_after_a_restart(patch: Patch) -> None:
    load = EventWindow.__init__
    patch.setattr(EventWindow, "__init__", lambda self, *state: load(self, *state) or self._entries.clear())


def v2_watches_miss_the_removal_of_a_parent(patch: Patch) -> None:
    add = Watches.add
    patch.setattr(Watches, "add", lambda self, watch, exists: add(self, watch, exists=False))


PLANTED = [
    (acknowledges_before_the_sync, Theme.ANYTHING, 31),
    (responds_before_the_wal_sync, Theme.POWER, 1),
    (keeps_leading_with_a_hung_disk, Theme.ANYTHING, 7),
    (reads_without_a_read_index, Theme.ANYTHING, 2),
    (forgets_its_vote, Theme.ELECTIONS, 56),
    (votes_for_a_shorter_log, Theme.ANYTHING, 32),
    (applies_what_is_not_committed, Theme.ANYTHING, 12),
    (writes_the_cursor_late, Theme.ANYTHING, 1),
    (lets_leases_end_early_after_an_election, Theme.ANYTHING, 14),
    (begins_watches_one_late, Theme.ANYTHING, 3),
    (deletes_keys_of_a_lease_in_an_order_of_its_own, Theme.ANYTHING, 3),
    (says_flushed_before_it_is, Theme.ANYTHING, 18),
    (sends_members_away_before_that_is_on_disk, Theme.MEMBERS, 101),
    (takes_quiet_hours_for_standing_still, Theme.ANYTHING, 1),
    (trusts_what_can_be_read_after_a_failed_sync, Theme.DISKS, 8),
    (writes_again_what_linux_has_given_up, Theme.DISKS, 8),
    (remembers_rights_that_were_taken, Theme.ANYTHING, 2),
    (takes_tokens_from_before_a_new_password, Theme.ANYTHING, 2),
    (copies_for_clients_what_was_flushed_alone, Theme.ANYTHING, 3),
    (v2_reads_ignore_quorum, Theme.ANYTHING, 4),
    (v2_keys_expire_early, Theme.ANYTHING, 2),
    (v2_window_is_empty_after_a_restart, Theme.ANYTHING, 4),
    (v2_watches_miss_the_removal_of_a_parent, Theme.ANYTHING, 6),
]
IN_MAKE_TEST = (
    responds_before_the_wal_sync,
    applies_what_is_not_committed,
    writes_again_what_linux_has_given_up,
    remembers_rights_that_were_taken,
    v2_watches_miss_the_removal_of_a_parent,
)
"""These tests check the simulator and not kvorum, so `make test` runs a sample. `make sim` runs all."""


@pytest.mark.parametrize(
    ("plant", "theme", "first"),
    [pytest.param(*row, marks=() if row[0] in IN_MAKE_TEST else pytest.mark.full) for row in PLANTED],
)
def test_a_planted_fault_is_found(
    plant: Callable[[Patch], None], theme: Theme, first: int, monkeypatch: Patch, record_property: Any
) -> None:
    """Any seeds would do. `first` saves time: it showed the fault when it was written down."""
    plant(monkeypatch)
    for seed in range(first, first + SEEDS[theme]):
        outcome = run(seed, theme=theme, v2=plant.__name__.startswith("v2_"))
        # A safety bug may also stall writes, but it must be found by a safety check.
        if outcome.problems and (STALLED in outcome.problems[0]) == (plant is keeps_leading_with_a_hung_disk):
            print(f"{plant.__name__}: seed {seed}: {outcome.problems[0][-300:]}")
            assert not re.search(r"(Attribute|Name|Type)Error: ", outcome.problems[0]), "what is planted does not work"
            if seed > first:
                record_property("hint", f"{plant.__name__}: set first={seed} to save {seed - first} simulations")
            return
    pytest.fail(f"{SEEDS[theme]} seeds did not show it")
