"""The client's methods for named keyspaces. `catalog.py` implements them, and is imported on first use."""

from __future__ import annotations

from kvorum.client.interfaces import Timeout, UnaryCore
from kvorum.client.values import Keyspace, KeyspaceSettings


class KeyspaceCalls:
    """Operators' methods, which need the root role at a kvorum member. `timeout` applies to each request."""

    _core: UnaryCore

    async def keyspaces(self, name: str | None = None, *, timeout: Timeout = ...) -> tuple[Keyspace, ...]:
        """The named keyspaces, by name. If a name has several copies, the one that serves clients comes first."""
        from kvorum.client.calls.catalog import Catalog

        return await Catalog(self._core, timeout).keyspaces(name)

    async def create_keyspace(
        self, name: str, settings: KeyspaceSettings | None = None, *, timeout: Timeout = ...
    ) -> None:
        """Create an empty keyspace, by default with a quota of 2 GiB and no auto-compaction. Raises Refused if the
        name is in use, also by a keyspace that has moved to another cluster."""
        from kvorum.client.calls.catalog import Catalog

        await Catalog(self._core, timeout).create(name, settings or KeyspaceSettings())

    async def update_keyspace(self, name: str, settings: KeyspaceSettings, *, timeout: Timeout = ...) -> None:
        """Change the settings that are not None; revocations always stay. Raises Refused unless the keyspace is
        active."""
        from kvorum.client.calls.catalog import Catalog

        await Catalog(self._core, timeout).update(name, settings)
