"""Lists, creates and updates named keyspaces through the operator service."""

from __future__ import annotations

import secrets
from typing import Any, Final

from kvorum import errors
from kvorum.base.protocol import keyspaces, methods
from kvorum.base.protocol.tombstones import is_tombstone
from kvorum.base.tenancy.tenant_settings import has_tenant_settings
from kvorum.client.api import Method
from kvorum.client.exceptions import Busy, EtcdError, Refused
from kvorum.client.interfaces import Timeout, UnaryCore
from kvorum.client.values import Keyspace, KeyspaceSettings
from kvorum.errors import Code
from kvorum.pb import operator_pb2 as operator
from kvorum.pb.operator_pb2 import CatalogEntry, ChangeRequest, CreateRequest, Description, ListRequest, Settings

MAX_UPDATE_ATTEMPTS: Final = 100

_LIST: Final = Method(methods.OPERATOR_LIST, ListRequest, operator.Catalog)
_STATES: Final = ("active", "frozen", "replica", "retired", "importing", "moved")
"""In the order in which the copies of one name are listed."""


class Catalog:
    def __init__(self, core: UnaryCore, timeout: Timeout) -> None:
        self._core = core
        self._timeout = timeout

    async def keyspaces(self, name: str | None) -> tuple[Keyspace, ...]:
        return tuple(map(_keyspace_from_proto, await self._copies(name)))

    async def create(self, name: str, requested: KeyspaceSettings) -> None:
        settings = with_changes(Settings(quota_bytes=keyspaces.DEFAULT_QUOTA_BYTES), requested)
        path = methods.OPERATOR_PROVISION if has_tenant_settings(settings) else methods.OPERATOR_CREATE
        nonce, lineage = secrets.randbits(31), secrets.randbits(63) or 1
        request = CreateRequest(name=name, nonce=nonce, lineage=lineage, settings=settings)
        try:
            await self._core.call(Method(path, CreateRequest, Description), request, timeout=self._timeout)
        except Refused as error:
            if error.message != errors.KEYSPACE_EXISTS.message:
                raise
            copies = await self._copies(name)
            if copies and is_tombstone(copies[0].entry):
                raise _not_active(copies[0].entry) from None
            if all(copy.entry.id >> 32 != nonce for copy in copies):  # otherwise the core has retried this request
                raise

    async def update(self, name: str, requested: KeyspaceSettings) -> None:
        """The change is conditional on the entry's version, so it never undoes a concurrent revocation."""
        for _ in range(MAX_UPDATE_ATTEMPTS):
            entry = await self._active_entry(name)
            settings = with_changes(entry.settings, requested)
            if settings == entry.settings:
                return
            path = methods.OPERATOR_CONFIGURE if has_tenant_settings(settings) else methods.OPERATOR_CHANGE
            method = Method(keyspaces.path_prefix(entry.id, keyspaces.ANY_EPOCH) + path, ChangeRequest, Description)
            request = ChangeRequest(action=ChangeRequest.UPDATE, id=entry.id, version=entry.version, settings=settings)
            try:
                await self._core.call(method, request, timeout=self._timeout)
                return
            except EtcdError as error:
                if error.message != errors.ENTRY_CHANGED.message:
                    raise
        raise Busy(f'kvorum: keyspace "{name}" keeps changing', Code.ABORTED)

    async def _active_entry(self, name: str) -> CatalogEntry:
        copies = await self._copies(name)
        if not copies:
            raise Refused(f'kvorum: keyspace "{name}" does not exist', Code.NOT_FOUND)
        if copies[0].entry.state != CatalogEntry.ACTIVE:
            raise _not_active(copies[0].entry)
        return copies[0].entry

    async def _copies(self, name: str | None) -> list[Description]:
        request = ListRequest(names=[] if name is None else [name], usage=True, tombstones=True)
        copies: list[Description] = []
        while True:
            try:
                page = await self._core.call(_LIST, request, timeout=self._timeout)
            except EtcdError as error:
                if error.code == Code.UNIMPLEMENTED:
                    raise Refused(keyspaces.UNSUPPORTED, error.code, error.endpoint) from None
                raise
            copies += page.keyspaces
            if not page.more:
                return sorted(copies, key=lambda copy: (copy.entry.name, _STATES.index(_state_of(copy.entry))))
            request.after_id = page.keyspaces[-1].entry.id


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
