"""The front's reads of blob files: what the event loop may do, and every way in which a read can fail."""

import errno
import os
from array import array
from collections import deque
from copy import copy
from random import Random

import pytest
from google_crc32c import extend

from kvorum.node.front import blob_files
from kvorum.node.front.blob_files import BlobFiles
from kvorum.node.links.references import LOCATION, ROW_BYTES, References, blob_file_name, pack_pieces, unpack_pieces
from tests.damage.faults import flip_bit

SIZE = 5000
VALUES = [Random(number).randbytes(SIZE) for number in range(4)]
WHOLE = b"".join(b"<%d>" % number + value for number, value in enumerate(VALUES)) + b"end"


class Disk:
    """Four values in the files 0 and 1. Jobs wait until `run_jobs`, and only they may make a call that can block."""

    def __init__(self, directory, monkeypatch):
        self.paths = [directory / blob_file_name(file) for file in (0, 1)]
        for file, path in enumerate(self.paths):
            path.write_bytes(VALUES[file] + VALUES[file + 2])
        locations = [LOCATION.pack(n % 2, n // 2 * SIZE, SIZE, extend(n, VALUES[n]), n) for n in range(4)]
        positions = array("I", [3 + n * (SIZE + 3) for n in range(4)]).tobytes()
        fields = (os.fsencode(directory), positions, b"".join(locations), bytes(4 * ROW_BYTES), b"<0><1><2><3>end")
        self.references = References(len(WHOLE), *fields)
        self.jobs, self.in_thread, self.now, self.cache_error, self.disk_error = deque(), False, 0.0, 0, 0
        self.O_RDONLY, self.RWF_NOWAIT = os.O_RDONLY, 8
        monkeypatch.setattr(blob_files, "os", self)
        self.start()

    def start(self):
        self.files = BlobFiles(lambda work, on_done: self.jobs.append((work, on_done)), lambda: self.now)

    def open(self, *args):
        assert self.in_thread
        return os.open(*args)

    def close(self, descriptor):
        assert self.in_thread
        os.close(descriptor)

    def preadv(self, descriptor, buffers, offset, flags):
        assert self.in_thread or flags == self.RWF_NOWAIT
        if code := self.disk_error or (flags and self.cache_error):
            raise OSError(code, os.strerror(code))
        return os.preadv(descriptor, buffers, offset)  # the tests' file system may lack RWF_NOWAIT

    def run_jobs(self):
        while self.jobs:
            assert len(self.jobs) == 1
            work, on_done = self.jobs.popleft()
            self.in_thread = True
            result = work()
            self.in_thread = False
            on_done(result)

    def read(self):
        pieces = []
        self.files.read(self.references, pieces.append)
        self.run_jobs()
        return pieces[0]

    def tick(self, retained=()):
        self.files.tick(retained, 7.0)
        self.run_jobs()


@pytest.fixture
def disk(tmp_path, monkeypatch):
    disk = Disk(tmp_path, monkeypatch)
    yield disk
    disk.in_thread = True
    disk.files.close()


def test_pieces_survive_their_encoding(disk):
    pieces = [b"header", disk.references, b"tail"]
    assert list(unpack_pieces(b"skipped" + pack_pieces(pieces), 7)) == pieces


def test_loop_reads_only_files_that_the_thread_has_opened(disk):
    assert disk.files.read_cached(disk.references) is None
    assert disk.read() == (WHOLE, [])
    assert disk.files.read_cached(disk.references) == WHOLE


@pytest.mark.parametrize("code", [errno.EAGAIN, errno.EOPNOTSUPP], ids=["cold", "no RWF_NOWAIT"])
def test_thread_reads_what_the_loop_cannot(disk, code):
    disk.read()
    disk.cache_error = code
    assert disk.files.read_cached(disk.references) is None
    assert disk.read() == (WHOLE, [])


@pytest.mark.parametrize(
    ("damage", "missing"),
    [
        (lambda disk: disk.paths[1].unlink(), [1, 3]),
        (lambda disk: os.truncate(disk.paths[0], SIZE + 1), [2]),
        (lambda disk: flip_bit(disk.paths[1], 0), [1]),
        (lambda disk: disk.paths[0].write_bytes(VALUES[2] + VALUES[0]), [0, 2]),
        (lambda disk: setattr(disk, "disk_error", errno.EIO), [0, 1, 2, 3]),
    ],
    ids=["deleted", "truncated", "flipped", "replaced", "EIO"],
)
def test_value_that_fails_is_reported_as_missing_and_the_others_are_read(disk, damage, missing):
    damage(disk)
    piece = disk.read()
    assert piece.missing == missing and disk.files.read_cached(disk.references) is None
    for index in missing:
        piece.data[disk.references.value(index)[1]] = VALUES[index]
    assert piece.data == WHOLE


def test_only_the_thread_reads_if_python_lacks_rwf_nowait(disk):
    del disk.RWF_NOWAIT
    disk.start()
    assert disk.read() == (WHOLE, [])
    assert disk.files.read_cached(disk.references) is None


def test_file_is_opened_again_after_a_failure(disk):
    content = disk.paths[0].read_bytes()
    flip_bit(disk.paths[0], 0)
    assert disk.read().missing == [0]
    disk.paths[0].unlink()
    disk.paths[0].write_bytes(content)
    assert disk.read() == (WHOLE, [])


def test_retained_file_outlasts_its_deletion_and_an_unused_one_is_closed(disk):
    disk.files.open(disk.references.directory, {0, 1})
    disk.run_jobs()
    for path in disk.paths:
        path.unlink()
    for _ in range(3):
        disk.tick({0, 1})
    assert disk.files.read_cached(disk.references) == WHOLE
    disk.tick()
    assert disk.files.open_count == 2
    disk.tick()
    assert disk.files.open_count == 0


def test_idle_file_stays_open_for_a_response_that_arrives_before_it_is_closed(disk):
    directory = disk.references.directory
    disk.read()
    disk.tick()
    disk.files.open(directory, {2})  # while this job runs, the next tick cannot close the idle files
    disk.files.tick((), 7.0)
    disk.files.open(directory, {0, 1})
    for path in disk.paths:
        path.unlink()
    disk.run_jobs()
    assert disk.read() == (WHOLE, [])


def test_files_beyond_the_limit_are_left_to_apply(disk, monkeypatch):
    monkeypatch.setattr(blob_files, "MAX_OPEN_FILES", 1)
    assert len(disk.read().missing) == 2 and disk.files.open_count == 1


def test_files_never_take_the_reserved_descriptors(disk, monkeypatch):
    monkeypatch.setattr(blob_files, "descriptor_limit", lambda: blob_files.RESERVED_FDS)
    assert disk.read().missing == [0, 1, 2, 3] and disk.files.open_count == 0


@pytest.mark.parametrize("cancelled", range(3))
def test_only_a_read_that_has_not_begun_can_be_cancelled(disk, cancelled):
    pieces, completed = [copy(disk.references) for _ in range(3)], []
    for number, references in enumerate(pieces):
        disk.files.read(references, lambda _piece, number=number: completed.append(number))
    assert disk.files.cancel(pieces[cancelled]) == (cancelled > 0)
    disk.run_jobs()
    assert completed == [number for number in range(3) if number != cancelled or number == 0]
    assert not disk.files.cancel(pieces[0])


def test_hung_disk_fails_each_read_once_and_a_slow_one_fails_none(disk):
    results = []
    for _ in range(3):
        disk.files.read(disk.references, results.append)
    disk.now = 6.9
    disk.files.tick((), 7.0)
    assert not results
    disk.now = 7.1
    disk.files.tick((), 7.0)
    disk.files.tick((), 7.0)
    disk.run_jobs()
    assert results == [None] * 3
    assert disk.read() == (WHOLE, [])
