"""Holds a *moment*, one keyspace at one revision, as rebuilt from a backup.

A moment consists of the *rows* of a *base* (a snapshot), the watch events after that base, and the *observations* of
state that events do not show, such as users and leases. A row is an entry of etcd's bucket "key": a revision mark and a
KeyValue. Rows and events are stored in a temporary file, so that memory grows by only 17 bytes per row.

`History` repeats the source's compaction: it leaves out the rows that were superseded or deleted up to the compact
revision, so that a restored store is no larger than the source's. Nothing here changes the backup. A failure of the
temporary file raises ReplayFileError.
"""

from __future__ import annotations

import os
import struct
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cached_property
from hashlib import blake2b
from pathlib import Path
from typing import Final

from kvorum.base.etcd_files.hashing import MARK_BYTES, hash_rows
from kvorum.pb.backup_pb2 import Hash, Observation, Section, Timeline
from kvorum.pb.mvcc_pb2 import Event, KeyValue
from kvorum.pb.operator_pb2 import CatalogEntry, Changes, ClusterSettings, ReleasedNames, Users
from kvorum.tools.backup.interfaces import BackupError
from kvorum.tools.source.operator_client import auth_version

UNKNOWN_TTL_S: Final = 60
"""The TTL that is exported for a lease that was gone before the backup could read it."""

Row = tuple[bytes, bytes]
_Extent = tuple[int, int]

REVISION_MARK: Final = struct.Struct(">QcQ")
_ENTRY: Final = struct.Struct("12sI")
"""A key's digest and a row's ordinal."""

# The flags of a row.
_TOMBSTONE: Final = 1
_LEASED: Final = 2
_LIVE: Final = 4
_RETAINED: Final = 8


class ReplayFileError(BackupError):
    """The local disk has failed, not the backup."""


class ReplayFile:
    """An append-only temporary file for downloaded data. It has no name, because it holds every key unencrypted."""

    def __init__(self, directory: Path | None) -> None:
        self._directory = directory
        self._size = 0
        with self._errors():
            self._file = tempfile.TemporaryFile(dir=directory)  # noqa: SIM115 (see `close`)

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            directory = self._directory or os.environ.get("TMPDIR", "the directory for temporary files")
            raise ReplayFileError(f"cannot use a temporary file in {directory}: {error.strerror or error}") from None

    def add(self, data: bytes) -> _Extent:
        """Appends data, and returns its offset and size."""
        with self._errors():
            self._file.seek(self._size)
            self._size += self._file.write(data)
        return self._size - len(data), len(data)

    def read(self, extent: _Extent) -> bytes:
        with self._errors():
            self._file.seek(extent[0])
            return self._file.read(extent[1])

    def close(self) -> None:
        with suppress(OSError):  # it writes what a full disk has left in the buffer, which is no longer needed
            self._file.close()


class State:
    """A keyspace's compact revision, settings, users and leases, as the sum of the observations up to a moment.

    An observation that follows a base may have been made before its snapshot. So `apply` never lowers the compact
    revision, the term, or the version of the settings, released names or users.
    """

    def __init__(self) -> None:
        self.compact_revision = -1
        self.raft_term = self.keyspaces_created = 0
        self.entry = CatalogEntry()
        self.cluster_settings = ClusterSettings()
        self.member_settings: dict[str, str] = {}
        self.released = ReleasedNames()
        self.users = Users()
        self.leases: dict[int, int] = {}
        self.ttls: dict[int, int] = {}
        """The TTL of every lease seen, also if it was revoked or was looked up after the moment."""

    def apply(self, observation: Observation) -> bool:
        """Applies an observation. Returns whether it has changed the settings, users or leases."""
        is_changed = False
        self.compact_revision = max(self.compact_revision, observation.compact_revision or -1)
        self.raft_term = max(self.raft_term, observation.raft_term)
        self.keyspaces_created = max(self.keyspaces_created, observation.keyspaces_created)
        entry = observation.entry
        if observation.HasField("entry") and (entry.id != self.entry.id or entry.version >= self.entry.version):
            is_changed |= entry.settings != self.entry.settings
            self.entry.CopyFrom(entry)
        if observation.cluster_settings.version >= self.cluster_settings.version:
            is_changed |= observation.cluster_settings != self.cluster_settings
            self.cluster_settings.CopyFrom(observation.cluster_settings)
        if observation.member_settings:
            self.member_settings = dict(observation.member_settings)
        if observation.released.version > self.released.version:
            is_changed = True
            self.released.CopyFrom(observation.released)
        if observation.HasField("users") and auth_version(observation.users) >= auth_version(self.users):
            is_changed |= auth_version(observation.users) != auth_version(self.users)
            self.users.CopyFrom(observation.users)
        is_changed |= any(lease.ID not in self.leases for lease in observation.granted)
        is_changed |= any(lease_id in self.leases for lease_id in observation.revoked)
        if observation.all_leases:
            is_changed |= len(observation.granted) != len(self.leases)
            self.leases.clear()
        for lease_id in observation.revoked:
            self.leases.pop(lease_id, None)
        for lease in observation.granted:
            self.leases[lease.ID] = self.ttls[lease.ID] = lease.TTL
        return is_changed

    def learn_ttls(self, observation: Observation) -> None:
        """Takes only the TTLs from an observation after the moment, since an earlier event may name those leases."""
        for lease in observation.granted:
            self.ttls.setdefault(lease.ID, lease.TTL)


class History:
    """A moment's rows up to a revision, flagged with whether each is live and whether it survives the compaction."""

    def __init__(self, moment: Moment, revision: int, compact_revision: int) -> None:
        self._moment = moment
        self._revision = revision
        self._compact_revision = compact_revision
        self._flags = flags = bytearray()
        # A dict of all keys would take ten times the memory of their digests, so there is one for a part at a time.
        parts, salt, compacted_rows = [bytearray() for _ in range(256)], os.urandom(16), 0
        for ordinal, (row, kv) in enumerate(moment.parsed_rows(revision)):
            flags.append(_TOMBSTONE if len(row) > MARK_BYTES else _LEASED if kv.lease else 0)
            digest = blake2b(kv.key, digest_size=12, salt=salt).digest()
            parts[digest[0]] += _ENTRY.pack(digest, ordinal)
            if (main := int.from_bytes(row[:8])) <= compact_revision:
                compacted_rows = ordinal + 1
            if main > compact_revision or (main == compact_revision and len(row) > MARK_BYTES):
                flags[ordinal] |= _RETAINED
        self.has_live_rows = False
        for part in filter(None, parts):
            entries = list(_ENTRY.iter_unpack(part))
            self._flag_last_puts({digest: at for digest, at in entries if at < compacted_rows}, _RETAINED)
            self.has_live_rows |= self._flag_last_puts(dict(entries), _LIVE)
        self.attached_leases: set[int] = set()
        """The leases of the live keys. The set is complete once `rows` has been read to its end."""

    def _flag_last_puts(self, last_rows: dict[bytes, int], flag: int) -> bool:
        """Flags each key's last row unless it is a deletion. Returns whether it has flagged any."""
        puts = [ordinal for ordinal in last_rows.values() if not self._flags[ordinal] & _TOMBSTONE]
        for ordinal in puts:
            self._flags[ordinal] |= flag
        return bool(puts)

    def _flagged_rows(self) -> Iterator[tuple[Row, int]]:
        return zip(self._moment.rows(self._revision), self._flags, strict=True)

    def rows(self) -> Iterator[Row]:
        """Yields the rows that a store retains after the compaction."""
        for row, flags in self._flagged_rows():
            if flags & _RETAINED:
                if flags & _LIVE and flags & _LEASED:
                    self.attached_leases.add(KeyValue.FromString(row[1]).lease)
                yield row

    def live_rows(self) -> Iterator[Row]:
        return (row for row, flags in self._flagged_rows() if flags & _LIVE)

    def hash(self) -> int:
        """Returns the HashKV that the source reports for this revision and compact revision."""
        counted = _LIVE if self.has_live_rows else _RETAINED
        return hash_rows(((*row, bool(flags & counted)) for row, flags in self._flagged_rows()), self._compact_revision)


class Moment:
    """One keyspace at one revision.

    A `Replay` first fills it with `add`, and then sets `revision`; only after that may it be read, and only while its
    file is open. A finished moment has `base_revision` <= `revision` <= `last_revision`.
    """

    def __init__(self, timeline: Timeline, base_revision: int, base_ms: int, file: ReplayFile) -> None:
        self.timeline = timeline
        self.base_started_ms = self.base_ms = base_ms
        """The snapshot of the base was taken between these times, which its download separates."""
        self.is_from_etcd = False
        self.revision = self.base_revision = self.last_revision = base_revision
        """`revision` is the moment's own, and `last_revision` that of the last event downloaded, which may be later."""
        self.base_compact_revision = -1
        self.explanation = ""
        self.committed_ms = self.current_ms = 0
        """Everything in the moment was committed before `committed_ms`. No later revision had been acknowledged at
        `current_ms`."""
        self.state = State()
        self.hashes: list[Hash] = []
        self.size_bytes = 0
        self._file = file
        self._rows: list[_Extent] = []
        self._v2_rows: list[_Extent] = []
        self._events: list[_Extent] = []

    def add(self, section: Section) -> None:
        """Stores a section's rows and events. It skips events if the moment has all of them already."""
        for data, extents in ((section.rows, self._rows), (section.v2_rows, self._v2_rows)):
            self._add(data, extents)
        if section.last_revision > self.last_revision:
            self._add(section.events, self._events)
            self.last_revision = section.last_revision

    def _add(self, data: bytes, extents: list[_Extent]) -> None:
        if data:
            extents.append(self._file.add(data))
            self.size_bytes += len(data)

    def _stored_rows(self, extents: list[_Extent]) -> Iterator[Row]:
        for extent in extents:
            for row in Changes.FromString(self._file.read(extent)).rows:
                yield row.key, row.value

    def v2_rows(self) -> Iterator[Row]:
        """Yields the rows of the v2 store as of the base, since the backup records no v2 events."""
        return self._stored_rows(self._v2_rows)

    @property
    def has_v2_rows(self) -> bool:
        return bool(self._v2_rows)

    def _event_rows(self, revision: int) -> Iterator[tuple[bytes, KeyValue]]:
        main = sub = 0
        for extent in self._events:
            for event in Changes.FromString(self._file.read(extent)).events:
                kv = event.kv
                previous, main = main, kv.mod_revision
                sub = sub + 1 if main == previous else 0
                if main > revision:
                    return
                if main > self.base_revision:
                    row = REVISION_MARK.pack(main, b"_", sub)
                    yield (row + b"t", KeyValue(key=kv.key)) if event.type == Event.DELETE else (row, kv)

    def rows(self, revision: int = 0) -> Iterator[Row]:
        """Yields the base's rows, and then a row for each event up to `revision`, by default the moment's."""
        yield from self._stored_rows(self._rows)
        for row, kv in self._event_rows(revision or self.revision):
            yield row, kv.SerializeToString()

    def parsed_rows(self, revision: int) -> Iterator[tuple[bytes, KeyValue]]:
        for row, kv in self._stored_rows(self._rows):
            yield row, KeyValue.FromString(kv)
        yield from self._event_rows(revision)

    @cached_property
    def history(self) -> History:
        return History(self, self.revision, self.state.compact_revision)

    def leases(self) -> dict[int, int]:
        """Returns the TTLs by lease ID. Call it after `history.rows` has been read to its end."""
        ttls = self.state.ttls
        return {lease: ttls.get(lease, UNKNOWN_TTL_S) for lease in self.history.attached_leases} | self.state.leases

    def live_keys(self, start: bytes, end: bytes | None) -> Iterator[KeyValue]:
        """Yields the live keys of a range, in order. Only their names are held in memory."""
        located: list[tuple[bytes, int, int]] = []
        for _, kv in self.history.live_rows():
            key = KeyValue.FromString(kv).key
            if key and start <= key and (end is None or key < end):
                located.append((key, *self._file.add(kv)))
        located.sort(reverse=True)
        while located:
            _, offset, size = located.pop()
            yield KeyValue.FromString(self._file.read((offset, size)))
