"""Storage quota and free disk space checks behind the NOSPACE alarm, and detection of disk-full errors."""

from __future__ import annotations

from typing import Final

MIB: Final = 1 << 20

RESERVE_BYTES: Final = 16 * MIB
"""Free space required beyond the unflushed data, so that the alarm is raised before writes fail."""

PRESSURE_BYTES: Final = 512 * MIB
"""With less free space than this during a NOSPACE alarm, the WAL shrinks until the alarm is disarmed. Not earlier: its
segments are the reserve from which the store gets the space to reclaim its garbage."""

WAL_SPARE_BYTES: Final = 64_000_000
"""The size of the segment that the WAL allocates in advance."""

_DISK_FULL: Final = "No space left on device"
_NO_SPACE: Final = (_DISK_FULL, "Disk quota exceeded")


def is_no_space(error: Exception) -> bool:
    """Whether a database write failed because the disk is full or the file system quota is exceeded.

    rocksdict raises plain Exceptions, so only the text identifies the cause.
    """
    return type(error) is Exception and any(text in str(error) for text in _NO_SPACE)


def is_disk_full(error: Exception) -> bool:
    """Whether it is ENOSPC, the only error after which RocksDB resumes without being reopened."""
    return type(error) is Exception and _DISK_FULL in str(error)


def quota_reason(size_bytes: int, quota_bytes: int | None) -> str | None:
    """Returns the reason to raise NOSPACE if the quota is reached (MA14, MA15). A quota of None means no limit."""
    if quota_bytes is not None and size_bytes >= quota_bytes:
        return f"the database size is {size_bytes} bytes, and its quota is {quota_bytes}"
    return None


def disk_reason(free_bytes: int, unflushed_bytes: int) -> str | None:
    """Returns the reason to raise NOSPACE if the disk is full. `unflushed_bytes` are in memory and still need space."""
    if free_bytes < unflushed_bytes + RESERVE_BYTES:
        return f"the disk has {free_bytes} bytes left"
    return None
