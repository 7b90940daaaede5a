"""Edits the settings of a named keyspace, without undoing a concurrent change."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from typing import Final

from kvorum.base.cli.commands import CommandFailed
from kvorum.ctl.context import OperatorContext
from kvorum.pb.operator_pb2 import CatalogEntry, Settings
from kvorum.tools.replication.settings import update_settings
from kvorum.tools.source.interfaces import Fenced
from kvorum.tools.source.operator_client import state_name

MAX_EDIT_ATTEMPTS: Final = 100
EDIT_BACKOFF_S: Final = 0.02


def require_unfrozen(entry: CatalogEntry) -> None:
    if entry.state == CatalogEntry.FROZEN:
        raise CommandFailed("the keyspace is frozen: finish or abort its move first")


async def edit_settings(context: OperatorContext, entry: CatalogEntry, edit: Callable[[Settings], None]) -> Settings:
    """Stores the settings as `edit` changes them. After a concurrent change, it edits the new ones."""
    keyspace, state = context.keyspaces.open(entry), entry.state
    for attempt in range(1, MAX_EDIT_ATTEMPTS + 1):
        require_unfrozen(entry)
        if entry.state != state:
            raise CommandFailed(f"the keyspace has become {state_name(entry)} meanwhile")
        settings = Settings()
        settings.CopyFrom(entry.settings)
        edit(settings)
        try:
            return (await update_settings(keyspace, entry, settings)).settings
        except Fenced:
            await asyncio.sleep(random.uniform(0, attempt * EDIT_BACKOFF_S))
            entry = (await keyspace.peek()).entry
    raise CommandFailed("other commands keep changing the keyspace: try again")
