"""Exceptions of the write-ahead log (WAL)."""

import errno
from typing import Final

NO_SPACE: Final = frozenset({errno.ENOSPC, errno.EDQUOT})


class LogError(Exception):
    """The WAL is unusable."""


class LogDamaged(LogError):
    """Acknowledged data is lost or corrupt; the member must not run with this WAL."""

    def __init__(self, file: str, offset: int, reason: str) -> None:
        super().__init__(f"write-ahead log damaged: {file}, offset {offset}: {reason}")
        self.file = file
        self.offset = offset
        self.reason = reason


class LogUnreadable(LogDamaged):
    """A record passes its checksum but makes no sense to this release: the cause is a newer format or a bug."""


class LogFailed(LogError):
    """A write or fsync failed. The on-disk state is unknown, so the member exits instead of retrying."""


class LogFull(LogError):
    """No disk space for a segment. Nothing was written, so the call can be retried."""


class LogLocked(LogError):
    """Another process has locked the directory."""


class Compacted(LogError):
    """The requested entries are no longer in the WAL."""
