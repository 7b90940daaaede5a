"""The contents of a live prefix: one thread changes them, and any thread reads whole revisions.

There is no lock, which a signal handler or a forked child could find held, and a change copies nothing. The writer
publishes a revision's changes before it applies them to the dictionary, and readers apply them to what they have read.
"""

from __future__ import annotations

from collections.abc import ItemsView, Iterator, KeysView, Mapping, ValuesView
from dataclasses import dataclass
from typing import Final

from kvorum.client.values import KeyValue, Text, to_bytes

Changes = dict[bytes, KeyValue | None]
"""By key; None for a deleted one."""


class LiveSnapshot(Mapping[Text, KeyValue]):
    """A live prefix at one revision. It never changes. Lookups accept `str` or `bytes`; iteration yields `bytes`."""

    def __init__(self, items: dict[bytes, KeyValue], revision: int) -> None:
        self._items = items
        self.revision: Final = revision
        """The prefix had exactly these contents at this revision. `changed(after=revision)` waits for the next."""

    def __getitem__(self, key: Text) -> KeyValue:
        return self._items[to_bytes(key)]

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._items)

    def __len__(self) -> int:
        return len(self._items)

    def __contains__(self, key: object) -> bool:
        return isinstance(key, str | bytes) and to_bytes(key) in self._items

    def __repr__(self) -> str:
        return f"<LiveSnapshot of {len(self)} keys at revision {self.revision}>"

    def keys(self) -> KeysView[bytes]:
        """The keys, as `bytes`."""
        return self._items.keys()

    def items(self) -> ItemsView[bytes, KeyValue]:
        """Each key with its `KeyValue`."""
        return self._items.items()

    def values(self) -> ValuesView[KeyValue]:
        """The `KeyValue` of each key."""
        return self._items.values()


@dataclass(slots=True)
class _Version:
    """The contents at a revision: the dictionary with `changes`, of which it may have only a part so far."""

    revision: int
    count: int
    changes: Changes
    next: _Version | None = None


class Contents:
    def __init__(self, items: dict[bytes, KeyValue], revision: int) -> None:
        self._items = items
        self._version = _Version(revision, len(items), {})

    def __len__(self) -> int:
        return self._version.count

    def get(self, key: bytes) -> KeyValue | None:
        changes = self._version.changes
        return changes[key] if key in changes else self._items.get(key)

    def snapshot(self) -> LiveSnapshot:
        """The copy may have any part of the changes that are published meanwhile, so it gets them all."""
        version = self._version
        items = self._items.copy()  # No other thread runs during this call.
        last = self._version
        _apply(version.changes, items)
        while version is not last:
            assert version.next is not None
            version = version.next
            _apply(version.changes, items)
        return LiveSnapshot(items, version.revision)

    def update(self, changes: Changes, revision: int) -> None:
        """Applies the changes of one or more whole revisions."""
        _apply(self._version.changes, self._items)  # A fork may have interrupted the last update.
        count = self._version.count + sum((item is not None) - (key in self._items) for key, item in changes.items())
        self._publish(_Version(revision, count, changes))
        _apply(changes, self._items)
        self._publish(_Version(revision, count, {}))

    def _publish(self, version: _Version) -> None:
        self._version.next = version
        self._version = version


def _apply(changes: Changes, items: dict[bytes, KeyValue]) -> None:
    for key, item in changes.items():
        if item is None:
            items.pop(key, None)
        else:
            items[key] = item
