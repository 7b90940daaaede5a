"""Compares a range's past and current keys, and batches the guarded writes that revert it."""

from __future__ import annotations

import pickle
import tempfile
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import IO, Any, Final, NamedTuple

from kvorum.base.cli.commands import CommandFailed
from kvorum.base.times import format_time
from kvorum.pb.mvcc_pb2 import KeyValue

TXN_BYTES: Final = 1 << 20
"""A server accepts 1.5 MiB by default."""

_OPERATION_BYTES: Final = 50
"""A compare and a put, without their keys and value."""


class Past(NamedTuple):
    """The state to revert to."""

    revision: int
    keys: Iterator[KeyValue]
    source: str = ""
    """Describes a backup's moment."""
    is_verified: bool = True
    """Whether it is known to be this keyspace's past. Otherwise the current keys must not contradict it."""
    time_ms: int = 0
    """The time that has selected it, if any."""

    @property
    def target_flag(self) -> str:
        """Selects the same state in a rerun. After a restore, a backup may have the revision twice."""
        return f"--to-time={format_time(self.time_ms)}" if self.time_ms else f"--to-revision={self.revision}"


def other_history_error(evidence: str) -> CommandFailed:
    hint = "`backup export` writes a snapshot from this backup."
    return CommandFailed(f"the backup is of another cluster, or this one was restored since: {evidence}", hint=hint)


def contradicts(old: KeyValue | None, new: KeyValue, revision: int) -> bool:
    """Whether a key's current version cannot have followed from its version at `revision`."""
    if new.create_revision > revision:
        return False
    if old is None or old.create_revision != new.create_revision:
        return True
    return new.mod_revision <= revision and (new.mod_revision, new.value) != (old.mod_revision, old.value)


class Write(NamedTuple):
    key: bytes
    value: bytes | None
    """None deletes the key."""
    lease: int
    mod_revision: int
    """The guard: the key's revision when it was shown, or 0 if it did not exist."""

    @property
    def size_bytes(self) -> int:
        return 2 * len(self.key) + len(self.value or b"") + _OPERATION_BYTES

    def is_satisfied_by(self, current: KeyValue | None) -> bool:
        return (self.value, self.lease) == ((None, 0) if current is None else (current.value, current.lease))


class Difference(NamedTuple):
    write: Write
    current_value: bytes | None
    current_lease: int


@dataclass(slots=True)
class TxnLimits:
    max_ops: int
    max_bytes: int


class Batcher:
    """Collects writes into transactions. A write above the size limit gets one of its own."""

    def __init__(self, limits: TxnLimits) -> None:
        self._limits = limits
        self.writes: list[Write] = []
        self._size_bytes = 0

    def add(self, write: Write) -> list[Write]:
        """Returns the previous batch if this write starts a new one; otherwise an empty list."""
        full: list[Write] = []
        if len(self.writes) >= self._limits.max_ops or self._size_bytes + write.size_bytes > self._limits.max_bytes:
            full = self.writes
            self.writes = []
            self._size_bytes = 0
        self.writes.append(write)
        self._size_bytes += write.size_bytes
        return full


def split(writes: Iterable[Write], limits: TxnLimits) -> list[list[Write]]:
    batcher = Batcher(limits)
    return [*filter(None, map(batcher.add, writes)), batcher.writes]


class DiskList[T]:
    """A list in a file, which is written first and then read."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self._length = 0

    def __len__(self) -> int:
        return self._length

    def append(self, item: T) -> None:
        pickle.dump(item, self._file)
        self._file.flush()  # a full disk fails here, before the first write to the cluster
        self._length += 1

    def __iter__(self) -> Iterator[T]:
        self._file.seek(0)
        return (pickle.load(self._file) for _ in range(self._length))


@contextmanager
def temporary_list() -> Iterator[DiskList[Any]]:
    with tempfile.TemporaryFile(prefix="kvorum-revert-") as file:
        yield DiskList(file)


async def pair_keys(
    past: Iterator[KeyValue], current: AsyncIterator[Sequence[KeyValue]]
) -> AsyncIterator[tuple[KeyValue | None, KeyValue | None]]:
    """Each key's past and current version, or None where it did not exist. Both inputs are in key order."""
    old = next(past, None)
    async for chunk in current:
        for new in chunk:
            while old is not None and old.key < new.key:
                yield old, None
                old = next(past, None)
            if old is not None and old.key == new.key:
                yield old, new
                old = next(past, None)
            else:
                yield None, new
    while old is not None:
        yield old, None
        old = next(past, None)


def difference_of(old: KeyValue | None, new: KeyValue | None) -> Difference | None:
    """None if the key has the same value and lease again."""
    mod_revision = 0 if new is None else new.mod_revision
    if old is not None:
        write = Write(old.key, old.value, old.lease, mod_revision)
    else:
        assert new is not None
        write = Write(new.key, None, 0, mod_revision)
    if new is None:
        return Difference(write, None, 0)
    return None if write.is_satisfied_by(new) else Difference(write, new.value, new.lease)
