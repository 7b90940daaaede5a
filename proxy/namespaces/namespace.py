"""Maps keys and ranges between a proxy namespace and the cluster's keyspace."""

from typing import Final

from kvorum.base.protocol.prefixes import ForeignKeyError, KeyPrefix
from kvorum.base.protocol.ranges import FROM_KEY


class Namespace(KeyPrefix):
    """The keys under a non-empty `prefix`. The cluster sees *full* keys, clients see *relative* keys.

    Keys are never empty, so the key that equals the prefix is invisible in the namespace.
    """

    __slots__ = ("_size",)

    def __init__(self, prefix: bytes) -> None:
        assert prefix
        super().__init__(prefix)
        self._size: Final = len(prefix)

    def __repr__(self) -> str:
        return f"Namespace({self.prefix!r})"

    # Relative to full keys.

    def key(self, key: bytes) -> bytes:
        """The full key. An empty key stays empty, so that the server rejects it as usual."""
        return self.prefix + key if key else key

    def interval(self, key: bytes, range_end: bytes) -> tuple[bytes, bytes]:
        """The full range. Open-ended ranges stop at the namespace's end; inverted ones stay inverted.

        An empty key yields an empty range, which matches nothing even if a server fails to reject it.
        """
        if not key:
            return b"", b""
        if not range_end:
            return self.prefix + key, b""
        return self.prefix + key, self.end if range_end == FROM_KEY else self.prefix + range_end

    def watch_interval(self, key: bytes, range_end: bytes) -> tuple[bytes, bytes]:
        """Like `interval`, but an empty key means one zero byte (W8)."""
        return self.interval(key or b"\0", range_end)

    # Full to relative keys.

    def strip(self, key: bytes) -> bytes:
        """The relative key. Raises ForeignKeyError."""
        if not key.startswith(self.prefix):
            raise ForeignKeyError(f"a reply within the namespace {self.prefix!r} has the key {key!r}")
        return key[self._size :]

    def strip_interval(self, key: bytes, range_end: bytes) -> tuple[bytes, bytes] | None:
        """The intersection of a full range with the namespace, in relative keys; None if it is empty.

        Used for role permissions, which may extend beyond the namespace on either side.
        """
        prefix, end, size = self.prefix, self.end, self._size
        if not range_end:
            return (key[size:], b"") if key.startswith(prefix) and len(key) > size else None
        open_ended = range_end == FROM_KEY
        if not open_ended and range_end <= key:
            return None
        if end != FROM_KEY and key >= end:
            return None
        start_inside = key[size:] if key > prefix else b""
        if open_ended or (end != FROM_KEY and range_end >= end):
            # The API starts "all keys" at an empty key for the root role, otherwise at a zero byte.
            return (start_inside if start_inside else key and FROM_KEY), FROM_KEY
        if range_end <= prefix or range_end == prefix + b"\0":  # covers at most the invisible prefix key
            return None
        return start_inside or b"\0", range_end[size:]
