"""The raft process's logic: connects the Raft core to the WAL, peers and local processes. The simulator runs it too.

It has no sockets, clock or threads. Its inputs are local frames, peer messages, ticks and completed disk writes. Each
leads to `_work`, which processes the core's Ready batches.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from random import Random
from typing import Any, Final, Protocol

from kvorum.node.config import Config
from kvorum.node.identity import REMOVED
from kvorum.node.links.frames import (
    APPLIED,
    DISK_PRESSURE,
    FLUSHED,
    HEADER_BYTES,
    PROGRESS,
    READ_INDEX_REQUEST,
    SYNCED,
    Frame,
    Kind,
    Process,
)
from kvorum.node.links.link import Streams
from kvorum.node.links.shared_indexes import SharedIndexes
from kvorum.node.links.state import state_response
from kvorum.node.membership import Membership
from kvorum.node.raft import changes
from kvorum.node.raft.batching import Batching
from kvorum.node.raft.capability_gate import CapabilityGate
from kvorum.node.raft.core import (
    APPEND_THREAD,
    NOBODY,
    Entry,
    EntryType,
    LogLevel,
    Message,
    MessageType,
    PeerNotFound,
    ProposalDropped,
    RawNode,
    Snapshot,
)
from kvorum.node.raft.delivery import Delivery
from kvorum.node.raft.forwarding import Forwarder
from kvorum.node.raft.leadership import Leadership
from kvorum.node.raft.proposals import HeldBatch
from kvorum.node.raft.proposer import Proposer
from kvorum.node.raft.read_context import ReadContext
from kvorum.node.raft.reconfiguration import Reconfiguration
from kvorum.node.raft.retention import Retention
from kvorum.node.raft.stalls import StallDetector
from kvorum.node.raft.start import check_applied, core_config, election_ticks, force_new_cluster, starting_state
from kvorum.node.raft.transport import Transport
from kvorum.node.raft.wal.log import WriteAheadLog
from kvorum.node.raft.writer import Disk, LogWriter
from kvorum.pb.internal_pb2 import MembershipState
from kvorum.telemetry.log import Level, Logger
from kvorum.timers import CallLater, CallSoon

BACKLOG_GAP_S: Final = 0.0002
"""An input that follows the previous work this closely was already waiting, and others may be queued behind it."""

LEVELS: Final = {
    LogLevel.DEBUG: Level.DEBUG,
    LogLevel.INFO: Level.INFO,
    LogLevel.WARN: Level.WARN,
    LogLevel.ERROR: Level.ERROR,
    LogLevel.FATAL: Level.FATAL,
}


class ReceivedSnapshots(Protocol):
    """The driver's interface to snapshot files, by index."""

    def decide(self, index: int) -> None:
        """The snapshot's WAL record is durable, so the next generation installs it."""

    def refuse(self, index: int) -> None:
        """The core rejected the snapshot."""

    def is_decided(self) -> bool:
        """Whether a snapshot is waiting for apply to install it."""

    def remove(self, path: str) -> None:
        """Deletes an outgoing checkpoint that is no longer needed."""


class Driver:
    """One member's Raft core with its WAL, local links and peer transport.

    `remotes` are the peers known before the log supplies the membership; a joining member needs them to respond to the
    leader. `finish(why)` stops the member permanently and `restart(why)` starts a new generation; call nothing after
    either. `storage_error(now)` describes a WAL disk stall, if any. `call_soon` defers a callback until after the other
    ready inputs, so that they share entries, messages and syncs.
    """

    def __init__(
        self,
        *,
        member_id: int,
        incarnation: int,
        config: Config,
        remotes: Mapping[int, Sequence[str]],
        links: Streams,
        log: WriteAheadLog,
        received: ReceivedSnapshots,
        disk: Disk,
        transport: Transport,
        now: Callable[[], float],
        random: Random,
        logger: Logger,
        finish: Callable[[str], None],
        restart: Callable[[str], None],
        indexes: SharedIndexes,
        storage_error: Callable[[float], str] = lambda _now: "",
        call_soon: CallSoon = lambda callback: callback(),
        call_later: CallLater | None = None,
        is_cpu_short: Callable[[], bool] = lambda: False,
        v2_report: Callable[[Sequence[int], float], dict[str, Any]] | None = None,
    ) -> None:
        self._id = member_id
        self._incarnation = incarnation
        self._config = config
        self._links = links
        self._log = log
        self._received = received
        self._disk = disk
        self._transport = transport
        self._now = now
        self._random = random
        self._logger = logger
        self._finish = finish
        self._restart = restart
        self._storage_error = storage_error
        self._call_soon = call_soon
        self._v2_report = v2_report
        self._fronts = [Process.FRONT + i for i in range(config.front_workers)]
        self._request_timeout_s = config.request_timeout_s
        self._writer = LogWriter(log, disk, self._deliver, self._snapshot_recorded, now, logger)
        self._context = ReadContext(member_id, incarnation)
        self._leadership = Leadership(self._context, config, links, self._fronts, now, logger)
        self._members = Reconfiguration(
            member_id,
            config,
            remotes,
            transport,
            self._leadership,
            now,
            logger,
            answer=lambda ask, reply: self._forwards.answer(ask, reply),
            pass_on=lambda leader, ask: self._forwards.pass_on(leader, ask),
        )
        self._delivery = Delivery(links, log, now, indexes)
        self._stalls = StallDetector(
            config,
            self._delivery,
            self._writer,
            log,
            self._members,
            now,
            logger,
            ask=lambda member: self._forwards.query_applied(member),
        )
        self._forwards = Forwarder(
            member_id,
            incarnation,
            self._fronts,
            links,
            transport,
            logger,
            ask=self._members.ask,
            executed=lambda: self._delivery.executed,
            on_executed=self._on_executed,
        )
        self._gate = CapabilityGate(
            member_id, transport.connected_since, self._forwards.query_applied, self._forwards.reject, now, logger
        )
        self._batching = Batching(now, self._leadership.is_quorum_near, is_cpu_short, call_later, self._work_soon)
        self._proposer = Proposer(
            self._writer, self._delivery, transport, now, logger, self._forwards.refuse, self._batching
        )
        self._retention = Retention(
            config=config,
            links=links,
            log=log,
            writer=self._writer,
            disk=disk,
            transport=transport,
            members=self._members,
            now=now,
            logger=logger,
            remove=received.remove,
        )
        self._node: RawNode | None = None  # None until apply reports its applied index
        self._working = False
        self._is_scheduled = False
        self._proposed: list[HeldBatch] = []  # for the next `_work`
        self._worked_at = 0.0
        self._over = False  # `finish` or `restart` was called
        self._installing = 0  # the index of the snapshot that the core has accepted
        self._advances = config.initial_election_tick_advance
        self._late_heartbeats = 0
        self._hands_over = False

    @property
    def membership(self) -> Membership:
        """The membership as of the last entry released to apply."""
        return self._members.membership

    @property
    def standing(self) -> tuple[int, int]:
        """(term, commit index) as this member knows them."""
        if self._node is None:
            return self._log.hard_state.term, self._log.hard_state.commit
        return self._node.term, self._node.commit

    # inputs

    def on_control(self, frames: Sequence[Frame]) -> None:
        """Handles control frames from local processes. Also call it when they grant credit."""
        if self._over:
            return
        for frame in frames:
            kind = frame.kind
            if kind == Kind.READ_INDEX_REQUEST:
                if self._node is not None:
                    (number,) = READ_INDEX_REQUEST.unpack_from(frame.data, HEADER_BYTES)
                    self._node.read_index(self._context.pack(number))
            elif kind == Kind.PROGRESS:
                self._delivery.on_progress(*PROGRESS.unpack_from(frame.data, HEADER_BYTES))
            elif kind == Kind.FLUSHED:
                self._retention.on_flushed(*FLUSHED.unpack_from(frame.data, HEADER_BYTES))
            elif kind == Kind.DISK_PRESSURE:
                self._retention.on_disk_pressure(*DISK_PRESSURE.unpack_from(frame.data, HEADER_BYTES))
            elif kind == Kind.MEMBERS:
                self.membership.learn(MembershipState.FromString(frame.data[HEADER_BYTES:]))
                self._update_gate()
            elif kind == Kind.GRANT_RETURNED:
                self._leadership.grant_returned()
            elif kind == Kind.CHECKPOINT:
                self._retention.on_checkpoint(frame.data[HEADER_BYTES:])
            elif kind == Kind.APPLIED:
                state = MembershipState.FromString(frame.data[HEADER_BYTES + APPLIED.size :])
                index, term = APPLIED.unpack_from(frame.data, HEADER_BYTES)
                self._start(index, term, state)
            else:
                assert kind == Kind.STATE_REQUEST, f"raft got a control frame of kind {kind}"
                self._links.send_control(frame.sender, Kind.STATE, state_response(frame, self.state()))
        if self._node is not None:
            self._delivery.send()  # there may be credit again
            self._work_soon()

    def on_data(self, frames: Sequence[Frame]) -> None:
        """Handles proposals and leader-bound requests from the fronts and apply."""
        if self._over:
            return
        fresh: list[HeldBatch] = []
        done = 0
        now = self._now()
        for frame in frames:
            kind = frame.kind
            if kind == Kind.PROPOSALS:
                fresh.append(HeldBatch(now + self._request_timeout_s, frame.sender, frame.data[HEADER_BYTES:]))
            elif kind == Kind.DEFERRED_REPLIES:
                self._delivery.pass_on(frame.data, HEADER_BYTES)
                done += 1
            elif kind == Kind.SYNC_QUERY:
                self._delivery.tell(*SYNCED.unpack_from(frame.data, HEADER_BYTES))
                done += 1
            elif kind == Kind.CHANGES:
                if self._node is not None:  # no request can precede the start
                    for ask in changes.asked(frame.data, HEADER_BYTES):
                        self._members.ask(self._node, ask)
            elif kind == Kind.FORWARDS:
                self._forwards.reads(self._node, frame.data[HEADER_BYTES:])
            else:
                assert kind == Kind.FORWARD_REPLIES, f"raft got a frame of kind {kind}"
                self._forwards.replies(frame.data[HEADER_BYTES:])
        if self._node is not None and not self._writer.waits_inline:
            self._proposed += fresh
            self._work_soon()
            return
        may_end = len(fresh) + done == len(frames) and self._leadership.granted
        is_done = True
        if fresh := self._gate.admit(fresh):
            self._delivery.be_busy()
            is_done = self._proposer.propose(self._node, fresh, ahead=may_end)
        if not (is_done and may_end):  # otherwise it would find no work but double the cost
            self._work()

    @property
    def awaits_answers(self) -> bool:
        """After `on_data`: whether a client is waiting only for apply's responses to be forwarded."""
        return self._delivery.awaits_answers

    def on_messages(self, sender: int, messages: Sequence[Message]) -> None:
        """Handles Raft messages from a peer that the transport has verified."""
        node = self._node
        if node is None or self._over:
            return
        for message in messages:
            assert message.sender == sender or message.type in (MessageType.PROP, MessageType.READ_INDEX)
            if message.type is MessageType.PROP:
                if not changes.is_proposal(message.entries):  # once logged, it would crash every member on each replay
                    self._logger.warn("dropped a malformed proposal", sender=f"{sender:x}")
                elif message.entries[0][2] == EntryType.NORMAL:
                    until = self._now() + self._request_timeout_s
                    self._proposed += [HeldBatch(until, 0, entry[3]) for entry in message.entries]
                else:
                    self._members.propose(node, message)
                continue
            if message.type is MessageType.SNAP:
                continue  # these come only with their checkpoint (`on_snapshot_received`)
            try:
                node.step(message)
            except (PeerNotFound, ProposalDropped) as error:
                self._logger.debug("dropped a message", sender=f"{sender:x}", type=message.type.name, error=repr(error))
        self._work_soon()

    def on_forward(self, sender: int, payload: bytes) -> None:
        """Handles a non-Raft payload from a peer."""
        node = self._node
        if node is None or self._over:
            return
        self._forwards.on_forward(node, sender, payload)
        self._work()

    def on_unreachable(self, member: int) -> None:
        """Recent messages to `member` may be lost."""
        if self._node is not None:
            self._leadership.on_unreachable(member)
            self._node.report_unreachable(member)
            self._work_soon()

    def on_snapshot_sent(self, member: int, ok: bool) -> None:
        """Reports the result of a snapshot transfer."""
        self._retention.on_sent(member)
        if self._node is not None and not self._over:
            self._node.report_snapshot(member, failed=not ok)
            self._work()

    def on_snapshot_too_large(self) -> None:
        """The disk has no space for the leader's snapshot, so the WAL, which it would replace, gives up its own."""
        self._retention.on_disk_pressure(True)

    def on_snapshot_received(self, message: Message) -> None:
        """Offers a complete, durable snapshot to the core."""
        assert message.snapshot is not None
        if self._node is not None and not self._over:
            self._node.step(message)
            self._work()
        if self._installing != message.snapshot.index:
            self._received.refuse(message.snapshot.index)

    def on_removed(self) -> None:
        """A peer reports that this member was removed; the entry itself may never arrive."""
        if not self._over:
            self._over = True
            self._finish(REMOVED)

    def tick(self) -> None:
        """A heartbeat interval has passed."""
        self._work()  # the WAL must have the entries before it gets a commit index that covers them
        node = self._node
        if node is None or self._over:
            return
        self._writer.tick(self._now(), node.commit)
        self._leadership.tick(node)
        if self._advances and node.lead == NOBODY:
            self._advance(node)
        node.tick()
        self._update_gate()
        if node.lead == NOBODY:
            self._proposer.reject_expired()
        elif self._proposer.holds_any:
            self._proposer.propose(node, [])
        if node.leads:
            self._stalls.tick(node)
        self._send_replies(self._members.late_transfers(node))
        self._retention.tick(one.match for one in node.progress.values() if node.leads)
        self._keep_changes()
        if self._members.is_over:
            self.on_removed()
        self._work()

    def _on_executed(self, member: int, index: int) -> None:
        self._stalls.on_executed(member, index)
        self._gate.on_probe_response(member)

    def _update_gate(self) -> None:
        if admitted := self._gate.update(self.membership):
            self._delivery.be_busy()
            self._proposer.propose(self._node, admitted)

    # the core

    def _start(self, index: int, term: int, state: MembershipState) -> None:
        """Starts the core at apply's `index`. The WAL must hold that entry and all later ones."""
        assert self._node is None, "apply reported its position twice"
        config = self._config
        if index < self._log.snapshot.index and self._received.is_decided():
            self._over = True
            self._restart(f"apply started before the snapshot at index {self._log.snapshot.index} was installed")
            return
        check_applied(self._log, config, index, term)
        if config.force_new_cluster:
            dropped = force_new_cluster(self._log, self._id, state, index)
            self._logger.warn("forced a new single-member cluster", dropped=[f"{member:x}" for member in dropped])
        conf_state = self._members.start(index, state)
        hard_state = starting_state(self._log, index)
        core = core_config(config, self._id, index)
        node = RawNode(core, self._retention.storage, hard_state, conf_state, self._random, self._say)
        self._node = node
        self._delivery.start(index)
        self._update_gate()
        self._writer.waits_inline = node.is_singleton()
        self._work()
        if node.is_singleton():
            node.campaign()
            self._work()

    def _work_soon(self) -> None:
        """An input to an idle process is handled immediately; inputs that have queued up share one `_work`."""
        if self._is_scheduled:
            return
        if self._writer.waits_inline or self._now() - self._worked_at >= BACKLOG_GAP_S:
            self._work()
        else:
            self._is_scheduled = True
            self._call_soon(self._scheduled_work)

    def _scheduled_work(self) -> None:
        self._is_scheduled = False
        self._work()

    def _work(self) -> None:
        """Processes Ready batches until none is left."""
        node = self._node
        if node is None or self._working or self._over:
            return
        self._working = True
        try:
            if self._proposed or self._proposer.must_retry(node):
                proposed, self._proposed = self._proposed, []
                self._delivery.be_busy()
                self._proposer.propose(node, self._gate.admit(proposed))
            self._members.propose_next(node)
            while node.has_ready() and not self._over:
                self._do_ready(node)
                if self._leadership.must_ask(node):
                    self._leadership.ask(node)
                self._members.propose_next(node)
            if self._leadership.announce(node, self._delivery.handed):
                self._delivery.reset_stall_timer()
                self._proposer.forget(Process.APPLY)
                self._send_replies(self._members.on_leader(node))
            self._retention.ask_apply()
        finally:
            self._working = False
        self._worked_at = self._now()
        if self._proposer.must_retry(node):
            self._proposer.propose(node, [])
            if node.has_ready():
                self._work()

    def _do_ready(self, node: RawNode) -> None:
        ready = node.ready()
        committed = ready.committed
        origins = self._batching.origins if node.leads else None
        if committed and origins:
            self._proposer.on_commit(node.commit)
        # Members whose clients wait come first, be it this one or a follower.
        is_awaited = not origins or self._id in origins
        if len(committed) == 1 and is_awaited and not ready.entries and committed[0][2] == EntryType.NORMAL:
            self._delivery.hand_out(committed)
            committed = []
        outgoing: list[Message] = []
        append = None
        for message in ready.messages:
            to = message.to
            if to == APPEND_THREAD:
                append = message
            elif message.type is MessageType.SNAP:
                self._retention.send(message)
            else:
                outgoing.append(message)
        if origins and len(outgoing) > 1 and outgoing[0].to not in origins:
            outgoing.sort(key=lambda message: message.to not in origins)
        if outgoing:  # send first, so that the followers sync in parallel
            self._transport.send(outgoing)
        if ready.read_states:
            for read in ready.read_states:
                self._leadership.on_read_index(node, read.index, read.context)
        if committed:
            self._hand_out(node, committed)
        if append is not None:
            if append.snapshot is not None:
                self._installing = append.snapshot.index
                self._delivery.stop()
            self._writer.write(append)
        if ready.committed:
            node.applied(ready.committed)

    def _deliver(self, responses: Sequence[Message]) -> None:
        """Delivers the responses whose state is now durable."""
        node = self._node
        assert node is not None
        outgoing: list[Message] = []
        for response in responses:
            if response.to == self._id:
                try:
                    node.step(response)
                except PeerNotFound:  # its own acknowledgement, after it was removed
                    continue
            else:
                outgoing.append(response)
        if outgoing:
            self._transport.send(outgoing)
        self._work()

    def _say(self, level: LogLevel, text: str) -> None:
        if not text.endswith("missing from unstable log; ignoring"):  # normal for overlapping writes
            self._logger.log(LEVELS[level], text)

    def _send_replies(self, replies: Sequence[tuple[int, bytes]]) -> None:
        for process, reply in replies:
            self._forwards.send(process, reply)

    # committed entries

    def _hand_out(self, node: RawNode, entries: list[Entry]) -> None:
        for entry in entries:
            if entry[2] != EntryType.NORMAL:
                self._members.execute(node, entry)
                self._writer.waits_inline = node.is_singleton()
        if self._members.unsynced:
            self._keep_changes()
        self._delivery.hand_out(entries)

    def _keep_changes(self) -> None:
        """Persists the commit index of applied membership changes, so that it survives a crash."""
        index = self._members.unsynced
        if index and self._writer.keep_commit(index):
            self._members.on_synced()

    def _advance(self, node: RawNode) -> None:
        """Shortens the first election timeout of a leaderless member, once another voter is connected."""
        others = [member.ID for member in self.membership.voters() if member.ID != self._id]
        if any(self._transport.connected_since(member) is not None for member in others):
            self._advances = False
            for _ in range(election_ticks(self._config) - 2):
                node.tick()

    # shutdown

    def heartbeat_late(self, late_s: float) -> None:
        """A tick was late, so followers may have suspected this leader."""
        if self._node is not None and self._node.leads and not self._node.is_singleton():
            self._late_heartbeats += 1
            self._logger.warn(
                "leader failed to send out heartbeat on time; took too long, leader is overloaded",
                heartbeat_interval=f"{self._config.heartbeat_interval_s:g}s",
                exceeded_duration=f"{late_s:.3f}s",
            )

    def hand_over(self) -> None:
        """Transfers leadership before shutdown (S50, S52)."""
        node = self._node
        if node is None or not node.leads:
            self._logger.info("skipped leadership transfer; local server is not leader")
            return
        to = self._members.successor(node)
        if to is None:
            alone = "for single voting member cluster" if node.is_singleton() else "since no other voter is connected"
            self._logger.info(f"skipped leadership transfer {alone}")
            return
        self._logger.info("leadership transfer starting", current_leader=f"{self._id:x}", transferee=f"{to:x}")
        self._hands_over = True
        node.transfer_leader(to)
        self._work()

    @property
    def leads(self) -> bool:
        """Whether this member leads."""
        return self._node is not None and self._node.leads

    @property
    def handing_over(self) -> bool:
        """Whether the transfer that `hand_over` began is in progress, or proposals still wait for the new leader."""
        node = self._node
        if node is None or not self._hands_over:
            return False
        if node.leads:
            return node.lead_transferee != NOBODY
        return node.lead == NOBODY or self._proposer.holds_any or bool(self._proposed)

    def _snapshot_recorded(self, snapshot: Snapshot) -> None:
        """The WAL now starts after the snapshot, so all processes restart from it."""
        self._received.decide(snapshot.index)
        self._over = True
        self._restart(f"installing the snapshot at index {snapshot.index}")

    # status

    def state(self) -> dict[str, Any]:
        """Raft's state for Status, the health endpoints and metrics."""
        node = self._node
        term, commit = self.standing
        leader = node.lead if node is not None else NOBODY
        peers = [member.ID for member in self.membership.members() if self._id != member.ID]
        return {
            "term": term,
            "leader": leader,
            "committed": commit,
            "storage_error": self._storage_error(self._now()),
            "is_learner": self._members.is_learner,
            "connected_since": list(self._members.connected_since().items()),
            **({"v2": self._v2_report(peers, self._leadership.leader_since)} if self._v2_report else {}),
            "metrics": {
                **self._transport.figures(),
                **self._writer.figures(),
                **self._members.figures(),
                "etcd_server_proposals_committed_total": commit,
                "etcd_server_has_leader": int(leader != NOBODY),
                "etcd_server_is_leader": int(leader == self._id),
                "etcd_server_leader_changes_seen_total": self._leadership.leaders_seen,
                "etcd_server_heartbeat_send_failures_total": self._late_heartbeats,
            },
        }
