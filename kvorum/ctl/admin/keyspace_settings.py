"""Edits the settings of a named keyspace, without undoing a concurrent change."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from typing import Final

from kvorum.base.cli.commands import CommandFailed
from kvorum.client.copies import edit_until_stored
from kvorum.ctl.context import OperatorContext
from kvorum.pb.operator_pb2 import CatalogEntry, Settings
from kvorum.tools.replication.settings import update_settings
from kvorum.tools.source.interfaces import Fenced
from kvorum.tools.source.operator_client import state_name

EDIT_BACKOFF_S: Final = 0.02


def require_unfrozen(entry: CatalogEntry) -> None:
    if entry.state == CatalogEntry.FROZEN:
        raise CommandFailed("the keyspace is frozen: finish or abort its move first")


async def edit_settings(context: OperatorContext, entry: CatalogEntry, edit: Callable[[Settings], None]) -> Settings:
    """Stores the settings as `edit` changes them. After a concurrent change, it edits the new ones."""
    keyspace = context.keyspaces.open(entry)

    async def store(current: CatalogEntry, settings: Settings) -> CatalogEntry | None:
        try:
            return await update_settings(keyspace, current, settings)
        except Fenced:
            return None

    async def read_again(conflicts: int) -> CatalogEntry:
        await asyncio.sleep(random.uniform(0, conflicts * EDIT_BACKOFF_S))
        current = (await keyspace.peek()).entry
        require_unfrozen(current)
        if current.state != entry.state:
            raise CommandFailed(f"the keyspace has become {state_name(current)} meanwhile")
        return current

    require_unfrozen(entry)
    stored = await edit_until_stored(entry, edit, store, read_again)
    if stored is None:
        raise CommandFailed("other commands keep changing the keyspace: try again")
    return stored.settings
