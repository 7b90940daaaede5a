"""Snapshots that tests send: a directory that looks like a checkpoint, its SNAP message, a receiver and its disk."""

import random
from collections import deque
from collections.abc import Callable
from functools import lru_cache
from pathlib import Path

from kvorum.node.raft.core import ConfState, Message, MessageType, Snapshot
from kvorum.node.raft.peers.codec import encode
from kvorum.node.raft.peers.identity import PeerIdentity
from kvorum.node.raft.snapshots.receiver import DoneCallback, LogPosition, SnapshotReceiver
from kvorum.node.raft.snapshots.sender import list_checkpoint_files
from kvorum.node.raft.snapshots.transfer import encode_header
from kvorum.node.snapshot_files import Files
from tests.node.apply.fakes import LogCapture, MonotonicClock

CLUSTER = 0xC1
LEADER, FOLLOWER, OTHER = 1, 2, 3
TERM, INDEX = 5, 1000

SIZES = {"CURRENT": 16, "MANIFEST-000005": 900, "OPTIONS-000007": 0, "000004.log": 0, "000008.sst": 700_000}


@lru_cache(maxsize=3)
def _random_bytes(seed: str, size_bytes: int) -> bytes:
    """Consecutive tests mostly use the same files."""
    return random.Random(seed).randbytes(size_bytes)


def make_checkpoint(directory: Path, sizes: dict[str, int] | None = None, seed: int = 1) -> Path:
    """Creates files of these sizes, plus the database files that are not sent."""
    directory.mkdir()
    for name, size_bytes in (SIZES if sizes is None else sizes).items():
        (directory / name).write_bytes(_random_bytes(f"{seed} {name}", size_bytes))
    (directory / "LOG").write_text("what the database says of itself")
    (directory / "LOCK").touch()
    return directory


def snap(
    index: int = INDEX, *, term: int = TERM, sender: int = LEADER, to: int = FOLLOWER, snapshot_term: int = TERM
) -> Message:
    conf_state = ConfState(voters=(LEADER, FOLLOWER, OTHER))
    return Message(MessageType.SNAP, to, sender, term, snapshot=Snapshot(index, snapshot_term, conf_state, b"members"))


def encoded(message: Message) -> bytes:
    return b"".join(encode([message]))


def header_of(message: Message, checkpoint: Path) -> bytes:
    return encode_header(encoded(message), list_checkpoint_files(str(checkpoint)))


def contents(directory: Path) -> dict[str, bytes]:
    """What is sent of a directory, by name."""
    return {path.name: path.read_bytes() for path in directory.iterdir() if path.name not in ("LOG", "LOCK")}


class ManualThread:
    """The receiver's thread. `run` does the work of the next job, or of all; the loop is told when it has ended."""

    def __init__(self) -> None:
        self.jobs: deque[tuple[Callable[[], None], DoneCallback]] = deque()
        self.runs_immediately = True

    def __call__(self, work: Callable[[], None], done: DoneCallback) -> None:
        self.jobs.append((work, done))
        if self.runs_immediately:
            self.run()

    def run(self, count: int = 1 << 30) -> None:
        while self.jobs and count:
            work, done = self.jobs.popleft()
            count -= 1
            try:
                work()
            except Exception as error:
                done(error)
            else:
                done(None)


class ReceiverUnderTest:
    """A receiver in a directory; the messages that it passed to the driver are in `received`."""

    def __init__(
        self, directory: Path, run_in_thread: Callable[[Callable[[], None], DoneCallback], None] | None = None
    ) -> None:
        self.snap = directory / "snap"
        self.snap.mkdir(parents=True, exist_ok=True)
        self.received: list[Message] = []
        self.position = LogPosition(TERM, 10)
        self.removed: set[int] = set()
        self.clock = MonotonicClock()
        self.log = LogCapture()
        self.thread = ManualThread()
        self.receiver = SnapshotReceiver(
            identity=PeerIdentity(CLUSTER, FOLLOWER),
            snap_path=str(self.snap),
            removed=lambda: self.removed,
            log_position=lambda: self.position,
            on_received=self.received.append,
            run_in_thread=run_in_thread if run_in_thread is not None else self.thread,
            now=self.clock,
            logger=self.log.logger,
            files=Files(),
        )

    def names(self) -> list[str]:
        """The names in the snap directory."""
        return sorted(path.name for path in self.snap.iterdir())
