"""Handles one client's Watch stream in the proxy: request order, watch IDs and flow control."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import batched, islice
from math import inf
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from kvorum.base.protocol.relayed_renewals import FORWARDED_NAME
from kvorum.base.protocol.watch_replies import (
    CREATED,
    NO_WATCH,
    encode_canceled,
    encode_compacted,
    encode_rejected,
)
from kvorum.base.tenancy.time_slices import Steps
from kvorum.base.wire.grpc.calls import Fields
from kvorum.base.wire.routes import CancelReason
from kvorum.errors import PERMISSION_DENIED, ApiError, Status
from kvorum.pb.rpc_pb2 import WatchCreateRequest, WatchRequest, WatchResponse
from kvorum.proxy.callers.checks import credentials_of
from kvorum.proxy.namespaces.namespace import Namespace
from kvorum.proxy.tenants.tenant import Tenant
from kvorum.proxy.watch.batch import Batch, header_field
from kvorum.proxy.watch.cohort import Cohort, CohortPhase, Wire, fields_of, first_field_of
from kvorum.proxy.watch.oversized import Relay
from kvorum.proxy.watch.progress import ProgressWait
from kvorum.proxy.watch.requests import QueuedRequest, RequestKind
from kvorum.proxy.watch.spec import Spec
from kvorum.proxy.watch.states import Authorization
from kvorum.proxy.watch.upstream_stream import LOGIN_ERRORS, LOGIN_NEEDED
from kvorum.server.watch.options import RESUMED, flags_of
from kvorum.server.watch.resume_order import ResumeOrder
from kvorum.server.watch.stream import STEP_WATCHES, BaseWatchStream, rejection_text

if TYPE_CHECKING:
    from kvorum.proxy.watch.hub import WatchHub

SHARE_BYTES: Final = 8 << 10
"""The buffered events that a parked watch gets before the next is chosen."""

IDLE_S: Final = 0.5
"""How long a writable stream waits for a watch that gets its events from the member, before all others resume."""

_Resume = Callable[[Sequence[Cohort]], None]


class WatchStream(BaseWatchStream[Cohort | None]):
    """A watch has no cohort while its create is pending, or after a compaction has canceled it."""

    wire: Wire
    token = ""
    """Its token or forwarded name, as in a relayed request."""
    identity = b""
    user_name: bytes | None = None
    _relay: Relay | None = None
    _order: ResumeOrder | None = None
    _catch_up: Cohort | None = None
    """The last cohort that has reserved the stream for a response from the member."""
    _was_full: bool | None = None
    """Whether the stream has been full since the timer for `IDLE_S` started; None without that timer."""
    _next_pass: _Resume | None = None
    """How the scheduled pass over very many parked cohorts resumes them, unless it has begun."""
    _progress: ProgressWait | None = None
    """From its first progress request on."""

    def __init__(
        self,
        hub: WatchHub,
        wire: Wire,
        metadata: Fields,
        namespace: Namespace | None,
        tenant: Tenant | None,
    ) -> None:
        super().__init__(wire, hub.pools.memory.waiters)
        self._hub = hub
        hub.subscribers[self] = None
        self.metadata = metadata
        self.credentials: Fields = credentials_of(metadata)
        self._tenant = tenant
        if tenant is not None:
            tenant.streams[self] = self._end_for_tenant
        self.min_progress = 0
        """The highest revision of a `created` or progress response that it has sent."""
        self.namespace = namespace
        self.pending_creates: dict[bytes, QueuedRequest] = {}
        self.parked_cohorts: dict[tuple[Spec, int], Cohort] = {}
        self.last_start = 0
        """The highest start revision of any watch."""
        self._delayed: list[tuple[WatchRequest, int]] = []
        """A create that waits for the tenant's rate, and any requests that arrived before reading was paused."""
        self._progress_pending = False

    def set_token(self, token: str) -> None:
        if token:
            self.token = token
        if token.startswith(FORWARDED_NAME):
            self.user_name = token.removeprefix(FORWARDED_NAME).encode()

    def on_cancel(self, reason: CancelReason | None) -> None:
        if self.is_open:
            self._leave_tenant()
            self._close_relay()
            self._on_departure(self._hub.time_share)

    def on_retire(self, status: Status) -> bool:
        if not self.is_retiring:
            self.is_retiring = True
            self._hub.retire_soon(self, status)
        return True

    # Parked watches.

    def on_writable(self) -> None:
        if self._was_full is not None:
            self._was_full = True
        if self.parked_cohorts and len(self.watches) > 1:
            self._order = self._order or ResumeOrder()
            self._order.on_writable(list(islice(self.parked_cohorts.values(), STEP_WATCHES)), self._hub.now())
        else:
            self._order = self._catch_up = None
        self._resume_in_order()

    def _visit_parked(self, resume: _Resume) -> None:
        """Passes the parked cohorts to `resume`. Very many go in steps, the longest parked first."""
        if len(self.parked_cohorts) <= STEP_WATCHES:
            resume(list(self.parked_cohorts.values()))
            return
        is_scheduled = self._next_pass is not None
        self._next_pass = resume
        if not is_scheduled:
            share = self._hub.time_share
            share.defer(partial(share.run, self._pass_over_parked()))  # later calls of this iteration share the pass

    def _pass_over_parked(self) -> Steps:
        """It ends once the stream is full, because `on_writable` begins another."""
        resume, self._next_pass = self._next_pass, None
        assert resume is not None
        for cohorts in batched(list(self.parked_cohorts.values()), STEP_WATCHES, strict=False):
            if self.is_closed or not self.wire.writable:
                return
            resume(cohorts)
            yield

    def _resume_in_order(self) -> None:
        """Resumes parked watches until the stream is full, or reserved for a response from the member."""
        self._visit_parked(self._resume_in_rounds)

    def _resume_in_rounds(self, cohorts: Sequence[Cohort]) -> None:
        order = self._order
        if order is None or order.pace.is_fast:
            self._resume_together(cohorts)
        else:
            self._resume_each([cohort for cohort in cohorts if not self._has_events(cohort)])
            id_fields = [first_field_of(cohort.members[self]) for cohort in cohorts if self._is_parked(cohort)]
            while self._may_serve() and (ready := self._ready_cohorts(id_fields)):
                for cohort in order.next_round(ready):
                    if self._may_serve() and self._is_parked(cohort):
                        self._serve_share(order, cohort)
            self._resume_each(())
        self._note_if_full()

    def _ready_cohorts(self, id_fields: list[bytes]) -> list[Cohort]:
        """The parked cohorts of these watches that have events to send. A watch has another one after each share."""
        cohorts = dict.fromkeys(filter(None, map(self.watches.get, id_fields)))
        return [cohort for cohort in cohorts if cohort.phase is CohortPhase.PARKED and self._has_events(cohort)]

    def _has_events(self, cohort: Cohort) -> bool:
        is_authorized = cohort.authorization is Authorization.VALID and self not in cohort.group.suspects
        return is_authorized and not cohort.is_oversized and cohort.next_revision <= cohort.group.position

    def _is_parked(self, cohort: Cohort) -> bool:
        return self.parked_cohorts.get((cohort.spec, cohort.next_revision)) is cohort

    def _may_serve(self) -> bool:
        last = self._catch_up
        if last is None or self not in last.members or not (last.contended and last.contended.get(self)):
            return self.wire.writable
        if self._was_full is None:
            self._was_full = False
            self._hub.call_later(IDLE_S, self._resume_if_idle)
        return False

    def _note_if_full(self) -> None:
        if self._order is not None and not self.wire.writable:
            self._order.pace.on_full(self._hub.now())

    def on_parked(self) -> None:
        self._note_if_full()
        if self._progress is not None:
            self._progress.on_parked()

    def _serve_share(self, order: ResumeOrder, cohort: Cohort) -> None:
        buffer, start = cohort.group.buffer, cohort.next_revision
        if start > buffer.floor:
            order.on_served(cohort.spec, sum(item.size_bytes for item in buffer.since(start, SHARE_BYTES)), start)
        id_field = first_field_of(cohort.members[self])
        self._resume_cohort(cohort, SHARE_BYTES)
        joined = self.watches.get(id_field)
        if joined is not None and joined.phase is CohortPhase.BEHIND:
            self._catch_up = joined
            joined.set_contended(self, is_reserved=True)

    def on_catch_up_batch(self, cohort: Cohort, batch: Batch, *, was_reserved: bool) -> None:
        if self._order is None:
            return
        self._note_if_full()
        must_yield = self._order.on_served(cohort.spec, batch.size_bytes, batch.last + 1)
        if self in cohort.members:
            if must_yield and self.parked_cohorts:
                cohort.group.park(cohort, self, batch.last + 1)
            else:
                cohort.set_contended(self, is_reserved=False)
        if self.wire.writable and (was_reserved or self not in cohort.members):
            self._hub.call_soon(self._resume_in_order)

    def _resume_if_idle(self) -> None:
        was_full, self._was_full = self._was_full, None
        if self.parked_cohorts and self.wire.writable:
            (self._resume_in_order if was_full else self.resume)()

    def resume(self) -> None:
        """Resumes each parked watch from its revision."""
        self._visit_parked(self._resume_together)

    def _resume_together(self, cohorts: Sequence[Cohort]) -> None:
        self._resume_each(sorted(cohorts, key=attrgetter("next_revision")))

    def _resume_each(self, cohorts: Iterable[Cohort]) -> None:
        for cohort in cohorts:
            if self._is_parked(cohort):
                self._resume_cohort(cohort)
        self._repeat_progress_request()
        self._maybe_resume_reading()

    def _resume_cohort(self, cohort: Cohort, max_bytes: float = inf) -> None:
        group = cohort.group
        if self in group.suspects:
            return  # its verdict resumes it
        if cohort.is_oversized:
            self._start_relay(cohort)
        elif cohort.authorization is Authorization.VALID:
            group.resume(cohort, self, max_bytes)
        elif cohort.authorization is Authorization.STALE:
            group.set_authorization(cohort, Authorization.CHECKING)
            group.acquire()
            self._enqueue(QueuedRequest(RequestKind.RECHECK, self, group.spec[:2], 0, group=group, cohort=cohort))

    def _start_relay(self, cohort: Cohort) -> None:
        """The watch stays parked meanwhile. After a change of the round, the member authorizes the relay."""
        if self._relay is None and self.wire.writable and not self._is_ending:
            id_field = first_field_of(cohort.members[self])
            on_done = partial(self._on_relayed, cohort, id_field)
            self._relay = Relay(self, cohort, id_field, on_done)
            self._relay.start()

    def _on_relayed(self, cohort: Cohort, id_field: bytes, next_revision: int) -> None:
        self._relay = None
        if next_revision == cohort.next_revision:
            cohort.is_oversized = False
        elif self.watches.get(id_field) is cohort:
            cohort.group.on_relayed(cohort, self, id_field, next_revision)
        self.resume()
        self._end_if_finished()

    def on_rechecked(self, cohort: Cohort, access_round: int, header: bytes, denial: Status | None) -> None:
        """A check of its token, which was sent in that access round of the group, has a result."""
        if not self._is_parked(cohort):
            return  # its watches were canceled
        if denial is None:
            cohort.group.set_authorization(cohort, Authorization.VALID)
            if not self.token.startswith(FORWARDED_NAME):  # its identity may be of another connection
                self.user_name = None
            self._hub.access.on_authorized(self, cohort.group, fields_of(cohort.members[self]), access_round)
            self._resume_cohort(cohort)
            self._repeat_progress_request()
            return
        if denial in LOGIN_ERRORS:
            self.end(*LOGIN_NEEDED)
        if not self.is_closed:  # after an end, a very large stream keeps its other watches for a few more steps
            self._deny_watches(dict.fromkeys(fields_of(cohort.members[self]), cohort), header, denial)

    def revoke(self, cohorts: dict[bytes, Cohort]) -> None:
        """Cancels watches of one range, by ID field, because their user has lost the permission."""
        if self.on_watch is not None:
            self.on_watch(*next(iter(cohorts.values())).spec[:2], *PERMISSION_DENIED)
        self._deny_watches(cohorts, self._hub.terms.with_latest_term(self._hub.header), PERMISSION_DENIED)

    def _deny_watches(self, cohorts: dict[bytes, Cohort], header: bytes, denial: Status) -> None:
        for id_field, cohort in cohorts.items():
            if not self.is_closed:
                self._remove_watch(cohort, id_field)
                self.wire.send(encode_canceled(header, id_field, rejection_text(*denial)))
        self._end_if_finished()

    def _repeat_progress_request(self) -> None:
        if self._progress_pending and not self.is_closed:
            self._progress_pending = False
            self._request_progress(0)

    # Requests.

    def _on_request(self, request: WatchRequest, size_bytes: int) -> None:
        """A create over the tenant's rate is delayed, because clients treat a rejected one as final."""
        tenant = self._tenant if request.HasField("create_request") else None
        if self._delayed or (tenant and not tenant.create_pacer.take(self, self._resume_delayed, self._hub.call_later)):
            self._delayed.append((request, size_bytes))
        else:
            self._handle(request, size_bytes)

    def _resume_delayed(self) -> None:
        delayed, self._delayed = self._delayed, []
        for number, item in enumerate(delayed):
            if not self.is_closed:
                (self._on_request if number else self._handle)(*item)
        self._maybe_resume_reading()

    def _is_full(self) -> bool:
        return bool(self._delayed) or super()._is_full()

    def _create(self, request: WatchCreateRequest, key: bytes, range_end: bytes, size_bytes: int) -> None:
        namespace, start = self.namespace, request.start_revision
        key_range = (key, range_end) if namespace is None else namespace.watch_interval(key, range_end)
        if self._tenant is not None:
            try:
                self._tenant.open_watch()
            except ApiError as error:
                if self.on_watch is not None:
                    self.on_watch(*key_range, *error.status)
                self._reject(key, rejection_text(*error.status), size_bytes)
                return
        self._hub.watches += 1
        id_field = self._admit_watch(request.watch_id, key, range_end)
        group = self._hub.acquire_group(Spec(*key_range, flags_of(request) & ~RESUMED, namespace), self._tenant)
        queued = QueuedRequest(RequestKind.CREATE, self, group.spec[:2], size_bytes, id_field, group, start=start)
        self.last_start = max(self.last_start, start)
        self.watches[id_field] = None
        self.pending_creates[id_field] = queued
        if self._progress is not None:
            self._progress.on_new_watch(id_field)
        if request.progress_notify:
            group.progress_watches.setdefault(self, {})[id_field] = start
        self._enqueue(queued)

    def _reject(self, key: bytes, reason: str, size_bytes: int) -> None:
        key_range = (key if self.namespace is None else self.namespace.key(key), b"")
        self._enqueue(QueuedRequest(RequestKind.REJECT, self, key_range, size_bytes, reason=reason))

    def _request_progress(self, size_bytes: int) -> None:
        self._enqueue(QueuedRequest(RequestKind.PROGRESS, self, None, size_bytes))

    def _release_watches(self, count: int) -> None:
        super()._release_watches(count)
        self._hub.watches -= count
        if self._tenant is not None:
            self._tenant.close_watches(count)

    def _end_for_tenant(self, status: Status) -> None:
        self.end(*status)

    def _cancel(self, id_field: bytes, size_bytes: int) -> None:
        cohort = self.watches[id_field]
        key_range = None if cohort is None else cohort.spec[:2]
        self._discard_watch(id_field)
        self._enqueue(QueuedRequest(RequestKind.CANCEL, self, key_range, size_bytes, id_field))

    def _discard_watch(self, id_field: bytes) -> None:
        if (cohort := self.watches[id_field]) is not None:
            self._remove_watch(cohort, id_field)
        elif id_field in self.pending_creates:
            self._remove_pending_create(id_field).is_canceled = True
        else:
            del self.watches[id_field]

    def _remove_pending_create(self, id_field: bytes) -> QueuedRequest:
        del self.watches[id_field]
        create = self.pending_creates.pop(id_field)
        assert create.group is not None
        create.group.remove_progress_watch(self, id_field)
        self._release_watches(1)
        return create

    def _remove_watch(self, cohort: Cohort, id_field: bytes) -> None:
        del self.watches[id_field]
        self._resume_from.pop(id_field, None)
        if (relay := self._relay) is not None and relay.id_field == id_field and not relay.has_begun:
            self._relay = None
            relay.close()
            self._hub.call_soon(self.resume)
        cohort.group.discard(cohort, self, id_field)
        self._release_watches(1)

    def _enqueue(self, queued: QueuedRequest) -> None:
        self._add_pending(queued.size_bytes)
        self._hub.enqueue(queued)

    # Responses.

    def send_created(self, queued: QueuedRequest, header: bytes, revision: int) -> None:
        self.min_progress = max(self.min_progress, revision)
        self.wire.send(header + queued.id_field + CREATED)
        if not queued.is_canceled:
            self.pending_creates.pop(queued.id_field, None)
            if queued.group is not None and queued.id_field not in queued.group.progress_watches.get(self, ()):
                self._resume_from[queued.id_field] = queued.start or revision

    def send_denied(self, queued: QueuedRequest, header: bytes, status: Status) -> None:
        """Rejects a create for lack of read permission (W25)."""
        if not queued.is_canceled:
            self._remove_pending_create(queued.id_field)
        self.wire.send(encode_rejected(header, rejection_text(*status)))

    def await_progress(self) -> None:
        self._progress = self._progress or ProgressWait(self._hub, self)
        self._progress.begin()

    def send_progress(self, revision: int, header: bytes) -> None:
        """It is sent even if the stream is full: its requests are then not read, which bounds these responses (WP9)."""
        if self.is_detached:
            return
        self.min_progress = max(self.min_progress, revision)
        id_fields, self._resume_from = self._resume_from, {}
        if len(id_fields) <= STEP_WATCHES:
            self._set_resume_from(id_fields, revision + 1)
        else:
            parts = batched(id_fields, STEP_WATCHES, strict=False)
            self._hub.time_share.run(map(partial(self._set_resume_from, revision=revision + 1), parts))
        reply = WatchResponse.FromString(header)
        reply.header.revision, reply.watch_id = revision, NO_WATCH
        self.wire.send(reply.SerializeToString())

    def _set_resume_from(self, id_fields: Iterable[bytes], revision: int) -> None:
        """Between steps, a watch may be cancelled, and another may take its ID."""
        for id_field in id_fields:
            if id_field in self.watches:
                self._resume_from.setdefault(id_field, revision)

    def on_progress_dropped(self) -> None:
        """A progress request gets no response. If flow control is the cause, it is repeated later (WP9)."""
        self._progress_pending = bool(self.parked_cohorts)

    def end_watch(self, id_field: bytes, reply: WatchResponse) -> None:
        header = header_field(reply.header) if reply.HasField("header") else b""
        self._release_watches(1)
        self._resume_from.pop(id_field, None)
        if reply.compact_revision:
            self.watches[id_field] = None
            self.wire.send(encode_compacted(header, id_field, reply.compact_revision))
        else:
            del self.watches[id_field]
            self.wire.send(encode_canceled(header, id_field, reply.cancel_reason))
        self._end_if_finished()

    # Closing.

    def _may_send_events(self) -> bool:
        return bool(self._watch_count or self._delayed or self._relay)

    def _caught_up_watches(self, id_fields: Iterable[bytes]) -> Iterator[tuple[bytes, int, int, bytes]]:
        response = WatchResponse.FromString(self._hub.terms.with_latest_term(self._hub.header))
        for id_field in id_fields:
            if (cohort := self.watches[id_field]) is None:
                continue
            group = cohort.group
            is_caught_up = cohort.phase is CohortPhase.LIVE or cohort.next_revision == group.position + 1
            start = group.progress_watches.get(self, {}).get(id_field, 0)
            if is_caught_up and start <= group.position:  # WP4
                response.header.revision = group.position
                yield id_field, group.last_event, group.position, response.SerializeToString()

    def _leave_tenant(self) -> None:
        """Detaches the stream from its tenant, and drops its delayed requests.

        Its watches stop counting at once, so that a client at its limit can create them again on a new stream.
        """
        tenant, self._tenant = self._tenant, None
        self._delayed = []
        if tenant is not None:
            tenant.close_watches(self._watch_count)
            del tenant.streams[self]
            tenant.create_pacer.waiting.pop(self, None)

    def _close_relay(self) -> None:
        relay, self._relay = self._relay, None
        if relay is not None:
            relay.close()

    def _close(self) -> None:
        self._leave_tenant()
        cohorts = dict.fromkeys(filter(None, self.watches.values()))
        super()._close()
        self._close_relay()
        for cohort in cohorts:
            cohort.group.remove_stream(cohort, self)
        self._hub.drop_unused([cohort.group for cohort in cohorts])
        for queued in self.pending_creates.values():
            assert queued.group is not None
            queued.group.progress_watches.pop(self, None)
        self.pending_creates.clear()
        self._order = self._catch_up = None
        progress, self._progress = self._progress, None
        if progress is not None:
            progress.close()
        self._hub.remove_stream(self)
