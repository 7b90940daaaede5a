"""Maintenance.Snapshot at the front: the file in parts, as the client takes them, and nothing left of it (MA20)."""

import os
import random
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from hashlib import sha256
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from kvorum import errors
from kvorum.errors import Status
from kvorum.node.front.member import Limits, Member
from kvorum.node.front.services.snapshots import (
    MAX_PER_KEYSPACE,
    MAX_SNAPSHOTS,
    RESERVED_SLOTS,
    SnapshotCall,
    SnapshotService,
    close_in_thread,
)
from kvorum.node.links.frames import BACKUP, BACKUP_REQUEST
from kvorum.node.links.requests import INTERNAL_USER
from kvorum.pb.rpc_pb2 import SnapshotResponse
from tests.fakes import Head, Stream


class FrontUnderTest:
    """The service with apply's part in the test's hands; work aside waits for `run`."""

    def __init__(self, directory: Path) -> None:
        calls: Any = SimpleNamespace(auth_enabled=False, read=lambda sink, *_, **__: sink.reply(0, b""))
        self.member = Member(1, 2, Limits(1 << 20, 128, 2, 5.0), calls)
        self.asked: list[int] = []
        self.aside: list[tuple[Callable[[], Any], Callable[[Any], None]]] = []
        self.service = SnapshotService(
            self.member,
            lambda payload: self.asked.extend(BACKUP_REQUEST.unpack(payload)[:1]),
            lambda work, done: self.aside.append((work, done)),
            close_file=lambda file: self.aside.append((partial(os.close, file), lambda _: None)),
        )
        self.path = directory / "backup-16-1"

    def open(self, stream: Stream) -> SnapshotCall:
        call = self.service.open(stream, Head())
        assert call is not None
        call.on_message(b"")
        call.on_half_close()
        return call

    def made(self, data: bytes) -> None:
        """Apply has written the file for the oldest ask."""
        self.path.write_bytes(data + sha256(data).digest())
        self.service.on_backup_result(BACKUP.pack(self.asked.pop(0), True) + str(self.path).encode(), 0)

    def run(self) -> None:
        while self.aside:
            work, done = self.aside.pop(0)
            done(work())

    def nothing_left(self) -> bool:
        """Neither a name, nor a file without one, nor a stream to be stopped."""
        held = [str(fd.readlink()) for fd in Path("/proc/self/fd").iterdir() if fd.is_symlink()]
        return not (
            self.path.exists()
            or any(name.startswith(str(self.path)) for name in held)
            or self.service.in_flight
            or self.member.streams
        )


@pytest.fixture
def front(tmp_path: Path) -> FrontUnderTest:
    return FrontUnderTest(tmp_path)


@pytest.mark.parametrize("size", [4096, 32768, 32768 * 8, 32768 * 8 + 4096, 1_000_448])
def test_parts_count_down_and_the_checksum_comes_by_itself(front: FrontUnderTest, size: int) -> None:
    data = random.randbytes(size)
    stream = Stream()
    front.open(stream)
    front.made(data)
    front.run()
    *parts, last = map(SnapshotResponse.FromString, stream.sent)
    assert b"".join(part.blob for part in parts) == data
    assert [part.remaining_bytes for part in parts] == [max(0, size - at) for at in range(32768, size + 32768, 32768)]
    assert (last.blob, last.remaining_bytes) == (sha256(data).digest(), 0)
    assert stream.ended == Status(errors.Code.OK, "")
    assert front.nothing_left()


def test_a_slow_client_gets_more_only_when_it_has_room(front: FrontUnderTest) -> None:
    stream = Stream(room=1)
    call = front.open(stream)
    front.made(bytes(32768 * 30))
    front.run()
    assert len(stream.sent) == 8
    stream.writable = True
    call.on_writable()
    front.run()
    assert len(stream.sent) == 31
    assert front.nothing_left()


@pytest.mark.parametrize("when", ["before the file is there", "while it waits", "while a part is read"])
def test_a_client_that_goes_away_leaves_nothing(front: FrontUnderTest, when: str) -> None:
    stream = Stream(room=1)
    call = front.open(stream)
    if when.startswith("before"):
        call.on_cancel(None)
        front.made(bytes(1 << 20))
    else:
        front.made(bytes(1 << 20))
        if when == "while it waits":
            front.run()
        call.on_cancel(None)
    count = len(stream.sent)
    front.run()
    assert len(stream.sent) == count
    assert front.nothing_left()


def test_a_member_that_stops_ends_it(front: FrontUnderTest) -> None:
    stream = Stream(room=1)
    front.open(stream)
    front.made(bytes(1 << 20))
    front.run()
    for open_stream in list(front.member.streams):
        open_stream.stop(errors.STOPPED)
    assert stream.ended == errors.STOPPED
    front.run()
    assert front.nothing_left()


def test_a_file_is_freed_beside_the_loop(front: FrontUnderTest) -> None:
    """Others would wait until the disk has written it."""
    call = front.open(Stream(room=1))
    front.made(bytes(1 << 20))
    front.run()
    call.on_cancel(None)
    assert not front.nothing_left()
    front.run()
    assert front.nothing_left()


def test_freeing_a_file_closes_it() -> None:
    read, written = os.pipe()
    close_in_thread(written)
    assert os.read(read, 1) == b"", "the other end hears of it"
    os.close(read)


def test_no_file(front: FrontUnderTest) -> None:
    stream = Stream()
    front.open(stream)
    front.service.on_backup_result(BACKUP.pack(front.asked[0], False) + b"the disk is full", 0)
    assert stream.ended == Status(errors.Code.UNKNOWN, "the disk is full")
    assert front.nothing_left()


def test_too_many_are_refused(front: FrontUnderTest) -> None:
    streams = [Stream() for _ in range(MAX_SNAPSHOTS + 1)]
    for stream in streams:
        front.open(stream)
    assert [stream.ended for stream in streams] == [None] * MAX_SNAPSHOTS + [errors.REQUEST_TOO_MANY_REQUESTS]


def test_a_learner_serves_it(front: FrontUnderTest) -> None:
    """M25."""
    front.member.is_learner = True
    front.open(Stream())
    assert front.asked == [1]


def test_tenants_leave_slots_for_moves_and_for_the_cluster(front: FrontUnderTest) -> None:
    def is_admitted(member: Member, keyspace_id: int, user: bytes = b"") -> bool:
        stream = Stream()
        front.service.open(stream, Head(), member, keyspace_id)._on_user(user)
        return stream.ended is None

    def keyspace() -> Member:
        return replace(front.member, streams={})

    greedy = keyspace()
    assert sum(is_admitted(greedy, 1) for _ in range(MAX_SNAPSHOTS)) == MAX_PER_KEYSPACE
    assert (
        sum(is_admitted(keyspace(), 2) for _ in range(MAX_SNAPSHOTS))
        == MAX_SNAPSHOTS - RESERVED_SLOTS - MAX_PER_KEYSPACE
    )
    assert sum(is_admitted(keyspace(), 3, INTERNAL_USER) for _ in range(MAX_SNAPSHOTS)) == RESERVED_SLOTS // 2
    assert sum(is_admitted(front.member, 0) for _ in range(MAX_SNAPSHOTS)) == RESERVED_SLOTS // 2
