"""Lists, creates and deletes the named keyspaces of a kvorum cluster.

A *keyspace* is what one etcd cluster holds: keys, history, leases and users. The *catalog* is a cluster's replicated
list of its named keyspaces. It has one *entry* for each *copy*, and a name can have several copies: one that serves
clients (active, or frozen during a cutover), replicas of another cluster's copy, retired copies and unfinished imports.
A *tombstone* is the empty copy that a move leaves. Only the methods that say so return one.

`delete` removes a copy with all its data. The callers decide which one. The members reject the deletion if the entry
has changed since the caller read it, if the copy is frozen, or if it is a replica with a cutover in progress. `create`
is rejected if the name is taken or the cluster has a NOSPACE alarm. A cluster without named keyspaces causes WrongRole.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from kvorum import errors
from kvorum.base.protocol import keyspaces
from kvorum.base.protocol.tombstones import is_tombstone
from kvorum.base.tenancy import tenant_settings
from kvorum.client.copies import PREFERRED, create_method, find_created, list_pages
from kvorum.client.operator_api import LIST, PROVISION
from kvorum.client.retry_loop import TOOL_STEP, with_retries
from kvorum.pb.operator_pb2 import (
    Catalog,
    CatalogEntry,
    ChangeRequest,
    CreateRequest,
    Description,
    ListRequest,
    Settings,
)
from kvorum.tools.source.etcd import is_unimplemented
from kvorum.tools.source.interfaces import Connection, Host, KeyspacesUnsupported, ReplicationError, WrongRole
from kvorum.tools.source.operator_client import OperatorClient

UNFINISHED: Final = (CatalogEntry.REPLICA, CatalogEntry.IMPORTING)
"""The states of a copy that has never served clients."""


class NameTaken(WrongRole):
    """The cluster already has a copy or a tombstone of this name."""


class CatalogClient:
    """Reads and changes the catalog of one cluster. It caches nothing."""

    def __init__(self, connection: Connection, host: Host) -> None:
        self.connection = connection
        self._host = host

    def open(self, entry: CatalogEntry) -> OperatorClient:
        return OperatorClient(self.connection.in_keyspace(entry.id))

    async def catalog(self, *names: str, tombstones: bool = False) -> Catalog:
        """Returns all copies with these names, or all copies if no name is given; on request with tombstones.

        They are sorted by name. Within a name the *preferred* copy comes first: by the order of states in `PREFERRED`,
        then by the highest epoch, which counts promotions, and then by the highest revision.
        """
        merged = Catalog()
        for page in await self.list_pages(ListRequest(names=names, usage=True, tombstones=tombstones), retry=True):
            merged.MergeFrom(page)
        for index in reversed(range(len(merged.keyspaces))):
            if not tombstones and is_tombstone(merged.keyspaces[index].entry):  # Members before 0.33.0 always list it.
                del merged.keyspaces[index]
        merged.keyspaces.sort(
            key=lambda keyspace: (
                keyspace.entry.name,
                PREFERRED.index(keyspace.entry.state),
                -keyspace.entry.epoch,
                -keyspace.header.revision,
            )
        )
        return merged

    async def list_pages(self, request: ListRequest, *, retry: bool) -> list[Catalog]:
        """Returns all pages of a list, and modifies `request` to fetch them. `retry` applies to each page."""

        async def fetch(request: ListRequest) -> Catalog:
            call = partial(self.connection.call, LIST, request)
            return await (with_retries(call, TOOL_STEP) if retry else call())

        try:
            return await list_pages(fetch, request)
        except ReplicationError as error:
            raise explain_unsupported(error) from None

    async def copies(self, name: str, *states: int) -> list[CatalogEntry]:
        """Returns the entries of the name's copies that are in one of these states, the preferred one first."""
        return [keyspace.entry for keyspace in (await self.catalog(name)).keyspaces if keyspace.entry.state in states]

    async def tombstones(self, name: str) -> list[CatalogEntry]:
        """Returns the entries of the name's tombstones."""
        copies = (await self.catalog(name, tombstones=True)).keyspaces
        return [copy.entry for copy in copies if is_tombstone(copy.entry)]

    async def delete_tombstones(self, name: str) -> None:
        for entry in await self.tombstones(name):
            await self.delete(entry)

    async def find(self, name: str) -> Description:
        """Returns the preferred copy with this name. Raises WrongRole if there is none."""
        if not (copies := (await self.catalog(name)).keyspaces):
            raise WrongRole(f'keyspace "{name}" does not exist at {",".join(self.connection.endpoints)}')
        return copies[0]

    async def create(
        self, name: str, settings: Settings, lineage: int, *, importing: bool = False, nonce: int | None = None
    ) -> Description:
        """Creates a copy exactly once, and returns it. `lineage` is the number that all copies of the keyspace share.

        A retry recognizes its own copy by the request's random nonce. With the same `nonce`, so does another process.
        """
        nonce = self._host.new_id() >> 32 if nonce is None else nonce
        request = CreateRequest(name=name, nonce=nonce, lineage=lineage, settings=settings, importing=importing)
        method = create_method(settings)
        if settings.revoked_names:
            await OperatorClient(self.connection).enable_revoked_names()
        try:
            return await with_retries(lambda: self.connection.call(method, request), TOOL_STEP)
        except ReplicationError as error:
            if method is PROVISION and is_unimplemented(error):
                raise WrongRole(f"{tenant_settings.UNSUPPORTED}; {error}") from None
            if error.status == errors.NO_SPACE:
                raise ReplicationError("the cluster has a NOSPACE alarm: free disk space, and disarm it") from None
            if error.status != errors.KEYSPACE_EXISTS:
                raise explain_unsupported(error) from None
        created = find_created((await self.catalog(name, tombstones=True)).keyspaces, nonce)
        if created is None:
            raise already_exists(name)
        return created

    async def delete(self, entry: CatalogEntry) -> None:
        """Deletes a copy with all its data. Raises Fenced if its entry has changed since `entry` was read."""
        try:
            await self.open(entry).change(entry, ChangeRequest.DELETE, lambda _: False)
        except ReplicationError as error:
            if error.status != errors.NO_KEYSPACE:  # A retry after a lost response finds the copy deleted.
                raise


def explain_unsupported(error: ReplicationError) -> ReplicationError:
    """Returns the error to raise for a failed catalog call: KeyspacesUnsupported without a catalog, else `error`."""
    return KeyspacesUnsupported(keyspaces.UNSUPPORTED) if is_unimplemented(error) else error


def already_exists(name: str) -> ReplicationError:
    return NameTaken(f'keyspace "{name}" already exists at the target')
