"""A disk in memory that forgets what was not synced, as power loss makes a real one do.

Every write changes the content that the program sees. `crash` decides sector by sector, and for the length and the
names too, whether the old or the new state survives; only a sync takes that freedom away.

A sync that fails takes it away from nothing, and yet no later one writes the same again: as in Linux, what the disk was
given once counts as written. It can be read until the power goes, or the memory is needed for something else (`evict`).
Until then the sector is no good: whatever is written there is lost, too, though its sync succeeds.
"""

import errno
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

SECTOR_BYTES = 512


class _Written(NamedTuple):
    """A sector as a sync found it: the number of the write that changed it last, and what it held."""

    write: int
    data: bytes


@dataclass
class _Inode:
    content: bytearray = field(default_factory=bytearray)
    durable: bytearray = field(default_factory=bytearray)
    """The content that is certainly on disk."""
    dirty: dict[int, int] = field(default_factory=dict)
    """The sectors that the next sync writes, with the number of the write that changed each last."""
    failed: set[int] = field(default_factory=set)
    """The sectors that a sync failed to write, as long as they are remembered."""
    writes: int = 0
    syncs: int = 0
    last_sync: int = 0
    _durable_writes: dict[int, int] = field(default_factory=dict)

    def mark_dirty(self, begin: int, end: int) -> None:
        """Marks the sectors of this byte range as dirty."""
        self.writes += 1
        for sector in range(begin // SECTOR_BYTES, -(-end // SECTOR_BYTES)):
            self.dirty[sector] = self.writes

    def begin_sync(self) -> tuple[int, int, dict[int, _Written]]:
        """Its number, the file's length, and what is to be written."""
        self.syncs += 1
        dirty = list(self.dirty.items())  # another thread may write
        sectors = {sector: _Written(write, self._sector(sector)) for sector, write in dirty}
        return self.syncs, len(self.content), sectors

    def end_sync(self, number: int, size: int, sectors: dict[int, _Written]) -> None:
        """Makes the sync's sectors durable."""
        if number > self.last_sync:  # else one that began later is done already
            self.last_sync = number
            del self.durable[size:]
            self.durable.extend(bytes(size - len(self.durable)))
        for sector, (write, data) in sectors.items():
            if write > self._durable_writes.get(sector, 0) and sector not in self.failed:
                self._durable_writes[sector] = write
                begin = sector * SECTOR_BYTES
                data = data[: max(0, len(self.durable) - begin)]
                self.durable[begin : begin + len(data)] = data
            self._mark_clean(sector, write)

    def fail_sync(self, sectors: dict[int, _Written]) -> None:
        """Leaves it undefined which of the sectors reached the disk. Zeros from truncating or extending a file are
        exempt: they follow from the length, which the file system's journal preserves."""
        for sector, (write, data) in sectors.items():
            if any(data):
                self.failed.add(sector)
                self._mark_clean(sector, write)

    def _mark_clean(self, sector: int, write: int) -> None:
        if self.dirty.get(sector) == write:
            del self.dirty[sector]

    def _sector(self, sector: int) -> bytes:
        return bytes(self.content[sector * SECTOR_BYTES : (sector + 1) * SECTOR_BYTES])

    def drop_cache(self, odds: Callable[[], bool] = lambda: True) -> None:
        """Drops the cached content of sectors whose sync failed, so that they are read from disk again."""
        for sector in sorted(self.failed):
            if sector not in self.dirty and odds():
                self.failed.remove(sector)
                begin, end = sector * SECTOR_BYTES, min((sector + 1) * SECTOR_BYTES, len(self.content))
                self.content[begin:end] = self.durable[begin:end].ljust(end - begin, b"\0")

    def crashed(self, random_source: random.Random) -> _Inode:
        if self.durable == self.content:
            return _Inode(bytearray(self.content), self.durable[:])
        size = random_source.choice((len(self.content), max(len(self.durable), len(self.content))))
        new = self.content.ljust(size, b"\0")
        old = self.durable[:size].ljust(size, b"\0")
        odds = random_source.choice((0.1, 0.5, 0.9))
        for begin in range(0, size, SECTOR_BYTES):
            end = begin + SECTOR_BYTES
            if new[begin:end] != old[begin:end] and random_source.random() < odds:
                new[begin:end] = old[begin:end]
        return _Inode(new, new[:])


def _apply(names: dict[str, _Inode], old: str | None, new: str | None, inode: _Inode) -> None:
    if old is not None:
        names.pop(old, None)
    if new is not None:
        names[new] = inode


class SimulatedDisk:
    """The files of one directory; open it as often as the program restarts.

    `before` is called with the name of every operation before it runs and may raise OSError.
    """

    def __init__(self, free_bytes: int = 1 << 30) -> None:
        self.entries: dict[str, _Inode] = {}
        self.free_bytes = free_bytes
        self.open_files = 0
        self.before: Callable[[str, str], None] = lambda operation, name: None
        self.deferred: list[Callable[[], None]] | None = None
        """When set, a sync returns at once, and takes effect when what it leaves here is called."""
        self._synced_entries: dict[str, _Inode] = {}
        self._unsynced: list[tuple[str | None, str | None, _Inode]] = []

    def change(self, old: str | None, new: str | None, inode: _Inode) -> None:
        """A file loses its old name, or gets a new one, or both at once."""
        self._unsynced.append((old, new, inode))
        _apply(self.entries, old, new, inode)

    def synced(self) -> None:
        """The names are on disk."""
        self._synced_entries = dict(self.entries)
        self._unsynced.clear()

    def crash(self, random_source: random.Random) -> SimulatedDisk:
        """What is left after power loss: of the changes since each one's last sync, any or none, in names and files."""
        names = dict(self._synced_entries)
        odds = random_source.choice((0.1, 0.5, 0.9))
        for old, new, inode in self._unsynced:
            if random_source.random() < odds:
                _apply(names, old, new, inode)
        after = SimulatedDisk(self.free_bytes)
        after.entries = {name: inode.crashed(random_source) for name, inode in names.items()}
        after.synced()
        return after

    def killed(self) -> SimulatedDisk:
        """The disk after only the process died: everything it wrote, but no more durable than before."""
        after = SimulatedDisk(self.free_bytes)
        after.entries = dict(self.entries)
        after._synced_entries, after._unsynced = self._synced_entries, self._unsynced
        return after

    def evict(self, random_source: random.Random) -> None:
        """Simulates page cache eviction: some sectors whose sync failed revert to their old content."""
        for inode in self.entries.values():
            inode.drop_cache(lambda: random_source.random() < 0.5)


class SimulatedFile:
    """A `files.File` of the simulated disk."""

    def __init__(self, disk: SimulatedDisk, inode: _Inode) -> None:
        self._disk, self._inode = disk, inode
        self._in_use = False
        disk.open_files += 1

    def _before(self, operation: str) -> None:
        names = [name for name, inode in self._disk.entries.items() if inode is self._inode]
        self._disk.before(operation, names[0] if names else "")

    def size(self) -> int:
        return len(self._inode.content)

    def data_end(self) -> int:
        return self.size()

    def read(self, offset: int, length: int) -> bytes:
        self._before("read")
        return bytes(self._inode.content[offset : offset + length])

    def write(self, offset: int, parts: Sequence[bytes]) -> None:
        data = b"".join(parts)
        content = self._inode.content
        try:
            self._before("write")
        except OSError:
            data = data[: len(data) // 2]  # a failed write leaves part of it
            content[offset : offset + len(data)] = data
            self._inode.mark_dirty(offset, offset + len(data))
            raise
        assert offset + len(data) <= len(content), "the log writes only where room was made"
        content[offset : offset + len(data)] = data
        self._inode.mark_dirty(offset, offset + len(data))

    def allocate(self, size: int) -> None:
        self._before("allocate")
        grow = size - self.size()
        if grow > 0:
            if grow > self._disk.free_bytes:
                raise OSError(errno.ENOSPC, "No space left on device")
            self._disk.free_bytes -= grow
            self._inode.content.extend(bytes(grow))

    def truncate(self, size: int) -> None:
        self._before("truncate")
        content = self._inode.content
        before = len(content)
        self._inode.failed = {sector for sector in self._inode.failed if sector * SECTOR_BYTES < size}
        del content[size:]
        content.extend(bytes(size - len(content)))
        self._inode.mark_dirty(size, before)

    def sync(self) -> None:
        self._in_use = True
        number, size, sectors = self._inode.begin_sync()  # what is written while the sync runs may be missed
        try:
            self._before("sync")
        except OSError:
            self._inode.fail_sync(sectors)
            raise
        finally:
            self._in_use = False
        if self._disk.deferred is None:
            self._inode.end_sync(number, size, sectors)
        else:
            self._disk.deferred.append(lambda: self._inode.end_sync(number, size, sectors))

    def begin_sync(self, offset, length) -> None:
        """Any of what was written may be on disk already."""

    def drop_cache(self) -> None:
        self._inode.drop_cache()

    def close(self) -> None:
        assert not self._in_use, "closed while a sync runs"
        assert self._disk.open_files > 0
        self._disk.open_files -= 1


class SimulatedDirectory:
    """A `files.Directory` of the simulated disk."""

    def __init__(self, disk: SimulatedDisk) -> None:
        self._disk = disk

    def names(self) -> list[str]:
        return list(self._disk.entries)

    def create(self, name: str) -> SimulatedFile:
        self._disk.before("create", name)
        inode = _Inode()
        self._disk.change(None, name, inode)
        return SimulatedFile(self._disk, inode)

    def open(self, name: str) -> SimulatedFile:
        self._disk.before("open", name)
        return SimulatedFile(self._disk, self._disk.entries[name])

    def rename(self, old: str, new: str) -> None:
        self._disk.before("rename", old)
        self._disk.change(old, new, self._disk.entries[old])

    def remove(self, name: str) -> None:
        self._disk.before("remove", name)
        inode = self._disk.entries[name]
        self._disk.free_bytes += len(inode.content)
        self._disk.change(name, None, inode)

    def sync(self) -> None:
        self._disk.before("sync", ".")
        self._disk.synced()

    def close(self) -> None:
        pass
