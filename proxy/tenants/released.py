"""The names that have lost their tenant, and must not fall through to an authority, a default tenant or keyspace."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence, Set
from typing import Final

from kvorum.proxy.tenants.tenant_record import TenantRecord

_FILE: Final = 0
"""In place of a cluster's ID."""


class ReleasedNames:
    """Joins the clusters' lists of released names with the names that the namespaces file has lost.

    No cluster knows of the latter, so the proxy keeps them in its own `record`, until an operator adds them to a list.
    """

    def __init__(self) -> None:
        self._lists: Sequence[Collection[str]] = ()
        self._removed: dict[str, int] = {}
        """The common names, each with the ID of the removed cluster that has had it, or `_FILE`."""
        self.removed_users: set[str] = set()
        self._listed_names: Set[str] = set()
        self._listed_users: Set[str] = set()
        self.has_had_prefix_tenants = False
        """Their keys outlast them, so their removal must not open the default keyspace to clients without a tenant."""
        self.on_change: Callable[[TenantRecord], None] = lambda _record: None

    @property
    def record(self) -> TenantRecord:
        """Includes the names that are still listed, because the file may lose them while the proxy is stopped."""
        common_names = dict.fromkeys(self._listed_names, _FILE) | self._removed
        return TenantRecord(
            common_names, frozenset(self.removed_users | self._listed_users), self.has_had_prefix_tenants
        )

    def resume(self, record: TenantRecord) -> None:
        """Takes over the record of an earlier process. Its names count as removed until `on_file` lists them."""
        self._removed = dict(record.common_names)
        self.removed_users = set(record.users)
        self.has_had_prefix_tenants = record.has_had_prefix_tenants

    @property
    def removed(self) -> set[str]:
        return self._removed.keys() | self.removed_users

    def has_name(self, common_name: str | None) -> bool:
        return common_name in self._removed or any(common_name in names for names in self._lists)

    def on_file(self, common_names: Set[str], users: Set[str], *, has_prefix_tenants: bool) -> None:
        """Notes whom the namespaces file now lists. All others whom it has listed are removed."""
        known = self.record
        self._removed = {name: id_ for name, id_ in known.common_names.items() if name not in common_names}
        self.removed_users = set(known.users - users)
        self._listed_names = common_names
        self._listed_users = users
        self.has_had_prefix_tenants |= has_prefix_tenants
        if (record := self.record) != known:
            self.on_change(record)

    def on_cluster_removed(self, cluster_id: int, names: Iterable[str]) -> None:
        self._removed.update(dict.fromkeys(names, cluster_id))
        self.on_change(self.record)

    def on_cluster_read(self, cluster_ids: Collection[int]) -> bool:
        """Forgets the names of the removed clusters that are back, as under another name. Returns whether any were."""
        return self._forget([name for name, id_ in self._removed.items() if id_ != _FILE and id_ in cluster_ids])

    def set_lists(self, lists: Sequence[Collection[str]]) -> None:
        """A list takes over each removed name that is added to it, so that an operator can then lift it."""
        added = [names for names in lists if not any(names is known for known in self._lists)]
        self._lists = lists
        self._forget([name for name in self._removed if any(name in one for one in added)])

    def _forget(self, names: Collection[str]) -> bool:
        """Stops counting these names as removed. Returns whether there are any."""
        for name in names:
            del self._removed[name]
        if names:
            self.on_change(self.record)
        return bool(names)
