"""The source of `kvorumctl cluster init --from`: a snapshot file, or a moment of a continuous backup."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import cached_property
from hashlib import file_digest
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import BinaryIO, Final, NamedTuple

from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed, format_os_error
from kvorum.base.cli.flags import ParsedFlags
from kvorum.base.cli.progress_bar import ProgressBar
from kvorum.base.etcd_files.checksum import verify_checksum
from kvorum.base.etcd_files.contents import CATALOG_BUCKET, CATALOG_ENTRY, V2_BUCKET, named_keyspaces, read_source
from kvorum.base.etcd_files.page import CorruptFile
from kvorum.base.etcd_files.reader import BackupDatabase
from kvorum.base.times import format_time
from kvorum.ctl.admin.backups import log_warnings, open_backup, target_of, write_interruptibly
from kvorum.ctl.stderr import log
from kvorum.pb.backup_pb2 import Timeline
from kvorum.pb.operator_pb2 import CatalogEntry, RestoreRecord, SourceRecord
from kvorum.tools.backup.export import moment_ms, replay_cluster
from kvorum.tools.backup.interfaces import Damage
from kvorum.tools.backup.layout import keyspace_label
from kvorum.tools.backup.moment import State
from kvorum.tools.backup.reader import Backup, Moment, Omission, Target

BACKUP_FLAGS: Final = ("to-time", "to-revision", "encryption-key-file", "allow-incomplete")


class Contents(NamedTuple):
    entries: list[CatalogEntry]
    """Those of the named keyspaces, and of the default one if it has been part of a replication."""
    has_auth: bool
    has_v2: bool
    is_from_etcd: bool
    source: SourceRecord


class Snapshot:
    """An open snapshot file."""

    def __init__(self, file: BinaryIO, label: str, omissions: Sequence[str] = ()) -> None:
        self._file = file
        self.omissions = omissions
        """The data that the source had at this moment, and that the file lacks."""
        self.label = label
        self.size_bytes = os.fstat(file.fileno()).st_size

    @cached_property
    def sha256(self) -> bytes:
        self._file.seek(0)
        digest: bytes = file_digest(self._file, "sha256").digest()  # type: ignore[call-overload]
        return digest

    def read(self, offset: int, size_bytes: int) -> bytes:
        self._file.seek(offset)
        data = self._file.read(size_bytes)
        if not data:
            raise CommandFailed(f"{self.label} was truncated while being read")
        return data

    def inspect(self, *, has_checksum: bool) -> Contents:
        """Verifies the file, and reads what the operator must know before the restore. Raises CommandFailed."""
        try:
            if has_checksum:
                with ProgressBar("checking", self.size_bytes) as progress:
                    verify_checksum(self._file.fileno(), progress.advance)
            file = BackupDatabase(self._file.fileno())
            catalog = dict(file.rows(CATALOG_BUCKET))
            default = CatalogEntry.FromString(catalog.get(CATALOG_ENTRY, b""))
            return Contents(
                source=read_source(catalog),
                has_auth=dict(file.rows(b"auth")).get(b"authEnabled") == b"\1",
                is_from_etcd=any(True for _ in file.rows(b"members")),
                has_v2=V2_BUCKET in file.buckets,
                entries=[*([default] if default.version else []), *named_keyspaces(file)],
            )
        except CorruptFile as error:
            raise CommandFailed(f"{self.label} is not an intact snapshot: {error}") from None


class FileSource:
    def __init__(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot

    def identity(self) -> bytes:
        """Returns the bytes by which a repeated command recognizes its source."""
        return self._snapshot.sha256

    @asynccontextmanager
    async def open(self) -> AsyncIterator[Snapshot]:
        yield self._snapshot

    async def later_states(self, _entries: Sequence[CatalogEntry], _record: RestoreRecord) -> dict[str, State]:
        """A file has no record of what followed it."""
        return {}


class BackupSource:
    def __init__(self, backup: Backup, flags: ParsedFlags) -> None:
        self._backup = backup
        self._flags = flags

    def identity(self) -> bytes:
        """Uses the flags as they were typed, because "10 minutes ago" is another moment for a repeated command."""
        return repr((self._backup.index.backup_id, self._flags["to-time"], self._flags["to-revision"])).encode()

    @asynccontextmanager
    async def open(self) -> AsyncIterator[Snapshot]:
        """Exports the moment to a temporary file."""
        target = target_of(self._flags)
        warnings: list[str] = []
        with TemporaryDirectory(prefix="kvorum-restore-") as directory:
            path = Path(directory, "snapshot")
            with ProgressBar("exporting", 0) as progress:
                self._backup.on_read = progress.advance
                async with replay_cluster(self._backup, target, path.parent, warnings.append) as moments:
                    self._require_same_auth(moments)
                    await write_interruptibly(self._backup, path, moments, True, progress)
            omissions = [warning for warning in warnings if isinstance(warning, Omission)]
            log_warnings([warning for warning in warnings if warning not in omissions])
            at = format_time(moment_ms(moments, target))
            log.info(f"The backup has revision {moments[0].revision}, and nothing newer than {at}")
            with path.open("rb") as file:
                if os.name == "posix":  # a killed command then leaves no unencrypted copy behind
                    path.unlink()
                yield Snapshot(file, "the export", omissions)

    def _newest_timeline(self, name: str, lineage: int, record: RestoreRecord | None = None) -> Timeline | None:
        """Returns the keyspace's last timeline, but none of the cluster that the restore with `record` has created.

        A name may have been used again for another keyspace, which has another lineage.
        """
        timelines = (one for one in reversed(self._backup.timelines(name)) if one.origin.restore != record)
        return next((timeline for timeline in timelines if not name or timeline.lineage == lineage), None)

    def _require_same_auth(self, moments: Sequence[Moment]) -> None:
        """Raises CommandFailed if a keyspace enabled its authentication after the moment, unless a flag allows it."""
        opened = []
        for moment in moments:
            newest = self._newest_timeline(moment.timeline.name, moment.timeline.lineage)
            if newest is not None and newest.head.auth_enabled and not moment.state.users.enabled:
                opened.append(keyspace_label(moment.timeline.name))
        if opened and not self._flags["disable-auth"]:
            raise CommandFailed(
                f"authentication was enabled after this moment, so any client could read {', '.join(opened)}",
                hint="Nothing was changed. To accept that, add --disable-auth, and enable it again afterwards.",
            )

    async def later_states(self, entries: Sequence[CatalogEntry], record: RestoreRecord) -> dict[str, State]:
        """Returns, by name, the backup's newest state of these keyspaces and the default one, with its revocations.

        `record` identifies the restored cluster, which lacks them, and which a running backup may be following already.
        It returns none if the newest moment was restored, which has them. Raises BackupError.
        """
        if target_of(self._flags) == Target():
            return {}
        try:
            return await self._read_states(entries, record)
        except Damage as error:
            await self._backup.trim(error)
            log_warnings([f"the backup is incomplete, so its last revocations may be missing: {error}"])
            return await self._read_states(entries, record)

    async def _read_states(self, entries: Sequence[CatalogEntry], record: RestoreRecord) -> dict[str, State]:
        found = (self._newest_timeline(entry.name, entry.lineage, record) for entry in (CatalogEntry(), *entries))
        timelines = [timeline for timeline in found if timeline is not None]
        with ProgressBar("reading revocations", 0) as progress:
            self._backup.on_read = progress.advance
            async with self._backup.replay_timelines(timelines, Target(), None) as moments:
                return {moment.timeline.name: moment.state for moment in moments}


@asynccontextmanager
async def open_source(flags: ParsedFlags) -> AsyncIterator[FileSource | BackupSource]:
    """Opens --from: a file is a snapshot, and a directory or URL is a continuous backup. Raises CommandFailed."""
    location = flags["from"]
    if not location:  # such as an unset shell variable, which must not create an empty cluster
        raise CommandFailed("empty string is passed to --from option", EXIT_BAD_ARGUMENTS)
    path = Path(location)
    if "://" in location or path.is_dir():
        target_of(flags)
        async with open_backup(flags) as backup:
            yield BackupSource(backup, flags)
        return
    if given := [name for name in BACKUP_FLAGS if name in flags.changed]:
        raise CommandFailed(f"--{given[0]} requires a continuous backup, not a snapshot file", EXIT_BAD_ARGUMENTS)
    if path.exists() and not path.is_file():
        raise CommandFailed(f"{location} is not a regular file", EXIT_BAD_ARGUMENTS)
    try:
        file = path.open("rb")
    except OSError as error:
        raise CommandFailed(f"cannot read the snapshot: {format_os_error(error)}") from None
    with file:
        yield FileSource(Snapshot(file, location))
