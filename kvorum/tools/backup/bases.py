"""Takes snapshots of a cluster when they are due, and uploads them to the backup as *bases*.

A restore starts from a base and replays the *changes* (watch events) after it. A *timeline* is a run of consecutive
revisions of one keyspace, and is restorable from its first base on. Its *recorder* is the watch that extends it. A base
is stored as *sections*, each with rows of one timeline, and counts once the backup's *index* lists it.

A base of the whole cluster is due if there is none, if the backup is an incomplete copy, if the last is a day or half
the retention old, if the changes since then cost twice as much to read, or if etcd's users have changed. A named
keyspace without a base gets one of its own, unless one of the cluster is cheaper.

A keyspace is left out of a base if its recorder is no longer verified or reads another copy, or if the snapshot is
older than the revisions recorded before it. If none is left, or the store is full, the base is abandoned and tried
again later. This module deletes nothing: the pruner removes the objects of an abandoned base.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from math import inf
from typing import Any, Final, NoReturn

from kvorum.base.cli.tables import format_size
from kvorum.base.etcd_files.contents import (
    CATALOG_BUCKET,
    CATALOG_CREATED,
    CATALOG_ENTRY,
    CATALOG_RELEASED,
    CATALOG_SETTINGS,
    V2_BUCKET,
    Buckets,
    KeyspaceBuckets,
    listed_ids,
)
from kvorum.base.etcd_files.hashing import compacted_revision
from kvorum.base.etcd_files.reader import BackupDatabase
from kvorum.pb.backup_pb2 import Base, BaseContents, Observation, Section
from kvorum.pb.operator_pb2 import CatalogEntry, Changes, ClusterSettings, Description, ReleasedNames
from kvorum.tools.backup import layout
from kvorum.tools.backup.interfaces import StoreFull
from kvorum.tools.backup.layout import SEGMENT_BYTES
from kvorum.tools.backup.recorder import Recorder
from kvorum.tools.backup.sources import Cluster
from kvorum.tools.backup.writer import Writer, pack
from kvorum.tools.source.interfaces import Host, ReplicationError, TransientError
from kvorum.tools.source.snapshot_file import read_leases, read_users

CHECK_S: Final = 0.25
MAX_BASE_AGE_MS: Final = 24 * 3600 * 1000
CHANGES_PER_BASE: Final = 2
"""A new base is due when the changes since the last one cost this many times as much to read as that base."""
MIN_CHANGES_BYTES: Final = 256 << 20
OBJECT_COST_BYTES: Final = 64 << 10
"""The request for an object takes about as long as this much data."""
SNAPSHOT_COST_BYTES: Final = 32 << 20
"""Starting a snapshot takes about as long as transferring this much data."""
MAX_URGENT_PAUSE_S: Final = 60.0
MAX_PAUSE_S: Final = 3600.0
USERS_PAUSE_FACTOR: Final = 20
"""The pause after a base is as long as it took, or this many times as long if only etcd's users have changed."""
STARTING_S: Final = 30.0
"""A cluster's base waits this long for keyspaces whose watches are starting."""
RETRY_S: Final = 2.0

Offload = Callable[[Callable[[], Any]], Awaitable[Any]]


class BaseNumbers:
    """The state that the `BaseTaker` of every cluster shares with the pruner.

    A base's number is in `uploading` from before its first object is written until the index lists it or it is
    abandoned. That keeps the pruner from deleting its objects as leftovers.
    """

    def __init__(self, writer: Writer) -> None:
        self._index = writer.index
        self.uploading: set[int] = set()
        self.is_base_needed = False
        """Whether a base is due at once because the store lacks objects, as in an incomplete copy of a backup."""

    def lowest(self) -> int:
        """Returns the lowest number of any base that is still being uploaded, or else the number of the next base."""
        return min(self.uploading, default=self._index.last_base + 1)


def _read_state(file: Buckets, described: Description, ms: int) -> Observation:
    """Returns a keyspace's compact revision, settings, users and leases from a snapshot.

    A keyspace's own snapshot lacks its catalog entry and the term, so `described` supplies them.
    """
    catalog = dict(file.rows(CATALOG_BUCKET))
    return Observation(
        ms=ms,
        compact_revision=compacted_revision(file),
        raft_term=described.header.raft_term,
        entry=CatalogEntry.FromString(catalog[CATALOG_ENTRY]) if CATALOG_ENTRY in catalog else described.entry,
        users=read_users(file),
        granted=read_leases(file),
        all_leases=True,
        keyspaces_created=int.from_bytes(catalog.get(CATALOG_CREATED, b"")),
        cluster_settings=ClusterSettings.FromString(catalog[CATALOG_SETTINGS]) if CATALOG_SETTINGS in catalog else None,
        released=ReleasedNames.FromString(catalog[CATALOG_RELEASED]) if CATALOG_RELEASED in catalog else None,
        member_settings=described.member_settings,
    )


def _chunks(rows: Iterable[tuple[bytes, bytes]]) -> Iterator[Changes]:
    chunk = Changes()
    size = 0
    for key, value in rows:
        chunk.rows.add(key=key, value=value)
        if (size := size + len(key) + len(value)) >= SEGMENT_BYTES:
            yield chunk
            chunk = Changes()
            size = 0
    if size:
        yield chunk


def _sections(
    file: BackupDatabase, base: Base, described: dict[int, Description], states: dict[int, Observation]
) -> Iterator[Section]:
    """Yields the sections of the described keyspaces from a snapshot file, and stores each one's state in `states`.

    The keys of `described` and `states` are timeline IDs.
    """
    file.rewind()
    in_file = set(listed_ids(dict(file.rows(CATALOG_BUCKET))))
    file.rewind()
    for timeline, description in described.items():
        is_nested = bool(description.entry.name) and not base.timeline
        if is_nested and description.entry.id not in in_file:  # it was deleted meanwhile
            continue
        buckets: Buckets = KeyspaceBuckets(file, description.entry.id) if is_nested else file
        state = _read_state(buckets, description, base.ms)
        state.revision = max(1, state.compact_revision)
        for chunk in _chunks(buckets.rows(b"key")):
            state.revision = max(state.revision, int.from_bytes(chunk.rows[-1].key[:8]))
            yield Section(timeline=timeline, rows=chunk.SerializeToString())
        for chunk in _chunks(buckets.rows(V2_BUCKET)):
            yield Section(timeline=timeline, v2_rows=chunk.SerializeToString())
        states[timeline] = state
        yield Section(timeline=timeline, observations=[state])


class BaseTaker:
    """Takes the bases of one cluster, one at a time.

    A base is numbered, uploaded, checked against the recorders, and only then added to the index. So the index never
    lists a base whose objects are incomplete.
    """

    def __init__(
        self,
        cluster: Cluster,
        recorders: Callable[[], Sequence[Recorder | None]],
        writer: Writer,
        numbers: BaseNumbers,
        retention_ms: int,
        offload: Offload,
        host: Host,
    ) -> None:
        """`recorders` returns an item for each keyspace in the cluster: its recorder, or None while that starts."""
        self._cluster = cluster
        self._recorders = recorders
        self._writer = writer
        self._numbers = numbers
        self._max_age_ms = min(MAX_BASE_AGE_MS, retention_ms // 2)
        self._offload = offload
        self._host = host
        self._now = asyncio.get_running_loop().time
        self._finished_at = self._now()
        self._duration_s = 0.0
        """When the last base of the whole cluster was finished, and how long it took."""

    async def _checked_recorders(self) -> dict[int, Recorder]:
        """Returns the verified recorders by timeline ID. It waits for starting ones, so that one base serves all."""
        deadline = self._now() + STARTING_S
        while True:
            recorders = self._recorders()
            checked = {one.timeline.id: one for one in recorders if one is not None and one.is_checked}
            if len(checked) == len(recorders) or self._now() >= deadline:
                return checked
            await asyncio.sleep(CHECK_S)

    async def run(self, on_error: Callable[[ReplicationError], None]) -> NoReturn:
        while True:
            await asyncio.sleep(CHECK_S)
            if self._writer.space.is_full:
                continue
            recorders = list((await self._checked_recorders()).values())
            started_at = self._now()
            try:
                await self._take_due(recorders)
            except StoreFull:  # the pruner deletes the unfinished base, which leaves that space to the changes
                await asyncio.sleep(min(MAX_URGENT_PAUSE_S, self._max_age_ms / 1000))
            except ReplicationError as error:
                on_error(error)
                await asyncio.sleep(RETRY_S + min(MAX_URGENT_PAUSE_S, self._now() - started_at))

    async def _take_due(self, recorders: list[Recorder]) -> None:
        """Takes a base of the cluster if one is due and its pause is over, or else of each keyspace that lacks one."""
        lacking = [recorder for recorder in recorders if not recorder.timeline.first_base]
        bases = reversed(self._writer.index.bases)
        last = next((base for base in bases if base.cluster_id == self._cluster.id and not base.timeline), None)
        own_bytes = sum(recorder.copy.description.used_bytes + SNAPSHOT_COST_BYTES for recorder in lacking)
        is_urgent = last is None or self._numbers.is_base_needed or any(not recorder.copy.id for recorder in lacking)
        if is_urgent or (last is not None and own_bytes > last.size_bytes + 2 * SNAPSHOT_COST_BYTES):
            pause_s = min(MAX_URGENT_PAUSE_S, self._duration_s)
            lacking = []
        elif last is not None and self._is_due(last):
            pause_s = min(MAX_URGENT_PAUSE_S, self._duration_s)
        elif any(recorder.observer.needs_base for recorder in recorders):
            pause_s = min(MAX_PAUSE_S, USERS_PAUSE_FACTOR * self._duration_s)
        else:
            pause_s = inf
        if recorders and (started_at := self._now()) >= self._finished_at + pause_s:
            await self._take(recorders, 0)
            self._numbers.is_base_needed = False
            self._finished_at = self._now()
            self._duration_s = self._now() - started_at
        else:
            for recorder in lacking:
                await self._take([recorder], recorder.copy.id)

    def _is_due(self, last: Base) -> bool:
        writer = self._writer
        cost = writer.changes_bytes - last.changes_bytes + OBJECT_COST_BYTES * (writer.next_position - last.position)
        is_old = self._host.now_ms() >= max(last.ms + self._max_age_ms, writer.grace_until_ms)
        return is_old or cost >= max(MIN_CHANGES_BYTES, CHANGES_PER_BASE * last.size_bytes)

    async def _take(self, recorders: list[Recorder], copy_id: int) -> None:
        """Takes and uploads a base of the keyspace copy with this ID, or of the whole cluster if the ID is 0."""
        writer = self._writer
        cluster = self._cluster
        writer.index.last_base += 1
        base = Base(number=writer.index.last_base, writer=writer.id, cluster_id=cluster.id)
        base.position = writer.next_position
        base.changes_bytes = writer.changes_bytes
        base.started_ms = self._host.now_ms()
        base.is_from_etcd = not cluster.default_source.has_catalog
        base.timeline = recorders[0].timeline.id if copy_id else 0
        before = {one.timeline.id: (one.copy.identity, one.timeline.head.revision) for one in recorders}
        described = {one.timeline.id: one.latest for one in recorders}
        self._numbers.uploading.add(base.number)
        try:
            if not cluster.default_source.has_linearizable_snapshots:
                await cluster.default_source.position()  # This read waits until the member has all earlier writes.
            async with (cluster.connection.in_keyspace(copy_id) if copy_id else cluster.connection).snapshot() as file:
                base.ms = self._host.now_ms() + 1
                if file.has_named_keyspaces and not cluster.default_source.has_catalog:
                    self._host.warn("Warning: the source's named keyspaces are not backed up: is --endpoints a proxy?")
                contents, states = await self._upload(base, file.database, described)
            # The snapshot must be of the copy that still continues the timeline, and not older than `base.position`.
            after = await self._checked_recorders()
            for timeline, state in states.items():
                identity, revision = before[timeline]
                if timeline not in after or after[timeline].copy.identity != identity or state.revision < revision:
                    del contents.parts[timeline]
            if not contents.parts:
                raise TransientError("the source changed during a snapshot, or sent an outdated one")
            await writer.upload(layout.base_name(base), contents.SerializeToString(deterministic=True))
            self._add(base, [(after[timeline], states[timeline]) for timeline in contents.parts])
        finally:
            self._numbers.uploading.remove(base.number)

    async def _upload(
        self, base: Base, file: BackupDatabase, described: dict[int, Description]
    ) -> tuple[BaseContents, dict[int, Observation]]:
        """Uploads a snapshot's sections. Returns their table of contents, and each timeline's state."""
        backup_id = self._writer.index.backup_id
        states: dict[int, Observation] = {}
        segments = pack(_sections(file, base, described, states), backup_id)
        contents = BaseContents(backup_id=backup_id)
        number = 0
        while (segment := await self._offload(lambda: next(segments, None))) is not None:
            data, timelines = segment
            await self._writer.upload(layout.base_name(base, number), data)
            base.size_bytes += len(data)
            for timeline in timelines:
                if timeline not in contents.parts:
                    contents.parts[timeline].first_object = number
                contents.parts[timeline].end_object = number + 1
            number += 1
        for timeline, state in states.items():
            contents.parts[timeline].revision = state.revision
        return contents, states

    def _add(self, base: Base, parts: list[tuple[Recorder, Observation]]) -> None:
        """Lists an uploaded base in the index, and makes it the first base of the timelines that had none."""
        assert base.number in self._numbers.uploading, "a sweep may have deleted the base's objects"
        bases = self._writer.index.bases
        bases.insert(sum(one.number < base.number for one in bases), base)  # another cluster's may have overtaken it
        for recorder, state in parts:
            timeline = recorder.timeline
            if not timeline.first_base:
                timeline.first_base = base.number
                timeline.first_ms = base.ms
                timeline.first_revision = state.revision
                timeline.first_position = base.position
            recorder.observer.on_base(state)
        self._writer.on_index_changed()
        subject = f"{len(parts)} keyspaces"
        if len(parts) == 1:
            subject = f"{layout.keyspace_label(parts[0][0].timeline.name)} at revision {parts[0][1].revision}"
        self._host.info(f"Uploaded a base of {subject}: {format_size(base.size_bytes)}")
