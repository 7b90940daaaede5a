"""Lists, finds, creates and updates the copies of named keyspaces, for the client and for kvorum's tools.

The callers make the calls, because each has its own connection, retries and errors.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from kvorum.base.tenancy.tenant_settings import has_tenant_settings
from kvorum.client.api import Method
from kvorum.client.exceptions import EtcdError
from kvorum.client.operator_api import CHANGE, CONFIGURE, CREATE, PROVISION
from kvorum.errors import Code
from kvorum.pb.operator_pb2 import (
    Catalog,
    CatalogEntry,
    ChangeRequest,
    CreateRequest,
    Description,
    ListRequest,
    Settings,
)

SERVING: Final = (CatalogEntry.ACTIVE, CatalogEntry.FROZEN)
"""The states of the copy that clients are routed to. A frozen copy is the source of an unfinished cutover."""
PREFERRED: Final = (*SERVING, CatalogEntry.REPLICA, CatalogEntry.RETIRED, CatalogEntry.IMPORTING)
"""All states, in the order in which the copies of one name are listed."""

MAX_UPDATE_ATTEMPTS: Final = 100


async def list_pages(fetch: Callable[[ListRequest], Awaitable[Catalog]], request: ListRequest) -> list[Catalog]:
    """Returns all pages of a list, and modifies `request` to fetch them."""
    pages = [await fetch(request)]
    while pages[-1].more:
        request.after_id = pages[-1].keyspaces[-1].entry.id
        if not pages[0].partial:  # A list that has started as a complete one must continue as one.
            request.changed_since = 0
        pages.append(await fetch(request))
    return pages


def find_serving(copies: Iterable[Description]) -> CatalogEntry | None:
    """Returns the entry of the one among a name's copies that clients are routed to."""
    return next((copy.entry for copy in copies if copy.entry.state in SERVING), None)


def require_serving(catalog: Catalog, name: str) -> CatalogEntry:
    """Returns the entry of the serving copy in a list of this name. Raises EtcdError if there is none."""
    entry = find_serving(catalog.keyspaces)
    if entry is None:
        problem = "is not active here" if catalog.keyspaces else "does not exist"
        raise EtcdError(f'kvorum: keyspace "{name}" {problem}', Code.FAILED_PRECONDITION)
    return entry


def create_method(settings: Settings) -> Method[CreateRequest, Description]:
    """Returns the method that creates a keyspace with these settings.

    A tenant's settings have their own method, so that a member that would ignore them rejects the call.
    """
    return PROVISION if has_tenant_settings(settings) else CREATE


def change_method(settings: Settings) -> Method[ChangeRequest, Description]:
    """Returns the method for a change with these settings, for the same reason as `create_method`."""
    return CONFIGURE if has_tenant_settings(settings) else CHANGE


def find_created(copies: Iterable[Description], nonce: int) -> Description | None:
    """Returns the copy that the request with this nonce has created.

    The nonce becomes the upper half of the copy's ID, so a retry that finds the name taken recognizes its own copy.
    """
    return next((copy for copy in copies if copy.entry.id >> 32 == nonce), None)


async def edit_until_stored(
    entry: CatalogEntry,
    edit: Callable[[Settings], None],
    store: Callable[[CatalogEntry, Settings], Awaitable[CatalogEntry | None]],
    read_again: Callable[[int], Awaitable[CatalogEntry]],
) -> CatalogEntry | None:
    """Stores a copy's settings as `edit` changes them. Returns the new entry, or None if others keep changing it.

    `store` is conditional on the entry's version, and returns None after a concurrent change. `read_again` then gets
    the number of such conflicts, and the settings that it reads are edited. So an update never undoes a revocation.
    """
    for attempt in range(1, MAX_UPDATE_ATTEMPTS + 1):
        settings = Settings()
        settings.CopyFrom(entry.settings)
        edit(settings)
        stored = await store(entry, settings)
        if stored is not None:
            return stored
        entry = await read_again(attempt)
    return None
