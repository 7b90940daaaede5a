"""The raft process's logic: connects the Raft core to the WAL, peers and local processes. The simulator runs it too.

It has no sockets, clock or threads. Its inputs are local frames, peer messages, ticks and completed disk writes. Each
leads to `_process_ready`, which processes the core's Ready batches.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Any, Final

from kvorum.base.protocol import admission
from kvorum.base.protocol.admission import Admission
from kvorum.node.cluster_settings import QuotaUse
from kvorum.node.config import Config
from kvorum.node.eligibility import FenceCause
from kvorum.node.links.frames import (
    APPLIED,
    DISK_PRESSURE,
    FLUSHED,
    HEADER_BYTES,
    PROGRESS,
    QUOTA_USE,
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
from kvorum.node.raft import changes, start
from kvorum.node.raft.batching import Batching
from kvorum.node.raft.capability_gate import CapabilityGate
from kvorum.node.raft.core import APPEND_THREAD, NO_MEMBER, PeerNotFound, ProposalDropped, RawNode
from kvorum.node.raft.core.messages import DATA, TYPE, Entry, EntryType, Message, MessageType, Snapshot
from kvorum.node.raft.delivery import Delivery
from kvorum.node.raft.departure import Departure
from kvorum.node.raft.forwarding import JOIN_KINDS, Forwarder
from kvorum.node.raft.host import HostRuntime, HostStorage, JoinHost
from kvorum.node.raft.joining import Joining
from kvorum.node.raft.leadership import Leadership
from kvorum.node.raft.lifecycle import STOPPED, Lifecycle
from kvorum.node.raft.log_loss import REVEALING_TYPES, add_known_index, proves_loss
from kvorum.node.raft.proposals import QueuedBatch
from kvorum.node.raft.proposer import Proposer
from kvorum.node.raft.read_context import ReadContext
from kvorum.node.raft.reconfiguration import Reconfiguration
from kvorum.node.raft.retention import Retention
from kvorum.node.raft.stalls import StallDetector
from kvorum.node.raft.transport import Transport
from kvorum.node.raft.witness import StartingPoint
from kvorum.node.raft.writer import LogWriter
from kvorum.pb.internal_pb2 import MembershipState
from kvorum.pb.join_pb2 import JoinRequest, JoinResponse, JoinStatus

BACKLOG_GAP_S: Final = 0.0002
"""An input that follows the previous work this closely was already waiting, and others may be queued behind it."""


class Driver:
    """One member's Raft core with its WAL, local links and peer transport.

    `remotes` are the peers known before the log supplies the membership; a joining member needs them to respond.
    """

    def __init__(
        self,
        *,
        member_id: int,
        incarnation: int,
        config: Config,
        remotes: Mapping[int, Sequence[str]],
        links: Streams,
        indexes: SharedIndexes,
        transport: Transport,
        storage: HostStorage,
        runtime: HostRuntime,
        lifecycle: Lifecycle,
        v2_report: Callable[[Sequence[int], float], dict[str, Any]] | None = None,
        join_host: JoinHost | None = None,
    ) -> None:
        log, now, logger = storage.log, runtime.now, runtime.logger
        self._id = member_id
        self._config = config
        self._links = links
        self._transport = transport
        self._storage = storage
        self._now = now
        self._unix_s = runtime.unix_s
        self._random = runtime.random
        self._logger = logger
        self._call_soon = runtime.call_soon
        self._lifecycle = lifecycle
        self._v2_report = v2_report
        self._request_timeout_s = config.request_timeout_s
        fronts = [Process.FRONT + i for i in range(config.front_workers)]
        self._read_context = ReadContext(member_id, incarnation)
        writer = LogWriter(log, storage.disk, self._deliver_responses, self._on_snapshot_recorded, now, logger)
        self._writer = writer
        self._delivery = delivery = Delivery(links, log, now, indexes)
        self._forwarder = forwarder = Forwarder(member_id, incarnation, fronts, links, transport, delivery, logger)
        self._leadership = leadership = Leadership(self._read_context, config, links, fronts, now, logger)
        self._departure = departure = Departure(now, delivery.is_delivered, config.request_timeout_s)
        reconfiguration = Reconfiguration(
            member_id, config, remotes, transport, leadership, forwarder, departure, now, logger
        )
        self._reconfiguration = reconfiguration
        self._stall_detector = StallDetector(
            config, delivery, indexes, writer, log, reconfiguration, forwarder, now, logger
        )
        self._capability_gate = CapabilityGate(
            member_id, transport.connected_since, forwarder.reject_batch, now, logger
        )
        self._batching = Batching(
            now, leadership.is_quorum_near, runtime.is_cpu_saturated, runtime.call_later, self._schedule_processing
        )
        self._proposer = Proposer(writer, delivery, transport, now, logger, forwarder.reject_local, self._batching)
        self._retention = Retention(config, links, storage, writer, transport, reconfiguration, now, logger)
        self.quota_use = QuotaUse()
        """As apply has reported it last."""
        self._joining: Joining | None = None
        if join_host is not None:
            joining = self._joining = Joining(
                member_id, config, reconfiguration, transport, storage, runtime, join_host, lambda: self.quota_use
            )
            self._retention.is_store_damaged = lambda: bool(joining.damage)
        self._is_processing = False
        self._is_scheduled = False
        self._new_proposals: list[QueuedBatch] = []  # for the next `_process_ready`
        self._processed_at = 0.0
        self._has_begun_transfer = False  # for shutdown, in any state
        self._should_advance_ticks = config.initial_election_tick_advance

    @property
    def membership(self) -> Membership:
        """The membership as of the last entry released to apply."""
        return self._reconfiguration.membership

    @property
    def membership_index(self) -> int:
        """An entry since which `membership` has not changed."""
        return self._reconfiguration.last_change_index

    @property
    def has_joined(self) -> bool:
        """Whether this member is in the cluster and awaits no automatic promotion, also in apply's view."""
        membership = self.membership
        is_member = membership.get(self._id) is not None and self._id not in membership.join.joining
        return is_member and self._delivery.applied_index >= self.membership_index

    @property
    def term_and_commit(self) -> tuple[int, int]:
        source = self._lifecycle.node or self._storage.log.hard_state
        return source.term, source.commit

    # inputs; `TransportHandlers` describes those from peers

    def on_control(self, frames: Sequence[Frame]) -> None:
        """Handles control frames from local processes. Also call it when they grant credit."""
        lifecycle = self._lifecycle
        if lifecycle.state is STOPPED:
            return
        for frame in frames:
            kind = frame.kind
            if kind == Kind.READ_INDEX_REQUEST:
                if lifecycle.node is not None:
                    (read_id,) = READ_INDEX_REQUEST.unpack_from(frame.data, HEADER_BYTES)
                    lifecycle.node.read_index(self._read_context.pack(read_id))
            elif kind == Kind.PROGRESS:
                self._delivery.on_progress(*PROGRESS.unpack_from(frame.data, HEADER_BYTES))
            elif kind == Kind.FLUSHED:
                self._retention.on_flushed(*FLUSHED.unpack_from(frame.data, HEADER_BYTES))
            elif kind == Kind.DISK_PRESSURE:
                self._retention.on_disk_pressure(*DISK_PRESSURE.unpack_from(frame.data, HEADER_BYTES))
            elif kind == Kind.QUOTA_USE:
                self.quota_use = QuotaUse(*QUOTA_USE.unpack_from(frame.data, HEADER_BYTES))
            elif kind == Kind.MEMBERS:
                self.membership.copy_published(MembershipState.FromString(frame.data[HEADER_BYTES:]))
                self._update_gate()
            elif kind == Kind.READ_GRANT_RETURNED:
                self._leadership.on_read_grant_returned()
            elif kind == Kind.CHECKPOINT:
                self._retention.on_checkpoint(frame.data[HEADER_BYTES:])
            elif kind in (Kind.STORE_CONDITION, Kind.OUTVOTED):
                assert self._joining is not None, "raft got a frame of --join without that flag"
                self._joining.on_control(frame)
            elif kind == Kind.APPLIED:
                state = MembershipState.FromString(frame.data[HEADER_BYTES + APPLIED.size :])
                index, term = APPLIED.unpack_from(frame.data, HEADER_BYTES)
                self._start(index, term, state)
            else:
                assert kind == Kind.STATE_REQUEST, f"raft got a control frame of kind {kind}"
                self._links.send_control(frame.sender, Kind.STATE, state_response(frame, self.state()))
        if lifecycle.node is not None:
            self._delivery.send_backlog()  # there may be credit again
            self._schedule_processing()

    def on_data(self, frames: Sequence[Frame]) -> None:
        """Handles proposals and leader-bound requests from the fronts and apply."""
        node = self._lifecycle.active_node
        if node is None and self._lifecycle.state is STOPPED:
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
                if node is not None:  # no request can precede the start
                    for request in changes.decode_requests(frame.data, HEADER_BYTES):
                        self._reconfiguration.handle_request(node, request)
            elif kind == Kind.FORWARDS:
                self._forwarder.forward_reads(node, frame.data[HEADER_BYTES:])
            else:
                assert kind == Kind.FORWARD_REPLIES, f"raft got a frame of kind {kind}"
                self._forwarder.route_replies(frame.data[HEADER_BYTES:])
        if node is not None and not self._writer.is_single_voter:
            self._new_proposals += new_proposals
            self._schedule_processing()
            return
        can_skip_ready = len(new_proposals) + reply_frames == len(frames) and self._leadership.has_granted_reads
        is_committed = True
        if new_proposals := self._capability_gate.admit(new_proposals):
            self._delivery.hand_back_replies()
            is_committed = self._proposer.propose(node, new_proposals, may_speculate=can_skip_ready)
        if not (is_committed and can_skip_ready):  # otherwise it would find no work but double the cost
            self._process_ready()

    @property
    def awaits_replies(self) -> bool:
        """After `on_data`: whether a client is waiting only for apply's responses to be forwarded."""
        return self._delivery.awaits_replies

    def on_messages(self, sender: int, messages: Sequence[Message]) -> None:
        if (node := self._lifecycle.active_node) is None:
            return
        for message in messages:
            assert message.sender == sender or message.type in (MessageType.PROP, MessageType.READ_INDEX)
            if message.type is MessageType.PROP:
                if not changes.is_valid_proposal(message.entries):  # it would crash every member on each replay
                    self._logger.warn("dropped a malformed proposal", sender=f"{sender:x}")
                elif message.entries[0][TYPE] == EntryType.NORMAL:
                    deadline = self._now() + self._request_timeout_s
                    self._new_proposals += [QueuedBatch(deadline, 0, entry[DATA]) for entry in message.entries]
                else:
                    self._reconfiguration.propose(node, message)
                continue
            if message.type is MessageType.SNAP:
                continue  # these come only with their checkpoint (`on_snapshot_received`)
            if message.type in REVEALING_TYPES and proves_loss(node, message):
                text = "a peer reports entries that this member's WAL has lost"
                self._logger.error(text, remote_peer_id=f"{sender:x}", last_index=node.last_index)
                self._lifecycle.on_outdated(FenceCause.BEHIND)
                return
            try:
                node.step(message)
            except (PeerNotFound, ProposalDropped) as error:
                self._logger.debug("dropped a message", sender=f"{sender:x}", type=message.type.name, error=repr(error))
        self._schedule_processing()

    def on_forward(self, sender: int, payload: bytes) -> None:
        if (node := self._lifecycle.active_node) is not None:
            if payload[:1] not in JOIN_KINDS:
                handle_request = self._reconfiguration.handle_request
                self._forwarder.on_forward(node, sender, payload, handle_request, self._stall_detector.on_peer_applied)
            elif self._joining is not None:
                self._joining.on_forward(node, sender, payload[:1], payload[1:])
            self._process_ready()

    def on_join_request(self, request: JoinRequest, reached_urls: Collection[str]) -> JoinResponse:
        """Only with --join, as is `join_status`."""
        assert self._joining is not None
        response = self._joining.on_request(self._lifecycle.active_node, request, reached_urls)
        self._process_ready()
        return response

    def join_status(self) -> JoinStatus:
        assert self._joining is not None
        return self._joining.status(self._lifecycle.active_node)

    def repair_status(self) -> str:
        assert self._joining is not None
        return self._joining.repair_status

    def on_unreachable(self, member: int) -> None:
        if (node := self._lifecycle.active_node) is not None:
            self._leadership.on_unreachable(member)
            node.report_unreachable(member)
            self._schedule_processing()

    def on_snapshot_sent(self, member: int, ok: bool) -> None:
        self._retention.on_sent(member)
        if (node := self._lifecycle.active_node) is not None:
            node.report_snapshot(member, failed=not ok)
            self._process_ready()

    def on_snapshot_too_large(self) -> None:
        """The disk has no space for the leader's snapshot, so the WAL, which it would replace, gives up its own."""
        self._retention.on_disk_pressure(True)

    def on_snapshot_received(self, message: Message) -> None:
        assert message.snapshot is not None
        if (node := self._lifecycle.active_node) is not None:
            node.step(message)
            self._process_ready()
        if self._lifecycle.installing_index != message.snapshot.index:
            self._storage.received_snapshots.reject(message.snapshot.index)

    def on_removed(self) -> None:
        """A peer reports that this member was removed; the entry itself may never arrive."""
        node = self._lifecycle.active_node
        if node is not None:
            self._departure.on_reported(node.commit)
        if node is None or self._reconfiguration.should_exit:
            self._lifecycle.on_removed()

    def on_moved(self) -> None:
        self._lifecycle.on_outdated(FenceCause.COPY)

    def tick(self) -> None:
        """A heartbeat interval has passed."""
        self._process_ready()  # the WAL must have the entries before it gets a commit index that covers them
        if (node := self._lifecycle.active_node) is None:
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
        if self._joining is not None:
            self._joining.tick(node)
        self._reconfiguration.expire_transfers(node)
        matches = [progress.match for progress in node.progress.values()] if node.is_leader else []
        self._retention.tick(matches, self._delivery.applied_index)
        self._persist_membership_commit()
        if self._reconfiguration.should_exit:
            self._lifecycle.on_removed()
        self._process_ready()

    @property
    def needs_frequent_ticks(self) -> bool:
        """False for the idle leader of a cluster of one, which has no heartbeat to send and no election to await."""
        node = self._lifecycle.active_node
        if node is None or not (node.is_leader and node.is_single_member()):
            return True
        return self._proposer.has_queued or self._writer.is_blocked or self._delivery.applied_index < node.last_index

    def _update_gate(self) -> None:
        if admitted := self._capability_gate.update(self.membership):
            self._delivery.hand_back_replies()
            self._proposer.propose(self._lifecycle.node, admitted)

    # the core

    def start_as_witness(self, point: StartingPoint, damage: str) -> None:
        """Starts without apply, so the committed entries stay in the WAL."""
        assert self._joining is not None
        self._joining.on_damage(damage)
        self._delivery.stop()
        self._start(*point)

    def _start(self, index: int, term: int, state: MembershipState) -> None:
        """Starts the core at apply's `index`. The WAL must hold that entry and all later ones."""
        assert self._lifecycle.node is None, "apply reported its position twice"
        config, log = self._config, self._storage.log
        if index < log.snapshot.index and self._storage.received_snapshots.is_install_pending():
            self._lifecycle.restart(f"apply started before the snapshot at index {log.snapshot.index} was installed")
            return
        start.check_applied(log, config, index, term)
        if config.force_new_cluster:
            bump = config.forced_revision_bump
            start.force_new_cluster(log, self._id, state, index, bump, self._unix_s(), self._logger)
        if self._joining is not None and (urls := self._joining.unconfirmed_urls(index, state)):
            self._lifecycle.suspend(urls)
            return
        conf_state = self._reconfiguration.start(index, state)
        hard_state = start.initial_hard_state(log, index)
        core = start.core_config(config, self._id, index)
        log_core = partial(start.log_core, self._logger)
        node = RawNode(core, self._retention.storage, hard_state, conf_state, self._random, log_core)
        self._lifecycle.start(node)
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
        lifecycle = self._lifecycle
        node = lifecycle.active_node
        if node is None or self._is_processing:
            return
        self._is_processing = True
        try:
            if self._new_proposals or self._proposer.can_propose_queued(node):
                proposals, self._new_proposals = self._new_proposals, []
                self._delivery.hand_back_replies()
                self._proposer.propose(node, self._capability_gate.admit(proposals))
            self._reconfiguration.propose_next(node)
            while node.has_ready() and lifecycle.state is not STOPPED:
                self._handle_ready(node)
                if self._leadership.needs_catch_up_index(node):
                    self._leadership.send_read_index(node)
                self._reconfiguration.propose_next(node)
            if self._leadership.announce(node, self._delivery.released_index):
                self._delivery.reset_stall_timer()
                self._proposer.drop_from(Process.APPLY)
                self._reconfiguration.on_leader(node)
            self._retention.request_snapshot_for_follower()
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
        if len(committed) == 1 and is_awaited and not ready.entries and committed[0][TYPE] == EntryType.NORMAL:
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
            if origins is None and node.lead == NO_MEMBER:
                add_known_index(outgoing, self.membership)
            self._transport.send(outgoing)
        if ready.read_states:
            for read in ready.read_states:
                self._leadership.on_read_index(node, read.index, read.context)
        if committed:
            self._deliver_committed(node, committed)
        if append is not None:
            if append.snapshot is not None:
                self._lifecycle.begin_install(append.snapshot.index)
                self._delivery.stop()
            self._writer.write(append)
        if ready.committed:
            node.applied(ready.committed)

    def _deliver_responses(self, responses: Sequence[Message]) -> None:
        node = self._lifecycle.node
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
            if node.lead == NO_MEMBER:
                add_known_index(outgoing, self.membership)
            self._transport.send(outgoing)
        self._process_ready()

    # committed entries

    def _deliver_committed(self, node: RawNode, entries: list[Entry]) -> None:
        for entry in entries:
            if entry[TYPE] != EntryType.NORMAL:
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
            for _ in range(start.election_ticks(self._config) - 2):
                node.tick()

    # shutdown

    def on_heartbeat_late(self, late_s: float) -> None:
        """A tick was late, so followers may have suspected this leader."""
        if (node := self._lifecycle.node) is not None:
            self._leadership.on_heartbeat_late(node, late_s)

    def transfer_leadership(self) -> None:
        """Transfers leadership before shutdown (S50, S52)."""
        if self._reconfiguration.transfer_for_shutdown(self._lifecycle.node):
            self._has_begun_transfer = True
            self._process_ready()

    @property
    def is_leader(self) -> bool:
        return self._lifecycle.node is not None and self._lifecycle.node.is_leader

    @property
    def is_transferring_leadership(self) -> bool:
        """Whether the transfer before shutdown is in progress, or proposals still wait for the new leader."""
        node = self._lifecycle.node
        if node is None or not self._has_begun_transfer:
            return False
        if node.is_leader:
            return node.lead_transferee != NO_MEMBER
        return node.lead == NO_MEMBER or self._proposer.has_queued or bool(self._new_proposals)

    def _on_snapshot_recorded(self, snapshot: Snapshot) -> None:
        """The WAL now starts after the snapshot, so all processes restart from it."""
        self._storage.received_snapshots.mark_for_install(snapshot.index)
        self._lifecycle.restart(f"installing the snapshot at index {snapshot.index}")

    # status

    def state(self) -> dict[str, Any]:
        """Raft's state for Status, the health endpoints and metrics."""
        node = self._lifecycle.node
        term, commit = self.term_and_commit
        leader = node.lead if node is not None else NO_MEMBER
        peers = [member.ID for member in self.membership.members() if self._id != member.ID]
        return {
            "term": term,
            "leader": leader,
            "committed": commit,
            "storage_error": self._storage.stall_error(self._now()),
            "is_learner": self._reconfiguration.is_learner,
            "connected_since": list(self._reconfiguration.connected_since().items()),
            **({"v2": self._v2_report(peers, self._leadership.leader_since)} if self._v2_report else {}),
            "metrics": {
                **self._transport.metrics(),
                **self._writer.metrics(),
                **self._reconfiguration.metrics(),
                **self._leadership.metrics(),
                **(self._joining.metrics() if self._joining else {admission.METRIC: [[[Admission.NO_JOIN], 1]]}),
                "etcd_server_proposals_committed_total": commit,
                "etcd_server_has_leader": int(leader != NO_MEMBER),
                "etcd_server_is_leader": int(leader == self._id),
            },
        }
