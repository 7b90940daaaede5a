"""Deletes the objects that a backup no longer needs. No other module deletes bases, changes or indexes.

A backup consists of *bases* (snapshots), *changes* (the watch events between them), an *index* that lists both, and one
numbered *manifest* per commit, which names the current index. The *writer* is this `backup follow` process. The pruner
deletes four kinds of object:

- Expired bases and changes, after it has committed an index without them. Each keyspace retains its newest base that is
  older than --retention, and everything after it.
- Indexes that later commits have replaced.
- Leftovers of crashes and abandoned uploads, which a periodic *sweep* finds by listing the store.
- Manifests below the *floor*, a sequence at least 16 below the newest, and the *signposts* (empty objects that lead
  readers to the floor) of earlier floors.

On a full store, the pruner also calls on `Space` to delete its padding and, as a last resort, all manifests but the
newest two and this writer's first, so that the index without the expired objects can be committed.

Nothing expires while the index has a *doubt*: a source that may have lost some of its data, and that the
operator has not confirmed. Deleting pauses if the store rejects a delete, as for a locked object. The pruner raises
WrongBackup if another writer has taken over (this one is *fenced*), and BackupError if something else has deleted this
writer's first manifest.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from copy import deepcopy
from functools import partial
from itertools import chain, islice
from math import inf
from typing import Final, NoReturn

from kvorum.base.durations import duration_in_words, format_duration
from kvorum.pb.backup_pb2 import BaseContents, Index
from kvorum.tools.backup import layout, manifests, retention
from kvorum.tools.backup.interfaces import BackupError, Fenced, MissingObject, StoreFull, StoreUnavailable
from kvorum.tools.backup.retention import Garbage
from kvorum.tools.backup.writer import Writer
from kvorum.tools.source.interfaces import Host
from kvorum.tools.tasks import cancel_and_wait, gather_or_cancel, run_with_background

PRUNE_S: Final = 10.0
SWEEP_S: Final = 3600.0
"""The interval for listing the bases and indexes, and the pause after rejected deletes."""
SWEEP_CHANGES_S: Final = 24 * 3600.0
"""The interval for listing the changes. Only a crash leaves any behind, and a week's take over a thousand requests."""
LOG_FULL_S: Final = 600.0
MAX_SWEPT: Final = 100_000
"""A sweep holds fewer than twice this many names of a directory in memory. The next sweep finds the rest."""
DELETES: Final = 8
"""The number of deletes that are in flight at once."""


class Pruner:
    """Prunes, sweeps and checks the fence in separate tasks, so that a slow listing cannot delay the others.

    States:

    - Normal: each round drops the expired part of the index, commits, and deletes.
    - Store full: the commit uses the reserve (padding that is freed for it), and a sweep starts at once.
    - Paused (`_is_paused`), after a rejected delete: the index is still pruned, and the names wait in `_dropped`.

    Invariants, which are asserted before each delete:

    - No deleted base, change or index belongs to the committed state, as read back from the store.
    - A manifest that this class deletes is below a floor whose signposts exist, and is not among the newest
      `manifests.RETAINED`.
    - This writer's first manifest is never deleted, since its absence is how the writer detects that it is fenced.
    """

    def __init__(self, writer: Writer, retention_ms: int, lowest_uploading_base: Callable[[], int], host: Host) -> None:
        """`lowest_uploading_base` returns the lowest number of any base that is still being uploaded, or will be."""
        self._writer = writer
        self._objects = writer.objects
        self._retention_ms = retention_ms
        self._lowest_uploading_base = lowest_uploading_base
        self._host = host
        self._now = asyncio.get_running_loop().time
        self._interval_s = min(PRUNE_S, retention_ms / 4000)
        self._old_bases: dict[int, BaseContents] = {}
        """The tables of contents of the bases up to the cutoff, by number."""
        self._unreadable_bases: set[int] = set()
        self._dropped: deque[Iterator[str]] = deque()
        """The names of the objects that remain to be deleted. After a crash, a sweep finds them."""
        self._sweep: asyncio.Task[None] | None = None
        self._sweep_at = self._sweep_changes_at = self._paused_until = self._logged_full_at = -inf
        self._earlier_writers = [run.writer for run in writer.index.runs if run.writer != writer.id]
        self._floor = 0
        self._oldest_manifest = 0
        """The sequence of the next manifest to delete, or 0 until it has been looked up."""

    async def run(self, grace_ms: int = 0) -> NoReturn:
        if grace_ms and self._writer.index.bases:
            await self._begin_grace(grace_ms)
        try:
            await run_with_background(self._prune_repeatedly(), self._watch_fence())
        finally:
            await cancel_and_wait([self._sweep] if self._sweep is not None else [])

    # Fencing

    async def _watch_fence(self) -> NoReturn:
        while True:
            await self._check_fence()
            await asyncio.sleep(self._interval_s)

    async def _check_fence(self) -> None:
        """Raises WrongBackup or BackupError if this writer's first manifest is missing.

        A commit still succeeds in an emptied location, or with a name that a later writer has used and deleted again.
        The missing first manifest reveals both cases.
        """
        if not await self._writer.retry(partial(manifests.exists, self._objects, self._writer.id)):
            with suppress(MissingObject):
                await self._check_not_fenced()
            raise BackupError(
                f"{layout.manifest_name(self._writer.id)} has disappeared, so something else deletes the backup's "
                "objects: check the store's lifecycle rules, and run `backup verify`"
            )

    async def _check_not_fenced(self) -> None:
        """Raises WrongBackup if the store has a manifest beyond the one that this writer may be committing."""
        writer = self._writer
        if await writer.retry(partial(manifests.newest_sequence, self._objects)) > writer.sequence + 1:
            raise Fenced

    # Pruning

    async def _begin_grace(self, grace_ms: int) -> None:
        """Postpones expiry if the retention may be mistyped: it is below `grace_ms`, or has been shortened by more.

        Backup time stops between writers, so a restart with the same retention finds nothing overdue.
        """
        writer = self._writer
        now_ms = self._writer.clock.now_ms()
        if self._retention_ms >= grace_ms:
            overdue_ms = retention.cutoff_ms(writer.index, self._retention_ms + grace_ms, now_ms, self._host.now_ms())
            await self._read_old_bases(overdue_ms)
            if not (overdue_ms and retention.prune(deepcopy(writer.index), self._old_bases, overdue_ms)):
                return
        writer.grace_until_ms = now_ms + grace_ms
        self._host.warn(
            f"Warning: history older than {duration_in_words(self._retention_ms * 1e6)} will be deleted in "
            f"{duration_in_words(grace_ms * 1e6)}, or once the store is full. To keep it, raise --retention"
        )

    async def _prune_repeatedly(self) -> NoReturn:
        space = self._writer.space
        while True:
            space.became_full.clear()
            was_full = space.is_full
            try:
                await self._prune()
                await self._delete_dropped()
                await self._delete_old_manifests()
            except StoreFull as error:
                space.on_full(error)
                if was_full:  # even the reserve was not enough
                    await space.delete_spare_manifests(self._writer.sequence, self._writer.id)
            await self._start_sweep(is_urgent=was_full)
            if was_full or not space.is_full:
                await space.fill_reserve(self._writer.index)
                self._log_space(was_full)
            with suppress(TimeoutError):
                await asyncio.wait_for(space.became_full.wait(), self._interval_s)
                await asyncio.sleep(self._interval_s / 10)  # a store that fills up again must not cause a busy loop

    async def _prune(self) -> None:
        """Drops the expired part of the index, commits it, and queues the names of the dropped objects."""
        writer = self._writer
        cutoff_ms = retention.cutoff_ms(writer.index, self._retention_ms, writer.clock.now_ms(), self._host.now_ms())
        if writer.space.is_full:
            writer.grace_until_ms = 0
        elif writer.clock.now_ms() < writer.grace_until_ms:
            cutoff_ms = 0
        await self._read_old_bases(cutoff_ms)

        def prune(index: Index) -> bool:
            may_prune = cutoff_ms > 0 and not writer.index.HasField("doubt")  # a doubt may be newer than the cutoff
            return may_prune and retention.prune(index, self._old_bases, cutoff_ms)

        before = Index()
        before.CopyFrom(writer.index)
        if is_changed := prune(writer.index):
            writer.on_index_changed()
            self._dropped.append(retention.dropped_objects(before, writer.index, self._old_bases))
        if writer.space.is_full:
            await writer.commit_from_reserve(prune)
        elif is_changed or self._dropped:
            await writer.commit()

    async def _read_old_bases(self, cutoff_ms: int) -> None:
        """Updates `_old_bases`. A base whose table of contents cannot be read is logged once, and left out."""
        writer = self._writer
        known = self._old_bases
        self._old_bases = {}
        for number, name in [(one.number, layout.base_name(one)) for one in writer.index.bases if one.ms <= cutoff_ms]:
            read = partial(layout.read_message, self._objects, name, BaseContents, writer.index.backup_id)
            try:
                self._old_bases[number] = known[number] if number in known else await writer.retry(read)
            except BackupError as error:
                if number not in self._unreadable_bases:
                    self._unreadable_bases.add(number)
                    self._host.warn(f"Pruning skips a base: {error}")

    def _log_space(self, was_full: bool) -> None:
        writer = self._writer
        if not writer.space.is_full:
            if was_full and self._logged_full_at > -inf:
                self._logged_full_at = -inf
                self._host.info("The store has space again")
        elif was_full and self._now() - self._logged_full_at >= LOG_FULL_S:
            self._logged_full_at = self._now()
            index = writer.index
            if index.HasField("doubt"):
                remedy = f"add space, or restart with --confirm-source={index.doubt.token}"
            elif len(bases := [base for base in index.bases if not base.timeline]) > 1:
                age = format_duration(max(1, (writer.clock.now_ms() - bases[1].ms) // 1000) * 10**9)
                remedy = f"add space, or restart with a --retention below {age}"
            else:
                remedy = "add space, since no --retention deletes the only base"
            self._host.error(f"The store is full, and nothing can expire yet: {remedy} ({writer.space.error})")

    # Deleting data

    async def _garbage(self) -> Garbage:
        """Checks the fence, and returns the test for unneeded objects, based on the state read back from the store."""
        writer = self._writer
        await self._check_fence()
        await self._check_not_fenced()
        while True:
            sequence = writer.sequence
            try:
                committed = await writer.retry(partial(layout.load, self._objects, sequence))
            except BackupError:
                if sequence == writer.sequence:  # otherwise it was replaced and deleted meanwhile
                    raise
            else:
                assert committed.manifest.writer == writer.id, "the state that was read back is another writer's"
                if committed.manifest.index == writer.manifest.index:
                    return Garbage(committed, self._lowest_uploading_base(), writer.uncommitted_indexes)

    async def _delete_dropped(self) -> None:
        """Deletes the dropped objects and replaced indexes, except for any that the committed state still needs."""
        writer = self._writer
        if self._is_paused or not (self._dropped or writer.replaced_indexes):
            return
        self._dropped.append(iter(writer.replaced_indexes))
        writer.replaced_indexes = []
        garbage = await self._garbage()
        while self._dropped:
            names = self._dropped.popleft()
            if rejected := await self._delete_data((name for name in names if name in garbage), garbage):
                self._dropped.appendleft(chain(rejected, names))
                return

    async def _start_sweep(self, is_urgent: bool) -> None:
        """Starts a sweep if one is due. It runs in its own task, since its listings may take very long."""
        if self._sweep is not None and self._sweep.done():
            self._sweep.result()
            self._sweep = None
        if self._sweep is None and not self._is_paused and (is_urgent or self._now() >= self._sweep_at):
            self._sweep_at = self._now() + SWEEP_S
            self._sweep = asyncio.create_task(self._sweep_leftovers())
        if is_urgent and self._sweep is not None:  # an unfinished base may hold the space
            await asyncio.wait([self._sweep], timeout=self._interval_s)

    async def _sweep_leftovers(self) -> None:
        """Deletes what crashes and abandoned uploads have left. A listing only proposes names, so it may be short."""
        garbage = await self._garbage()
        for directory in (layout.BASES, layout.INDEXES):
            await self._sweep_directory(directory, garbage)
        if self._now() >= self._sweep_changes_at and await self._sweep_directory(layout.CHANGES, garbage):
            self._sweep_changes_at = self._now() + SWEEP_CHANGES_S

    async def _sweep_directory(self, directory: str, garbage: Garbage) -> bool:
        """Lists a directory and deletes its unneeded objects. Returns whether the directory is finished."""
        names: list[str] = []
        is_listed = True
        has_more = False
        try:
            async for name in self._objects.store.names(directory):
                if name in garbage:
                    names.append(name)
                    if len(names) == 2 * MAX_SWEPT:
                        names = sorted(names)[:MAX_SWEPT]
                        has_more = True
        except StoreUnavailable as error:
            is_listed = False
            self._writer.retry.errors += 1
            self._host.info(f"The search for leftover objects is postponed: {error}")
        if has_more := bool(await self._delete_data(sorted(names), garbage)) or has_more:
            self._sweep_at = -inf
        return is_listed and not has_more

    async def _delete_data(self, names: Iterable[str], garbage: Garbage) -> list[str]:
        """Deletes bases, changes or indexes with `_delete`, and asserts that none is part of the committed state."""

        def checked() -> Iterator[str]:
            for name in names:
                garbage.assert_not_committed(name)
                yield name

        return await self._delete(checked())

    # Deleting manifests

    async def _delete_old_manifests(self) -> None:
        """Raises the floor by writing its signposts, and then deletes the manifests below it."""
        writer = self._writer
        floor = max(0, writer.sequence - manifests.RETAINED) // manifests.FLOOR_STEP * manifests.FLOOR_STEP
        if not floor or writer.space.is_full:
            return
        if not self._oldest_manifest:
            self._floor = await writer.retry(partial(manifests.find_floor, self._objects))
            first = await writer.retry(partial(manifests.end_of_run, self._objects, writer.id, -1))
            self._oldest_manifest = max(1, first - DELETES)  # a crash may have interrupted a group of deletes
        old = manifests.signposts(self._floor)
        new = manifests.signposts(floor)
        if floor > self._floor:
            for number in sorted(new - old, reverse=True):  # a reader reaches the others only through the lowest
                await writer.upload(layout.signpost_name(number), b"")
            self._floor = floor
            await self._delete(map(layout.signpost_name, sorted(old - new)))
        # An earlier writer that was cut off stops when its first manifest is gone, so that one goes first.
        fences = [sequence for sequence in self._earlier_writers if sequence < floor]
        if self._is_paused or await self._delete_manifests(fences):
            return
        self._earlier_writers = [sequence for sequence in self._earlier_writers if sequence >= floor]
        while self._oldest_manifest < floor:
            group = range(self._oldest_manifest, min(floor, self._oldest_manifest + DELETES))
            if await self._delete_manifests([sequence for sequence in group if sequence != writer.id]):
                return
            self._oldest_manifest = group.stop

    async def _delete_manifests(self, sequences: list[int]) -> list[str]:
        """Deletes manifests with `_delete`, and asserts that neither a reader nor the fence needs them."""
        for sequence in sequences:
            assert sequence < self._floor, f"the signposts still lead to manifest {sequence}"
            assert sequence + manifests.RETAINED < self._writer.sequence, f"manifest {sequence} is among the newest"
            assert sequence != self._writer.id, f"manifest {sequence} is this writer's first"
        return await self._delete(map(layout.manifest_name, sequences))

    @property
    def _is_paused(self) -> bool:
        return self._now() < self._paused_until

    async def _delete(self, names: Iterable[str]) -> list[str]:
        """Deletes objects in groups, until the store rejects a whole group. Returns that group, or else an empty list.

        It keeps the order of the names, since object locks expire in that order. Any rejected delete starts a pause.
        """
        errors: list[BackupError] = []

        async def delete(name: str) -> bool:
            try:
                await self._writer.retry(partial(self._objects.store.delete, name))
            except BackupError as error:
                errors.append(error)
                return False
            return True

        remaining = iter(names)
        while (group := list(islice(remaining, DELETES))) and any(await gather_or_cancel(*map(delete, group))):
            pass
        if errors and not self._is_paused:
            pause_s = min(SWEEP_S, self._retention_ms / 2000)
            self._paused_until = self._now() + pause_s
            self._host.info(f"Pruning pauses for {pause_s:.0f} s, since objects may be locked: {errors[0]}")
        return group
