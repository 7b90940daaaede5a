"""What the log's writer knows of its disk."""

from __future__ import annotations

from types import SimpleNamespace

from kvorum.node.raft.core import APPEND_THREAD, EntryType, Message, MessageType
from kvorum.node.raft.core.messages import HardState
from kvorum.node.raft.writer import LogWriter
from tests.node.raft.simulated_disk import SimulatedDisk
from tests.node.raft.wal_logs import create, entry


class SlowLog:
    """A log that keeps nothing; each sync takes `sync_s`."""

    hard_state = HardState(1, 1, 1)
    segment_count = 1
    last_index = 2

    def __init__(self) -> None:
        self.now_s = 0.0
        self.sync_s = 0.0001

    def append(self, entries, hard_state=None, *, begin_sync=False) -> int:
        return 10

    def sync(self) -> None:
        self.now_s += self.sync_s

    def prepare_segment(self) -> None: ...


def test_one_slow_sync_marks_disk_as_slow_even_after_tick() -> None:
    log = SlowLog()
    disk = SimpleNamespace(run=lambda _work: None)
    writer = LogWriter(log, disk, lambda _responses: None, lambda _snapshot: None, lambda: log.now_s, None)
    writer.is_single_voter = True
    unbatched = [(1, 2, EntryType.NORMAL, b"x")]
    writer.write_single_member(unbatched, begin_sync=False)
    writer.sync_single_member()
    assert writer.is_sync_fast
    log.sync_s = 0.4
    entries = [(1, 3, EntryType.NORMAL, b"y")]
    writer.write(Message(MessageType.STORAGE_APPEND, APPEND_THREAD, 1, 1, commit=2, vote=1, entries=entries))
    writer.tick(1.0, 2)
    assert not writer.is_sync_fast
    assert writer.metrics()["etcd_disk_wal_fsync_duration_seconds"]["count"] == 2


def test_tick_persists_new_commit_index_capped_at_last_index(disk: SimulatedDisk) -> None:
    with create(disk) as log:
        writer = LogWriter(log, SimpleNamespace(run=lambda _work: None), list, list, lambda: 0.0, None)
        writer.is_single_voter = True
        entries = [entry(1), entry(2), entry(3)]
        writer.write(Message(MessageType.STORAGE_APPEND, APPEND_THREAD, 1, 1, vote=1, entries=entries))
        assert log.hard_state.commit == 0
        writer.tick(1.0, 2)
        assert log.hard_state == HardState(1, 1, 2)
        written_bytes = writer.written_bytes
        writer.tick(1.1, 2)
        assert writer.written_bytes == written_bytes, "it is there"
        writer.tick(1.2, 9)
        assert log.hard_state.commit == 3
