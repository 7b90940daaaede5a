"""The names that have lost their tenant, and must not fall through to an authority, a default tenant or keyspace."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence, Set
from typing import Final

_FILE: Final = 0
"""In place of a cluster's ID."""


class ReleasedNames:
    """Joins the clusters' lists of released names with the names that a reload has removed.

    No cluster knows of the latter, so they last only as long as the process, or until an operator adds them to a list.
    """

    def __init__(self) -> None:
        self._lists: Sequence[Collection[str]] = ()
        self._removed: dict[str, int] = {}
        """The common names, each with the ID of the removed cluster that has had it, or `_FILE`."""
        self.removed_users: set[str] = set()

    @property
    def removed(self) -> set[str]:
        return self._removed.keys() | self.removed_users

    def has_name(self, common_name: str | None) -> bool:
        return common_name in self._removed or any(common_name in names for names in self._lists)

    def on_reload(self, lost_names: Set[str], lost_users: Set[str], users: Set[str]) -> None:
        """Notes the common names and users that the file no longer lists. `users` are those that it lists."""
        self._removed.update(dict.fromkeys(lost_names, _FILE))
        self.removed_users = (self.removed_users | lost_users) - users

    def on_cluster_removed(self, cluster_id: int, names: Iterable[str]) -> None:
        self._removed.update(dict.fromkeys(names, cluster_id))

    def on_cluster_read(self, cluster_ids: Collection[int]) -> bool:
        """Forgets the names of the removed clusters that are back, as under another name. Returns whether any were."""
        count = len(self._removed)
        self._removed = {name: id_ for name, id_ in self._removed.items() if id_ == _FILE or id_ not in cluster_ids}
        return len(self._removed) < count

    def set_lists(self, lists: Sequence[Collection[str]]) -> None:
        """A list takes over each removed name that is added to it, so that an operator can then lift it."""
        added = [names for names in lists if not any(names is known for known in self._lists)]
        self._lists = lists
        self._removed = {name: id_ for name, id_ in self._removed.items() if not any(name in one for one in added)}
