"""Seeded histories of shared lists and watches under writes, compactions, permission changes, expiring tokens and
failovers are linearizable, and reach only callers with permission. Planted faults show that the checks can fail."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Any

import pytest

from kvorum import errors
from kvorum.errors import Status
from kvorum.pb.rpc_pb2 import (
    CompactionRequest,
    CompactionResponse,
    DeleteRangeRequest,
    DeleteRangeResponse,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
)
from kvorum.proxy.cache import lists
from kvorum.proxy.callers import checks
from kvorum.proxy.watch.group import Group
from kvorum.proxy.watch.observer import RangeObserver
from kvorum.proxy.watch.session import RETRY_BACKOFF
from tests.linearizability.check import check
from tests.linearizability.history import History, Operation, Received, Session, Watch, is_rejection
from tests.proxy.cache.assembly import PREFIX, ListClient, ListWorld
from tests.proxy.watch.assembly import ProxyClient
from tests.seeds import rounds, seed

pytestmark = pytest.mark.slow

STEPS = 600
TOKENS = ("a", "b", "c", "d")
OPTIONS: list[dict[str, Any]] = [
    *[{}] * 6,
    {"serializable": True},
    {"limit": 2, "sort_order": "DESCEND", "sort_target": "MOD"},
    {"count_only": True},
    {"keys_only": True, "min_mod_revision": 5},
]
WEIGHTS = {
    "list": 60,
    "watch": 5,
    "leave": 2,
    "read": 10,
    "write": 8,
    "write_other": 15,
    "compact": 2,
    "permit": 5,
    "execute": 60,
    "deliver": 60,
    "soon": 30,
    "member": 30,
    "stream": 40,
    "time": 10,
    "run": 8,
    "lag": 3,
    "fault": 2,
}


@dataclass
class Watcher:
    token: str
    client: ProxyClient
    began: int
    history: Watch
    is_live: bool = False


class Simulation:
    """Time is the step number."""

    def __init__(self, number: int) -> None:
        self.random = Random(number)
        self.world = ListWorld()
        self.history = History()
        self.problems: list[str] = []
        self.watchers: list[Watcher] = []
        self.states: list[tuple[frozenset[str], int]] = []
        """The permitted tokens and the store's revision at each step."""
        self.permitted = set(TOKENS)
        self.faults: list[int] = []
        self.last_fault_s = 0.0
        self.pinned = 1
        self.pending_lists = 0

    @property
    def now(self) -> int:
        return len(self.states)

    def run(self) -> list[str]:
        world = self.world
        for name in self.random.choices(list(WEIGHTS), list(WEIGHTS.values()), k=STEPS):
            getattr(self, f"step_{name}")()
            self.states.append((frozenset(self.permitted), world.store.revision))
        world.upstream.lag = 0
        while True:
            world.settle()
            world.pass_time(5)
            if not any(watcher.client.buffer for watcher in self.watchers):
                break
            for watcher in self.watchers:
                self.receive(watcher)
        for watcher in self.watchers:
            if watcher.is_live and watcher.client.status is None:
                watcher.history.seen_to = world.store.revision
        while self.watchers:
            self.step_leave()
        world.pass_time(3 * lists.IDLE_S)
        assert (self.pending_lists, world.pools.lists.size_bytes, world.pools.events.size_bytes) == (0, 0, 0)
        assert not (world.hub.groups or world.hub.sessions or world.hub.queues or world.hub.subscribers)
        self.history.revisions = world.upstream.log()
        return self.problems + check(self.history)

    def record(self, began: int, request: Any, outcome: Any) -> None:
        session = Session(0, len(self.history.operations))  # serializable reads may go back in time
        self.history.operations.append(Operation(began, self.now, session, request, outcome))

    def require_permission(self, token: str, since: int, revision: int, subject: str) -> None:
        """The token must have been valid at some step from `since` on at which the revision existed."""
        states = [*self.states[since:], (self.permitted, self.world.store.revision)]
        if not any(token in permitted and current >= revision for permitted, current in states):
            self.problems.append(f"no permission: {token} got {subject} at step {self.now}")

    # Clients.

    def step_list(self) -> None:
        token = self.random.choice(TOKENS)
        fields = self.random.choice([*OPTIONS, *[{"revision": self.pinned}] * 3])
        self.pending_lists += 1
        self.world.list(token, on_done=partial(self.on_listed, token, self.now, fields), **fields)

    def on_listed(self, token: str, began: int, fields: dict[str, Any], client: ListClient) -> None:
        self.pending_lists -= 1
        outcome = client.outcome
        if isinstance(outcome, RangeResponse):
            self.require_permission(token, began, outcome.header.revision, "a list")
        elif outcome in (errors.PERMISSION_DENIED, errors.INVALID_AUTH_TOKEN):
            assert not all(token in permitted for permitted, _ in self.states[began:]) or token not in self.permitted
        if isinstance(outcome, RangeResponse) or (isinstance(outcome, Status) and is_rejection(outcome)):
            self.record(began, RangeRequest(**PREFIX | fields), outcome)

    def step_watch(self) -> None:
        token, start = self.random.choice(TOKENS), max(1, self.world.store.revision + self.random.randint(-6, 2))
        client = self.world.open(self.random.choice([150, 1 << 20]), {"token": (token,)})
        client.create(**PREFIX, start_revision=start)
        self.watchers.append(Watcher(token, client, self.now, Watch(b"k", b"l", start)))
        self.history.watches.append(self.watchers[-1].history)

    def step_leave(self) -> None:
        if self.watchers:
            handler = self.watchers.pop(self.random.randrange(len(self.watchers))).client.handler
            assert handler is not None
            handler.on_cancel(None)

    def step_read(self) -> None:
        for watcher in self.watchers:
            self.receive(watcher)

    def receive(self, watcher: Watcher) -> None:
        for reply in watcher.client.take():
            watcher.is_live = not reply.canceled
            if reply.events:
                revision = reply.events[-1].kv.mod_revision
                # As on a member, a watch is authorized when it is created, and again after a failover.
                since = max([watcher.began, *(at for at in self.faults if self.states[at][1] < revision)])
                self.require_permission(watcher.token, since, 0, f"the event of revision {revision}")
                watcher.history.received.append(Received(self.now, reply.header.revision, tuple(reply.events)))

    def step_write(self, key: bytes = b"") -> None:
        key, value = key or b"k%d" % self.random.randrange(4), b"%d" % self.now
        if key in self.world.store.current and self.random.random() < 0.3:
            header = {"revision": self.world.delete(key)}
            self.record(self.now, DeleteRangeRequest(key=key), DeleteRangeResponse(header=header, deleted=1))
        else:
            header = {"revision": self.world.put(key, value)}
            self.record(self.now, PutRequest(key=key, value=value), PutResponse(header=header))

    def step_write_other(self) -> None:
        self.step_write(b"other")

    def step_compact(self) -> None:
        store = self.world.store
        if self.pinned < store.compacted:
            self.pinned = store.revision
        elif store.compacted < store.revision:
            self.world.compact(self.random.randint(max(1, store.compacted + 1), store.revision))
            response = CompactionResponse(header={"revision": store.revision})
            self.record(self.now, CompactionRequest(revision=store.compacted), response)

    def step_permit(self) -> None:
        token = self.random.choice(TOKENS)
        status = self.random.choice([None, None, None, errors.PERMISSION_DENIED, errors.INVALID_AUTH_TOKEN])
        self.world.reject(token, status)
        (self.permitted.add if status is None else self.permitted.discard)(token)

    # The network, the member and the clock.

    def step_execute(self) -> None:
        if calls := self.world.upstream.calls:
            self.world.upstream.execute(self.random.randrange(len(calls)))

    def step_deliver(self) -> None:
        if responses := self.world.upstream.responses:
            self.world.upstream.deliver(self.random.randrange(len(responses)))

    def step_soon(self) -> None:
        self.world.step_soon()

    def step_member(self) -> None:
        self.world.member.run_member_only()

    def step_stream(self) -> None:
        for stream in list(self.world.upstream.streams):
            self.random.choice([stream.step_requests, stream.step_replies])(self.random.randint(1, 3))

    def step_time(self) -> None:
        self.world.jump_clock(self.random.choice([0.02, 0.1, 1.5]))

    def step_run(self) -> None:
        self.world.run()

    def step_lag(self) -> None:
        self.world.upstream.lag = self.random.choice([0, 0, 2])

    def step_fault(self) -> None:
        self.random.choice([self.world.upstream.disconnect, self.world.upstream.switch_endpoint])()
        if self.world.clock.now > self.last_fault_s + RETRY_BACKOFF.max_s:  # otherwise one outage continues
            self.faults.append(self.now)
        self.last_fault_s = self.world.clock.now


@pytest.mark.rounds
def test_shared_reads_are_linearizable_and_authorized() -> None:
    shared_lists = 0
    first = seed()
    for number in range(first, first + rounds(150)):
        simulation = Simulation(number)
        assert simulation.run() == [], f"seed {number}"
        shared_lists += simulation.world.pools.shared_lists
    assert shared_lists


def plant_stale_read(patch: pytest.MonkeyPatch) -> None:
    """A retained list is reused before its watch has reached the check's revision."""
    patch.setattr(RangeObserver, "unchanged_until", property(lambda self: 0 if self.has_ended else 1 << 62))


def plant_serializable_check(patch: pytest.MonkeyPatch) -> None:
    def check_txn(ranges: Any, *, serializable: bool, revision: int) -> bytes:
        return checks.permission_check_txn(ranges, serializable=True, revision=revision)

    patch.setattr(lists, "permission_check_txn", check_txn)


def plant_ignored_compaction(patch: pytest.MonkeyPatch) -> None:
    def check_txn(ranges: Any, *, serializable: bool, revision: int) -> bytes:
        return checks.permission_check_txn(ranges, serializable=serializable)

    patch.setattr(lists, "permission_check_txn", check_txn)


def plant_skipped_check(patch: pytest.MonkeyPatch) -> None:
    """Callers that share a read in flight are not checked."""
    send_check = lists.SharedList._check

    def skip(self: Any, waiter: Any, result: Any, *, is_fresh: bool) -> None:
        if is_fresh:
            self._send(waiter, result, result.header, result.revision)
        else:
            send_check(self, waiter, result, is_fresh=False)

    patch.setattr(lists.SharedList, "_check", skip)


def plant_skipped_watch_check(patch: pytest.MonkeyPatch) -> None:
    """After a failover only the token that opened a shared watch is authorized again."""
    patch.setattr(Group, "on_interrupted", lambda self, upstream: None)


@pytest.mark.rotating
@pytest.mark.parametrize(
    ("plant", "problem"),
    [
        (plant_stale_read, "should have been answered with"),
        (plant_serializable_check, "stale: "),
        (plant_ignored_compaction, "a revision compacted before it began"),
        (plant_skipped_check, "got a list"),
        (plant_skipped_watch_check, "got the event"),
    ],
)
def test_planted_fault_is_found(plant: Any, problem: str, monkeypatch: pytest.MonkeyPatch) -> None:
    plant(monkeypatch)
    assert any(problem in found for number in range(100) for found in Simulation(number).run())
