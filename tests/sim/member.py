"""A simulated member: its persistent state, and its generations, whose processes start and die together."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NoReturn, Protocol, cast

from kvorum.base.runtime.lifeline import InheritedFd
from kvorum.base.telemetry.log import Level, LogFormat, Logger
from kvorum.node import snapshot_files as snapshot_files
from kvorum.node.apply.builder import ApplyComponents
from kvorum.node.apply.loop import Apply
from kvorum.node.apply.mvcc.state import Event as StoreEvent
from kvorum.node.apply.mvcc.store import Store
from kvorum.node.apply.writes.speculative import entry_index_of
from kvorum.node.config import AutoCompaction, CompactionMode, Config
from kvorum.node.eligibility import NO_FINDING, Fence, FenceCause, Finding, Problem
from kvorum.node.flags import Start, parse
from kvorum.node.links.frames import Kind, Process, unpack_frame
from kvorum.node.links.link_zmq import Arrivals
from kvorum.node.links.shared_indexes import SharedIndexes
from kvorum.node.membership import TABLE, Membership
from kvorum.node.processes.child import ChildContext, Role
from kvorum.node.raft.driver import Driver
from kvorum.node.raft.host import HostRuntime, HostStorage, JoinHost
from kvorum.node.raft.lifecycle import Lifecycle
from kvorum.node.raft.start import METADATA, write_bootstrap_entry
from kvorum.node.raft.wal.log import WriteAheadLog, contains_wal
from kvorum.node.watch.process import Watch
from kvorum.pb.rpc_pb2 import Member
from tests.sim.clock import MemberClock, Scheduler
from tests.sim.disk import LogThreads, MemberDisk
from tests.sim.front import SimulatedFront
from tests.sim.host import SimulatedBackup, SimulatedHost
from tests.sim.links import GenerationLinks, SimulatedLinks
from tests.sim.network import Endpoint, Network
from tests.sim.slicing import with_random_slices
from tests.sim.snapshots import MemberSnapshots
from tests.sim.worker import Crash, Worker

FRONTS = (Process.FRONT, Process.FRONT + 1)
CLOCK_ERROR = 0.03
"""The maximum drift of a member's clock, as a fraction."""
CACHE_BYTES = 4 << 10
LATE_TICKS = 2
CONFIRMS_SPECULATION = (Kind.ENTRIES, Kind.SYNCED, Kind.SPECULATIVE_ENTRIES)
"""A frame of these kinds means that the WAL has the earlier speculative entries."""


class Call(Protocol):
    """A client's call."""

    def lost(self) -> None:
        """The member has died before responding."""


class World(Protocol):
    """The simulation, as a member sees it."""

    scheduler: Scheduler
    network: Network
    cluster_id: int
    settings: Settings
    starts_with_parked: int
    new_front: Callable[..., SimulatedFront]

    def note(self, member: int, text: str) -> None:
        """A line for the trace."""

    def log_sink(self, member: int) -> Callable[[Level, bytes], None]:
        """Where the member's log goes."""

    def on_revisions(self, member: int, keyspace_id: int, revisions: list[StoreEvent]) -> None:
        """A member's store has committed these."""

    def on_v2_event(self, member: int, index: int, event: bytes, executed_s: float) -> None:
        """A member's store has committed this index of the v2 tree."""

    def on_entries(self, member: int, frame: bytes) -> None:
        """These entries were delivered to a member's apply."""

    def on_leader(self, term: int, leader: int) -> None:
        """A member has learned the leader of a term; 0: none."""

    def may_start(self, member: SimulatedMember) -> bool:
        """The supervisor's decision before each generation."""

    def on_raft_message(self, member: SimulatedMember) -> None:
        """A member sends a vote, an acknowledgement or any other message of Raft."""

    def on_fence(self, member: SimulatedMember, fence: Fence) -> None:
        """A member durably bars itself from voting."""

    def on_generation_exit(self, member: SimulatedMember, reason: str) -> None:
        """A generation has exited by itself: it crashed, finished or needs a restart."""

    def on_failure(self, member: int, process: str, error: BaseException) -> None:
        """A process has raised an unexpected exception."""


@dataclass(frozen=True, slots=True)
class Settings:
    """The randomized settings of a run, the same for all its members."""

    election_timeout_s: float
    heartbeat_interval_s: float
    snapshot_count: int
    snapshot_catchup_entries: int
    max_wals: int
    segment_bytes: int
    pre_vote: bool
    strict_reconfig_check: bool
    auto_compaction_revisions: int
    """The number of revisions retained; 0: no automatic compaction."""
    quota_bytes: int | None
    window_bytes: int
    """The credit of a stream between two processes of a member."""
    slow_delete_s: float
    """How long a slow request keeps apply busy, at all members: several heartbeats, or election timeouts."""
    fsync: bool = True
    lease_checkpoints: bool = False
    """Remaining TTLs are logged, and the next leader continues from them."""
    v2: bool = False
    """Some clients use the v2 API."""
    slices_randomly: bool = False


def base_config(*flags: str) -> Config:
    """The defaults of all other flags."""

    def no_file(path: str) -> NoReturn:
        raise FileNotFoundError(path)

    parsed = parse(["kvorum", "--data-dir=/sim", f"--front-workers={len(FRONTS)}", *flags], {}, no_file)
    assert isinstance(parsed, Start), parsed
    return parsed.config


class SimulatedMember:
    """A member across all its generations."""

    def __init__(
        self,
        world: World,
        config: Config,
        member_id: int,
        bootstrap: bytes,
        remotes: Mapping[int, Sequence[str]],
        peer_urls: Sequence[str],
    ) -> None:
        self.world = world
        self.id = member_id
        self.name = config.name
        self.config = config
        self.bootstrap = bootstrap
        self.remotes = remotes
        self.peer_urls = peer_urls
        self.disk = MemberDisk(world.scheduler)
        random = world.scheduler.random
        self.clock = MemberClock(
            world.scheduler, random.uniform(0, 1e6), random.uniform(1 - CLOCK_ERROR, 1 + CLOCK_ERROR)
        )
        self.generations = 0
        self.generation: Generation | None = None
        self.exit_reason: str | None = None
        self.join_host: JoinHost | None = None
        self.finding = NO_FINDING
        self.is_reachable = True
        """Whether its registered peer URL leads to it, and not to the original of a clone."""
        self.on_wal_opened: Callable[[], None] = lambda: None

    @property
    def alive(self) -> bool:
        return self.generation is not None

    def start(self) -> None:
        assert self.generation is None
        if not self.world.may_start(self):
            return
        self.generations += 1
        self.world.note(self.id, f"starts generation {self.generations}")
        generation = Generation(self, self.generations)
        self.generation = generation
        try:
            generation.start()
        except Crash:
            generation.on_crash()
        except BaseException as error:
            generation.on_failure("start", error)

    def kill(self, reason: str, *, power_lost: bool) -> None:
        """Kills all processes at once."""
        generation = self.generation
        assert generation is not None
        self.generation = None
        generation.kill()
        self.disk.on_member_death(power_lost)
        self.world.note(self.id, f"dies: {reason}{', and with it the machine' if power_lost else ''}")


class SimulatedIndexes(SharedIndexes):
    """An iteration runs in one step but takes simulated time, so apply sees the synced index only at its end."""

    def __init__(self, scheduler: Scheduler) -> None:
        super().__init__()
        self._scheduler = scheduler

    @property
    def synced(self) -> int:
        return super().synced

    @synced.setter
    def synced(self, index: int) -> None:
        self._scheduler.call_after(0.0, lambda: self._numbers.__setitem__(0, index))


class Generation:
    """All processes of a member between a start and an end."""

    def __init__(self, member: SimulatedMember, number: int) -> None:
        self.member = member
        self.number = number
        self.alive = True
        self.world = member.world
        self.scheduler = member.world.scheduler
        self.incarnation = self.scheduler.random.getrandbits(48)
        sink = self.world.log_sink(member.id)
        self.logger = Logger((sink,), Level.INFO, LogFormat.CONSOLE, lambda: round(self.scheduler.now_s * 1e9))
        self._links = GenerationLinks(self.scheduler, self.world.settings.window_bytes)
        self.raft = self._worker("raft")
        self.apply = self._worker("apply")
        self.watch = self._worker("watch")
        self.workers: dict[int, Worker] = {
            Process.RAFT: self.raft,
            Process.APPLY: self.apply,
            Process.WATCH: self.watch,
            **{front: self._worker(f"front {front - Process.FRONT}") for front in FRONTS},
        }
        for process, worker in self.workers.items():
            self._links.add(process, worker.wake)
        self.fronts: list[SimulatedFront] = []
        self.indexes = SimulatedIndexes(self.scheduler)
        self.driver: Driver
        self.calls: dict[Call, None] = {}
        """Calls that have reached this generation and have no response yet."""
        self.store: Store
        self.endpoint: Endpoint
        self._log: WriteAheadLog | None = None

    def _worker(self, name: str) -> Worker:
        return Worker(name, self, self.scheduler, self.member.clock)

    # life

    def start(self) -> None:
        member = self.member
        child = ChildContext(
            role=Role.APPLY,
            index=0,
            config=member.config,
            run_dir="",
            incarnation=self.incarnation,
            parent_pid=0,
            member_id=member.id,
            cluster_id=self.world.cluster_id,
            listeners=(),
            lifeline=cast(Any, None),
            lock=InheritedFd(-1),
            indexes=self.indexes,
        )
        processes = [lambda: self._start_apply(child), self._start_watch, self._start_raft]
        processes += [partial(self._start_front, child, front) for front in FRONTS]
        self.scheduler.random.shuffle(processes)  # what each does at its start may come in any order
        for start_process in processes:
            start_process()

    def kill(self) -> None:
        self.alive = False
        self._links.alive = False
        if hasattr(self, "endpoint"):
            self.world.network.leave(self.endpoint)
        for call in self.calls:
            call.lost()

    def on_crash(self) -> None:
        """See Owner."""
        self.world.on_generation_exit(self.member, "crash")

    def on_failure(self, process: str, error: BaseException) -> None:
        """See Owner."""
        self.world.on_failure(self.member.id, process, error)

    @property
    def has_leader(self) -> bool:
        return any(front.has_leader for front in self.fronts)

    @property
    def serving(self) -> bool:
        """Whether every front accepts clients."""
        return len(self.fronts) == len(FRONTS) and all(front.serving for front in self.fronts)

    def members(self) -> list[Member]:
        """The cluster's members according to this store."""
        return Membership(self.store.database.scan(TABLE, bytes((TABLE[0] + 1,)))).members()

    def pause(self, seconds: float) -> None:
        """Suspends all processes."""
        for worker in self.workers.values():
            worker.pause(seconds)

    def stop_gracefully(self) -> None:
        """Transfers leadership, flushes apply, and exits."""
        self.raft.post(self.driver.transfer_leadership)
        deadline = self.scheduler.now_s + self.member.config.election_timeout_s

        def poll() -> None:
            if not self.alive:
                return
            if self.driver.is_transferring_leadership and self.scheduler.now_s < deadline:
                self.scheduler.call_after(0.02, poll)
                return
            try:
                self._close_apply()
            except Crash:
                self.on_crash()
            else:
                self.world.on_generation_exit(self.member, "stopped")

        self.scheduler.call_after(0.02, poll)

    # processes

    def _start_apply(self, child: ChildContext) -> None:
        worker = self.apply
        links = self._links.links_of(Process.APPLY, [Process.RAFT, Process.WATCH, *FRONTS])
        components = ApplyComponents(child, links, self.logger, SimulatedHost(self, worker))
        process = Apply(components)
        self.store, self.machine, self.health = components.store, components.machine, components.health
        self._close_apply = process.close
        components.backups.files = self.member.disk.databases
        export = partial(SimulatedBackup, self.member.disk.databases)
        components.backups.start_export = components.backups.start_thread_export = export
        if self.member.id % 2:  # simulated stores are small, but both kinds of export must run
            components.backups.max_thread_bytes = -1
        if self.world.settings.v2:
            self._observe_v2(components.machine.cluster.load_v2().tree)
        process.start()
        member = self.member

        speculative_frames: list[bytes] = []  # lost if the member dies before its WAL has them

        def report_speculative() -> None:
            while speculative_frames:
                member.world.on_entries(member.id, speculative_frames.pop())

        def report_if_responded() -> None:
            if speculative_frames and self.indexes.replied >= entry_index_of(unpack_frame(speculative_frames[0])):
                report_speculative()

        def run_once() -> float:
            control = links.receive_control()
            data = links.receive()
            for frame in data:
                if frame.kind in CONFIRMS_SPECULATION:
                    report_speculative()
                if frame.kind == Kind.ENTRIES:
                    member.world.on_entries(member.id, frame.data)
                elif frame.kind == Kind.SPECULATIVE_ENTRIES:
                    speculative_frames.append(frame.data)
            report_if_responded()  # by raft
            process.run_once(Arrivals(control, data))
            report_if_responded()  # by apply
            return 0.0 if links.has_more_data or links.waiting else process.poll_timeout_s()

        slices = self.world.settings.slices_randomly
        worker.run_once = with_random_slices(run_once, self.machine, self.scheduler) if slices else run_once
        self.world.starts_with_parked += bool(self.machine.parking.queues)
        worker.wake()

    def _observe_v2(self, tree: Any) -> None:
        """Reports the event of each index, also of refreshes, when the store commits it."""
        advance = tree._advance_index
        executed: list[tuple[int, bytes, float]] = []

        def observed(flags: int | None, path: bytes, event: bytes) -> None:
            advance(flags, path, event)
            executed.append((tree.state.index, event, self.scheduler.now_s))

        def report() -> None:
            while executed:
                self.world.on_v2_event(self.member.id, *executed.pop(0))

        tree._advance_index = observed
        cast(Any, self.store).report_v2 = report

    def _start_watch(self) -> None:
        worker = self.watch
        links = self._links.links_of(Process.WATCH, [Process.APPLY, *FRONTS])
        process = Watch(FRONTS, links, worker.now)
        process.start()

        def run_once() -> float:
            process.run_once(Arrivals(links.receive_control(), links.receive()))
            return 0.0 if links.has_more_data or links.waiting else process.poll_timeout_s()

        worker.run_once = run_once
        worker.wake()

    def _start_front(self, child: ChildContext, process: int) -> None:
        child = replace(child, role=Role.FRONT, index=process - Process.FRONT)
        links = self._links.links_of(process, [Process.RAFT, Process.APPLY, Process.WATCH, *FRONTS])
        worker = self.workers[process]
        world = self.world
        self.fronts.append(world.new_front(child, links, worker, self.scheduler, self.logger, world.on_leader))

    def _start_raft(self) -> None:
        member = self.member
        worker = self.raft
        log = self._log = self._open_log()
        snap_path, databases = member.config.snap_path, member.disk.databases
        snapshot_files.recover_snapshots(snap_path, log.snapshot.index, databases)
        snapshots = MemberSnapshots(snap_path, databases, worker, self.scheduler)
        links = self._links.links_of(Process.RAFT, [Process.APPLY, *FRONTS])
        clock = member.clock
        began = clock()
        now_s = self.scheduler.now_s

        def to_clock(time_s: float) -> float:
            return began + (time_s - now_s) * clock.rate

        endpoint = self.endpoint = Endpoint(self.world.network, member.id, worker, to_clock, member.remotes, snapshots)
        disk = LogThreads(log, member.disk, worker, self.scheduler, partial(self.world.note, member.id))
        driver = self.driver = Driver(
            member_id=member.id,
            incarnation=self.incarnation,
            config=member.config,
            remotes=member.remotes,
            links=self._raft_streams(links),
            indexes=self.indexes,
            transport=endpoint,
            storage=HostStorage(log, disk, snapshots),
            runtime=HostRuntime(
                worker.now,
                self.scheduler.random,
                self.logger,
                worker.post,
                worker.call_later,
                is_cpu_saturated=lambda: self.incarnation % 2 == 0,
            ),
            lifecycle=Lifecycle(self._finish, self._restart, self._fence, self._suspend),
            join_host=member.join_host,
        )
        endpoint.handlers = driver
        snapshots.driver = driver
        endpoint.on_send = partial(self.world.on_raft_message, member)
        if member.is_reachable:
            self.world.network.join(endpoint)
        worker.run_once = lambda: self._run_raft_once(links, driver)
        interval_s = member.config.heartbeat_interval_s
        next_tick_at = clock() + interval_s

        def tick() -> None:
            nonlocal next_tick_at
            now = clock()
            if now - next_tick_at > LATE_TICKS * interval_s:
                next_tick_at = now
            next_tick_at += interval_s
            worker.call_later(max(0.0, next_tick_at - now), tick)
            driver.tick()

        worker.call_later(interval_s, tick)
        worker.wake()

    def _raft_streams(self, links: SimulatedLinks) -> Any:
        return links

    @staticmethod
    def _run_raft_once(links: SimulatedLinks, driver: Driver) -> float:
        if links.control_waiting:
            driver.on_control(links.receive_control())
        frames = links.receive()
        if frames:
            driver.on_data(frames)
        return 0.0 if links.has_more_data or links.waiting else float("inf")

    def _open_log(self) -> WriteAheadLog:
        member = self.member
        settings = self.world.settings
        directory = member.disk.directory()
        if contains_wal(directory):
            log = WriteAheadLog.open(
                directory, segment_bytes=settings.segment_bytes, cache_bytes=CACHE_BYTES, fsync=settings.fsync
            )
        else:
            metadata = METADATA.pack(member.id, self.world.cluster_id)
            log = WriteAheadLog.create(
                directory, metadata, segment_bytes=settings.segment_bytes, cache_bytes=CACHE_BYTES, fsync=settings.fsync
            )
        member.on_wal_opened()
        write_bootstrap_entry(log, member.bootstrap)
        return log

    def _fence(self, cause: FenceCause) -> None:
        self.world.on_fence(self.member, Fence(cause, self.member.id))

    def _suspend(self, registered_urls: str) -> None:
        self.member.finding = Finding(Problem.OTHER_ADDRESS, registered_urls)
        self._restart("it has another address")

    def _finish(self, reason: str) -> None:
        self.member.exit_reason = reason
        self.world.on_generation_exit(self.member, f"finished: {reason}")

    def _restart(self, reason: str) -> None:
        self.member.disk.finish_inline_sync()  # raft's loop has waited for this sync before restarting
        self.world.on_generation_exit(self.member, f"restarts: {reason}")


def member_config(base: Config, settings: Settings, name: str) -> Config:
    return replace(
        base,
        name=name,
        election_timeout_s=settings.election_timeout_s,
        heartbeat_interval_s=settings.heartbeat_interval_s,
        snapshot_count=settings.snapshot_count,
        snapshot_catchup_entries=settings.snapshot_catchup_entries,
        max_wals=settings.max_wals,
        pre_vote=settings.pre_vote,
        strict_reconfig_check=settings.strict_reconfig_check,
        auto_compaction=AutoCompaction(CompactionMode.REVISION, 0.0, settings.auto_compaction_revisions),
        quota_backend_bytes=settings.quota_bytes,
        watch_progress_notify_interval_s=2.0,
        enable_v2=settings.v2,
        allow_v2_without_auth=settings.v2,  # the v2 clients have no users
        enable_grpc_gateway=False,
        feature_gates=base.feature_gates | ({"LeaseCheckpoint"} if settings.lease_checkpoints else set()),
    )
