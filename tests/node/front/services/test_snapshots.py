"""Maintenance.Snapshot at the front: chunked streaming with backpressure, and cleanup of the file (MA20)."""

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
    """The service, with the test acting as apply. Thread work waits for `run`."""

    def __init__(self, directory: Path) -> None:
        calls: Any = SimpleNamespace(keyspace_id=0, auth_enabled=False, read=lambda sink, *_, **__: sink.reply(b""))
        self.member = Member(1, 2, Limits(1 << 20, 128, 2, 5.0), calls)
        self.requests: list[int] = []
        self.thread_work: list[tuple[Callable[[], Any], Callable[[Any], None]]] = []
        self.service = SnapshotService(
            lambda payload: self.requests.extend(BACKUP_REQUEST.unpack(payload)[:1]),
            lambda work, done: self.thread_work.append((work, done)),
            close_file=lambda file: self.thread_work.append((partial(os.close, file), lambda _: None)),
        )
        self.path = directory / "backup-16-1"

    def open(self, stream: Stream) -> SnapshotCall:
        call = self.service.open(self.member, stream, Head())
        assert call is not None
        call.on_message(b"")
        call.on_half_close()
        return call

    def complete_file(self, data: bytes) -> None:
        """Simulates apply writing the file for the oldest request."""
        self.path.write_bytes(data + sha256(data).digest())
        self.service.on_backup_result(BACKUP.pack(self.requests.pop(0), True) + str(self.path).encode(), 0)

    def run(self) -> None:
        while self.thread_work:
            work, done = self.thread_work.pop(0)
            done(work())

    def is_cleaned_up(self) -> bool:
        """Whether the file, its descriptor and the stream are all released."""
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
def test_snapshot_chunks_report_remaining_bytes_and_end_with_checksum_message(front: FrontUnderTest, size: int) -> None:
    data = random.randbytes(size)
    stream = Stream()
    front.open(stream)
    front.complete_file(data)
    front.run()
    *parts, last = map(SnapshotResponse.FromString, stream.sent)
    assert b"".join(part.blob for part in parts) == data
    assert [part.remaining_bytes for part in parts] == [max(0, size - at) for at in range(32768, size + 32768, 32768)]
    assert (last.blob, last.remaining_bytes) == (sha256(data).digest(), 0)
    assert stream.end_status == Status(errors.Code.OK, "")
    assert front.is_cleaned_up()


def test_snapshot_stream_pauses_until_slow_client_is_writable(front: FrontUnderTest) -> None:
    stream = Stream(capacity=1)
    call = front.open(stream)
    front.complete_file(bytes(32768 * 30))
    front.run()
    assert len(stream.sent) == 8
    stream.writable = True
    call.on_writable()
    front.run()
    assert len(stream.sent) == 31
    assert front.is_cleaned_up()


@pytest.mark.parametrize("when", ["before the file is there", "while it waits", "while a part is read"])
def test_client_disconnect_cleans_up_snapshot_file(front: FrontUnderTest, when: str) -> None:
    stream = Stream(capacity=1)
    call = front.open(stream)
    if when.startswith("before"):
        call.on_cancel(None)
        front.complete_file(bytes(1 << 20))
    else:
        front.complete_file(bytes(1 << 20))
        if when == "while it waits":
            front.run()
        call.on_cancel(None)
    count = len(stream.sent)
    front.run()
    assert len(stream.sent) == count
    assert front.is_cleaned_up()


def test_shutdown_closes_snapshot_stream_and_cleans_up(front: FrontUnderTest) -> None:
    stream = Stream(capacity=1)
    front.open(stream)
    front.complete_file(bytes(1 << 20))
    front.run()
    for open_stream in list(front.member.streams):
        open_stream.stop(errors.STOPPED)
    assert stream.end_status == errors.STOPPED
    front.run()
    assert front.is_cleaned_up()


def test_snapshot_file_is_closed_off_the_event_loop(front: FrontUnderTest) -> None:
    """Otherwise other calls would wait for the disk."""
    call = front.open(Stream(capacity=1))
    front.complete_file(bytes(1 << 20))
    front.run()
    call.on_cancel(None)
    assert not front.is_cleaned_up()
    front.run()
    assert front.is_cleaned_up()


def test_close_in_thread_closes_descriptor() -> None:
    read, written = os.pipe()
    close_in_thread(written)
    assert os.read(read, 1) == b"", "the read end sees EOF"
    os.close(read)


def test_snapshot_creation_error_is_returned_to_client(front: FrontUnderTest) -> None:
    stream = Stream()
    front.open(stream)
    front.service.on_backup_result(BACKUP.pack(front.requests[0], False) + b"the disk is full", 0)
    assert stream.end_status == Status(errors.Code.UNKNOWN, "the disk is full")
    assert front.is_cleaned_up()


def test_snapshots_over_concurrency_limit_are_rejected(front: FrontUnderTest) -> None:
    streams = [Stream() for _ in range(MAX_SNAPSHOTS + 1)]
    for stream in streams:
        front.open(stream)
    assert [stream.end_status for stream in streams] == [None] * MAX_SNAPSHOTS + [errors.REQUEST_TOO_MANY_REQUESTS]


def test_learner_serves_snapshot(front: FrontUnderTest) -> None:
    """M25."""
    front.member.is_learner = True
    front.open(Stream())
    assert front.requests == [1]


def test_snapshot_slots_are_limited_per_keyspace_and_reserved_for_operators(front: FrontUnderTest) -> None:
    def is_admitted(member: Member, keyspace_id: int, user: bytes = b"") -> bool:
        stream = Stream()
        member.calls.keyspace_id = keyspace_id
        front.service.open(member, stream, Head())._on_user(user)
        return stream.end_status is None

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
