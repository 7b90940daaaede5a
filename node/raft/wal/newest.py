"""Detects a truncated WAL through an empty marker file whose name records the newest segment and its size.

A WAL that has lost its end looks like a valid, shorter WAL; only this file reveals the loss. It may lag behind or be
absent (after a crash, on a full disk, under release 0.1.0), but it never promises more than is durable.
"""

import re
from collections.abc import Collection
from typing import Final, NamedTuple

from kvorum.node.raft.wal.errors import NO_SPACE, LogDamaged
from kvorum.node.raft.wal.files import Directory
from kvorum.node.raft.wal.segment import NEXT_SEGMENT_NAME, parse_segment_name

_NAME: Final = re.compile(r"newest-([0-9a-f]{16}-[0-9a-f]{16})-(0|[1-9][0-9]*)")


class NewestSegment(NamedTuple):
    """A segment's file name and its minimum size."""

    segment: str
    size_bytes: int

    @property
    def name(self) -> str:
        return f"newest-{self.segment.removesuffix('.wal')}-{self.size_bytes}"


def find_newest(names: Collection[str]) -> NewestSegment | None:
    matches = filter(None, map(_NAME.fullmatch, names))
    return max((NewestSegment(f"{match[1]}.wal", int(match[2])) for match in matches), default=None)


def check_newest(names: Collection[str]) -> None:
    """Raises LogDamaged unless the recorded segment or a later one exists."""
    newest = find_newest(names)
    if newest is not None and not any(name >= newest.segment for name in names if parse_segment_name(name)):
        raise LogDamaged(newest.segment, 0, "the newest segment is missing")


def record_newest(directory: Directory, newest: NewestSegment, fsync: bool) -> None:
    """Replaces the record. Raises OSError, except on a full disk: the WAL must stay usable there."""
    previous = find_newest(directory.names())
    try:
        if previous is None:
            directory.create(newest.name).close()
        elif previous != newest:
            directory.rename(previous.name, newest.name)
        if fsync:
            directory.sync()
    except OSError as error:
        if error.errno not in NO_SPACE:
            raise


def is_wal_file(name: str) -> bool:
    """Returns whether the file belongs to the WAL. --wal-dir may hold other files, which must stay."""
    return name == NEXT_SEGMENT_NAME or parse_segment_name(name) is not None or find_newest([name]) is not None
