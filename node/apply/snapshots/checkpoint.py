"""Creates the RocksDB checkpoints that Raft sends as snapshots to lagging followers, in a background thread.

A checkpoint consists of hard links and takes milliseconds, but RocksDB flushes first and holds the GIL throughout (36
ms for a 20 MiB memtable). So the thread flushes beforehand, without the GIL, until little is left.

Writes continue, so the cursor and membership must be read from the checkpoint itself. If the cursor is inside an entry,
the checkpoint has the previous entry's index, and the follower resumes within the next, as after a crash.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass
from typing import Final

from kvorum.base.telemetry.log import Logger
from kvorum.node.apply.host.checkpoint_info import CheckpointInfo
from kvorum.node.apply.host.checkpoint_worker import CheckpointError
from kvorum.node.apply.host.host import Job
from kvorum.node.apply.host.quota import RESERVE_BYTES
from kvorum.node.apply.mvcc.database import Database
from kvorum.node.apply.mvcc.engine import MIB
from kvorum.node.apply.mvcc.errors import ReadFailed
from kvorum.node.links.frames import CHECKPOINT
from kvorum.node.snapshot_files import OUTGOING, Files

SMALL_BYTES: Final = 2 * MIB
"""A memtable that counts as flushed: an empty one takes some KiB, the first write a MiB."""

MAX_FLUSHES: Final = 5

_TEXT_MAX_BYTES: Final = 2000


def make_checkpoint(database: Database, path: str, free_bytes: int) -> None:
    """Creates a checkpoint, in a thread. Raises CheckpointError if disk space is short, and database errors."""
    unflushed_bytes = database.files.unflushed_bytes
    if free_bytes < unflushed_bytes + RESERVE_BYTES:  # a flush that fails stops all writes for seconds
        raise CheckpointError(f"the disk has {free_bytes} bytes left, and {unflushed_bytes} must be flushed first")
    for _ in range(MAX_FLUSHES):
        database.flush()
        if database.files.unflushed_bytes <= SMALL_BYTES:
            break
    database.checkpoint(path)


@dataclass(eq=False)
class Checkpoints:
    """Raft's checkpoint requests and their results. `on_duration` takes seconds; the other callables are `Host`'s."""

    database: Database
    snap_path: str
    logger: Logger
    _: KW_ONLY
    run_in_thread: Callable[[str, Callable[[], None]], Job]
    read_checkpoint: Callable[[str], CheckpointInfo]
    now: Callable[[], float]
    free_bytes: Callable[[], int]
    on_duration: Callable[[float], None]
    on_corruption: Callable[[Exception], None] | None = None
    """With --join, this reports the damage to raft, which transfers leadership while the member keeps serving."""

    def __post_init__(self) -> None:
        self._request_id = 0  # the request in progress
        self._next_request_id = 0  # the next request; raft has abandoned any in between
        self._job: Job | None = None
        self._response = b""
        self._corruption: ReadFailed | None = None

    @property
    def is_busy(self) -> bool:
        return self._job is not None

    def request(self, request_id: int) -> None:
        if self._job is None:
            self._request_id = request_id
            self._job = self.run_in_thread("checkpoint", self._create_checkpoint)
        else:
            self._next_request_id = request_id

    def poll(self) -> bytes | None:
        """Returns the payload of a CHECKPOINT frame once a request completes. Never blocks.

        Without `on_corruption`, a corrupt store raises ReadFailed: only another leader can update the follower.
        """
        if self._job is None or self._job.is_alive():
            return None
        self._job.join()
        self._job = None
        if self._corruption is not None:
            if self.on_corruption is None:
                raise self._corruption
            self.on_corruption(self._corruption)
            self._corruption = None
        response, self._response = self._response, b""
        next_request_id, self._next_request_id = self._next_request_id, 0
        if next_request_id:
            self.request(next_request_id)
        return response

    def close(self) -> None:
        if self._job is not None:
            self._job.join()
            self._job = None

    def _create_checkpoint(self) -> None:
        """Runs in a thread and must not raise."""
        started = self.now()
        path = f"{self.snap_path}/{OUTGOING}{self._request_id}"
        try:
            make_checkpoint(self.database, path, self.free_bytes())
            contents = self.read_checkpoint(path)
        except Exception as error:  # rocksdict raises plain Exceptions
            self.logger.error("cannot create a snapshot for a follower", error=str(error))
            self._response = self._failure_response(str(error))
            self._remove(path)
            if isinstance(error, ReadFailed):
                self._corruption = error
            return
        self.on_duration(self.now() - started)
        name = path.encode(errors="surrogateescape")
        head = CHECKPOINT.pack(self._request_id, contents.index, contents.term, len(name))
        self._response = head + name + contents.membership

    def _failure_response(self, text: str) -> bytes:
        reason = text.encode("utf-8", "backslashreplace")[:_TEXT_MAX_BYTES]
        return CHECKPOINT.pack(self._request_id, 0, 0, len(reason)) + reason

    def _remove(self, path: str) -> None:
        try:
            Files().remove_tree(path)
        except OSError as error:
            self.logger.warn("cannot remove a failed snapshot", path=path, error=str(error))
