"""Lists, creates and updates named keyspaces through the operator service."""

from __future__ import annotations

import secrets
from functools import partial
from typing import Any

from kvorum import errors
from kvorum.base.protocol import keyspaces
from kvorum.base.protocol.tombstones import is_tombstone
from kvorum.client.copies import PREFERRED, change_method, create_method, edit_until_stored, find_created, list_pages
from kvorum.client.exceptions import Busy, EtcdError, Refused
from kvorum.client.interfaces import Timeout, UnaryCore
from kvorum.client.operator_api import LIST, in_keyspace
from kvorum.client.values import Keyspace, KeyspaceSettings
from kvorum.errors import Code
from kvorum.pb.operator_pb2 import CatalogEntry, ChangeRequest, CreateRequest, Description, ListRequest, Settings


class Catalog:
    def __init__(self, core: UnaryCore, timeout: Timeout) -> None:
        self._core = core
        self._timeout = timeout

    async def keyspaces(self, name: str | None) -> tuple[Keyspace, ...]:
        return tuple(map(_keyspace_from_proto, await self._copies(name)))

    async def create(self, name: str, requested: KeyspaceSettings) -> None:
        settings = with_changes(Settings(quota_bytes=keyspaces.DEFAULT_QUOTA_BYTES), requested)
        nonce = secrets.randbits(31)
        lineage = secrets.randbits(63) or 1
        request = CreateRequest(name=name, nonce=nonce, lineage=lineage, settings=settings)
        try:
            await self._core.call(create_method(settings), request, timeout=self._timeout)
        except Refused as error:
            if error.message != errors.KEYSPACE_EXISTS.message:
                raise
            copies = await self._copies(name)
            if copies and is_tombstone(copies[0].entry):
                raise _not_active(copies[0].entry) from None
            if find_created(copies, nonce) is None:  # otherwise the core has retried this request
                raise

    async def update(self, name: str, requested: KeyspaceSettings) -> None:
        def edit(settings: Settings) -> None:
            settings.CopyFrom(with_changes(settings, requested))

        entry = await self._active_entry(name)
        if await edit_until_stored(entry, edit, self._store, lambda _: self._active_entry(name)) is None:
            raise Busy(f'kvorum: keyspace "{name}" keeps changing', Code.ABORTED)

    async def _store(self, entry: CatalogEntry, settings: Settings) -> CatalogEntry | None:
        """Returns the entry with these settings, or None if another client has changed it."""
        if settings == entry.settings:
            return entry
        method = in_keyspace(change_method(settings), entry.id)
        request = ChangeRequest(action=ChangeRequest.UPDATE, id=entry.id, version=entry.version, settings=settings)
        try:
            return (await self._core.call(method, request, timeout=self._timeout)).entry
        except EtcdError as error:
            if error.message != errors.ENTRY_CHANGED.message:
                raise
            return None

    async def _active_entry(self, name: str) -> CatalogEntry:
        copies = await self._copies(name)
        if not copies:
            raise Refused(f'kvorum: keyspace "{name}" does not exist', Code.NOT_FOUND)
        if copies[0].entry.state != CatalogEntry.ACTIVE:
            raise _not_active(copies[0].entry)
        return copies[0].entry

    async def _copies(self, name: str | None) -> list[Description]:
        request = ListRequest(names=[] if name is None else [name], usage=True, tombstones=True)
        try:
            pages = await list_pages(partial(self._core.call, LIST, timeout=self._timeout), request)
        except EtcdError as error:
            if error.code == Code.UNIMPLEMENTED:
                raise Refused(keyspaces.UNSUPPORTED, error.code, error.endpoint) from None
            raise
        return sorted((copy for page in pages for copy in page.keyspaces), key=_listing_order)


def _listing_order(copy: Description) -> tuple[str, bool, int]:
    return copy.entry.name, is_tombstone(copy.entry), PREFERRED.index(copy.entry.state)


def with_changes(settings: Settings, requested: KeyspaceSettings) -> Settings:
    """A copy of `settings` with the requested ones. Either retention replaces the other."""
    changed = Settings()
    changed.CopyFrom(settings)
    values: dict[str, Any] = {field: value for field, value in requested._asdict().items() if value is not None}
    if values.keys() & {"retention_seconds", "retention_revisions"}:
        changed.retention_seconds = changed.retention_revisions = 0
    if values.get("weight") == 1:
        values["weight"] = 0  # the stored form of the default
    for field, value in values.items():
        if field not in ("common_names", "authorities"):
            setattr(changed, field, value)
        elif isinstance(value, str):
            raise TypeError(f"{field} must be a sequence of strings, not one string")
        else:
            getattr(changed, field)[:] = value
    return changed


def settings_from_proto(settings: Settings) -> KeyspaceSettings:
    return KeyspaceSettings(*(getattr(settings, field) for field in KeyspaceSettings._fields))._replace(
        weight=settings.weight or 1, common_names=tuple(settings.common_names), authorities=tuple(settings.authorities)
    )


def _keyspace_from_proto(copy: Description) -> Keyspace:
    entry = copy.entry
    return Keyspace(entry.name, _state_of(entry), copy.keys, copy.used_bytes, settings_from_proto(entry.settings))


def _state_of(entry: CatalogEntry) -> str:
    return "moved" if is_tombstone(entry) else CatalogEntry.State.Name(entry.state).lower()


def _not_active(entry: CatalogEntry) -> Refused:
    return Refused(f'kvorum: keyspace "{entry.name}" is not active here: {_state_of(entry)}', Code.FAILED_PRECONDITION)
