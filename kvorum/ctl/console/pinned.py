"""Binds a page's calls to one keyspace. A client would follow its name to whichever keyspace has it next."""

from kvorum.base.protocol.keyspaces import path_prefix
from kvorum.client.exceptions import Refused
from kvorum.client.keyspace import KeyspaceCore
from kvorum.client.settings import Settings
from kvorum.errors import Code
from kvorum.pb.operator_pb2 import CatalogEntry


class PinnedCore(KeyspaceCore):
    """Rejects calls unless the name belongs to the keyspace with this path prefix. An empty prefix accepts any."""

    def __init__(self, settings: Settings, prefix: str) -> None:
        super().__init__(settings)
        self._pinned_prefix = prefix

    async def look_up_prefix(self) -> str:
        entry = await self._look_up_keyspace()
        return path_prefix(entry.id, entry.epoch)

    async def _look_up_keyspace(self) -> CatalogEntry:
        entry = await super()._look_up_keyspace()
        if self._pinned_prefix not in ("", path_prefix(entry.id, entry.epoch)):
            raise Refused("kvorum: the keyspace has another ID or epoch", Code.FAILED_PRECONDITION)
        return entry
