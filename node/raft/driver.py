"""The raft process's logic: connects the Raft core to the WAL, peers and local processes. The simulator runs it too.

It has no sockets, clock or threads. Its inputs are local frames, peer messages, ticks and completed disk writes. Each
leads to `_process_ready`, which processes the core's Ready batches.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from random import Random
from typing import Any, Final, Protocol

from kvorum.node.config import Config
from kvorum.node.identity import MEMBER_REMOVED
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
    NO_MEMBER,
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
from kvorum.node.raft.proposals import QueuedBatch
from kvorum.node.raft.proposer import Proposer
from kvorum.node.raft.read_context import ReadContext
from kvorum.node.raft.reconfiguration import Reconfiguration
from kvorum.node.raft.retention import Retention
from kvorum.node.raft.stalls import StallDetector
from kvorum.node.raft.start import check_applied, core_config, election_ticks, force_new_cluster, initial_hard_state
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

    def mark_for_install(self, index: int) -> None:
        """The snapshot's WAL record is durable, so the next generation installs it."""

    def reject(self, index: int) -> None:
        """The core rejected the snapshot."""

    def is_install_pending(self) -> bool:
        """Whether a snapshot is waiting for apply to install it."""

    def remove(self, path: str) -> None:
        """Deletes an outgoing checkpoint that is no longer needed."""


class Driver:
    """One member's Raft core with its WAL, local links and peer transport.

    `remotes` are the peers known before the log supplies the membership; a joining member needs them to respond to the
    leader. `finish(reason)` stops the member permanently and `restart(reason)` starts a new generation; call nothing
    after either. `storage_error(now)` describes a WAL disk stall, if any. `call_soon` defers a callback until after the
    other ready inputs, so that they share entries, messages and syncs.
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
        received_snapshots: ReceivedSnapshots,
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
        is_cpu_saturated: Callable[[], bool] = lambda: False,
        v2_report: Callable[[Sequence[int], float], dict[str, Any]] | None = None,
    ) -> None:
        self._id = member_id
        self._incarnation = incarnation
        self._config = config
        self._links = links
        self._log = log
        self._received_snapshots = received_snapshots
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
        self._writer = LogWriter(log, disk, self._deliver_responses, self._on_snapshot_recorded, now, logger)
        self._read_context = ReadContext(member_id, incarnation)
        self._leadership = Leadership(self._read_context, config, links, self._fronts, now, logger)
        self._reconfiguration = Reconfiguration(
            member_id,
            config,
            remotes,
            transport,
            self._leadership,
            now,
            logger,
            send_reply=lambda request, reply: self._forwarder.reply_to_change(request, reply),
            forward=lambda leader, request: self._forwarder.forward_change(leader, request),
        )
        self._delivery = Delivery(links, log, now, indexes)
        self._stall_detector = StallDetector(
            config,
            self._delivery,
            self._writer,
            log,
            self._reconfiguration,
            now,
            logger,
            query_applied=lambda member: self._forwarder.query_applied(member),
        )
        self._forwarder = Forwarder(
            member_id,
            incarnation,
            self._fronts,
            links,
            transport,
            logger,
            on_change=self._reconfiguration.handle_request,
            applied_index=lambda: self._delivery.applied_index,
            on_peer_applied=self._on_peer_applied,
        )
        self._capability_gate = CapabilityGate(
            member_id,
            transport.connected_since,
            self._forwarder.query_applied,
            self._forwarder.reject_batch,
            now,
            logger,
        )
        self._batching = Batching(
            now, self._leadership.is_quorum_near, is_cpu_saturated, call_later, self._schedule_processing
        )
        self._proposer = Proposer(
            self._writer, self._delivery, transport, now, logger, self._forwarder.reject_local, self._batching
        )
        self._retention = Retention(
            config=config,
            links=links,
            log=log,
            writer=self._writer,
            disk=disk,
            transport=transport,
            reconfiguration=self._reconfiguration,
            now=now,
            logger=logger,
            remove=received_snapshots.remove,
        )
        self._node: RawNode | None = None  # None until apply reports its applied index
        self._is_processing = False
        self._is_scheduled = False
        self._new_proposals: list[QueuedBatch] = []  # for the next `_process_ready`
        self._processed_at = 0.0
        self._is_stopped = False  # `finish` or `restart` was called
        self._installing_index = 0  # the index of the snapshot that the core has accepted
        self._should_advance_ticks = config.initial_election_tick_advance
        self._late_heartbeats = 0
        self._is_transferring = False

    @property
    def membership(self) -> Membership:
        """The membership as of the last entry released to apply."""
        return self._reconfiguration.membership

    @property
    def term_and_commit(self) -> tuple[int, int]:
        """(term, commit index) as this member knows them."""
        if self._node is None:
            return self._log.hard_state.term, self._log.hard_state.commit
        return self._node.term, self._node.commit

    # inputs

    def on_control(self, frames: Sequence[Frame]) -> None:
        """Handles control frames from local processes. Also call it when they grant credit."""
        if self._is_stopped:
            return
        for frame in frames:
            kind = frame.kind
            if kind == Kind.READ_INDEX_REQUEST:
                if self._node is not None:
                    (read_id,) = READ_INDEX_REQUEST.unpack_from(frame.data, HEADER_BYTES)
                    self._node.read_index(self._read_context.pack(read_id))
            elif kind == Kind.PROGRESS:
                self._delivery.on_progress(*PROGRESS.unpack_from(frame.data, HEADER_BYTES))
            elif kind == Kind.FLUSHED:
                self._retention.on_flushed(*FLUSHED.unpack_from(frame.data, HEADER_BYTES))
            elif kind == Kind.DISK_PRESSURE:
                self._retention.on_disk_pressure(*DISK_PRESSURE.unpack_from(frame.data, HEADER_BYTES))
            elif kind == Kind.MEMBERS:
                self.membership.copy_published(MembershipState.FromString(frame.data[HEADER_BYTES:]))
                self._update_gate()
            elif kind == Kind.GRANT_RETURNED:
                self._leadership.on_grant_returned()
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
            self._delivery.send_backlog()  # there may be credit again
            self._schedule_processing()

    def on_data(self, frames: Sequence[Frame]) -> None:
        """Handles proposals and leader-bound requests from the fronts and apply."""
        if self._is_stopped:
            return
        new_proposals: list[QueuedBatch] = []
        reply_frames = 0
        now = self._now()
        for frame in frames:
            kind = frame.kind
            if kind == Kind.PROPOSALS:
                new_proposals.append(
                    QueuedBatch(now + self._request_timeout_s, frame.sender, frame.data[HEADER_BYTES:])
                )
            elif kind == Kind.DEFERRED_REPLIES:
                self._delivery.forward_replies(frame.data, HEADER_BYTES)
                reply_frames += 1
            elif kind == Kind.SYNC_QUERY:
                self._delivery.notify_synced(*SYNCED.unpack_from(frame.data, HEADER_BYTES))
                reply_frames += 1
            elif kind == Kind.CHANGES:
                if self._node is not None:  # no request can precede the start
                    for request in changes.decode_requests(frame.data, HEADER_BYTES):
                        self._reconfiguration.handle_request(self._node, request)
            elif kind == Kind.FORWARDS:
                self._forwarder.forward_reads(self._node, frame.data[HEADER_BYTES:])
            else:
                assert kind == Kind.FORWARD_REPLIES, f"raft got a frame of kind {kind}"
                self._forwarder.route_replies(frame.data[HEADER_BYTES:])
        if self._node is not None and not self._writer.is_single_voter:
            self._new_proposals += new_proposals
            self._schedule_processing()
            return
        can_skip_ready = len(new_proposals) + reply_frames == len(frames) and self._leadership.is_granted
        is_committed = True
        if new_proposals := self._capability_gate.admit(new_proposals):
            self._delivery.hand_back_replies()
            is_committed = self._proposer.propose(self._node, new_proposals, may_speculate=can_skip_ready)
        if not (is_committed and can_skip_ready):  # otherwise it would find no work but double the cost
            self._process_ready()

    @property
    def awaits_replies(self) -> bool:
        """After `on_data`: whether a client is waiting only for apply's responses to be forwarded."""
        return self._delivery.awaits_replies

    def on_messages(self, sender: int, messages: Sequence[Message]) -> None:
        """Handles Raft messages from a peer that the transport has verified."""
        node = self._node
        if node is None or self._is_stopped:
            return
        for message in messages:
            assert message.sender == sender or message.type in (MessageType.PROP, MessageType.READ_INDEX)
            if message.type is MessageType.PROP:
                if not changes.is_valid_proposal(
                    message.entries
                ):  # once logged, it would crash every member on each replay
                    self._logger.warn("dropped a malformed proposal", sender=f"{sender:x}")
                elif message.entries[0][2] == EntryType.NORMAL:
                    deadline = self._now() + self._request_timeout_s
                    self._new_proposals += [QueuedBatch(deadline, 0, entry[3]) for entry in message.entries]
                else:
                    self._reconfiguration.propose(node, message)
                continue
            if message.type is MessageType.SNAP:
                continue  # these come only with their checkpoint (`on_snapshot_received`)
            try:
                node.step(message)
            except (PeerNotFound, ProposalDropped) as error:
                self._logger.debug("dropped a message", sender=f"{sender:x}", type=message.type.name, error=repr(error))
        self._schedule_processing()

    def on_forward(self, sender: int, payload: bytes) -> None:
        """Handles a non-Raft payload from a peer."""
        node = self._node
        if node is None or self._is_stopped:
            return
        self._forwarder.on_forward(node, sender, payload)
        self._process_ready()

    def on_unreachable(self, member: int) -> None:
        """Recent messages to `member` may be lost."""
        if self._node is not None:
            self._leadership.on_unreachable(member)
            self._node.report_unreachable(member)
            self._schedule_processing()

    def on_snapshot_sent(self, member: int, ok: bool) -> None:
        """Reports the result of a snapshot transfer."""
        self._retention.on_sent(member)
        if self._node is not None and not self._is_stopped:
            self._node.report_snapshot(member, failed=not ok)
            self._process_ready()

    def on_snapshot_too_large(self) -> None:
        """The disk has no space for the leader's snapshot, so the WAL, which it would replace, gives up its own."""
        self._retention.on_disk_pressure(True)

    def on_snapshot_received(self, message: Message) -> None:
        """Offers a complete, durable snapshot to the core."""
        assert message.snapshot is not None
        if self._node is not None and not self._is_stopped:
            self._node.step(message)
            self._process_ready()
        if self._installing_index != message.snapshot.index:
            self._received_snapshots.reject(message.snapshot.index)

    def on_removed(self) -> None:
        """A peer reports that this member was removed; the entry itself may never arrive."""
        if not self._is_stopped:
            self._is_stopped = True
            self._finish(MEMBER_REMOVED)

    def tick(self) -> None:
        """A heartbeat interval has passed."""
        self._process_ready()  # the WAL must have the entries before it gets a commit index that covers them
        node = self._node
        if node is None or self._is_stopped:
            return
        self._writer.tick(self._now(), node.commit)
        self._leadership.tick(node)
        if self._should_advance_ticks and node.lead == NO_MEMBER:
            self._advance_election_ticks(node)
        node.tick()
        self._update_gate()
        if node.lead == NO_MEMBER:
            self._proposer.reject_expired()
        elif self._proposer.has_queued:
            self._proposer.propose(node, [])
        if node.is_leader:
            self._stall_detector.tick(node)
        self._send_replies(self._reconfiguration.expire_transfers(node))
        self._retention.tick(progress.match for progress in node.progress.values() if node.is_leader)
        self._persist_membership_commit()
        if self._reconfiguration.should_exit:
            self.on_removed()
        self._process_ready()

    def _on_peer_applied(self, member: int, index: int) -> None:
        self._stall_detector.on_peer_applied(member, index)
        self._capability_gate.on_probe_response(member)

    def _update_gate(self) -> None:
        if admitted := self._capability_gate.update(self.membership):
            self._delivery.hand_back_replies()
            self._proposer.propose(self._node, admitted)

    # the core

    def _start(self, index: int, term: int, state: MembershipState) -> None:
        """Starts the core at apply's `index`. The WAL must hold that entry and all later ones."""
        assert self._node is None, "apply reported its position twice"
        config = self._config
        if index < self._log.snapshot.index and self._received_snapshots.is_install_pending():
            self._is_stopped = True
            self._restart(f"apply started before the snapshot at index {self._log.snapshot.index} was installed")
            return
        check_applied(self._log, config, index, term)
        if config.force_new_cluster:
            dropped = force_new_cluster(self._log, self._id, state, index)
            self._logger.warn("forced a new single-member cluster", dropped=[f"{member:x}" for member in dropped])
        conf_state = self._reconfiguration.start(index, state)
        hard_state = initial_hard_state(self._log, index)
        core = core_config(config, self._id, index)
        node = RawNode(core, self._retention.storage, hard_state, conf_state, self._random, self._log_core)
        self._node = node
        self._delivery.start(index)
        self._update_gate()
        self._writer.is_single_voter = node.is_singleton()
        self._process_ready()
        if node.is_singleton():
            node.campaign()
            self._process_ready()

    def _schedule_processing(self) -> None:
        """An input to an idle process is handled immediately; inputs that have queued up share one `_process_ready`."""
        if self._is_scheduled:
            return
        if self._writer.is_single_voter or self._now() - self._processed_at >= BACKLOG_GAP_S:
            self._process_ready()
        else:
            self._is_scheduled = True
            self._call_soon(self._run_scheduled)

    def _run_scheduled(self) -> None:
        self._is_scheduled = False
        self._process_ready()

    def _process_ready(self) -> None:
        """Processes Ready batches until none is left."""
        node = self._node
        if node is None or self._is_processing or self._is_stopped:
            return
        self._is_processing = True
        try:
            if self._new_proposals or self._proposer.can_propose_queued(node):
                proposals, self._new_proposals = self._new_proposals, []
                self._delivery.hand_back_replies()
                self._proposer.propose(node, self._capability_gate.admit(proposals))
            self._reconfiguration.propose_next(node)
            while node.has_ready() and not self._is_stopped:
                self._handle_ready(node)
                if self._leadership.needs_catch_up_index(node):
                    self._leadership.send_read_index(node)
                self._reconfiguration.propose_next(node)
            if self._leadership.announce(node, self._delivery.released_index):
                self._delivery.reset_stall_timer()
                self._proposer.drop_from(Process.APPLY)
                self._send_replies(self._reconfiguration.on_leader(node))
            self._retention.request_checkpoint()
        finally:
            self._is_processing = False
        self._processed_at = self._now()
        if self._proposer.can_propose_queued(node):
            self._proposer.propose(node, [])
            if node.has_ready():
                self._process_ready()

    def _handle_ready(self, node: RawNode) -> None:
        ready = node.ready()
        committed = ready.committed
        origins = self._batching.origins if node.is_leader else None
        if committed and origins:
            self._proposer.on_commit(node.commit)
        # Members whose clients wait come first, be it this one or a follower.
        is_awaited = not origins or self._id in origins
        if len(committed) == 1 and is_awaited and not ready.entries and committed[0][2] == EntryType.NORMAL:
            self._delivery.deliver(committed)
            committed = []
        outgoing: list[Message] = []
        append = None
        for message in ready.messages:
            to = message.to
            if to == APPEND_THREAD:
                append = message
            elif message.type is MessageType.SNAP:
                self._retention.send_snapshot(message)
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
            self._deliver_committed(node, committed)
        if append is not None:
            if append.snapshot is not None:
                self._installing_index = append.snapshot.index
                self._delivery.stop()
            self._writer.write(append)
        if ready.committed:
            node.applied(ready.committed)

    def _deliver_responses(self, responses: Sequence[Message]) -> None:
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
        self._process_ready()

    def _log_core(self, level: LogLevel, text: str) -> None:
        if not text.endswith("missing from unstable log; ignoring"):  # normal for overlapping writes
            self._logger.log(LEVELS[level], text)

    def _send_replies(self, replies: Sequence[tuple[int, bytes]]) -> None:
        for process, reply in replies:
            self._forwarder.send_replies(process, reply)

    # committed entries

    def _deliver_committed(self, node: RawNode, entries: list[Entry]) -> None:
        for entry in entries:
            if entry[2] != EntryType.NORMAL:
                self._reconfiguration.apply_entry(node, entry)
                self._writer.is_single_voter = node.is_singleton()
        if self._reconfiguration.unsynced_index:
            self._persist_membership_commit()
        self._delivery.deliver(entries)

    def _persist_membership_commit(self) -> None:
        """Persists the commit index of applied membership changes, so that it survives a crash."""
        index = self._reconfiguration.unsynced_index
        if index and self._writer.persist_commit(index):
            self._reconfiguration.on_synced()

    def _advance_election_ticks(self, node: RawNode) -> None:
        """Shortens the first election timeout of a leaderless member, once another voter is connected."""
        others = [member.ID for member in self.membership.voters() if member.ID != self._id]
        if any(self._transport.connected_since(member) is not None for member in others):
            self._should_advance_ticks = False
            for _ in range(election_ticks(self._config) - 2):
                node.tick()

    # shutdown

    def on_heartbeat_late(self, late_s: float) -> None:
        """A tick was late, so followers may have suspected this leader."""
        if self._node is not None and self._node.is_leader and not self._node.is_singleton():
            self._late_heartbeats += 1
            self._logger.warn(
                "leader failed to send out heartbeat on time; took too long, leader is overloaded",
                heartbeat_interval=f"{self._config.heartbeat_interval_s:g}s",
                exceeded_duration=f"{late_s:.3f}s",
            )

    def transfer_leadership(self) -> None:
        """Transfers leadership before shutdown (S50, S52)."""
        node = self._node
        if node is None or not node.is_leader:
            self._logger.info("skipped leadership transfer; local server is not leader")
            return
        to = self._reconfiguration.best_transferee(node)
        if to is None:
            reason = "for single voting member cluster" if node.is_singleton() else "since no other voter is connected"
            self._logger.info(f"skipped leadership transfer {reason}")
            return
        self._logger.info("leadership transfer starting", current_leader=f"{self._id:x}", transferee=f"{to:x}")
        self._is_transferring = True
        node.transfer_leader(to)
        self._process_ready()

    @property
    def is_leader(self) -> bool:
        return self._node is not None and self._node.is_leader

    @property
    def is_transferring_leadership(self) -> bool:
        """Whether the transfer that `transfer_leadership` began is in progress, or proposals still wait for the new
        leader."""
        node = self._node
        if node is None or not self._is_transferring:
            return False
        if node.is_leader:
            return node.lead_transferee != NO_MEMBER
        return node.lead == NO_MEMBER or self._proposer.has_queued or bool(self._new_proposals)

    def _on_snapshot_recorded(self, snapshot: Snapshot) -> None:
        """The WAL now starts after the snapshot, so all processes restart from it."""
        self._received_snapshots.mark_for_install(snapshot.index)
        self._is_stopped = True
        self._restart(f"installing the snapshot at index {snapshot.index}")

    # status

    def state(self) -> dict[str, Any]:
        """Raft's state for Status, the health endpoints and metrics."""
        node = self._node
        term, commit = self.term_and_commit
        leader = node.lead if node is not None else NO_MEMBER
        peers = [member.ID for member in self.membership.members() if self._id != member.ID]
        return {
            "term": term,
            "leader": leader,
            "committed": commit,
            "storage_error": self._storage_error(self._now()),
            "is_learner": self._reconfiguration.is_learner,
            "connected_since": list(self._reconfiguration.connected_since().items()),
            **({"v2": self._v2_report(peers, self._leadership.leader_since)} if self._v2_report else {}),
            "metrics": {
                **self._transport.metrics(),
                **self._writer.metrics(),
                **self._reconfiguration.metrics(),
                "etcd_server_proposals_committed_total": commit,
                "etcd_server_has_leader": int(leader != NO_MEMBER),
                "etcd_server_is_leader": int(leader == self._id),
                "etcd_server_leader_changes_seen_total": self._leadership.leaders_seen,
                "etcd_server_heartbeat_send_failures_total": self._late_heartbeats,
            },
        }
