"""Reads and verifies the values that apply has sent by reference, without ever blocking the front's event loop.

The loop reads only from open files, and only what is in the page cache. Everything else is a *job* for a thread of its
own: opening a file, waiting for the disk, and closing a file, which frees its blocks if RocksDB has deleted it. Jobs
run one at a time, and the table of descriptors changes only between them.
"""

from __future__ import annotations

import contextlib
import os
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from math import inf
from typing import Final, NamedTuple

from google_crc32c import extend

from kvorum.base.runtime.side_thread import RunInThread
from kvorum.base.wire.transport.acceptor import RESERVED_FDS, descriptor_limit
from kvorum.node.links.references import LOCATION, MAX_OPEN_FILES, References, blob_file_name

_NO_REFERENCES: Final = References(0)


class Piece(NamedTuple):
    data: bytearray
    missing: list[int]
    """The indexes of the values that could not be read or verified. Their places in `data` are undefined."""


class _Job(NamedTuple):
    directory: bytes
    files: set[int]
    references: References
    done: Callable[[Piece | None], None]


class BlobFiles:
    def __init__(self, run_in_thread: RunInThread, now: Callable[[], float]) -> None:
        self._run_in_thread = run_in_thread
        self._now = now
        # A Python built for an old glibc lacks preadv2. Calling it through ctypes costs more than the thread does.
        self._nowait_flag: int = getattr(os, "RWF_NOWAIT", 0)
        self._descriptors: dict[int, int] = {}
        self._used: set[int] = set()  # since the last tick
        self._idle: set[int] = set()  # at the last tick
        self._failed: set[int] = set()
        self._jobs: deque[_Job] = deque()  # the first is running
        self._started_at = inf

    @property
    def open_count(self) -> int:
        return len(self._descriptors)

    def read_cached(self, references: References) -> bytearray | None:
        """The whole piece, or None unless that is possible without waiting."""
        self._used |= references.files
        if not self._nowait_flag:
            return None
        piece = _fill(references, self._descriptors, self._nowait_flag)
        return None if piece.missing else piece.data

    def read(self, references: References, done: Callable[[Piece | None], None]) -> None:
        """Reads in the thread. `done` gets None if the disk hangs."""
        self._add(_Job(references.directory, references.files, references, done))

    def cancel(self, references: object) -> bool:
        """Removes the read of this object without calling its `done`. Returns False if the read has begun."""
        for index, job in enumerate(self._jobs):
            if index and job.references is references:
                del self._jobs[index]
                return True
        return False

    def open(self, directory: bytes, files: set[int]) -> None:
        """Opens files early, so that a response can be completed even if RocksDB deletes them meanwhile."""
        self._used |= files
        if not files <= self._descriptors.keys():
            self._add(_Job(directory, files, _NO_REFERENCES, _ignore))

    def tick(self, retained: Iterable[int], timeout_s: float) -> None:
        """Closes the files that are neither in use nor `retained`: an open file occupies the disk after its deletion.
        Gives up on all jobs if the running one has exceeded the timeout."""
        self._idle = self._descriptors.keys() - self._used - set(retained)
        self._used = set()
        if self._now() - self._started_at > timeout_s:
            jobs, self._jobs = self._jobs, deque([self._jobs[0]._replace(done=_ignore)])
            for job in jobs:
                job.done(None)
        elif (self._idle or self._failed) and not self._jobs:
            self._add(_Job(b"", set(), _NO_REFERENCES, _ignore))

    def close(self) -> None:
        """Call it after the thread has stopped."""
        while self._descriptors:
            os.close(self._descriptors.popitem()[1])

    def _add(self, job: _Job) -> None:
        self._jobs.append(job)
        if len(self._jobs) == 1:
            self._start()

    def _start(self) -> None:
        job, self._started_at = self._jobs[0], self._now()
        # A response that has arrived since the tick relies on its files being open.
        files = ((self._idle - self._used) | self._failed) & self._descriptors.keys()
        unwanted = [self._descriptors.pop(file) for file in files]
        self._idle, self._failed = set(), set()
        descriptors = dict(self._descriptors)
        work = partial(_run, job.directory, job.files, job.references, descriptors, unwanted)
        self._run_in_thread(work, partial(self._on_done, descriptors))

    def _on_done(self, descriptors: dict[int, int], piece: Piece) -> None:
        job, self._descriptors, self._started_at = self._jobs.popleft(), descriptors, inf
        self._used |= job.files
        # After a failure, the file is opened again: another one may have its name by now.
        locations = job.references.locations
        self._failed |= {LOCATION.unpack_from(locations, index * LOCATION.size)[0] for index in piece.missing}
        if self._jobs:
            self._start()
        job.done(piece)


def _ignore(_piece: Piece | None) -> None:
    pass


def _run(
    directory: bytes, files: set[int], references: References, descriptors: dict[int, int], unwanted: list[int]
) -> Piece:
    """One job, in the thread. It adds the files that it opens to `descriptors`."""
    for descriptor in unwanted:
        with contextlib.suppress(OSError):  # it is closed anyway, and nothing was written
            os.close(descriptor)
    for file in files - descriptors.keys():
        if len(descriptors) < MAX_OPEN_FILES:
            with contextlib.suppress(OSError):  # apply reads its values instead, and reports any damage
                descriptors[file] = os.open(directory + b"/" + blob_file_name(file).encode(), os.O_RDONLY)
                if descriptors[file] >= descriptor_limit() - RESERVED_FDS:  # clients have used up all others
                    os.close(descriptors.pop(file))
    return _fill(references, descriptors, 0)


def _pread_into(descriptor: int, buffers: tuple[memoryview], offset: int, flags: int) -> int:
    """Stands in for `os.preadv`, at the cost of a copy."""
    if flags:
        raise BlockingIOError
    data = os.pread(descriptor, len(buffers[0]), offset)
    buffers[0][: len(data)] = data
    return len(data)


def _fill(references: References, descriptors: dict[int, int], flags: int) -> Piece:
    """With RWF_NOWAIT, it stops at the first missing value."""
    piece = Piece(bytearray(references.size_bytes), [])
    view, inline, preadv = memoryview(piece.data), references.inline, getattr(os, "preadv", _pread_into)
    end = taken = 0
    positions = memoryview(references.positions).cast("I").tolist()
    for position, location in zip(positions, LOCATION.iter_unpack(references.locations), strict=True):
        file, offset, size, checksum, row_checksum = location
        view[end:position] = inline[taken : (taken := taken + position - end)]
        end = position + size
        value = view[position:end]
        try:
            if preadv(descriptors[file], (value,), offset, flags) == size and extend(row_checksum, value) == checksum:
                continue
        except KeyError, OSError, NotImplementedError:
            pass  # the thread tries next, and then apply
        piece.missing.append(bisect_left(positions, position))
        if flags:
            return piece
    view[end:] = inline[taken:]
    return piece
