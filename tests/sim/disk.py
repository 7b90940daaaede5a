"""A member's disk: the WAL's files, the databases, and its latency."""

from __future__ import annotations

import errno
from collections.abc import Callable
from copy import deepcopy
from types import TracebackType

from kvorum.node.raft.wal.errors import LogError
from kvorum.node.raft.wal.log import WriteAheadLog
from tests.node.raft.simulated_disk import SimulatedDirectory, SimulatedDisk
from tests.sim.clock import Scheduler
from tests.sim.directories import Directories
from tests.sim.worker import Crash, Worker


class MemberDisk:
    """What outlives a member's generations: the files of its log, and its databases."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self.log = SimulatedDisk()
        self.databases = Directories(self._may_crash)
        self.sync_s = 0.002
        """The typical duration of a sync."""
        self._hangs_until_s = 0.0
        self.crash_after: int | None = None
        """The member crashes after this many more disk operations."""
        self.fails_sync = False
        """The next sync fails."""
        self._hidden_bytes: int | None = None  # the WAL's free space, while the disk is full
        self.sync: BackgroundSync | None = None
        """The sync in flight in a thread."""
        self.inline_sync_effects: list[Callable[[], None]] = []
        """The effects of the sync that raft's loop waits for, withheld until it completes in simulated time."""
        self.inline_sync_ends_s = 0.0
        self._install_hook()

    def _install_hook(self) -> None:
        self.log.before = self._before

    @property
    def is_full(self) -> bool:
        return self._hidden_bytes is not None

    def fill(self) -> None:
        """Takes all free space."""
        if self._hidden_bytes is None:
            self._hidden_bytes = self.log.free_bytes
            self.log.free_bytes = 0

    def free_space(self) -> None:
        if self._hidden_bytes is not None:
            self.log.free_bytes += self._hidden_bytes
            self._hidden_bytes = None

    def before_write(self) -> None:
        """Raises Crash, or on a full disk the exception that RocksDB raises through rocksdict."""
        self._may_crash()
        if self.is_full:
            raise Exception("IO error: No space left on device: While appending to file")

    def after_write(self) -> None:
        """May raise Crash."""
        self._may_crash()

    def finish_inline_sync(self) -> None:
        effects, self.inline_sync_effects = self.inline_sync_effects, []
        for effect in effects:
            effect()

    def _before(self, operation: str, name: str) -> None:
        self.finish_inline_sync()  # since the loop goes on
        if operation == "sync" and self.fails_sync and name != ".":
            self.fails_sync = False
            raise OSError(errno.EIO, "Input/output error")
        if operation != "read":
            self._may_crash()

    def _may_crash(self) -> None:
        if self.crash_after is not None:
            self.crash_after -= 1
            if self.crash_after < 0:
                self.crash_after = None
                raise Crash

    def copy(self) -> MemberDisk:
        """An image of a stopped member's disk."""
        image = deepcopy(self, {id(self._scheduler): self._scheduler})
        image.fails_sync = False
        image.free_space()
        return image

    def directory(self) -> SimulatedDirectory:
        """The WAL's directory."""
        return SimulatedDirectory(self.log)

    def hang(self, seconds: float) -> None:
        """No sync that begins from now on returns before this time has passed."""
        self._hangs_until_s = self._scheduler.now_s + seconds

    def draw_sync_duration_s(self) -> float:
        random = self._scheduler.random
        hangs_s = max(0.0, self._hangs_until_s - self._scheduler.now_s - self._scheduler.elapsed_s)
        return hangs_s + self.sync_s * (
            random.uniform(0.3, 2.0) if random.random() < 0.97 else random.uniform(2.0, 30.0)
        )

    def on_member_death(self, power_lost: bool) -> None:
        """Unsynced data may be lost."""
        random = self._scheduler.random
        # Another process may crash late in an iteration that began before raft's sync ended. The network then delivers
        # the acknowledgements that followed the sync, so the sync must count too.
        if self.inline_sync_ends_s <= self._scheduler.now_s + self._scheduler.elapsed_s:
            self.finish_inline_sync()
        self.sync = None
        self.inline_sync_effects = []
        self.crash_after = None
        self.log = self.log.crash(random) if power_lost else self.log.killed()
        if random.random() < 0.2:
            self.log.evict(random)
        self.log.open_files = 0
        self.databases.crash(random, power_lost=power_lost)
        self._install_hook()


class BackgroundSync:
    """A WAL sync in a thread: it covers what was written before it began, which is durable once it has finished.

    The real `WriteAheadLog.sync` runs at its start; the effects are withheld until its end.
    """

    def __init__(self, log: WriteAheadLog, disk: MemberDisk) -> None:
        self._log = log
        self._disk = disk
        self.is_finished = False
        before = log._synced
        effects: list[Callable[[], None]] = []
        disk.log.deferred = effects
        try:
            WriteAheadLog.sync(log)
        finally:
            disk.log.deferred = None
        self._synced = log._synced
        log._synced = before
        self._effects = effects

    def finish(self) -> None:
        self.is_finished = True
        self._disk.sync = None
        for effect in self._effects:
            effect()
        self._log._synced = self._synced


class _SyncLock:
    """The WAL's sync lock: acquiring it waits for the sync in flight."""

    def __init__(self, disk: MemberDisk) -> None:
        self._disk = disk

    def __enter__(self) -> None:
        if self._disk.sync is not None:
            self._disk.sync.finish()

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        pass


class LogThreads:
    """The driver's `Disk`: the real one's background work, in simulated time."""

    def __init__(
        self,
        log: WriteAheadLog,
        disk: MemberDisk,
        worker: Worker,
        scheduler: Scheduler,
        note: Callable[[str], None],
    ) -> None:
        self._note = note
        self._log = log
        self._disk = disk
        self._worker = worker
        self._scheduler = scheduler
        log._sync_lock = _SyncLock(disk)  # type: ignore[assignment]  # a real one would wait for ever
        log.sync = self._sync_in_loop  # type: ignore[method-assign]

    def _sync_in_loop(self) -> None:
        """A single voter's loop blocks on its disk, while the member's other processes continue and it may crash."""
        disk = self._disk
        effects = disk.log.deferred = []
        try:
            WriteAheadLog.sync(self._log)
        finally:
            disk.log.deferred = None
        disk.inline_sync_effects = effects
        self._scheduler.elapsed_s += disk.draw_sync_duration_s()
        disk.inline_sync_ends_s = self._scheduler.now_s + self._scheduler.elapsed_s

        def finish() -> None:
            if disk.inline_sync_effects is effects:
                disk.finish_inline_sync()

        self._scheduler.call_after(0.0, finish)

    def sync(self, done: Callable[[BaseException | None, float], None]) -> None:
        """See `Disk`."""
        disk = self._disk
        duration_s = disk.draw_sync_duration_s()
        assert disk.sync is None, "two syncs at the same time"
        try:
            sync = disk.sync = BackgroundSync(self._log, disk)
        except LogError as error:
            failure = error
            self._scheduler.call_after(duration_s, lambda: self._worker.post(lambda: done(failure, duration_s)))
            return

        def finish() -> None:
            if disk.sync is sync:
                sync.finish()
            if sync.is_finished:  # else the member died meanwhile
                self._worker.post(lambda: done(None, duration_s))

        self._scheduler.call_after(duration_s, finish)

    def run(self, work: Callable[[], None]) -> None:
        """See `Disk`."""

        def guarded() -> None:
            try:
                work()
            except (OSError, LogError) as error:  # the next append meets it again
                self._note(f"WAL housekeeping failed: {error}")

        self._scheduler.call_after(self._disk.draw_sync_duration_s(), lambda: self._worker.post(guarded))
