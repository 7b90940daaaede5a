"""HashKV and Hash: checksums of the MVCC store, computed in slices.

HashKV is CRC-32C over the bytes `key`, then the key and value of every history row that survives compaction, up to the
requested revision (H1 to H5). It does not depend on whether compaction has deleted its rows yet.
"""

from typing import Final, NamedTuple

import google_crc32c

from kvorum.node.apply.mvcc.database import NEIGHBOUR_SKIPS, Database
from kvorum.node.apply.mvcc.iterators import Seeker
from kvorum.node.apply.mvcc.message import key_of
from kvorum.node.apply.mvcc.rows import (
    HISTORY,
    MARK_BYTES,
    META,
    TOMBSTONE_ROW_BYTES,
    history_lower_bound,
    versions_prefix,
)
from kvorum.node.apply.mvcc.scans import BoundedScan
from kvorum.pb.varint import varint

_TABLE_NAME: Final = b"key"
_NO_SUCCESSOR: Final = b"\xff" * 8


class KeyValueHash(NamedTuple):
    """A HashKV result. Two members' hashes are comparable if all other fields are equal (H10)."""

    hash: int
    compact_revision: int
    revision: int

    def response_body(self) -> bytes:
        """The HashKVResponse without its header."""
        return b"".join(
            tag + varint(number)
            for tag, number in ((b"\x10", self.hash), (b"\x18", self.compact_revision), (b" ", self.revision))
            if number
        )


class HashRun:
    """A HashKV computation at `revision` of a store compacted at `compacted`. It holds no view between its steps, so no
    later compaction may delete rows meanwhile.

    A row at or below the compacted revision counts if it is its key's last version up to `revision` and not a
    tombstone. If no key is live at `revision`, all rows that survive compaction count instead (H5), so both sums are
    maintained until a live key is found.
    """

    __slots__ = (
        "_compacted",
        "_crc",
        "_crc_if_no_live_key",
        "_database",
        "_has_live_key",
        "_history",
        "_revision",
        "result",
        "revision",
    )

    def __init__(self, database: Database, revision: int, compacted: int) -> None:
        self._database = database
        self._history = BoundedScan(database, HISTORY, history_lower_bound(max(revision, 0) + 1), committed=True)
        self._history.release()
        self._revision = max(revision, 0).to_bytes(8, "big")
        self._compacted = max(compacted, 0).to_bytes(8, "big")
        # Before the first compaction both rules give the same result.
        self._has_live_key = compacted <= 0
        self._crc: int = google_crc32c.value(_TABLE_NAME)
        self._crc_if_no_live_key = self._crc
        self.result = KeyValueHash(0, compacted, revision)

    def step(self, rows: int) -> bool:
        """Reads up to `rows` rows or 2 MiB; returns True when `result` is final."""
        hashed: list[bytes] = []
        hashed_if_no_live_key: list[bytes] = []
        seeker = self._database.seeker(NEIGHBOUR_SKIPS)
        chunk = self._history.take(rows)
        self._history.release()
        for row, kv in chunk:
            self._add(seeker, row, kv, hashed, hashed_if_no_live_key)
        at_end = self._history.is_done
        self._crc = google_crc32c.extend(self._crc, b"".join(hashed))
        if not self._has_live_key:
            self._crc_if_no_live_key = google_crc32c.extend(self._crc_if_no_live_key, b"".join(hashed_if_no_live_key))
        if at_end:
            self.result = self.result._replace(hash=self._crc if self._has_live_key else self._crc_if_no_live_key)
        return at_end

    def response_body(self) -> bytes:
        return self.result.response_body()

    def _add(
        self, seeker: Seeker, row: bytes, kv: bytes, hashed: list[bytes], hashed_if_no_live_key: list[bytes]
    ) -> None:
        main = row[1:9]
        is_tombstone = len(row) == TOMBSTONE_ROW_BYTES
        if main > self._compacted:
            hashed.append(row[1:] + kv)
            if not self._has_live_key:
                hashed_if_no_live_key.append(row[1:] + kv)
                self._has_live_key = not is_tombstone and _next_version_revision(seeker, row, kv) > self._revision
        elif not is_tombstone:
            successor = _next_version_revision(seeker, row, kv)
            if successor > self._revision:
                hashed.append(row[1:] + kv)
                self._has_live_key = True
            if not self._has_live_key and successor > self._compacted:
                hashed_if_no_live_key.append(row[1:] + kv)


def _next_version_revision(seeker: Seeker, row: bytes, kv: bytes) -> bytes:
    """The main revision of the key's next version, as 8 bytes."""
    prefix = versions_prefix(key_of(kv))
    seeker.seek(prefix + row[1 : 1 + MARK_BYTES])
    assert seeker.valid(), f"a history row without its version row: {row!r}"
    seeker.next()
    if seeker.valid():
        following: bytes = seeker.key()
        if following.startswith(prefix):
            return following[-MARK_BYTES : -MARK_BYTES + 8]
    return _NO_SUCCESSOR


class StorageHash:
    """A Hash computation (H12) over all but the meta rows. For tests: it varies with compaction and migration."""

    __slots__ = ("_rows", "sum")

    def __init__(self, database: Database) -> None:
        self._rows = BoundedScan(database, b"", b"\xff", committed=True)
        self.sum: int = google_crc32c.value(b"")

    def step(self, rows: int) -> bool:
        """Reads up to `rows` rows; returns True when `sum` is final."""
        chunk = self._rows.take(rows)
        self.sum = google_crc32c.extend(
            self.sum, b"".join(row + value for row, value in chunk if not row.startswith(META))
        )
        return self._rows.is_done

    def response_body(self) -> bytes:
        return b"\x10" + varint(self.sum)
