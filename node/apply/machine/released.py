"""Stores the cluster's released names. Only proxies enforce them, so they decide no other request's result."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from kvorum.base.protocol.released_names import MAX_RELEASED, PAGE_NAMES, Released, ReleasedList
from kvorum.base.tenancy.tenant_settings import common_names_error
from kvorum.errors import ApiError, Code, Status
from kvorum.node.apply.machine.context import ExecutionContext
from kvorum.node.apply.mvcc.database import RELEASED_NAMES_FORMAT, Database
from kvorum.node.capabilities import RELEASED_NAMES
from kvorum.pb.operator_pb2 import EditReleasedNames, ReleasedName, ReleasedNames

TABLE: Final = b"R"
"""Rows: TABLE -> 8 bytes of the list's version; TABLE + 8 bytes of an entry's version -> its ReleasedName."""


def read_stored(database: Database) -> ReleasedNames:
    stored = ReleasedNames()
    for row, value in database.scan_table(TABLE):
        if row == TABLE:
            stored.version = int.from_bytes(value)
        else:
            stored.names.add().MergeFromString(value)
    return stored


def rows_of(stored: ReleasedNames) -> Iterator[tuple[bytes, bytes]]:
    """The inverse of `read_stored`."""
    yield TABLE, stored.version.to_bytes(8)
    for item in stored.names:
        yield _row(item.version), item.SerializeToString(deterministic=True)


def _row(version: int) -> bytes:
    return TABLE + version.to_bytes(8)


class ReleasedStore:
    """`database` is that of the default keyspace."""

    def __init__(self, context: ExecutionContext, database: Database) -> None:
        self._context = context
        self._database = database
        self.list = ReleasedList(read_stored(database))

    def release(self, names: list[str], keyspace: str, *, is_replica: bool) -> None:
        """Records the names that a keyspace has lost, if every member can store them. It never fails.

        A replica leaves an entry that was copied from its source as it is, so that it is lifted with the source's.
        """
        if not self._is_supported():
            return
        for name in names:
            if not (is_replica and name in self.list.entries):
                self._add(name, keyspace, is_copied=False)

    def edit(self, request: EditReleasedNames) -> None:
        """Lifting a name that is not listed is no error, so that a request can be retried. Raises ApiError."""
        if len(request.add) + len(request.lift) > PAGE_NAMES:
            raise ApiError(Status(Code.INVALID_ARGUMENT, f"kvorum: a request has at most {PAGE_NAMES} released names"))
        texts = [item.name for item in request.add] + [item.keyspace for item in request.add if item.keyspace]
        if error := common_names_error(texts):
            raise ApiError(Status(Code.INVALID_ARGUMENT, f"kvorum: {error}"))
        if not self._is_supported():
            self._context.require_support(RELEASED_NAMES)
        for name in request.lift:
            if name in self.list.entries:
                self._remove(name)
                self._raise_version()
        for item in request.add:
            self._add(item.name, item.keyspace, is_copied=item.is_copied)

    def _is_supported(self) -> bool:
        return self._database.format >= RELEASED_NAMES_FORMAT or not self._context.members_lacking(RELEASED_NAMES)

    def _add(self, name: str, keyspace: str, *, is_copied: bool) -> None:
        """A full list loses its oldest entry, whose certificates are the most likely to have expired."""
        self._context.require_format(RELEASED_NAMES_FORMAT)
        self._remove(name)
        if len(self.list.entries) >= MAX_RELEASED and (oldest := self.list.oldest) is not None:
            self._remove(oldest.name)
        self._raise_version()
        entry = Released(name, keyspace, self.list.version, is_copied)
        self.list.put(entry)
        self._database.pending[_row(entry.version)] = ReleasedName(**entry._asdict()).SerializeToString()

    def _remove(self, name: str) -> None:
        if (entry := self.list.remove(name)) is not None:
            self._database.pending[_row(entry.version)] = None

    def _raise_version(self) -> None:
        self.list.version += 1
        self._database.pending[TABLE] = self.list.version.to_bytes(8)
