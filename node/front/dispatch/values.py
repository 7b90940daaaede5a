"""Turns references into bytes: from the page cache, else from the disk, else through apply.

A front never declares damage, and never sends a value that it has not verified. Whatever fails here is requested from
apply, which reads it through RocksDB.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import cast

from kvorum import errors
from kvorum.base.telemetry.series import MetricValues
from kvorum.base.wire.call import CallbackCall
from kvorum.errors import Status
from kvorum.node.front.blob_files import BlobFiles, Piece
from kvorum.node.front.dispatch.reads import Reads
from kvorum.node.links.references import References
from kvorum.node.links.requests import INTERNAL_USER, Op

Done = Callable[[bytes | Status], None]


class ValueReader:
    def __init__(self, files: BlobFiles, reads: Reads) -> None:
        self.files = files
        self._reads = reads
        self._counts = dict.fromkeys(("cache", "disk", "apply"), 0)

    def read(self, address: bytes, references: References, done: Done) -> None:
        """Calls `done`, possibly now, with the piece or with an error that is safe to retry."""
        if (data := self.files.read_cached(references)) is None:
            self.files.read(references, partial(self._on_read, address, references, done))
        else:
            self._counts["cache"] += references.count
            done(cast(bytes, data))

    def _on_read(self, address: bytes, references: References, done: Done, piece: Piece | None) -> None:
        if piece is None:
            done(errors.TIMEOUT)
            return
        self._counts["disk"] += references.count - len(piece.missing)
        self._counts["apply"] += len(piece.missing)
        if piece.missing:
            rows, places = zip(*map(references.value, piece.missing), strict=True)
            call = CallbackCall(partial(_complete, piece.data, places, done), done)
            self._reads.read(call, Op.VALUES, b"".join(rows), 0, INTERNAL_USER, address)
        else:
            done(cast(bytes, piece.data))

    def metrics(self) -> MetricValues:
        return {"kvorum_referenced_values_total": [[[source], count] for source, count in self._counts.items()]}


def _complete(data: bytearray, places: Sequence[slice], done: Done, values: bytes) -> None:
    offset = 0
    for place in places:
        data[place] = values[offset : (offset := offset + place.stop - place.start)]
    assert offset == len(values), "a value does not have the size that its pointer has"
    done(cast(bytes, data))
