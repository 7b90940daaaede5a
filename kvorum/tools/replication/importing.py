"""Loads an etcd snapshot file into a new named keyspace of a running cluster, through that cluster's Raft log.

A named keyspace can have several *copies* in a cluster, of which at most one serves clients. An import creates a copy
in the state IMPORTING, which clients cannot reach, and writes the file's history, leases and users to it at a limited
rate. One last change then makes it an active keyspace (`keyspace import`), a *replica* that will apply a source's
events, or the replacement of the active copy (`keyspace restore`).

An import deletes:
- its own unfinished copy, after a failure while it loads a file;
- the unfinished copies of earlier imports of the name, if they have not changed for 3 s;
- in a restore, the old active copy, in the same log entry that activates the new one.

It is rejected if the name is in use (except for a restore, or for a new replica beside copies that serve no clients),
if another import of the name is making progress, or if the disk or the quota is too small.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, aclosing
from functools import partial
from typing import Final, NamedTuple, Protocol

from kvorum import errors
from kvorum.base.tenancy.tenant_settings import COMMON_NAME, identities_of
from kvorum.client.copies import SERVING, find_created
from kvorum.client.operator_api import CREATE
from kvorum.client.retry_loop import TOOL_STEP, with_retries
from kvorum.pb.operator_pb2 import (
    Catalog,
    CatalogEntry,
    ChangeRequest,
    Changes,
    CreateRequest,
    Description,
    Progress,
    Settings,
)
from kvorum.tools.replication.claim import TAKEOVER_S, Claim
from kvorum.tools.replication.cutover import LEASES_PER_WRITE
from kvorum.tools.replication.ordered_writes import OrderedWrites
from kvorum.tools.replication.recovery import revision_from_clock
from kvorum.tools.source.catalog import CatalogClient, already_exists
from kvorum.tools.source.interfaces import Host, ReplicationError, TransientError
from kvorum.tools.source.snapshot_file import SnapshotFile

CHUNK_BYTES: Final = 512 << 10
CHUNK_ROWS: Final = 500
"""A chunk ends at CHUNK_BYTES or at this many rows. A member applies it in one step, which takes about CHUNK_S."""

CHUNK_S: Final = 0.005
MAX_IN_FLIGHT: Final = 32
"""Only as many chunks are in flight as fill the round trip: other tenants' requests would queue behind further ones."""

MIN_RATE_BYTES: Final = 1 << 20
"""The lowest rate per second that the operator may set. A slower import would look abandoned to another one."""


class ProgressMeter(Protocol):
    """The display of an import's progress."""

    def advance(self, amount: int) -> None:
        """Adds `amount` to the number of completed bytes."""


class Importer(NamedTuple):
    """Imports the keyspace `name` into `target`, at `rate_bytes` per second.

    `meter` takes a label and the total size, and returns the progress display.
    """

    target: CatalogClient
    name: str
    rate_bytes: int
    meter: Callable[[str, int], AbstractContextManager[ProgressMeter]]
    host: Host
    origin: Progress | None = None
    """A report that names the source. It is stored before any row, so that a standby also recognizes a copy whose
    import was interrupted."""

    async def inherited_settings(self, original: CatalogEntry) -> Settings:
        """Returns the settings of a snapshot's keyspace, without the identities that this keyspace cannot have.

        An identity is a certificate name or host name by which proxies map clients to a keyspace. Each one that is left
        out is logged.
        """
        owners = {
            key: copy.entry.name
            for copy in (await self.target.catalog(tombstones=True)).keyspaces
            if copy.entry.name != self.name
            for identity in identities_of(copy.entry.settings)
            for key in identity.index_keys()
        }
        settings = Settings()
        settings.CopyFrom(original.settings)
        for identity in identities_of(original.settings):
            if owner := next((owners[key] for key in identity.rival_keys() if key in owners), None):
                reason = f'keyspace "{owner}" has it now'
            elif original.name != self.name:  # A clone must not take the clients of its original in another cluster.
                reason = f'it belongs to the name "{original.name}"; `keyspace update` can add it'
            else:
                continue
            (settings.common_names if identity.kind == COMMON_NAME else settings.authorities).remove(identity.value)
            self.host.warn(f"Warning: the {identity} is not imported, since {reason}")
        return settings

    async def prepare(self, size_bytes: int, *, as_replica: bool) -> None:
        """Checks the name and the disk space, and deletes what an interrupted import has left."""
        catalog = await self.target.catalog(self.name)
        entries = [copy.entry for copy in catalog.keyspaces]
        if any(copy.state in SERVING or not (as_replica or copy.state == CatalogEntry.IMPORTING) for copy in entries):
            raise already_exists(self.name)
        await self._check_space_and_clean_up(catalog, size_bytes)

    async def _check_space_and_clean_up(self, catalog: Catalog, size_bytes: int) -> None:
        entries = [copy.entry for copy in catalog.keyspaces]
        if catalog.free_bytes < 2 * size_bytes:  # The WAL holds the data a second time.
            raise ReplicationError(f"the target's disk has {catalog.free_bytes} bytes free, and needs {2 * size_bytes}")
        if unfinished := [entry for entry in entries if entry.state == CatalogEntry.IMPORTING]:
            await asyncio.sleep(TAKEOVER_S)
            if await self.target.copies(self.name, CatalogEntry.IMPORTING) != unfinished:
                raise ReplicationError(f'another import of keyspace "{self.name}" is running')
            for entry in unfinished:
                await self._delete_abandoned(entry)
            self.host.info("Deleted an interrupted import")

    async def _delete_abandoned(self, entry: CatalogEntry) -> None:
        assert entry.state == CatalogEntry.IMPORTING, "an import cleans up only unfinished imports"
        await self.target.delete(entry)

    async def load(
        self, file: SnapshotFile, settings: Settings, lineage: int, *, as_replica: bool, bump_revision: int | None = 0
    ) -> Description:
        """Imports the file, and returns the new active keyspace or replica. After an error it deletes the copy.

        `lineage` is the random number that all copies of one keyspace share. The revision rises by `bump_revision`, or
        with None to the clock's value, and all earlier revisions are then compacted.
        """
        self._log_omissions(file)
        created = await self.target.create(self.name, settings, lineage, importing=True)
        action = ChangeRequest.FINISH_SEED if as_replica else ChangeRequest.FINISH_IMPORT
        return await self._fill_or_delete(created, file, action, bump_revision)

    async def create_empty_replica(self, settings: Settings, lineage: int) -> CatalogEntry:
        """Creates a replica at revision 1, which can follow a source that still has its whole history."""
        created = await self.target.create(self.name, settings, lineage, importing=True)
        claim = await self._open(created.entry)
        await claim.change(
            ChangeRequest.FINISH_SEED,
            lambda current: current.state == CatalogEntry.REPLICA,
            revision=1,
            compact_revision=-1,
        )
        return claim.entry

    async def _open(self, entry: CatalogEntry) -> Claim:
        """Returns the right to write to a new copy, and stores `origin` in it."""
        keyspace = self.target.open(entry)
        created = await keyspace.describe()
        claim = Claim(keyspace, created, created.max_request_bytes, self.host)
        if self.origin is not None:
            await claim.send(Changes(progress=self.origin))
        return claim

    async def restore(self, file: SnapshotFile, old: CatalogEntry) -> Description:
        """Imports a copy beside the active copy `old`, which serves clients until the new one replaces and deletes
        it.

        The member continues above the revisions of both. That suffices only if the file is from the history of `old`.
        Any other has a history of its own, whose later revisions clients may have seen, so the clock decides.
        """
        await self._check_space_and_clean_up(await self.target.catalog(self.name), file.size_bytes)
        self._log_omissions(file)
        is_same_history = file.original is not None and file.original.lineage == old.lineage
        created = await self._create_replacement(old)
        return await self._fill_or_delete(created, file, ChangeRequest.REPLACE, 0 if is_same_history else None, old.id)

    def _log_omissions(self, file: SnapshotFile) -> None:
        if file.has_named_keyspaces and file.entry is None:
            self.host.info(
                f"The snapshot also holds named keyspaces ({file.listed_keyspaces}); "
                "only its default keyspace is imported"
            )
        if file.has_v2_tree and file.entry is None:
            self.host.info("The snapshot also holds v2 keys, which are not imported")

    async def _create_replacement(self, old: CatalogEntry) -> Description:
        nonce = self.host.new_id() >> 32
        request = CreateRequest(
            name=self.name, nonce=nonce, lineage=old.lineage, settings=old.settings, importing=True, replaces=old.id
        )
        try:
            return await with_retries(lambda: self.target.connection.call(CREATE, request), TOOL_STEP)
        except ReplicationError as error:
            if error.status != errors.KEYSPACE_EXISTS:
                raise
        created = find_created((await self.target.catalog(self.name)).keyspaces, nonce)
        if created is not None:  # The request has succeeded, and only its response was lost.
            return created
        raise ReplicationError(f'the new copy of keyspace "{self.name}" was deleted during the restore')

    async def _fill_or_delete(
        self,
        created: Description,
        file: SnapshotFile,
        action: ChangeRequest.Action,
        bump_revision: int | None,
        replaces: int = 0,
    ) -> Description:
        """Fills a new copy, and deletes it after an error.

        The deletion is conditional on the version that the copy had at its creation. So it cannot delete a copy whose
        last step has succeeded, even if that step's response was lost.
        """
        assert bool(replaces) == (action == ChangeRequest.REPLACE), "only a restore deletes an active copy"
        try:
            return await self._fill(created.entry, file, action, bump_revision, replaces)
        except BaseException:
            try:
                await self.target.delete(created.entry)
            except ReplicationError as error:
                self.host.warn(f"Cannot delete the unfinished import: {error}. Check `keyspace list`")
            raise

    async def _fill(
        self,
        entry: CatalogEntry,
        file: SnapshotFile,
        action: ChangeRequest.Action,
        bump_revision: int | None,
        replaces: int,
    ) -> Description:
        """Writes the file's rows, leases and users to the copy, and finishes the import with `action`."""
        claim = await self._open(entry)
        revision = max(1, file.compact_revision)
        with self.meter("importing", file.size_bytes) as meter:
            rows = _with_bump_marker(file.history(meter.advance), revision, bump_revision, self.host)
            revision = max(revision, await self._write_rows(claim, rows))
        leases = [] if action == ChangeRequest.FINISH_SEED else file.leases
        for start in range(0, len(leases), LEASES_PER_WRITE):
            await claim.send(Changes(leases=leases[start : start + LEASES_PER_WRITE]))
        await claim.send(Changes(users=file.users))
        filled = await claim.refresh()
        if 0 < filled.quota_bytes <= filled.used_bytes:
            raise ReplicationError(
                f"the quota of {filled.quota_bytes} bytes is too small for {filled.used_bytes} bytes"
            )
        compact_revision = file.compact_revision if bump_revision == 0 else revision
        numbers = {"revision": revision, "compact_revision": compact_revision, "lease_count": len(leases)}
        await claim.change(
            action, lambda current: current.state != CatalogEntry.IMPORTING, replaces=replaces, **numbers
        )
        return await claim.target.describe()

    async def _write_rows(self, claim: Claim, rows: Iterator[tuple[bytes, bytes]]) -> int:
        """Writes the rows at the configured rate. Returns the revision of the last row, or 0 if there is none."""
        now = asyncio.get_running_loop().time
        started_at = now()
        await claim.refresh()
        max_in_flight = min(MAX_IN_FLIGHT, 1 + int((now() - started_at) / CHUNK_S))
        last = b""
        async with aclosing(OrderedWrites(claim)) as writes:
            for chunk in _chunks(rows):
                data = chunk.SerializeToString()
                last = chunk.rows[-1].key
                not_before = now() + len(data) / self.rate_bytes
                await writes.start(partial(_write_chunk, claim, data, last), len(data), max_in_flight)
                await asyncio.sleep(not_before - now())
            await writes.finish_all()
        return int.from_bytes(last[:8])


async def _write_chunk(claim: Claim, data: bytes, last_row: bytes, previous: Awaitable[None] | None) -> None:
    try:
        await claim.write(data, previous=previous)
    except TransientError:
        if (await claim.refresh()).entry.imported_row < last_row:  # Otherwise only the response was lost.
            raise


def _with_bump_marker(
    rows: Iterator[tuple[bytes, bytes]], revision: int, bump: int | None, host: Host
) -> Iterator[tuple[bytes, bytes]]:
    """Yields the rows. Unless `bump` is 0, it adds the empty row with which a restore marks its raised revision."""
    for row in rows:
        revision = max(revision, int.from_bytes(row[0][:8]))
        yield row
    if bump != 0:
        raised = revision_from_clock(revision, host) if bump is None else revision + bump
        yield min(raised, (1 << 64) - 1).to_bytes(8) + b"_" + bytes(8), b""


def _chunks(rows: Iterator[tuple[bytes, bytes]]) -> Iterator[Changes]:
    chunk = Changes()
    size_bytes = 0
    for key, value in rows:
        chunk.rows.add(key=key, value=value)
        size_bytes += len(value)
        if size_bytes >= CHUNK_BYTES or len(chunk.rows) == CHUNK_ROWS:
            yield chunk
            chunk = Changes(after_row=key)
            size_bytes = 0
    if chunk.rows:
        yield chunk
