"""Decides where the WAL writes zeros ahead of its records.

The first write to a preallocated block changes the file's extents, so its sync must also commit the file system's
journal. Blocks that already hold zeros need only their data synced. Zeros double the bytes written, so they pay only in
a run of small appends, whose cost is the sync.
"""

from typing import Final

SMALL_APPEND_BYTES: Final = 8 << 10
MIN_SMALL_APPENDS: Final = 32
AHEAD_BYTES: Final = 256 << 10

NO_BLOCKS: Final = range(0)


class ZerosAhead:
    """Follows the appends to one segment."""

    __slots__ = ("_block_bytes", "_small_appends", "_zeroed_end")

    def __init__(self, block_bytes: int) -> None:
        self._block_bytes = block_bytes
        self._small_appends = 0
        self._zeroed_end = 0

    def blocks_after(self, begin: int, end: int, capacity: int) -> range:
        """Records an append at [begin, end), and returns the offsets of the blocks that are to be zeroed now."""
        if end - begin > SMALL_APPEND_BYTES:
            self._small_appends = 0
            return NO_BLOCKS
        self._small_appends += 1
        if self._small_appends < MIN_SMALL_APPENDS or end <= self._zeroed_end:
            return NO_BLOCKS
        block_bytes = self._block_bytes
        first = end + -end % block_bytes
        self._zeroed_end = min(first + AHEAD_BYTES, capacity - capacity % block_bytes)
        return range(first, self._zeroed_end, block_bytes)
