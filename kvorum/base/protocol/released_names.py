"""A cluster's list of *released names*: the common names that its keyspaces have had as identities, and have lost.

A proxy would otherwise serve such a client as any other, in the default keyspace. An entry stays when another keyspace
claims the name, because the claim takes precedence, and may be in another cluster.

Members keep the list, and proxies, standbys and backups copy it. This module is pure.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Awaitable, Callable, Iterable
from hashlib import blake2b
from operator import attrgetter
from typing import Final, NamedTuple

from kvorum.pb.operator_pb2 import Catalog, ListRequest, ReleasedNames

MAX_RELEASED: Final = 65_536
"""Four for each possible keyspace. It decides the outcome of logged requests, so a change needs a capability."""

PAGE_NAMES: Final = 1000
"""The most names in one response or request: a few milliseconds of work."""

MAX_REREADS: Final = 5

FULL_LIST: Final = "the list of released names is full, so each further name lifts the oldest"


class Released(NamedTuple):
    """The fields of a `ReleasedName`. A message would keep its whole page in memory."""

    name: str
    keyspace: str
    version: int
    is_copied: bool


class ReleasedList:
    """The entries by name, the oldest first. Equal lists have equal digests, and that of an empty one is 0."""

    def __init__(self, stored: ReleasedNames | None = None) -> None:
        self.entries: dict[str, Released] = {}
        self.digest = 0
        self.version = 0
        if stored is not None:
            self.extend(stored)

    def put(self, entry: Released) -> None:
        """Appends the entry, which replaces any other of its name."""
        self.remove(entry.name)
        self.entries[entry.name] = entry
        self.digest ^= _digest_of(entry)

    def remove(self, name: str) -> Released | None:
        entry = self.entries.pop(name, None)
        if entry is not None:
            self.digest ^= _digest_of(entry)
        return entry

    @property
    def oldest(self) -> Released | None:
        return next(iter(self.entries.values()), None)

    def copy(self) -> ReleasedList:
        copied = ReleasedList()
        copied.entries = dict(self.entries)
        copied.digest = self.digest
        copied.version = self.version
        return copied

    def extend(self, page: ReleasedNames) -> None:
        """Adds a page's entries, and removes those that precede the oldest one of its list."""
        for item in page.names:
            self.put(Released(item.name, item.keyspace, item.version, item.is_copied))
        while (oldest := self.oldest) is not None and oldest.version < page.oldest_version:
            self.remove(oldest.name)
        self.version = page.version

    def page_after(self, version: int) -> ReleasedNames:
        """Returns the first entries that were added after this version of the list."""
        entries = list(self.entries.values())
        start = bisect_right(entries, version, key=attrgetter("version"))
        page = self._to_proto(entries[start : start + PAGE_NAMES])
        page.more = start + PAGE_NAMES < len(entries)
        page.oldest_version = entries[0].version if entries else 0
        return page

    def to_proto(self) -> ReleasedNames:
        return self._to_proto(self.entries.values())

    def _to_proto(self, entries: Iterable[Released]) -> ReleasedNames:
        message = ReleasedNames(version=self.version)
        for entry in entries:
            message.names.add(**entry._asdict())
        return message


def _digest_of(entry: Released) -> int:
    return int.from_bytes(blake2b(f"{entry.version} {entry.name}".encode(), digest_size=8).digest())


async def read_released(call: Callable[[ListRequest], Awaitable[Catalog]], known: ReleasedList) -> ReleasedList:
    """Returns a cluster's current list. `call` sends a List request. Raises ValueError if the list keeps changing.

    It reads only the entries that `known` lacks. If the digests then differ, as after a lift or a restore, it reads
    them all. A member of an earlier release has an empty list.
    """
    released = known.copy()
    for _ in range(MAX_REREADS):
        after = released.version
        while True:
            catalog = await call(ListRequest(names=[""], released_after=after))
            page = catalog.released
            released.extend(page)
            if not (page.more and page.names):
                break
            after = page.names[-1].version
        if released.digest == catalog.released_digest:
            return released
        released = ReleasedList()
    raise ValueError("the released names change faster than they can be read")
