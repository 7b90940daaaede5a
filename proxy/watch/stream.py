"""Handles one client's Watch stream in the proxy: request order, watch IDs and flow control."""

from __future__ import annotations

from functools import partial
from math import inf
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from google.protobuf.message import DecodeError

from kvorum import errors
from kvorum.base.protocol.ranges import FROM_KEY
from kvorum.base.protocol.watch_replies import (
    CANCELED,
    CREATED,
    DUPLICATE_ID,
    EMPTY_RANGE,
    NO_WATCH,
    encode_canceled,
    encode_compacted,
    encode_rejected,
)
from kvorum.base.wire.admission.accounts import CONNECTIONS
from kvorum.base.wire.admission.watches import WaitingWatches, watch_bytes
from kvorum.base.wire.grpc.calls import Fields
from kvorum.base.wire.grpc.interceptors import OnWatch
from kvorum.base.wire.routes import CancelReason
from kvorum.errors import ApiError, Status
from kvorum.pb.rpc_pb2 import WatchCreateRequest, WatchRequest, WatchResponse
from kvorum.proxy.callers.checks import credentials_of
from kvorum.proxy.namespaces.namespace import Namespace
from kvorum.proxy.tenants.tenant import Tenant
from kvorum.proxy.watch.batch import Batch, header_field
from kvorum.proxy.watch.cohort import Cohort, CohortPhase, Ids, Wire, fields_of
from kvorum.proxy.watch.fairness import IDLE_S, SHARE_BYTES, YIELD_BYTES, ResumeQueue
from kvorum.proxy.watch.group import Group
from kvorum.proxy.watch.oversized import Relay
from kvorum.proxy.watch.requests import QueuedRequest, RequestKind
from kvorum.proxy.watch.session import WatchSession
from kvorum.proxy.watch.spec import Spec, id_field_of, rejection_text
from kvorum.proxy.watch.upstream_stream import LOGIN_ERRORS, LOGIN_NEEDED
from kvorum.server.watch.options import RESUMED, flags_of

if TYPE_CHECKING:
    from kvorum.proxy.watch.hub import WatchHub

MAX_PENDING: Final = 128
MAX_PENDING_BYTES: Final = 1 << 20
"""Limits on a stream's pending requests and their size. At either limit the proxy stops reading the stream."""


class WatchStream:
    __slots__ = (
        "__weakref__",
        "_delayed",
        "_hub",
        "_last_start",
        "_min_progress",
        "_next_id",
        "_parked",
        "_pending",
        "_pending_bytes",
        "_progress_pending",
        "_reading",
        "_relay",
        "_resume_queue",
        "_sessions",
        "_tenant",
        "_waiting",
        "_watch_bytes",
        "_watch_count",
        "credentials",
        "is_closed",
        "metadata",
        "namespace",
        "on_watch",
        "pending_creates",
        "watches",
        "wire",
    )

    def __init__(
        self,
        hub: WatchHub,
        wire: Wire,
        metadata: Fields,
        namespace: Namespace | None,
        tenant: Tenant | None,
    ) -> None:
        self._hub = hub
        hub.subscribers[self] = None
        self.metadata = metadata
        self.credentials = credentials_of(metadata)
        self._tenant = tenant
        if tenant is not None:
            tenant.streams[self] = self._end_for_tenant
        self._sessions: dict[WatchSession, int] = {}
        """Where it waits for progress, with the revision of each one's first response, or 0."""
        self._min_progress = 0
        """The highest revision of a `created` or progress response that it has sent."""
        self.wire = wire
        self.on_watch: OnWatch | None = None
        self.namespace = namespace
        self.is_closed = False
        self.watches: dict[bytes, Cohort | None] = {}
        """Cohorts by ID field. None reserves the ID of a pending or compacted watch (W15)."""
        self.pending_creates: dict[bytes, QueuedRequest] = {}
        self._parked: dict[tuple[Spec, int], Cohort] = {}
        self._resume_queue: ResumeQueue | None = None
        self._relay: Relay | None = None
        self._watch_count = self._watch_bytes = 0
        self._last_start = 0
        """The highest start revision of any watch."""
        self._next_id = 0
        self._pending = 0
        self._pending_bytes = 0
        self._delayed: list[bytes] = []
        """A create that waits for the tenant's rate, and any requests that arrived before reading was paused."""
        self._waiting: WaitingWatches | None = None
        self._reading = True
        self._progress_pending = False

    # Transport callbacks.

    def on_message(self, message: bytes) -> None:
        """Handles a WatchRequest. An empty one is ignored (W19)."""
        if self._waiting is None and not self.wire.account.fits_watch():
            self._waiting = WaitingWatches(self._hub.pools.memory.waiters, self.wire.account, self._on_memory_for)
        if self._waiting is None or not self._must_wait(self._waiting, message):
            self._pace(message)
        elif self._reading and self._is_full():
            self._reading = False
            self.wire.pause_reading()

    def _must_wait(self, waiting: WaitingWatches, message: bytes) -> bool:
        try:
            return not self.is_closed and waiting.hold(WatchRequest.FromString(message), message)
        except DecodeError:
            return False  # `_handle` closes the stream

    def _on_memory_for(self, message: bytes) -> None:
        self._pace(message)
        self._maybe_resume_reading()

    def _pace(self, message: bytes) -> None:
        if self._delayed:
            self._delayed.append(message)
        else:
            self._handle(message, is_paced=False)

    def _resume_delayed(self) -> None:
        delayed, self._delayed = self._delayed, []
        self._handle(delayed[0], is_paced=True)
        for message in delayed[1:]:
            self._pace(message)
        self._maybe_resume_reading()

    def _handle(self, message: bytes, *, is_paced: bool) -> None:
        if self.is_closed:
            return
        try:
            request = WatchRequest.FromString(message)
        except DecodeError as error:
            self.end(*errors.unmarshal_error(error))
            return
        kind = request.WhichOneof("request_union")
        if kind == "create_request":
            tenant, call_later = self._tenant, self._hub.call_later
            if is_paced or tenant is None or tenant.create_pacer.take(self, self._resume_delayed, call_later):
                self._create(request.create_request, len(message))
            else:  # clients treat a rejected create as final
                self._delayed.append(message)
        elif kind == "cancel_request":
            self._cancel(request.cancel_request.watch_id, len(message))
        elif kind == "progress_request":
            self._enqueue(QueuedRequest(RequestKind.PROGRESS, self, None, len(message)))
        if self._reading and self._is_full():
            self._reading = False
            self.wire.pause_reading()

    def on_half_close(self) -> None:
        """The client sends no more requests, but its watches continue (W20)."""

    def on_cancel(self, reason: CancelReason | None) -> None:
        self._close()

    def on_writable(self) -> None:
        if (queue := self._resume_queue) is not None:
            queue.was_full = True
            queue.pace.on_writable(self._hub.now(), min((start for _, start in self._parked), default=0))
            if queue.pace.is_fast:
                self.resume()
                self._note_if_full()
                return
        self.resume_in_order()

    def resume_in_order(self) -> None:
        """Resumes parked watches by their `ResumeQueue`, until the stream is full."""
        if not self._parked or len(self.watches) == 1:
            self._resume_queue = None
            self.resume()
            return
        queue = self._resume_queue = self._resume_queue or ResumeQueue()
        queue.refill(self._parked.values())
        while (cohort := queue.pop()) is not None:
            group = cohort.group
            if self._parked.get((group.spec, cohort.next)) is not cohort:
                continue
            if cohort.auth_round != group.auth_round or cohort.next > group.position:
                self._resume_cohort(cohort)  # this sends nothing
            elif self.wire.writable:
                self._serve_share(queue, cohort)
        self._note_if_full()
        self._repeat_progress_request()
        self._maybe_resume_reading()

    def _note_if_full(self) -> None:
        if self._resume_queue is not None and not self.wire.writable:
            self._resume_queue.pace.on_full(self._hub.now())

    def _serve_share(self, queue: ResumeQueue, cohort: Cohort) -> None:
        last = queue.catch_up
        if last is not None and self in last.members and last.shares and last.shares.get(self) == 0:
            if not queue.has_timer:
                queue.has_timer, queue.was_full = True, False
                self._hub.call_later(IDLE_S, partial(self._resume_if_idle, queue))
            return
        group = cohort.group
        if cohort.next > group.buffer.floor:
            queue.count_share(group.spec, sum(item.size_bytes for item in group.buffer.since(cohort.next, SHARE_BYTES)))
        id_field = fields_of(cohort.members[self])[0]
        self._resume_cohort(cohort, SHARE_BYTES)
        joined = self.watches.get(id_field)
        if joined is not None and joined.phase is CohortPhase.PARKED and not joined.is_oversized:
            queue.push(joined)
        elif joined is not None and joined.phase is CohortPhase.BEHIND:
            queue.catch_up = joined
            joined.set_share(self, 0)

    def on_catch_up_batch(self, cohort: Cohort, batch: Batch, previous_bytes: int) -> None:
        if self._resume_queue is None:
            return
        self._note_if_full()
        self._resume_queue.count_share(cohort.group.spec, batch.size_bytes)
        if (ids := cohort.members.get(self)) is not None:
            size_bytes = previous_bytes + batch.size_bytes
            if size_bytes >= YIELD_BYTES and any(start < batch.last for _, start in self._parked):
                cohort.remove_stream(self)
                self.park(cohort.group, ids, batch.last + 1)
            else:
                cohort.set_share(self, size_bytes)
        if self.wire.writable and not (previous_bytes and self in cohort.members):
            self._hub.call_soon(self.resume_in_order)

    def _resume_if_idle(self, queue: ResumeQueue) -> None:
        queue.has_timer = False
        if not (self._parked and self.wire.writable):
            return
        if queue.was_full:
            self.resume_in_order()
        else:
            self.resume()

    def resume(self) -> None:
        """Resumes each parked watch from its revision."""
        for cohort in sorted(self._parked.values(), key=attrgetter("next")):
            if self._parked.get((cohort.group.spec, cohort.next)) is cohort:
                self._resume_cohort(cohort)
        self._repeat_progress_request()
        self._maybe_resume_reading()

    def _resume_cohort(self, cohort: Cohort, max_bytes: float = inf) -> None:
        group = cohort.group
        if cohort.is_oversized:
            self._start_relay(cohort)
        elif cohort.auth_round == group.auth_round:
            del self._parked[group.spec, cohort.next]
            group.join(self, cohort.members[self], cohort.next, max_bytes)
            group.release()
        elif cohort.auth_round is not None:
            cohort.auth_round = None
            queued = QueuedRequest(RequestKind.RECHECK, self, group.spec[:2], 0)
            queued.group, queued.cohort = self._hub.acquire_group(group.spec, self._tenant), cohort
            self._enqueue(queued)

    def _start_relay(self, cohort: Cohort) -> None:
        """The watch stays parked meanwhile. The member authorizes the relay."""
        if self._relay is None and self.wire.writable:
            id_field = fields_of(cohort.members[self])[0]
            on_done = partial(self._on_relayed, cohort, id_field)
            self._relay = Relay(self._hub, self, cohort.group.spec, id_field, cohort.next, on_done)
            self._relay.start()

    def _on_relayed(self, cohort: Cohort, id_field: bytes, next_revision: int) -> None:
        self._relay, group = None, cohort.group
        if next_revision == cohort.next:
            cohort.is_oversized = False
        elif self.watches.get(id_field) is cohort:
            cohort.discard(self, id_field)
            group.last_sent = max(group.last_sent, next_revision - 1)
            self.park(group, id_field, next_revision)
            if (
                cohort.auth_round != group.auth_round
                and (parked := self._parked[group.spec, next_revision]).auth_round is not None
            ):
                parked.auth_round = -1  # the round has changed, so it is checked again
            if not cohort.size:
                del self._parked[group.spec, cohort.next]
                group.release()
        self.resume()

    def on_rechecked(self, cohort: Cohort, header: bytes, denial: Status | None) -> None:
        group = cohort.group
        if self._parked.get((group.spec, cohort.next)) is not cohort:
            return  # its watches were canceled
        if denial is None:
            cohort.auth_round = group.auth_round
            self._resume_cohort(cohort)
            self._repeat_progress_request()
        elif denial in LOGIN_ERRORS:
            self.end(*LOGIN_NEEDED)
        else:
            for id_field in fields_of(cohort.members[self]):
                if not self.is_closed:
                    self._remove_watch(cohort, id_field)
                    self.wire.send(encode_canceled(header, id_field, rejection_text(*denial)))

    def _repeat_progress_request(self) -> None:
        if self._progress_pending and not self.is_closed:
            self._progress_pending = False
            self._enqueue(QueuedRequest(RequestKind.PROGRESS, self, None, 0))

    # Requests.

    def _create(self, request: WatchCreateRequest, size_bytes: int) -> None:
        key = request.key or b"\0"  # an empty key is taken as one zero byte (W8)
        range_end = request.range_end
        start = request.start_revision
        watch_id = request.watch_id
        id_field = id_field_of(watch_id)
        if start < 0:
            reason = errors.COMPACTED.message  # rejected with the compaction error (W9)
        elif range_end and range_end != FROM_KEY and range_end <= key:
            reason = EMPTY_RANGE
        elif watch_id and id_field in self.watches:
            reason = DUPLICATE_ID
        elif (limit_error := self._admit(key, range_end)) is not None:
            reason = limit_error
        else:
            if not watch_id:
                id_field = self._next_free_id()
            namespace = self.namespace
            if namespace is not None:
                key, range_end = namespace.watch_interval(key, range_end)
            group = self._hub.acquire_group(Spec(key, range_end, flags_of(request) & ~RESUMED, namespace), self._tenant)
            queued = QueuedRequest(RequestKind.CREATE, self, group.spec[:2], size_bytes)
            queued.id_field = id_field
            queued.group = group
            queued.start = start
            if start > self._last_start:
                self._last_start = start
            self.watches[id_field] = None
            self.pending_creates[id_field] = queued
            if request.progress_notify:
                group.progress_watches.setdefault(self, {})[id_field] = start
            self._enqueue(queued)
            return
        if self.namespace is not None:
            key = self.namespace.key(key)
        queued = QueuedRequest(RequestKind.REJECT, self, (key, b""), size_bytes)
        queued.reason = reason
        self._enqueue(queued)

    def _admit(self, key: bytes, range_end: bytes) -> str | None:
        """Counts a new watch, or returns the reason for rejecting it."""
        tenant = self._tenant
        if tenant is not None:
            try:
                tenant.open_watch()
            except ApiError as error:
                if self.on_watch is not None:
                    if self.namespace is not None:
                        key, range_end = self.namespace.watch_interval(key, range_end)
                    self.on_watch(key, range_end, *error.status)
                return rejection_text(*error.status)
        self._hub.watches += 1
        self._watch_count += 1
        self._watch_bytes += (size_bytes := watch_bytes(key, range_end))
        self.wire.account.charge(size_bytes, CONNECTIONS)
        return None

    def _deduct_watches(self, watches: int = 1) -> None:
        """Each frees the stream's average size, because a watch has no object that could remember its own."""
        self._hub.watches -= watches
        size_bytes = self._watch_bytes * watches // max(1, self._watch_count)
        self._watch_count -= watches
        self._watch_bytes -= size_bytes
        self.wire.account.charge(-size_bytes, CONNECTIONS)
        if self._tenant is not None:
            self._tenant.close_watches(watches)

    def _end_for_tenant(self, status: Status) -> None:
        self.end(*status)

    def _next_free_id(self) -> bytes:
        """The next automatic id: a counter of the stream's own that skips ids in use (W3)."""
        while (id_field := id_field_of(self._next_id)) in self.watches:
            self._next_id += 1
        self._next_id += 1
        return id_field

    def _cancel(self, watch_id: int, size_bytes: int) -> None:
        id_field = id_field_of(watch_id)
        if id_field not in self.watches:
            return  # canceling an unknown ID gets no response (W18)
        cohort = self.watches[id_field]
        key_range = None
        if cohort is not None:
            key_range = cohort.group.spec[:2]
            self._remove_watch(cohort, id_field)
        else:
            del self.watches[id_field]
            create = self.pending_creates.pop(id_field, None)
            if create is not None:
                assert create.group is not None
                create.is_canceled = True
                create.group.remove_progress_watch(self, id_field)
                self._deduct_watches()
        queued = QueuedRequest(RequestKind.CANCEL, self, key_range, size_bytes)
        queued.id_field = id_field
        self._enqueue(queued)

    def _remove_watch(self, cohort: Cohort, id_field: bytes) -> None:
        group = cohort.group
        del self.watches[id_field]
        if (relay := self._relay) is not None and relay.id_field == id_field and not relay.has_begun:
            self._relay = None
            relay.close()
            self._hub.call_soon(self.resume)
        group.discard(cohort, self, id_field)
        if cohort.phase is CohortPhase.PARKED and not cohort.size:
            del self._parked[group.spec, cohort.next]
            group.release()
        self._deduct_watches()

    def _enqueue(self, queued: QueuedRequest) -> None:
        self._pending += 1
        self._pending_bytes += queued.size_bytes
        self._hub.enqueue(queued)

    def _is_full(self) -> bool:
        is_at_limit = self._pending >= MAX_PENDING or self._pending_bytes >= MAX_PENDING_BYTES
        is_waiting = bool(self._delayed) or (self._waiting is not None and self._waiting.is_full)
        return is_at_limit or is_waiting or not self.wire.writable

    def complete_request(self, size_bytes: int) -> None:
        self._pending -= 1
        self._pending_bytes -= size_bytes
        if not self._reading:
            self._maybe_resume_reading()

    def _maybe_resume_reading(self) -> None:
        if not self._reading and not self.is_closed and not self._is_full() and self._pending <= MAX_PENDING // 2:
            self._reading = True
            self.wire.resume_reading()

    # Responses.

    def send_created(self, queued: QueuedRequest, header: bytes, revision: int) -> None:
        self._min_progress = max(self._min_progress, revision)
        self.wire.send(header + queued.id_field + CREATED)
        if not queued.is_canceled:
            self.pending_creates.pop(queued.id_field, None)

    def send_denied(self, queued: QueuedRequest, header: bytes, status: Status) -> None:
        """Rejects a create for lack of read permission (W25)."""
        if not queued.is_canceled:
            assert queued.group is not None
            del self.pending_creates[queued.id_field]
            del self.watches[queued.id_field]
            queued.group.remove_progress_watch(self, queued.id_field)
            self._deduct_watches()
        self.wire.send(encode_rejected(header, rejection_text(*status)))

    def send_rejected(self, header: bytes, reason: str) -> None:
        self.wire.send(encode_rejected(header, reason))

    def send_canceled(self, header: bytes, id_field: bytes) -> None:
        self.wire.send(header + id_field + CANCELED)

    def await_progress(self) -> None:
        """Waits on every upstream stream that serves a watch. There is no response without one (WP7)."""
        self._stop_waiting()
        self._sessions = self._serving_sessions()
        for session in list(self._sessions):
            session.await_progress(self)
        if not self._sessions:
            self.on_progress_timeout()

    def _serving_sessions(self) -> dict[WatchSession, int]:
        groups = {cohort.group: None for cohort in self.watches.values() if cohort is not None}
        return {self._hub.sessions[group.upstream.key]: 0 for group in groups if group.upstream is not None}

    def _stop_waiting(self) -> None:
        sessions, self._sessions = self._sessions, {}
        for session in sessions:
            session.remove_waiter(self)

    def on_progress(self, session: WatchSession, revision: int, header: bytes) -> None:
        """Reports a revision up to which all watches are complete (WP6). While keys are written, each upstream stream
        responds with another revision. Any of them is recent enough."""
        self._sessions[session] = self._sessions[session] or revision
        complete = self._complete_revision()
        if complete >= min(filter(None, self._sessions.values())):
            self._stop_waiting()
            self._min_progress = max(self._min_progress, complete)
            reply = WatchResponse.FromString(header)
            reply.header.revision, reply.watch_id = complete, NO_WATCH
            # Sent even if the stream is full: its requests are then not read, which bounds these responses (WP9).
            self.wire.send(reply.SerializeToString())
        elif self._serving_sessions().keys() - self._sessions.keys():  # a watch has moved
            self.await_progress()

    @property
    def expects_progress(self) -> bool:
        """Whether a member would still respond: it is only late, or the watches are catching up."""
        if not all(self._sessions.values()) and self._hub.version.has_ordered_progress is not False:
            return True
        return any(cohort is not None and cohort.phase is CohortPhase.BEHIND for cohort in self.watches.values())

    def on_progress_timeout(self) -> None:
        """A progress request is still unanswered. If flow control is the cause, it is repeated later (WP9)."""
        if self._serving_sessions().keys() - self._sessions.keys():
            self.await_progress()
        else:
            self._stop_waiting()
            self._progress_pending = bool(self._parked)

    def _complete_revision(self) -> int:
        """The revision that all watches have reached; 0 unless they are live and none starts just after it (WP4). A
        watch may be further ahead only if the client cannot know that: it would resume from this revision."""
        cohorts = set(self.watches.values())
        groups = [cohort.group for cohort in cohorts if cohort is not None and cohort.phase is CohortPhase.LIVE]
        revision = min((group.position for group in groups), default=0)
        known = max(self._min_progress, self._last_start)
        is_ahead = any(group.position > revision and max(known, group.last_sent) > revision for group in groups)
        return 0 if is_ahead or len(groups) < len(cohorts) or revision + 1 == self._last_start else revision

    def end_watch(self, id_field: bytes, reply: WatchResponse) -> None:
        header = header_field(reply.header) if reply.HasField("header") else b""
        self._deduct_watches()
        if reply.compact_revision:
            self.watches[id_field] = None
            self.wire.send(encode_compacted(header, id_field, reply.compact_revision))
        else:
            del self.watches[id_field]
            self.wire.send(encode_canceled(header, id_field, reply.cancel_reason))

    # Flow control.

    def park(self, group: Group, ids: Ids, next_revision: int, *, is_oversized: bool = False) -> None:
        self._note_if_full()
        key = (group.spec, next_revision)
        cohort = self._parked.get(key)
        if cohort is None:
            cohort = self._parked[key] = Cohort(group, CohortPhase.PARKED, next_revision)
            group.hold()
        cohort.is_oversized = cohort.is_oversized or is_oversized
        cohort.add(self, ids)

    # Closing.

    def end(self, code: int, text: str) -> None:
        if not self.is_closed:
            self._close()
            self.wire.end(code, text)

    def _close(self) -> None:
        if self.is_closed:
            return
        self.is_closed = True
        if self._waiting is not None:
            self._waiting.close()
            self._waiting = None
        relay, self._relay = self._relay, None
        if relay is not None:
            relay.close()
        self._deduct_watches(len(self.watches) - self._count_compacted())
        if self._tenant is not None:
            del self._tenant.streams[self]
            self._tenant.create_pacer.waiting.pop(self, None)
        users: list[tuple[Group, int]] = []
        for cohort in set(self.watches.values()):
            if cohort is not None:
                users.append((cohort.group, cohort.group.remove_stream(cohort, self)))
                if cohort.phase is CohortPhase.PARKED:
                    cohort.group.release()
        self._hub.release_users(users)
        for queued in self.pending_creates.values():
            assert queued.group is not None
            queued.group.progress_watches.pop(self, None)
        self.watches.clear()
        self.pending_creates.clear()
        self._parked.clear()
        self._resume_queue = None
        self._stop_waiting()
        self._hub.remove_stream(self)

    def _count_compacted(self) -> int:
        return sum(cohort is None for cohort in self.watches.values()) - len(self.pending_creates)
