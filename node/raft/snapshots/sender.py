"""The subprocess of raft that streams one checkpoint to one follower.

After a stream failure it resumes at the position that the receiver reports. It exits with 0 once the snapshot is
durable at the receiver; otherwise it logs the error and exits with 1.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import ssl
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import uvloop

from kvorum.base.backoff import Backoff
from kvorum.base.runtime.lifeline import tie_to_parent
from kvorum.base.runtime.platforms import if_supported
from kvorum.base.telemetry.log import Logger, LogSettings
from kvorum.base.wire.client import Call, Channel, RpcError
from kvorum.base.wire.limits import KIB, MIB, ClientLimits
from kvorum.errors import Code
from kvorum.node.config import PeerTls
from kvorum.node.raft.peers.channel import CONNECT_TIMEOUT_S, UNSENT_BYTES, peer_channel
from kvorum.node.raft.snapshots.transfer import (
    CHUNK_BYTES,
    PERMANENT_CODES,
    SNAPSHOT,
    CheckpointFile,
    FilePosition,
    Malformed,
    checksum,
    decode_position,
    encode_chunk,
    encode_header,
    is_database_file,
)

NICENESS: Final = 10

NO_PROGRESS_TIMEOUT_S: Final = 30.0
"""Give up after this long without progress. Time spent streaming is excluded, because only the next attempt reveals how
much arrived."""

STALL_TIMEOUT_S: Final = 60.0
"""Timeout for the receiver to read more data or to confirm the snapshot."""

BACKOFF: Final = Backoff(0.05, 1.0)
"""Retry backoff, doubled after each attempt without progress."""

MAX_CHECKSUM_FAILURES: Final = 5

READ_BYTES: Final = 4 * MIB

SNAPSHOT_CLIENT_LIMITS: Final = ClientLimits(
    message_bytes=64 * KIB,
    unfinished_bytes=MIB,
    connect_timeout_s=CONNECT_TIMEOUT_S,
    backoff_first_s=0.0,
    backoff_max_s=0.0,
    unsent_bytes=UNSENT_BYTES,
    keepalive_interval_s=10.0,
    keepalive_timeout_s=10.0,
)


class SendFailed(Exception):
    """The snapshot cannot be sent."""


@dataclass(frozen=True, slots=True)
class SendJob:
    """The sender's arguments. `message` is the encoded SNAP batch (`codec`), `metadata` the peer stream handshake, and
    `path` the checkpoint directory."""

    parent_pid: int
    member: int
    urls: tuple[str, ...]
    tls: PeerTls | None
    metadata: dict[str, str]
    path: str
    message: bytes
    log: LogSettings


def list_checkpoint_files(path: str) -> tuple[CheckpointFile, ...]:
    """The database's files in a directory, with their checksums. Raises OSError."""
    files: list[CheckpointFile] = []
    for name in sorted(entry.name for entry in Path(path).iterdir()):
        if is_database_file(name):
            crc = size_bytes = 0
            with Path(path, name).open("rb", buffering=0) as file:
                while data := file.read(READ_BYTES):
                    crc = checksum(data, crc)
                    size_bytes += len(data)
            files.append(CheckpointFile(name, size_bytes, crc))
    return tuple(files)


class SnapshotUpload:
    """A snapshot transfer in progress. `sent_bytes` includes retransmissions."""

    def __init__(
        self, path: str, message: bytes, dial: Sequence[Callable[[], Channel]], metadata: dict[str, str], logger: Logger
    ) -> None:
        """`dial` creates a new channel per attempt for each of the receiver's URLs."""
        self._path = path
        self._dial = dial
        self._metadata = metadata
        self._logger = logger
        self._files = list_checkpoint_files(path)
        self._header = encode_header(message, self._files)
        self._furthest = FilePosition(0, -1)
        self.size_bytes = sum(file.size_bytes for file in self._files)
        self.sent_bytes = 0
        self._streamed_s = 0.0  # in the last attempt, up to the last accepted write

    async def run(self) -> None:
        """Returns once the snapshot is durable at the receiver. Raises SendFailed, OSError."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + NO_PROGRESS_TIMEOUT_S
        backoff_s = BACKOFF.first_s
        checksum_failures = 0
        for dial in itertools.cycle(self._dial):
            previous = self._furthest
            self._streamed_s = 0.0
            try:
                await self._attempt(dial)
                return
            except (RpcError, Malformed, TimeoutError, ValueError, ssl.SSLError, ConnectionError) as error:
                code = error.code if isinstance(error, RpcError) else None
                text = error.text if isinstance(error, RpcError) else str(error) or "the peer is not reading"
            if code == Code.OK:
                return  # the receiver needs no more data
            checksum_failures += code == Code.DATA_LOSS
            if code in PERMANENT_CODES or checksum_failures == MAX_CHECKSUM_FAILURES:
                raise SendFailed(text)
            now = loop.time()
            deadline += self._streamed_s
            if self._furthest > previous:
                deadline = now + NO_PROGRESS_TIMEOUT_S
                backoff_s = BACKOFF.first_s
            elif now + backoff_s > deadline:
                raise SendFailed(f"no progress for {NO_PROGRESS_TIMEOUT_S:g} s: {text}")
            self._logger.warn("snapshot stream failed, trying again", error=text)
            await asyncio.sleep(backoff_s)
            backoff_s = BACKOFF.after(backoff_s)
        raise SendFailed("the member has no URL")

    async def _attempt(self, dial: Callable[[], Channel]) -> None:
        channel = dial()
        try:
            call = channel.stream(SNAPSHOT, self._metadata)
            await _with_stall_timeout(call.send(self._header))
            reply = await _with_stall_timeout(call.read())
            if reply is None:
                return
            position = decode_position(reply, self._files)
            self._furthest = max(self._furthest, position)
            await self._stream(call, position)
            call.half_close()
            if await _with_stall_timeout(call.read()) is not None:
                raise Malformed("unexpected response from the peer")
        finally:
            await channel.close()

    async def _stream(self, call: Call, position: FilePosition) -> None:
        loop = asyncio.get_running_loop()
        started = loop.time()
        offset = position.offset
        for number in range(position.file, len(self._files)):
            name, size_bytes, _ = self._files[number]
            with Path(self._path, name).open("rb", buffering=0) as file:
                while offset < size_bytes:
                    data = os.pread(file.fileno(), CHUNK_BYTES, offset)
                    if not data:
                        raise SendFailed(f"{self._path}/{name} was truncated")
                    await _with_stall_timeout(call.send(encode_chunk(FilePosition(number, offset), data)))
                    offset += len(data)
                    self.sent_bytes += len(data)
                    self._streamed_s = loop.time() - started
            offset = 0


async def _with_stall_timeout[T](step: Awaitable[T]) -> T:
    async with asyncio.timeout(STALL_TIMEOUT_S):
        return await step


def main(job: SendJob) -> None:
    tie_to_parent(job.parent_pid, "kvorum-snapshot")
    with if_supported():
        os.nice(NICENESS)
    logger = Logger.open(job.log)
    fields = {"remote_peer_id": f"{job.member:x}"}
    started = time.monotonic()

    def dialer(url: str) -> Callable[[], Channel]:
        return lambda: peer_channel(url, job.tls, SNAPSHOT_CLIENT_LIMITS)

    try:
        upload = SnapshotUpload(job.path, job.message, [dialer(url) for url in job.urls], job.metadata, logger)
        logger.info("sending a snapshot", size_bytes=upload.size_bytes, path=job.path, **fields)
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            runner.run(upload.run())
    except (SendFailed, OSError) as error:
        logger.warn("cannot send a snapshot", error=str(error), **fields)
        sys.exit(1)
    elapsed_s = round(time.monotonic() - started, 3)
    logger.info(
        "sent a snapshot", size_bytes=upload.size_bytes, sent_bytes=upload.sent_bytes, took_s=elapsed_s, **fields
    )
