"""A cluster of simulated members: its invariants, crashes and restarts."""

from __future__ import annotations

import json
import traceback
import zlib
from collections import defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from itertools import count

from kvorum.base.telemetry.log import Level
from kvorum.node.apply.machine.lessor import LEASE_TABLE
from kvorum.node.apply.machine.state_machine import StateMachine
from kvorum.node.apply.mvcc import prefixed
from kvorum.node.apply.mvcc.rows import HISTORY, META, VERSIONS
from kvorum.node.apply.mvcc.state import Event as StoreEvent
from kvorum.node.apply.mvcc.store import Store
from kvorum.node.config import Config
from kvorum.node.eligibility import Fence, FenceCause
from kvorum.node.links.frames import ENTRY_HEADER, HEADER_BYTES
from kvorum.node.raft.wal.errors import LogFailed, LogFull
from kvorum.pb.internal_pb2 import Founding
from kvorum.pb.mvcc_pb2 import Event, KeyValue
from kvorum.pb.rpc_pb2 import HashKVResponse, Member
from tests.linearizability import v2
from tests.linearizability.history import History, Operation, Revision
from tests.sim.clock import Scheduler
from tests.sim.front import SimulatedFront
from tests.sim.member import Settings, SimulatedMember, member_config
from tests.sim.network import Network

TRACE_LINES = 4000
FIRST_MEMBER = 0xA1


class InvariantViolation(Exception):
    """The run has shown a fault."""


class Cluster:
    """All members, the state that they have agreed on, and the clients' history."""

    new_front = SimulatedFront

    def __init__(
        self,
        scheduler: Scheduler,
        settings: Settings,
        base: Config,
        size: int,
        *,
        traced: bool,
        first_member: int = FIRST_MEMBER,
    ) -> None:
        self.scheduler = scheduler
        self.network = Network(self.scheduler)
        self.settings = settings
        self.cluster_id = 7
        self.keyspace_id = 0
        self.history = History()
        self.histories = defaultdict(History, {0: self.history})
        """By keyspace."""
        self.v2 = v2.History()
        self.pending: dict[int, Operation] = {}
        """Operations in flight, by the id of their call."""
        self.clients_active = False
        self.faults_active = False
        """Whether crashed members may stay down for long."""
        self.trace: deque[str] = deque(maxlen=TRACE_LINES)
        self.members: dict[int, SimulatedMember] = {}
        self.restarts_after_log_failure = False
        """A member whose WAL fails restarts immediately, with its page cache intact."""
        self.crashes = 0
        self.starts_with_parked = self.alarms_while_parked = 0
        self.probes = 0
        self.max_delivered_index = 0
        """The highest index delivered to any apply process."""
        self._traced = traced
        self._base = base
        self._names = count(1)
        self._first_changes: dict[tuple[int, int], object] = {}
        """The changes of each revision as the first store reported them, by keyspace and revision."""
        self._entries: dict[
            int, tuple[int, int]
        ] = {}  # index -> term, checksum: the entry that every member must apply
        self._leaders: dict[int, int] = {}  # term -> leader
        initial_members = [
            Member(ID=first_member + number, name=f"m{number + 1}", peerURLs=[f"http://m{number + 1}:2380"])
            for number in range(size)
        ]
        bootstrap = Founding(members=initial_members).SerializeToString(deterministic=True)
        for initial_member in initial_members:
            remotes = {other.ID: other.peerURLs for other in initial_members if other.ID != initial_member.ID}
            self.add(initial_member.ID, bootstrap, remotes, initial_member.peerURLs)

    def add(
        self, member_id: int, bootstrap: bytes, remotes: Mapping[int, Sequence[str]], peer_urls: Sequence[str]
    ) -> SimulatedMember:
        """Adds a member with empty disks, without starting it."""
        config = member_config(self._base, self.settings, f"m{next(self._names)}")
        member = self.members[member_id] = SimulatedMember(self, config, member_id, bootstrap, remotes, peer_urls)
        return member

    def provision(self, listed: Member) -> None:
        """Sets up a machine for a listed member if it is new, and starts it after a delay."""
        if listed.ID in self.members:
            return
        remotes = {other.id: other.peer_urls for other in self.members.values() if other.exit_reason is None}
        member = self.add(listed.ID, b"", remotes, list(listed.peerURLs))
        self.note(listed.ID, "joins")
        self.scheduler.call_after(self.scheduler.random.uniform(0.0, 2.0), lambda: self._restart(member))

    def begin_round(self) -> None:
        """The cluster is settled, and faults are about to begin."""

    def end_run(self) -> None:
        """All other checks have passed, so the cluster may be taken apart."""

    def provision_all(self) -> None:
        """Also covers members whose MemberAdd response was lost."""
        for member in self.membership().values():
            self.provision(member)

    # callbacks from the members

    def note(self, member: int, text: str) -> None:
        """See World."""
        self.trace.append(f"{self.scheduler.now_s + self.scheduler.elapsed_s:11.6f} {member:x} {text}")

    def log_sink(self, member: int) -> Callable[[Level, bytes], None]:
        """See World."""
        if not self._traced:
            return lambda level, line: None
        return lambda level, line: self.note(member, line.decode().split("\t", 1)[1].rstrip())

    def on_revisions(self, member: int, keyspace_id: int, revisions: list[StoreEvent]) -> None:
        """See World. The first store that shows a revision decides what it is; all others must show the same."""
        known = self.histories[keyspace_id].revisions
        for number, changes in revisions:
            if self._first_changes.get((keyspace_id, number)) == changes:
                continue  # the same bytes need no parsing
            if number - 2 < len(known):
                events = known[number - 2].events
                if len(events) != len(changes) or any(
                    (event.type == Event.DELETE, event.kv.key) != (is_delete, key)
                    or event.kv != _key_value(is_delete, key, kv, number)
                    for event, (is_delete, key, kv, _) in zip(events, changes, strict=True)
                ):
                    raise InvariantViolation(
                        f"member {member:x} has at revision {number} {changes}, others have {events}"
                    )
                continue
            if number != len(known) + 2:
                raise InvariantViolation(
                    f"member {member:x} committed revision {number}, but no member committed {len(known) + 2}"
                )
            new_events = tuple(
                Event(type=Event.DELETE if is_delete else Event.PUT, kv=_key_value(is_delete, key, kv, number))
                for is_delete, key, kv, _ in changes
            )
            known.append(Revision(number, new_events, self.scheduler.now_s))
            self._first_changes[keyspace_id, number] = list(changes)

    def on_v2_event(self, member: int, index: int, event: bytes, executed_s: float) -> None:
        """See World. As with revisions, the first store decides."""
        found = json.loads(event)
        known, _ = self.v2.log.setdefault(index, (found, executed_s))
        if found != known:
            raise InvariantViolation(f"v2: member {member:x} has at index {index} {found}, others have {known}")

    def on_entries(self, member: int, frame: bytes) -> None:
        """See World. State machine safety: at one index all members apply the same entry (Raft paper, figure 3)."""
        offset = HEADER_BYTES
        while offset < len(frame):
            index, term, type_, length = ENTRY_HEADER.unpack_from(frame, offset)
            offset += ENTRY_HEADER.size
            found = (term, zlib.crc32(frame[offset : offset + length], type_))
            offset += length
            if self._entries.setdefault(index, found) != found:
                raise InvariantViolation(
                    f"member {member:x} applies at index {index} another entry than others: {found}"
                )
            self.max_delivered_index = max(self.max_delivered_index, index)

    def on_leader(self, term: int, leader: int) -> None:
        """See World. Election safety: one per term (Raft paper, figure 3)."""
        if leader and self._leaders.setdefault(term, leader) != leader:
            raise InvariantViolation(f"term {term} has two leaders, {leader:x} and {self._leaders[term]:x}")

    @property
    def leaders_by_term(self) -> dict[int, int]:
        """The leader of each term that any member has seen."""
        return self._leaders

    def may_start(self, member: SimulatedMember) -> bool:
        """See World. Only the disks of `JoinCluster` change between generations."""
        return True

    def on_raft_message(self, member: SimulatedMember) -> None:
        """See World."""

    def on_fence(self, member: SimulatedMember, fence: Fence) -> None:
        """See World."""
        if fence.cause is not FenceCause.REMOVED:
            raise InvariantViolation(f"member {member.id:x} concludes that its log has lost entries")

    def on_generation_exit(self, member: SimulatedMember, reason: str) -> None:
        """See World."""
        if member.generation is None:
            return
        self.crash(member, reason)

    def on_failure(self, member: int, process: str, error: BaseException) -> None:
        """See World."""
        if isinstance(error, InvariantViolation):
            raise error
        if isinstance(error, LogFailed) or (process == "start" and isinstance(error, OSError | LogFull)):
            power_lost, downtime_s = (False, 0.05) if self.restarts_after_log_failure else (None, None)
            self.crash(self.members[member], f"{process}: {error}", power_lost=power_lost, downtime_s=downtime_s)
            return
        text = "".join(traceback.format_exception(error))
        raise InvariantViolation(f"member {member:x}: {process} failed: {text}") from error

    # crashes and restarts

    def live_members(self) -> list[SimulatedMember]:
        """See ClusterView."""
        return [member for member in self.members.values() if member.alive]

    def start_all(self) -> None:
        """Starts the members that are down."""
        for member in self.members.values():
            if not member.alive and member.exit_reason is None:
                member.start()

    def crash(
        self, member: SimulatedMember, reason: str, *, power_lost: bool | None = None, downtime_s: float | None = None
    ) -> None:
        """The member restarts after `downtime_s`."""
        random = self.scheduler.random
        self.crashes += 1
        member.kill(reason, power_lost=random.random() < 0.6 if power_lost is None else power_lost)
        if member.exit_reason is None:
            max_downtime_s = random.choice((0.5, 3.0, 10.0)) if self.faults_active else 0.5
            downtime_s = random.uniform(0.05, max_downtime_s) if downtime_s is None else downtime_s
            self.scheduler.call_after(downtime_s, lambda: self._restart(member))

    def _restart(self, member: SimulatedMember) -> None:
        if not member.alive and member.exit_reason is None:
            member.start()

    # invariants of an idle cluster

    def leader(self) -> SimulatedMember | None:
        """The leader of the newest known term, if it is alive."""
        terms = [term for term, leader in self._leaders.items() if leader in self.members]
        if not terms:
            return None
        member = self.members[self._leaders[max(terms)]]
        return member if member.alive else None

    def membership(self) -> dict[int, Member]:
        """According to the store with the highest applied index."""
        running = [member.generation for member in self.members.values() if member.generation is not None]
        if not running:
            return {}
        newest = max(running, key=lambda generation: generation.store.cursor.index)
        return {member.ID: member for member in newest.members()}

    def is_settled(self) -> bool:
        """Whether all members serve and have applied everything, and no removed member still has a leader."""
        members = self.membership()
        if not members:
            return False
        for member_id, member in self.members.items():
            generation = member.generation
            if member_id not in members:
                if generation is not None and generation.has_leader:
                    return False
                continue
            if generation is None or not generation.serving:
                return False
            if any(worker.suspended_until > self.scheduler.now_s for worker in generation.workers.values()):
                return False
            if (
                generation.store.cursor.index != self.max_delivered_index
                or generation.store.database.has_parked_requests
            ):
                return False
        return members.keys() <= self.members.keys()

    def lease_count(self) -> int:
        """In the store with the highest applied index."""
        running = [member.generation for member in self.members.values() if member.generation is not None]
        newest = max(running, key=lambda generation: generation.store.cursor.index)
        return sum(1 for _ in newest.store.database.keys(LEASE_TABLE, bytes((LEASE_TABLE[0] + 1,))))

    def check_stores_equal(self) -> None:
        """Stores at the same index must be equal: HashKV, and every row of the tables that it does not cover."""
        current_members = self.membership()
        digests = {
            member.id: _digest_keyspaces(member.generation.machine)
            for member in self.members.values()
            if member.generation is not None and member.id in current_members
        }
        first = next(iter(digests))
        for member_id, found in digests.items():
            for name, value in found.items():
                if value != digests[first].get(name):
                    raise InvariantViolation(
                        f"members {first:x} and {member_id:x} differ in {name}: {digests[first].get(name)} and {value}"
                    )


def _key_value(is_delete: bool, key: bytes, kv: bytes, revision: int) -> KeyValue:
    return KeyValue(key=key, mod_revision=revision) if is_delete else KeyValue.FromString(kv)


def _digest_keyspaces(machine: StateMachine) -> dict[str, object]:
    keyspaces = {0: machine.default, **machine.keyspaces.named}
    return {
        f"{name} of keyspace {keyspace_id:x}": value
        for keyspace_id, keyspace in keyspaces.items()
        for name, value in _digest(keyspace.store).items()
    }


def _digest(store: Store) -> dict[str, object]:
    """The state that must be equal on all members at one index, regardless of compaction progress."""
    reading = store.begin_hash_kv(b"")
    while (body := reading.step(1000)) is None:
        pass
    response = HashKVResponse.FromString(body)
    tables: dict[str, object] = {
        "HashKV": (response.hash, response.compact_revision, response.hash_revision),
        "revision": store.revision,
    }
    for row in store.database.scan(b"", b"\xff"):
        if not row[0].startswith((META, HISTORY, VERSIONS, prefixed.TABLE)):
            table = tables.setdefault(f"table {row[0][:1]!r}", [])
            assert isinstance(table, list)
            table.append(row)
    return tables
