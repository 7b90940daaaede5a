"""A client's Watch stream in the front: handles its create, cancel and progress requests in order.

All three complete at a marker (`node/links/watches.py`), so responses keep request order and carry the store's
revision. `deliveries.py` handles the messages from the watch process, and `registrations.py` flow control.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from google.protobuf.message import Message

from kvorum import errors
from kvorum.base.protocol.access_losses import NOTICE_WATCH_ID, LossLog, Range, encode_losses
from kvorum.base.protocol.watch_replies import (
    CANCELED,
    CREATED,
    NO_WATCH,
    Reply,
    encode_canceled,
    encode_rejected,
    watch_id_field,
)
from kvorum.base.wire.admission.accounts import WAIT
from kvorum.base.wire.call import CallbackCall
from kvorum.base.wire.peer import NO_PEER
from kvorum.base.wire.routes import CancelReason, ReplyStream
from kvorum.errors import Code, Status
from kvorum.node.front.member import WATCH, Caller, cached_user_of, resolve_user
from kvorum.node.front.watch.deliveries import Deliveries, MarkerCallback
from kvorum.node.front.watch.groups import ClientWatch, Registration, WatchState
from kvorum.node.front.watch.registrations import StreamRegistrations
from kvorum.node.front.watch.shared_streams import FIRST_ID, delays_others, first_revision, last_revision, renew_pin
from kvorum.node.front.watch.watch_grants import WatchGrants
from kvorum.node.links.requests import Op
from kvorum.node.links.watch_checks import name_of, without_token
from kvorum.pb.relay_pb2 import WatchExtension, WatchVerdict
from kvorum.pb.rpc_pb2 import RangeRequest, WatchCreateRequest, WatchRequest
from kvorum.server.watch.ids import WatchIds
from kvorum.server.watch.options import RESUMED, flags_of
from kvorum.server.watch.stream import MAX_PENDING, rejection_text

MIN_ANNOUNCED_WATCHES: Final = 1024
"""From so many on, the `created` responses on a proxy's shared stream have an extension. The proxy thus learns that
this member is not etcd, and may put further watches on other streams."""


class _Permit(NamedTuple):
    """Apply has authorized a create for this packed user, at this access version."""

    user: bytes
    access_version: int


_NewWatch = tuple[ClientWatch, Registration, int, _Permit | None]
"""With the size of its request, and its permit unless authentication was disabled."""


@dataclass(slots=True)
class _QueuedRequest:
    """For a create, `rejection` is why it was denied."""

    request: WatchRequest
    size_bytes: int
    awaits_permission: bool
    rejection: str = ""
    permit: _Permit | None = None


AUTH_CHANGED_REASON: Final = rejection_text(*errors.AUTH_OLD_REVISION)
"""For a create that raced with enabling authentication; clients retry on this error (A19)."""

REVOKED_REASON: Final = rejection_text(*errors.PERMISSION_DENIED)


def _extension_of(request: Message) -> WatchExtension:
    return WatchExtension.FromString(request.SerializeToString())


class WatchStream(StreamRegistrations):
    is_operator = False
    """The stream belongs to the Operator service: it requires root, and works in every state of the keyspace."""
    _has_evicted_watches = False
    _permit: _Permit | None = None
    """That of the create that is being handled."""
    _users: tuple[bytes, ...] = ()
    """The distinct users of its watches. There are several only if a proxy presents watch grants."""
    gets_losses = False
    """Whether a proxy shares its watches, and must therefore learn of losses."""
    access_version = 0
    """The last one for which all its watches were reviewed."""
    reported_version = 0
    """The access version up to which its proxy knows the losses."""

    def __init__(self, deliveries: Deliveries, wire: ReplyStream, caller: Caller) -> None:
        super().__init__(deliveries, wire)
        self._caller = caller
        if deliveries.access.losses.version:
            self.access_version = deliveries.access.losses.version
        self._queue: deque[_QueuedRequest] | None = None
        self.opened_s = deliveries.now()
        self.interval_s = deliveries.progress_interval_s()
        self._delayed_progress_requests = 0
        """Progress requests that get their response once the watches have caught up after a pause (WP9)."""
        self._progress_notify_watches: dict[ClientWatch, None] = {}
        self._ticking = False
        self._notifying = False

    @property
    def needs_leader(self) -> bool:
        return self._caller.needs_leader

    @property
    def is_of_proxy(self) -> bool:
        """Whether it serves a proxy, for which it has at least one authorized watch."""
        return self.wire.peer.session.account.is_shared and bool(self.watches)

    # transport callbacks

    def on_cancel(self, reason: CancelReason | None) -> None:
        if self.is_open:
            self._deliveries.member.count_stream_failure(WATCH, reason)
            self._on_departure(self._deliveries.member.time_share)

    def on_writable(self) -> None:
        if self.is_open:
            super().on_writable()
            self._maybe_resume_reading()

    # requests

    def _on_request(self, request: WatchRequest, size_bytes: int) -> None:
        is_create = request.HasField("create_request")
        calls = self._deliveries.member.calls
        if is_create and calls.rejection is not None and not self.is_operator:
            self.end(*calls.rejection)  # clients retry a stream, but no create
        elif not is_create and self.is_of_proxy and (revision := _extension_of(request).awaited_revision) > 0:
            self._add_pending(size_bytes)
            renew_pin(calls, revision, lambda _outcome: self.complete_request(size_bytes))
        elif self._queue or (is_create and calls.auth_enabled):
            self._queue_for_permission(request, size_bytes, is_create)
        else:
            self._permit = None
            self._handle(request, size_bytes)

    def _watch_grants(self) -> WatchGrants | None:
        """Only a proxy gets and presents watch grants. The front's own watches, as of locks, have no connection."""
        session = self.wire.peer.session
        if self.is_operator or self.wire.peer is NO_PEER or not session.account.is_shared:
            return None
        return WatchGrants(session, self._deliveries.member.calls)

    def _user_of_watch_grant(self, create: WatchCreateRequest) -> bytes | None:
        grant = _extension_of(create).grant if create.filters else b""
        grants = self._watch_grants() if grant else None
        return None if grants is None else grants.user_of_watch_grant(grant, create.key, create.range_end)

    def _queue_for_permission(self, request: WatchRequest, size_bytes: int, is_create: bool) -> None:
        """With authentication enabled, queues a create and all later requests until apply has authorized its range."""
        if self._queue is None:
            self._queue = deque()
        queued = _QueuedRequest(request, size_bytes, is_create)
        self._queue.append(queued)
        self._add_pending(size_bytes)
        if is_create and (granted := self._user_of_watch_grant(request.create_request)) is not None:
            self._request_permission(queued, granted)
        elif is_create:
            resolve_user(self._deliveries.member, self._caller, lambda user: self._request_permission(queued, user))

    def _request_permission(self, queued: _QueuedRequest, user: bytes) -> None:
        """The root role is checked even while authentication appears disabled, because this front may be behind."""
        calls, create = self._deliveries.member.calls, queued.request.create_request
        is_enabled = calls.auth_enabled

        def on_allowed(access_version: bytes) -> None:
            if is_enabled:
                queued.permit = _Permit(without_token(user), int.from_bytes(access_version))
            self._on_permission(queued, "")

        if is_enabled or self.is_operator:
            call = CallbackCall(on_allowed, lambda status: self._on_denied(queued, *status))
            range_request = RangeRequest(key=create.key or b"\0", range_end=create.range_end).SerializeToString()
            calls.read(call, Op.IS_ROOT if self.is_operator else Op.MAY_READ, range_request, user=user)
        else:
            self._on_permission(queued, "")

    def _on_denied(self, queued: _QueuedRequest, code: int, text: str) -> None:
        if code == Code.UNAVAILABLE:  # the check failed, say in an election: clients retry a stream, but no create
            self.end(code, text)
        elif text == errors.REQUEST_TOO_MANY_REQUESTS.message:
            self.end(*errors.LOGIN_DEFERRED)
        else:
            if self.on_watch is not None:
                self.on_watch(queued.request.create_request.key, queued.request.create_request.range_end, code, text)
            self._on_permission(queued, rejection_text(code, text))

    def _on_permission(self, queued: _QueuedRequest, rejection: str) -> None:
        queued.awaits_permission = False
        queued.rejection = rejection
        queue = self._queue
        while queue and not queue[0].awaits_permission and not self.is_closed:
            first = queue.popleft()
            self._pending -= 1
            self._pending_bytes -= first.size_bytes
            if first.rejection:
                self._request_marker(self._on_rejected, first.rejection, first.size_bytes)
            else:
                self._permit = first.permit
                self._handle(first.request, first.size_bytes)
        self._maybe_resume_reading()

    def _create(self, request: WatchCreateRequest, key: bytes, range_end: bytes, size_bytes: int) -> None:
        id_field, flags = self._admit_watch(request.watch_id, key, range_end), flags_of(request)
        if self.on_watch is not None:
            self.on_watch(key, range_end, 0, "")
        watch = self.watches[id_field] = ClientWatch(id_field, request.start_revision)
        self._deliveries.watches += 1
        if request.progress_notify:
            self._progress_notify_watches[watch] = None
            self._schedule_tick()
        registration = Registration(self, (key, range_end, flags & ~RESUMED), watch.start, WatchIds({id_field: watch}))
        registration.is_resumed = flags & RESUMED != 0
        self._add_pending(size_bytes)
        on_created: MarkerCallback = self._on_created
        if registration.is_resumed and 0 < watch.start < sys.maxsize:
            extension = _extension_of(request)
            if self.is_of_proxy and not self.gets_losses:
                self.gets_losses = True
                self.reported_version = self.access_version
            self.may_evict |= extension.may_evict and self.is_of_proxy
            registration.next_revision += extension.skips_start
            if extension.evicted_at and self.is_of_proxy:
                self._has_evicted_watches = True
                self._deliveries.eviction_pins.on_continued(extension.evicted_at)
            if self.is_of_proxy and not self.may_evict:
                on_created = self._skip_known_revision(registration)
        self._register(registration, on_created, (watch, registration, size_bytes, self._permit))

    def _skip_known_revision(self, registration: Registration) -> MarkerCallback:
        """Spares the watch process a large first revision that this front can serve. Returns the create's callback."""
        deliveries, first = self._deliveries, registration.next_revision
        retained = deliveries.large_replies.get(registration.spec, first) if FIRST_ID in registration.watches else None
        if retained is None and first != deliveries.oversized_revision:
            return self._on_created

        def on_created(subject: _NewWatch, revision: int) -> None:
            registration.next_revision = first
            self._on_created(subject, revision)
            if not registration.watches:
                return
            if retained is None:
                self.add_oversized(registration, first)
            elif not self.paused:
                self._send_retained(registration, *retained)
            self.pause()
            if self.wire.writable:
                self.on_writable()

        registration.next_revision = 0  # It is registered again at its position when the stream resumes.
        return on_created

    def _send_retained(self, registration: Registration, reply: Reply, last: int) -> None:
        if self._deliveries.pool.output.admit(self.wire.account, framed := reply.framed(FIRST_ID), WAIT):
            self._deliveries.events += reply.events
            registration.next_revision, registration.last_event = last + 1, last
            self.wire.send_framed(framed, reply.pieces)

    def evict_if_busy(self, registration: Registration, reply: Reply, last: int) -> bool:
        """Call it before sending the events up to revision `last`. Returns whether the watches were evicted instead."""
        if registration.is_resumed and self.is_of_proxy:
            self._deliveries.large_replies.add(registration.spec, reply, last, self.wire.account)
        if is_evicted := self.may_evict and delays_others(reply, len(registration.watches), self.wire.buffered_bytes):
            self.evict(registration, first_revision(reply))
        return is_evicted

    def evict(self, registration: Registration, next_revision: int) -> None:
        self._deliveries.eviction_pins.on_evicted(next_revision, len(registration.watches))
        header = self._deliveries.header(next_revision)
        extension = WatchExtension(evicted_at=next_revision).SerializeToString()
        watches = list(registration.watches.values())
        for watch in watches:
            self._remove_watch(watch)
        for watch in watches:
            self.wire.send(header + watch.id_field + CANCELED + extension)
        self.check_caught_up()
        self._end_if_finished()

    def _reject(self, key: bytes, reason: str, size_bytes: int) -> None:
        self._request_marker(self._on_rejected, reason, size_bytes)

    def _request_progress(self, size_bytes: int) -> None:
        self._request_marker(self._on_progress, None, size_bytes)

    def _cancel(self, id_field: bytes, size_bytes: int) -> None:
        self._discard_watch(id_field)
        self._request_marker(self._on_canceled, id_field, size_bytes)

    def _discard_watch(self, id_field: bytes) -> None:
        self._remove_watch(self.watches[id_field])

    def _remove_watch(self, watch: ClientWatch) -> None:
        del self.watches[watch.id_field]
        self._deliveries.watches -= 1
        self._release_watches(1)
        self._progress_notify_watches.pop(watch, None)
        self._resume_from.pop(watch.id_field, None)
        registration = watch.registration
        if registration is None:
            self._compacted_watches -= 1
        elif len(registration.watches) == 1:
            self._drop_registration(registration)
            registration.discard(watch)
        elif registration.group is not None:
            registration.group.discard(registration, watch)
        else:
            registration.discard(watch)

    def _request_marker(self, on_marker: Any, subject: object, size_bytes: int) -> None:
        self._add_pending(size_bytes)
        self._deliveries.request_marker(on_marker, (subject, size_bytes))

    # responses at a marker

    def _on_created(self, subject: _NewWatch, revision: int) -> None:
        if self.is_closed:
            return
        watch, registration, size_bytes, permit = subject
        if self._deliveries.auth_enabled and permit is None and watch.registration is registration:
            self._remove_watch(watch)
            self._on_rejected((AUTH_CHANGED_REASON, size_bytes), revision)
            return
        if registration.next_revision == 0:
            registration.next_revision = revision + 1
        registration.is_resumed |= registration.next_revision > revision
        response = self._deliveries.header(revision) + watch.id_field + CREATED
        self._set_user(watch, b"" if permit is None else permit.user)
        if permit is not None:
            response += self._encode_watch_grant(permit.user, registration.spec[:2])
        if self._has_evicted_watches or (self.may_evict and len(self.watches) >= MIN_ANNOUNCED_WATCHES):
            response += WatchExtension(may_evict=True).SerializeToString()
        if watch.registration is not None and watch not in self._progress_notify_watches:
            self._resume_from[watch.id_field] = watch.start or revision
        self.wire.send(response)
        access = self._deliveries.access
        if permit is not None and permit.access_version != access.losses.version and not self.is_closed:
            access.on_created(self, watch, registration.spec[:2], permit.access_version)
        self._on_registered(registration, revision)
        self.complete_request(size_bytes)

    def _set_user(self, watch: ClientWatch, user: bytes) -> None:
        """Watches of one user share the object."""
        if user not in self._users:
            self._users += (user,)
        watch.user = self._users[self._users.index(user)]

    def _encode_watch_grant(self, user: bytes, key_range: Range) -> bytes:
        """The fields that a proxy gets in a `created` response."""
        grants = self._watch_grants()
        if grants is None:
            return b""
        extension = WatchExtension(
            grant=grants.watch_grant_for(*key_range),
            identity=grants.identity_of(user),
            user=name_of(user),
            access_version=self._deliveries.access.losses.version,
        )
        return extension.SerializeToString()

    def _on_rejected(self, subject: tuple[str, int], revision: int) -> None:
        if not self.is_closed:
            self.wire.send(encode_rejected(self._deliveries.header(revision), subject[0]))
            self.complete_request(subject[1])

    def _on_canceled(self, subject: tuple[bytes, int], revision: int) -> None:
        if not self.is_closed:
            self.wire.send(self._deliveries.header(revision) + subject[0] + CANCELED)
            self.check_caught_up()
            self.complete_request(subject[1])

    def _on_progress(self, subject: tuple[None, int], revision: int) -> None:
        """Reports progress only if all watches are synced up to `revision` (WP6)."""
        if self.is_closed:
            return
        if self._was_paused:
            self._delayed_progress_requests = min(self._delayed_progress_requests + 1, MAX_PENDING)
            self.check_caught_up()
        else:
            self._send_progress(revision, 1)
        self.complete_request(subject[1])

    def check_caught_up(self) -> None:
        """Sends the progress replies that a pause has delayed, if all watches are live again."""
        self._resume_next()
        if self._was_paused and not self.parked_registrations and self.live_registrations == len(self.registrations):
            self._was_paused, self._order = False, None
            delayed, self._delayed_progress_requests = self._delayed_progress_requests, 0
            self._send_progress(self._deliveries.delivered_revision, delayed)

    def _send_progress(self, revision: int, replies: int) -> None:
        """Responds to progress requests. A full stream's requests are not read, which bounds these responses."""
        if replies and self.watches and self._is_synced(revision) and not self.is_detached:
            self._resume_from = dict.fromkeys(self._resume_from, revision + 1)
            for _ in range(replies):
                self.wire.send(self._deliveries.header(revision) + watch_id_field(NO_WATCH))

    # lost permissions (`access.py`)

    def user_of(self, watch: ClientWatch) -> bytes:
        """The packed user whose permission the watch needs."""
        return watch.user or self._certificate_user()

    def _certificate_user(self) -> bytes:
        """The user of watches from before authentication was enabled. A proxy's may serve anonymous clients."""
        if self._caller.token is not None or self.wire.peer.session.account.is_shared:
            return b""
        return cached_user_of(self._deliveries.member, self._caller) or b""

    def user_names(self) -> list[bytes | None]:
        """The names of its watches' users; None for an anonymous one."""
        return [name_of(user or self._certificate_user()) for user in self._users]

    def report_losses(self, log: LossLog) -> None:
        """Lets a proxy review the other clients that share its watches."""
        if not self.gets_losses or self.reported_version == log.version or self.is_closed:
            return
        losses = log.since(self.reported_version)
        self.reported_version = log.version
        extension = WatchExtension(losses=encode_losses(log.version, losses)).SerializeToString()
        header = self._deliveries.header(self._deliveries.delivered_revision)
        self.wire.send(header + watch_id_field(NOTICE_WATCH_ID) + extension)

    def on_verdict(self, watches: list[ClientWatch], verdict: int) -> None:
        if verdict == WatchVerdict.UNIDENTIFIED:
            self.end(*errors.AUTH_NOW_ENABLED)
        elif verdict == WatchVerdict.DENIED:
            for watch in watches:
                self._revoke(watch)
            if not self.is_closed:
                self.check_caught_up()
                self._end_if_finished()

    def _revoke(self, watch: ClientWatch) -> None:
        registration = watch.registration
        if self.is_closed or registration is None:  # the client or a compaction has cancelled it meanwhile
            return
        if self.on_watch is not None:
            self.on_watch(*registration.spec[:2], *errors.PERMISSION_DENIED)
        self._remove_watch(watch)
        header = self._deliveries.header(self._deliveries.delivered_revision)
        self.wire.send(encode_canceled(header, watch.id_field, REVOKED_REASON))

    # the timer of progress_notify

    def _schedule_tick(self) -> None:
        if not self._ticking:
            self._ticking = True
            self._deliveries.schedule_tick(self)

    def on_tick(self) -> None:
        """Requests progress for the watches that had no event in the last interval (WP3)."""
        self._ticking = False
        if self.is_closed or not self._progress_notify_watches:
            return
        self._schedule_tick()
        due: list[ClientWatch] = []
        for watch in self._progress_notify_watches:
            registration = watch.registration
            if registration is not None:
                if registration.last_event == watch.event_at_last_tick:
                    due.append(watch)
                watch.event_at_last_tick = registration.last_event
        if due and not self._notifying:
            self._notifying = True
            self._deliveries.request_marker(self._send_progress_notifications, due)

    def on_frozen(self) -> None:
        """A proxy needs the final revision for its clients (WP19), and cannot request it after the keyspace's move."""
        if self.is_of_proxy:
            self._deliveries.request_marker(self._send_final_revision, None)

    def _send_final_revision(self, _subject: None, revision: int) -> None:
        """Sends one response for all watches if it can. The move may end before a proxy has read thousands."""
        if self.is_closed or self.is_detached:
            return
        if self._is_synced(revision):
            extension = WatchExtension(is_final=True).SerializeToString()
            self.wire.send(self._deliveries.header(revision) + watch_id_field(NO_WATCH) + extension)
        else:
            self._send_progress_notifications(list(self._progress_notify_watches), revision)

    def _send_progress_notifications(self, due: list[ClientWatch], revision: int) -> None:
        self._notifying = False
        if self.is_closed:
            return
        header = self._deliveries.header(revision)
        for watch in due:
            registration = watch.registration
            if registration is not None and registration.state is WatchState.LIVE and revision >= watch.start:
                if not self._has_capacity():
                    return  # skipped for a slow client (WP9)
                self.wire.send(header + watch.id_field)

    # closing

    def _may_send_events(self) -> bool:
        return len(self.watches) > self._compacted_watches or self._transfer is not None

    def on_compacted(self, registration: Registration, compacted: int) -> None:
        super().on_compacted(registration, compacted)
        self._end_if_finished()

    def _on_transferred(self, registration: Registration, watch: ClientWatch, result: Status | bool) -> None:
        super()._on_transferred(registration, watch, result)
        self._end_if_finished()

    def on_history(self, registration: Registration, reply: Reply, revision: int) -> None:
        super().on_history(registration, reply, revision)
        if registration.last_event != revision:
            return
        # A slice may end long after its events. Only in the newest one is it worth finding the last of them.
        if revision >= self._deliveries.delivered_revision:
            registration.last_event = last_revision(reply)
        elif self._resume_from:
            registration.last_event = first_revision(reply)

    def _caught_up_watches(self, id_fields: Iterable[bytes]) -> Iterator[tuple[bytes, int, int, bytes]]:
        header = self._deliveries.header(revision := self._deliveries.delivered_revision)
        for id_field in id_fields:
            watch = self.watches[id_field]
            registration = watch.registration
            is_live = registration is not None and registration.state is WatchState.LIVE
            if registration is not None and is_live and revision >= max(watch.start, registration.last_event):
                yield watch.id_field, registration.last_event, revision, header

    def _close(self) -> None:
        self._deliveries.watches -= len(self.watches)
        super()._close()
        for registration in (*self.registrations, *self.parked_registrations):
            self._drop_registration(registration)
            registration.watches.clear()  # break the reference cycle
        if self._ticking:
            self._deliveries.on_tick_cancelled()
        if self._transfer is not None:
            self._transfer.cancel()
        self._deliveries.streams.pop(self, None)
        self._progress_notify_watches.clear()
