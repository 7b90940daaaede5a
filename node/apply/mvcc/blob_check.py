"""Finds the corrupt blob file: RocksDB reports that a blob is corrupt, but not in which file."""

import os
import struct
import threading
from collections.abc import Generator, Iterable
from pathlib import Path
from typing import Final

import google_crc32c

# RocksDB's blob file: a header, records, a footer. Ours have version 1, and neither compression nor expiry.
_MAGIC: Final = struct.pack("<I", 2395959)
HEADER: Final = _MAGIC + b"\x01".ljust(26, b"\0")
RECORD: Final = struct.Struct("<QQ8xII")  # sizes of key and value; checksums of the fields before, and of both
FOOTER_BYTES: Final = 32
_MASK_DELTA: Final = 0xA282EAD8


class BlobCheck:
    """One pass over the files, in slices, up to the first corrupt one."""

    def __init__(self, files: Iterable[Path]) -> None:
        self.corrupt: Path | None = None
        self.error: str | None = None
        self._lock = threading.Lock()  # a defragmentation reports errors from its own thread
        self._steps = self._check(files)

    def advance(self, size_bytes: float) -> bool:
        """Reads about `size_bytes` more; returns True when the pass is complete."""
        with self._lock:
            for read_bytes in self._steps:
                size_bytes -= read_bytes
                if size_bytes <= 0:
                    return False
        return True

    def _check(self, files: Iterable[Path]) -> Generator[int]:
        for path in files:
            try:
                is_intact = yield from _is_intact(path)
            except FileNotFoundError:  # rewritten meanwhile
                continue
            except OSError as error:
                self.error = f"{path}: {error.strerror}"
                continue
            except struct.error:
                is_intact = False
            if not is_intact:
                self.corrupt = path
                return


def _is_intact(path: Path) -> Generator[int, None, bool]:
    with path.open("rb", buffering=128 << 10) as file:
        remaining_bytes = os.fstat(file.fileno()).st_size - len(HEADER) - FOOTER_BYTES
        if file.read(len(HEADER)) != HEADER:
            return False
        while remaining_bytes > 0:
            head = file.read(RECORD.size)
            key_bytes, value_bytes, head_sum, blob_sum = RECORD.unpack(head)
            remaining_bytes -= len(head) + key_bytes + value_bytes
            if (
                remaining_bytes < 0
                or head_sum != _checksum(head[:-8])
                or blob_sum != _checksum(file.read(key_bytes + value_bytes))
            ):
                return False
            yield value_bytes
        footer = file.read()
        return footer.startswith(_MAGIC) and int.from_bytes(footer[-4:], "little") == _checksum(footer[:-4])


def _checksum(data: bytes) -> int:
    """RocksDB's masked CRC-32C."""
    crc: int = google_crc32c.value(data)
    return ((crc >> 15 | crc << 17) + _MASK_DELTA) & 0xFFFFFFFF


def unmask(checksum: int) -> int:
    """The plain CRC-32C of a stored checksum."""
    rotated = (checksum - _MASK_DELTA) & 0xFFFFFFFF
    return (rotated >> 17 | rotated << 15) & 0xFFFFFFFF
