"""Loads a snapshot file into a new keyspace of a running cluster, through its log."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from typing import Final, NamedTuple, Protocol

from kvorum.pb.operator_pb2 import CatalogEntry, ChangeRequest, Changes, Description, Settings
from kvorum.replication.catalog import SERVING, Keyspaces, already_exists
from kvorum.replication.claim import TAKEOVER_S, Claim
from kvorum.replication.cutover import LEASES_PER_WRITE
from kvorum.replication.interfaces import Host, Interrupted, ReplicationError
from kvorum.replication.snapshot_file import SnapshotFile

CHUNK_BYTES: Final = 512 << 10
CHUNK_ROWS: Final = 500
"""A member applies a chunk in one step, in about 5 ms."""

MIN_RATE_BYTES: Final = 1 << 20
"""A slower import would look abandoned."""


class Meter(Protocol):
    """A progress display."""

    def advance(self, amount: int) -> None:
        """Adds completed bytes."""


class Importer(NamedTuple):
    """Imports the keyspace `name`. `meter` takes a label and the total."""

    target: Keyspaces
    name: str
    rate_bytes: int
    meter: Callable[[str, int], AbstractContextManager[Meter]]
    host: Host

    async def prepare(self, size_bytes: int, *, as_replica: bool) -> None:
        """Checks the name and the disk space, and deletes what an interrupted import has left."""
        catalog = await self.target.catalog(self.name)
        entries = [one.entry for one in catalog.keyspaces]
        if any(one.state in SERVING or not (as_replica or one.state == CatalogEntry.IMPORTING) for one in entries):
            raise already_exists(self.name)
        if catalog.free_bytes < 2 * size_bytes:  # the WAL holds it too
            raise ReplicationError(f"the target's disk has {catalog.free_bytes} bytes free, and needs {2 * size_bytes}")
        if unfinished := [entry for entry in entries if entry.state == CatalogEntry.IMPORTING]:
            await asyncio.sleep(TAKEOVER_S)
            if await self.target.copies(self.name, CatalogEntry.IMPORTING) != unfinished:
                raise ReplicationError(f'another import of keyspace "{self.name}" is running')
            for entry in unfinished:
                await self.target.delete(entry)
            self.host.log("Deleted an interrupted import")

    async def load(self, file: SnapshotFile, settings: Settings, lineage: int, *, as_replica: bool) -> Description:
        """Returns the active keyspace or the replica. After an error, the copy is deleted."""
        if file.has_named_keyspaces:
            self.host.log("The snapshot also holds named keyspaces; only its default keyspace is imported")
        if file.has_v2_tree:
            self.host.log("The snapshot also holds v2 keys, which are not imported")
        created = await self.target.create(self.name, settings, lineage, importing=True)
        try:
            return await self._fill(created.entry, file, as_replica)
        except BaseException:
            try:
                await self.target.delete(created.entry)
            except ReplicationError as error:
                self.host.log(f"Cannot delete the unfinished import: {error}. Check `keyspace list`")
            raise

    async def _fill(self, entry: CatalogEntry, file: SnapshotFile, as_replica: bool) -> Description:
        keyspace = self.target.open(entry)
        created = await keyspace.describe()
        claim = Claim(keyspace, created, created.max_request_bytes, self.host)
        now = asyncio.get_running_loop().time
        revision = max(1, file.compact_revision)
        with self.meter("importing", file.size_bytes) as meter:
            for chunk in _chunks(file.history(meter.advance)):
                data, last = chunk.SerializeToString(), chunk.rows[-1].key
                not_before = now() + len(data) / self.rate_bytes
                try:
                    await claim.write(data)
                except Interrupted:
                    if (await claim.refresh()).entry.imported_row != last:  # otherwise only the response was lost
                        raise
                revision = max(revision, int.from_bytes(last[:8]))
                await asyncio.sleep(not_before - now())
        leases = [] if as_replica else file.leases
        for start in range(0, len(leases), LEASES_PER_WRITE):
            await claim.send(Changes(leases=leases[start : start + LEASES_PER_WRITE]))
        await claim.send(Changes(users=file.users))
        filled = await claim.refresh()
        if 0 < filled.quota_bytes <= filled.used_bytes:
            raise ReplicationError(
                f"the quota of {filled.quota_bytes} bytes is too small for {filled.used_bytes} bytes"
            )
        action = ChangeRequest.FINISH_SEED if as_replica else ChangeRequest.FINISH_IMPORT
        numbers = {"revision": revision, "compact_revision": file.compact_revision, "lease_count": len(leases)}
        await claim.change(action, lambda now: now.state != CatalogEntry.IMPORTING, **numbers)
        return await keyspace.describe()


def _chunks(rows: Iterator[tuple[bytes, bytes]]) -> Iterator[Changes]:
    chunk, size_bytes = Changes(), 0
    for key, value in rows:
        chunk.rows.add(key=key, value=value)
        size_bytes += len(value)
        if size_bytes >= CHUNK_BYTES or len(chunk.rows) == CHUNK_ROWS:
            yield chunk
            chunk, size_bytes = Changes(after_row=key), 0
    if chunk.rows:
        yield chunk
