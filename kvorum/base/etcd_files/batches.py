"""Batches of a bucket's rows. They hold columns, so that little Python code runs for each row."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

BATCH_BYTES: Final = 128 << 10
"""A batch ends with the row or page that reaches this size."""


class Batch(NamedTuple):
    """Consecutive rows of a bucket; at least one."""

    keys: list[bytes]
    values: list[bytes]


def in_batches(rows: Iterable[tuple[bytes, bytes]]) -> Iterator[Batch]:
    keys: list[bytes] = []
    values: list[bytes] = []
    size_bytes = 0
    for key, value in rows:
        keys.append(key)
        values.append(value)
        size_bytes += len(key) + len(value)
        if size_bytes >= BATCH_BYTES:
            yield Batch(keys, values)
            keys = []
            values = []
            size_bytes = 0
    if keys:
        yield Batch(keys, values)


def interleave(first: Iterable[bytes], second: list[bytes]) -> bytes:
    """Joins the items of two columns of equal length, row by row."""
    parts = [b""] * (2 * len(second))
    parts[::2] = first
    parts[1::2] = second
    return b"".join(parts)
