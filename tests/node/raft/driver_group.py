"""Several members' raft drivers in one process, with simulated disks, fake links, and a network that is lossless unless
the test partitions it."""

from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from random import Random
from typing import cast

from kvorum.node.config import Config
from kvorum.node.links.frames import (
    APPLIED,
    ENTRY_HEADER,
    HEADER_BYTES,
    LEADERSHIP,
    PROGRESS,
    Frame,
    Kind,
    Process,
    pack_frame,
    unpack_frame,
)
from kvorum.node.links.link_zmq import Links
from kvorum.node.links.requests import Op, pack_batch, pack_record
from kvorum.node.links.shared_indexes import SharedIndexes
from kvorum.node.links.stats import MetricValues
from kvorum.node.membership import Membership
from kvorum.node.processes.child import ChildContext, Role
from kvorum.node.raft.core import EntryType, Message
from kvorum.node.raft.driver import Driver
from kvorum.node.raft.host import HostRuntime, HostStorage, JoinHost
from kvorum.node.raft.lifecycle import Lifecycle
from kvorum.node.raft.start import METADATA, write_bootstrap_entry
from kvorum.node.raft.wal.errors import LogFull
from kvorum.node.raft.wal.log import WriteAheadLog, contains_wal
from kvorum.pb.internal_pb2 import Founding, MemberChange, MembershipState
from kvorum.pb.rpc_pb2 import Member, MoveLeaderRequest, PutRequest
from tests.node.apply.entries import INCARNATION, MEMBER, batch
from tests.node.apply.fakes import FRONT, FakeLinks, LogCapture, MonotonicClock, child_context, parse_replies
from tests.node.raft.simulated_disk import SimulatedDirectory, SimulatedDisk

KIB = 1 << 10
SEGMENT_BYTES = 64 * KIB
CACHE_BYTES = 8 * KIB

CLUSTER = 7

A, B, C, D = 0xA, 0xB, 0xC, 0xD
MEMBERS = (A, B, C)


class ManualDisk:
    """A `Disk` whose syncs complete when the test completes them; housekeeping runs at once."""

    def __init__(self, log: WriteAheadLog, now: Callable[[], float]) -> None:
        self._log = log
        self._now = now
        self.hangs = False
        self.waiting: deque[tuple[float, Callable[[BaseException | None, float], None]]] = deque()

    def sync(self, done: Callable[[BaseException | None, float], None]) -> None:
        self.waiting.append((self._now(), done))

    def run(self, work: Callable[[], None]) -> None:
        try:
            work()
        except OSError, LogFull:
            return  # as the real one, which logs it

    def finish(self) -> bool:
        """Completes the in-flight sync, if any."""
        if self.hangs or not self.waiting:
            return False
        self._log.sync()
        started_s, done = self.waiting.popleft()
        done(None, self._now() - started_s)
        return True


class FakeTransport:
    """`Transport` of one member: messages go to the network's queue."""

    def __init__(self, network: Network, member: int) -> None:
        self._network = network
        self._member = member
        self.members: dict[int, tuple[str, ...]] = {}
        self.removed: set[int] = set()
        self.snapshots: list[tuple[Message, str]] = []

    def set_members(self, urls: Mapping[int, Sequence[str]], removed: Collection[int]) -> None:
        self.members = {member: tuple(member_urls) for member, member_urls in urls.items()}
        self.removed = set(removed)

    def send(self, messages: Sequence[Message]) -> None:
        for message in messages:
            self._network.post(self._member, message.to, message)

    def forward(self, member: int, payload: bytes) -> None:
        self._network.post(self._member, member, payload)

    def send_snapshot(self, message: Message, path: str) -> None:
        self.snapshots.append((message, path))

    def connected_since(self, member: int) -> float | None:
        cut = self._network.partitioned
        return 0.0 if member in self.members and not {self._member, member} & cut else None

    def metrics(self) -> MetricValues:
        return {}


class FakeReceivedSnapshots:
    """A `ReceivedSnapshots` that records the calls made to it."""

    def __init__(self) -> None:
        self.decided: list[int] = []
        self.rejected: list[int] = []
        self.removed: list[str] = []

    def mark_for_install(self, index: int) -> None:
        self.decided.append(index)

    def reject(self, index: int) -> None:
        self.rejected.append(index)

    def is_install_pending(self) -> bool:
        return bool(self.decided)

    def remove(self, path: str) -> None:
        self.removed.append(path)


class Network:
    """The messages in flight. Partitioned members neither send nor receive."""

    def __init__(self) -> None:
        self.partitioned: set[int] = set()
        self.drivers: dict[int, Driver] = {}
        self._queue: deque[tuple[int, int, Message | bytes]] = deque()

    def post(self, sender: int, to: int, payload: Message | bytes) -> None:
        self._queue.append((sender, to, payload))

    def deliver(self) -> bool:
        """Delivers all messages now in flight. Returns whether there were any."""
        queue, self._queue = self._queue, deque()
        for sender, to, payload in queue:
            driver = self.drivers.get(to)
            if driver is None or {sender, to} & self.partitioned:
                continue
            if isinstance(payload, bytes):
                driver.on_forward(sender, payload)
            else:
                driver.on_messages(sender, [payload])
        return bool(queue)


class RaftUnderTest:
    """One member's driver, stepped by the test, with small WAL segments and cache."""

    def __init__(
        self,
        child: ChildContext,
        disk: SimulatedDisk,
        credit_bytes: int = 1 << 30,
        *,
        member: int = MEMBER,
        members: Sequence[int] = (MEMBER,),
        network: Network | None = None,
        config: Config | None = None,
        clock: MonotonicClock | None = None,
        remotes: Mapping[int, Sequence[str]] | None = None,
        join_host: JoinHost | None = None,
    ) -> None:
        self.disk = disk
        self.member = member
        self.log = LogCapture()
        self.links = FakeLinks(Process.RAFT, credit_bytes)
        self.clock = clock or MonotonicClock()
        self.exit_reasons: list[str] = []
        self.fences: list[str] = []
        directory = SimulatedDirectory(disk)
        if contains_wal(directory):
            self.wal = WriteAheadLog.open(directory, segment_bytes=SEGMENT_BYTES, cache_bytes=CACHE_BYTES)
        else:
            metadata = METADATA.pack(member, CLUSTER)
            self.wal = WriteAheadLog.create(directory, metadata, segment_bytes=SEGMENT_BYTES, cache_bytes=CACHE_BYTES)
        if members:
            write_bootstrap_entry(self.wal, bootstrap_data(members))
        network = network or Network()
        self.disk_thread = ManualDisk(self.wal, self.clock)
        self.wire = FakeTransport(network, member)
        self.received = FakeReceivedSnapshots()
        self.indexes = SharedIndexes()
        self.driver = Driver(
            member_id=member,
            incarnation=INCARNATION,
            config=config or child.config,
            remotes=remotes or {},
            links=cast(Links, self.links),
            indexes=self.indexes,
            transport=self.wire,
            storage=HostStorage(self.wal, self.disk_thread, self.received),
            runtime=HostRuntime(self.clock, Random(member), self.log.logger),
            lifecycle=Lifecycle(
                self.exit_reasons.append, self.exit_reasons.append, self.fences.append, self.exit_reasons.append
            ),
            join_host=join_host,
        )
        network.drivers[member] = self.driver

    def send_control(self, kind: int, payload: bytes) -> None:
        """Delivers a control message from apply."""
        self.driver.on_control([unpack_frame(pack_frame(Process.APPLY, kind, 0, payload))])

    def start(self, index: int = 0, term: int = 0, membership: Membership | None = None) -> RaftUnderTest:
        state = membership.state() if membership is not None else MembershipState()
        self.send_control(Kind.APPLIED, APPLIED.pack(index, term) + state.SerializeToString())
        return self

    def propose(self, *frames: Frame) -> None:
        self.driver.on_data(frames)

    def entries(self) -> list[tuple[int, int, int, bytes]]:
        """(index, term, type, data) of what apply was sent since the last call."""
        speculative = self.links.take(Process.APPLY, Kind.SPECULATIVE_ENTRIES)
        found = []
        for data in self.links.take(Process.APPLY, Kind.ENTRIES) + speculative:
            at = HEADER_BYTES
            while at < len(data):
                index, term, type_, length = ENTRY_HEADER.unpack_from(data, at)
                at += ENTRY_HEADER.size
                if index <= self.driver._delivery.released_index:  # else it was speculative and its sync failed
                    found.append((index, term, type_, data[at : at + length]))
                at += length
        return sorted(found)

    def leadership(self) -> list[tuple[int, int, int, bool]]:
        """The leadership messages sent to apply since the last call."""
        return [LEADERSHIP.unpack_from(data, HEADER_BYTES) for data in self.links.take(Process.APPLY, Kind.LEADERSHIP)]

    def grant(self, size_bytes: int) -> None:
        """Grants apply's flow-control credit."""
        self.links.grant(Process.APPLY, Kind.ENTRIES, size_bytes)
        self.driver.on_control([])

    def take_replies(self, to: int = FRONT) -> list[tuple[int, int, bytes]]:
        return parse_replies(self.links.take(to, Kind.REPLIES))

    def stop(self) -> None:
        self.wal.close()


class Group:
    """The initial members and any that join, with one clock and one network."""

    def __init__(
        self,
        directory: Path,
        *flags: str,
        initial_members: tuple[int, ...] = MEMBERS,
        join_host: JoinHost | None = None,
    ) -> None:
        self._join_host = join_host
        self.child: ChildContext = child_context(directory, Role.RAFT, "--initial-election-tick-advance=false", *flags)
        self.network = Network()
        self.clock = MonotonicClock()
        self.members: dict[int, RaftUnderTest] = {}
        for member in initial_members:
            self.add(member, initial_members).start()

    def add(self, member: int, initial_members: tuple[int, ...], disk: SimulatedDisk | None = None) -> RaftUnderTest:
        added = RaftUnderTest(
            self.child,
            disk or SimulatedDisk(),
            member=member,
            members=initial_members,
            network=self.network,
            clock=self.clock,
            join_host=self._join_host,
        )
        self.members[member] = added
        return added

    def __getitem__(self, member: int) -> RaftUnderTest:
        return self.members[member]

    def settle(self) -> None:
        """Runs until no message is in flight and every sync is complete."""
        for _ in range(1000):
            moved = self.network.deliver()
            for member in self.members.values():
                moved = member.disk_thread.finish() or moved
            if not moved:
                return
        raise AssertionError("the members never come to rest")

    def tick(self, times: int = 1, *, stalled: Collection[int] = ()) -> None:
        """Heartbeat intervals pass; each apply, but those of `stalled`, executes what it gets."""
        for _ in range(times):
            self.clock.now_s += 0.1
            for name, member in self.members.items():
                if name not in stalled:
                    member.indexes.count_apply_tick()
                    member.send_control(Kind.PROGRESS, PROGRESS.pack(member.wal.last_index))
                member.driver.tick()
            self.settle()

    def elect(self, member: int) -> RaftUnderTest:
        """Makes `member` the leader."""
        for _ in range(100):
            if self.leader() != 0:
                break
            self.tick()
        if self.leader() != member:
            self.request_change(self.leader(), Op.MOVE_LEADER, MoveLeaderRequest(targetID=member))
            self.settle()
        assert self.leader() == member
        self.tick()
        for other in self.members.values():
            other.links.sent.clear()
        return self.members[member]

    def leader(self) -> int:
        """The leader that all reachable members agree on, or 0."""
        leaders = {
            other.driver.state()["leader"]
            for name, other in self.members.items()
            if name not in self.network.partitioned
        }
        return leaders.pop() if len(leaders) == 1 else 0

    def request_change(self, member: int, op: Op, body: MemberChange | MoveLeaderRequest, sequence: int = 77) -> None:
        record = pack_record(op, body.SerializeToString())
        change = pack_batch(FRONT, member, INCARNATION, sequence, [record])
        self[member].propose(unpack_frame(pack_frame(FRONT, Kind.CHANGES, 0, change)))

    def close(self) -> None:
        for member in self.members.values():
            member.stop()
        self.child.lifeline.close()


def bootstrap_data(members: Sequence[int]) -> bytes:
    """The first entry of a group of these members."""
    return Founding(
        members=[Member(ID=member, name=f"m{member}", peerURLs=[url(member)]) for member in sorted(members)]
    ).SerializeToString(deterministic=True)


def bootstrapped(*members: int) -> Membership:
    """The membership of a newly bootstrapped group."""
    membership = Membership()
    membership.bootstrap(bootstrap_data(members or (MEMBER,)))
    return membership


def url(member: int) -> str:
    return f"http://127.0.0.1:{20000 + member % 10000}"


def proposal(size_bytes: int = 1, first: int = 1, sender: int = FRONT, count: int = 1) -> Frame:
    requests = [PutRequest(key=b"k", value=bytes(size_bytes)) for _ in range(count)]
    return unpack_frame(pack_frame(sender, Kind.PROPOSALS, 0, batch(*requests, origin=sender, first=first)))


def data(entries: list[tuple[int, int, int, bytes]]) -> list[bytes]:
    """The payloads of the proposal entries."""
    return [data for _, _, type_, data in entries if data and type_ == EntryType.NORMAL]
