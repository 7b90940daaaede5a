"""The network between members. Messages arrive later and in order, or not at all; links can be cut.

Messages travel as the bytes of the real codec. A connection lives as long as both ends: messages of a member that has
died may still arrive, but none reaches a later generation of the receiver.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from math import inf
from typing import Protocol

from kvorum.node.links.stats import MetricValues
from kvorum.node.raft.core import Message, MessageType
from kvorum.node.raft.peers.codec import decode, encode
from kvorum.node.raft.transport import TransportHandlers
from tests.sim.clock import Scheduler
from tests.sim.database import DatabaseFiles
from tests.sim.worker import Worker

CUT_DETECTION_S = 2.0
"""The maximum time until a cut link is detected."""


class VotedTwice(Exception):
    """A member has given two candidates its vote in one term."""


class Snapshots(Protocol):
    """A member's snapshots, own and received."""

    def checkpoint(self, path: str) -> DatabaseFiles:
        """A copy of one of its own."""

    def receive(self, message: Message, files: DatabaseFiles) -> bool:
        """A complete snapshot has arrived. Returns whether it is accepted, or not needed."""


class Network:
    """All endpoints, by member, and the state of each direction between two."""

    def __init__(self, scheduler: Scheduler) -> None:
        self.scheduler = scheduler
        self.endpoints: dict[int, Endpoint] = {}
        self.on_snapshot_sent: Callable[[int, int], None] = lambda _sender, _receiver: None
        self.loss = 0.0
        """The probability that a batch is lost, and with it the connection."""
        self.latency_s = 0.0005
        self.votes: dict[tuple[int, int], int] = {}
        """The candidate of each (voter, term)."""
        self.on_vote: Callable[[int], None] = lambda voter: None
        """Called for each new vote."""
        self.on_removal_reported: Callable[[int], None] = lambda reporter: None
        """Called when a member starts to report another's removal."""
        self.reorders_and_duplicates = False
        """Whether raft messages are also duplicated and reordered, which the core must tolerate."""
        self._cut: dict[tuple[int, int], float] = {}  # (from, to) -> since when

    def cut(self, from_: int, to: int) -> None:
        """Nothing gets through in this direction from now on."""
        self._cut.setdefault((from_, to), self.scheduler.now_s)

    def heal(self) -> None:
        for first, other in list(self._cut):
            self._reconnect(first, other)
        self._cut.clear()
        self.notify_removed_members()

    def is_cut(self, from_: int, to: int) -> bool:
        return (from_, to) in self._cut

    def check_vote(self, message: Message) -> None:
        """A vote may be repeated, but never given to a second candidate: it was on disk before it was sent."""
        voter, term, candidate = message.sender, message.term, message.to
        if (voter, term) not in self.votes:
            self.on_vote(voter)
        if self.votes.setdefault((voter, term), candidate) != candidate:
            raise VotedTwice(f"{voter:x} votes for {self.votes[voter, term]:x} and {candidate:x} in term {term}")

    def join(self, endpoint: Endpoint) -> None:
        """A generation has started and reconnects."""
        self.endpoints[endpoint.member] = endpoint
        for other in self.endpoints.values():
            if other is not endpoint:
                self._reconnect(endpoint.member, other.member)
        self.notify_removed_members()

    def notify_removed_members(self) -> None:
        """Members disconnect from removed ones, and send the reason."""
        for endpoint in self.endpoints.values():
            for member in endpoint.removed:
                removed = self.endpoints.get(member)
                if removed not in (None, endpoint) and not self.is_cut(endpoint.member, member):
                    endpoint.report_removal(removed)

    def leave(self, endpoint: Endpoint) -> None:
        endpoint.died_at_s = self.scheduler.now_s + self.scheduler.elapsed_s
        if self.endpoints.get(endpoint.member) is endpoint:
            del self.endpoints[endpoint.member]

    def _reconnect(self, first: int, other: int) -> None:
        now_s = self.scheduler.now_s
        for from_, to in ((first, other), (other, first)):
            if from_ in self.endpoints:
                self.endpoints[from_].connected_at[to] = now_s + self.scheduler.random.uniform(0.0, 0.2)

    def connected_since(self, from_: int, to: int) -> float | None:
        """In true simulated time; a cut is detected late."""
        endpoint = self.endpoints.get(from_)
        if endpoint is None or to not in self.endpoints:
            return None
        now_s = self.scheduler.now_s
        cut_at = min(self._cut.get((from_, to), now_s), self._cut.get((to, from_), now_s))
        since = endpoint.connected_at.get(to)
        if since is None or since > now_s or now_s - cut_at > CUT_DETECTION_S:
            return None
        return since

    def delay_s(self) -> float:
        """For one batch."""
        random = self.scheduler.random
        return self.latency_s * (random.uniform(0.2, 2.0) if random.random() < 0.98 else random.uniform(2.0, 40.0))


class Endpoint:
    """The `Transport` of one generation. `to_clock` converts true time to the member's clock."""

    def __init__(
        self,
        network: Network,
        member: int,
        worker: Worker,
        to_clock: Callable[[float], float],
        remotes: Collection[int],
        snapshots: Snapshots,
    ) -> None:
        self.member = member
        self.connected_at: dict[int, float] = {}
        self.died_at_s = inf
        """Messages of an iteration that waited for the disk may leave after this time, and are then dropped."""
        self.handlers: TransportHandlers | None = None
        self.on_send: Callable[[], None] = lambda: None
        self._network = network
        self._scheduler = network.scheduler
        self._worker = worker
        self._to_clock = to_clock
        self._remotes = remotes
        self._snapshots = snapshots
        self._known: frozenset[int] = frozenset()
        self.removed: frozenset[int] = frozenset()
        self._removed_at_s = 0.0  # when `removed` last grew
        self._unknown_peers: set[int] = set()  # they have connected and sent their URLs
        self._last_s: dict[tuple[int, str], float] = {}

    # Transport

    def set_members(self, urls: Mapping[int, Sequence[str]], removed: Collection[int]) -> None:
        """See Transport."""
        self._known = frozenset(urls)
        if set(removed) - self.removed:
            self._removed_at_s = self._scheduler.now_s + self._scheduler.elapsed_s
            self._network.on_removal_reported(self.member)
        self.removed = frozenset(removed)
        self._unknown_peers -= self._known | self.removed
        self._network.notify_removed_members()

    def send(self, messages: Sequence[Message]) -> None:
        """See Transport."""
        self.on_send()
        batches: dict[int, list[Message]] = {}
        for message in messages:
            batches.setdefault(message.to, []).append(message)
            if message.type is MessageType.VOTE_RESP and not message.reject:
                self._scheduler.call_after(0.0, partial(self._check_vote, message))
        for to, batch in batches.items():
            data = b"".join(encode(batch))
            deliver = partial(_deliver, self.member, data)
            self._transmit(to, "messages", len(data), deliver)
            # a proposal that came twice would be logged twice: that a transport must not do
            may_repeat = all(message.type is not MessageType.PROP for message in batch)
            if self._network.reorders_and_duplicates and may_repeat and self._scheduler.random.random() < 0.05:
                self._transmit(to, "repeat", len(data), deliver)

    def _check_vote(self, message: Message) -> None:
        if self._worker.alive:
            self._network.check_vote(message)

    def forward(self, member: int, payload: bytes) -> None:
        """See Transport."""
        self._transmit(member, "forward", len(payload), lambda receiver: receiver.on_forward(self.member, payload))

    def send_snapshot(self, message: Message, path: str) -> None:
        """See Transport. It takes its time."""
        data = b"".join(encode([message]))
        to = message.to
        network = self._network
        receiver = network.endpoints.get(to)
        network.on_snapshot_sent(self.member, to)

        def finish() -> None:
            if not self._worker.alive:
                return
            ok = False
            if receiver is not None and network.endpoints.get(to) is receiver and not network.is_cut(self.member, to):
                ok = receiver.on_snapshot(decode(data)[0], self._snapshots.checkpoint(path))
            self._post_to_handlers(lambda handlers: handlers.on_snapshot_sent(to, ok))

        self._scheduler.call_after(self._scheduler.random.uniform(0.01, 1.0), finish)

    def connected_since(self, member: int) -> float | None:
        """See Transport."""
        if not self._can_reach(member):
            return None
        since = self._network.connected_since(self.member, member)
        return None if since is None else self._to_clock(since)

    def metrics(self) -> MetricValues:
        """See Transport."""
        return {}

    # internals

    def _transmit(self, to: int, kind: str, size_bytes: int, deliver: Callable[[Endpoint], None]) -> None:
        network = self._network
        receiver = network.endpoints.get(to)
        random = self._scheduler.random
        if not self._can_reach(to):
            receiver = None
        connected = receiver is not None and network.connected_since(self.member, to) is not None
        if receiver is None or not connected or network.is_cut(self.member, to) or random.random() < network.loss:
            if not connected or random.random() < 0.5:
                self._post_to_handlers(lambda handlers: handlers.on_unreachable(to))
            return
        scheduler = self._scheduler
        leaves_at_s = scheduler.now_s + scheduler.elapsed_s
        at_s = leaves_at_s + network.delay_s() + size_bytes * 1e-8
        if not (network.reorders_and_duplicates and kind in ("messages", "repeat")):
            at_s = self._last_s[to, kind] = max(at_s, self._last_s.get((to, kind), 0.0))

        def arrive() -> None:
            was_sent = leaves_at_s <= self.died_at_s
            if was_sent and network.endpoints.get(to) is receiver and not network.is_cut(self.member, to):
                deliver(receiver)

        scheduler.call_at(at_s, arrive)

    def _can_reach(self, member: int) -> bool:
        """Whether its URLs are known here."""
        return member in self._known or member in self._remotes or member in self._unknown_peers

    def _post_to_handlers(self, callback: Callable[[TransportHandlers], None]) -> None:
        handlers = self.handlers
        assert handlers is not None
        self._worker.post(lambda: callback(handlers))

    def _rejects(self, sender: int) -> bool:
        """A removed member is notified, and its messages are dropped."""
        if sender not in self.removed:
            if sender not in self._known:
                self._unknown_peers.add(sender)
            return False
        self._network.notify_removed_members()
        return True

    def report_removal(self, removed: Endpoint) -> None:
        """An iteration runs at once but takes simulated time, so the removal may come from one whose sync has not
        ended. Like a message, the report leaves after that sync, and only if this member is still alive."""
        scheduler = self._scheduler
        leaves_at_s = max(scheduler.now_s + scheduler.elapsed_s, self._removed_at_s)

        def arrive() -> None:
            if leaves_at_s <= self.died_at_s:
                removed._post_to_handlers(lambda handlers: handlers.on_removed())

        scheduler.call_at(leaves_at_s + self._network.delay_s(), arrive)

    def on_batch(self, sender: int, data: bytes) -> None:
        if not self._rejects(sender):
            self._post_to_handlers(lambda handlers: handlers.on_messages(sender, decode(data)))

    def on_forward(self, sender: int, payload: bytes) -> None:
        if not self._rejects(sender):
            self._post_to_handlers(lambda handlers: handlers.on_forward(sender, payload))

    def on_snapshot(self, message: Message, files: DatabaseFiles) -> bool:
        """A complete snapshot has arrived. Returns whether it was accepted."""
        return not self._rejects(message.sender) and self._snapshots.receive(message, files)


def _deliver(sender: int, data: bytes, receiver: Endpoint) -> None:
    receiver.on_batch(sender, data)
