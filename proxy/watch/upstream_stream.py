"""The proxy's Watch stream to a member: creates upstream watches and dispatches their responses.

The object outlives its gRPC stream. After a failure the owner reopens it, and each watch is re-created at its clients'
revision.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable
from enum import Enum, auto
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from google.protobuf.message import DecodeError

from kvorum import errors
from kvorum.base.protocol.access_losses import NOTICE_WATCH_ID, with_identity
from kvorum.base.protocol.watch_replies import NO_WATCH
from kvorum.base.tenancy.time_slices import Steps, TimeShare
from kvorum.base.wire.grpc import codec
from kvorum.base.wire.grpc.calls import ClientCall, ClientStream, Fields, PieceConsumer, PieceReceiver
from kvorum.errors import Code, Status
from kvorum.pb.relay_pb2 import EncodedEvents, WatchExtension
from kvorum.pb.rpc_pb2 import WatchCancelRequest, WatchProgressRequest, WatchRequest, WatchResponse
from kvorum.proxy.forward.upstream_share import deliver_in_slices
from kvorum.proxy.watch.batch import MAX_PARSED_BYTES, EventsResponse, header_field
from kvorum.proxy.watch.loss_sweep import LossSweep
from kvorum.proxy.watch.oversized import Skimmer, is_oversized
from kvorum.proxy.watch.spec import create_message
from kvorum.proxy.watch.states import UPSTREAM_TRANSITIONS, UpstreamState
from kvorum.server.watch.stream import STEP_WATCHES

if TYPE_CHECKING:
    from kvorum.proxy.namespaces.namespace import Namespace
    from kvorum.proxy.watch.cohort import Cohort
    from kvorum.proxy.watch.group import Group
    from kvorum.proxy.watch.session import WatchSession

SEND_BYTES: Final = 32 << 10
"""Requests are batched up to about this size."""

MIN_BUSY_S: Final = 0.25
"""A watch that has moved gets this long to show that it is busy."""

MAX_OPEN_REQUESTS: Final = 4
"""Earlier progress requests that still count as pending. Without a limit, a member that drops them would make every
later response look stale."""
PROGRESS_REQUEST: Final = codec.frame(WatchRequest(progress_request=WatchProgressRequest()).SerializeToString())

LOGIN_ERRORS: Final = (errors.INVALID_AUTH_TOKEN, errors.AUTH_OLD_REVISION, errors.USER_EMPTY)
"""Errors that a client overcomes by logging in again."""

LOGIN_NEEDED: Final = Status(Code.UNAVAILABLE, "the credentials of this watch stream have expired; open a new stream")
"""Clients resume a watch after UNAVAILABLE, with a new token. They give up one that is cancelled (G19)."""


class Purpose(Enum):
    SHARED = auto()
    CATCH_UP = auto()
    BUSY = auto()


class SessionKey(NamedTuple):
    """Upstream watches with an equal key use one stream."""

    credentials: Fields
    """Those of the subscriber that needed the watch first, which may have left."""
    namespace: Namespace | None
    """Each has its own streams, because a member that is short of memory delays the largest stream."""
    purpose: Purpose
    owner: object
    """The client's stream that catches up, or the group that is busy. None if the stream is shared."""
    shard: int = 0
    """Numbers the streams that differ in nothing else, because each takes a limited number of watches."""


class UpstreamWatch:
    """A watch on a member, serving a group or a lagging cohort."""

    __slots__ = (
        "access_version",
        "busy_until",
        "cohort",
        "created_after",
        "exact",
        "group",
        "key",
        "state",
        "watch_grant",
        "watch_id",
    )

    def __init__(self, group: Group, cohort: Cohort | None, key: SessionKey, grant: bytes, *, exact: bool) -> None:
        self.key = key
        self.group = group
        self.cohort = cohort
        self.watch_grant = grant
        """The member's proof that it has authorized the range. A watch that continues the group's presents it."""
        self.access_version = 0
        """Once it is created: the last one for which its subscribers were reviewed."""
        self.exact = exact
        """Whether it must start exactly at the next needed revision."""
        self.state = UpstreamState.QUEUED
        self.watch_id = 0
        """Its ID on the stream, once the create is sent."""
        self.created_after = 0
        """Once it is created: the number of progress requests that were sent before."""
        self.busy_until: float | None = None
        """When it may return to the shared stream; None unless the member could evict it from there again."""

    def set_state(self, state: UpstreamState) -> None:
        assert state in UPSTREAM_TRANSITIONS[self.state], (self.state, state)
        self.state = state

    @property
    def is_created(self) -> bool:
        return self.state in (UpstreamState.ACTIVE, UpstreamState.MOVING)

    def encode_create(self) -> bytes:
        """If possible it starts one revision early, because a member reports no progress on a stream with a future
        watch (WP4). kvorum skips that revision's events, which may be large, and those from etcd are dropped."""
        needed = self.group.position + 1 if self.cohort is None else self.cohort.next_revision
        start = needed if self.exact else max(needed - 1, 1)
        is_shared = self.key.purpose is Purpose.SHARED
        extension = WatchExtension(grant=self.watch_grant, skips_start=start < needed, may_evict=is_shared)
        if self.key.purpose is Purpose.BUSY:
            extension.evicted_at = start
        is_resumed = self.cohort is None or self.cohort.is_resumed
        return create_message(self.group.spec, self.watch_id, start, extension, is_resumed=is_resumed)

    def on_created(self, extension: WatchExtension) -> None:
        hub = self.group.hub
        self.watch_grant = with_identity(extension.grant, extension.identity)
        self.access_version = extension.access_version
        self.busy_until = hub.now() + MIN_BUSY_S if extension.may_evict else None
        if extension.grant or extension.may_evict:
            hub.version.on_extension()
        if self.cohort is None and (extension.grant or self.group.access_version is not None):
            hub.access.on_created(self, extension)

    def on_progress(self, revision: int) -> None:
        if self.cohort is None:
            self.group.on_progress(revision)
        else:
            self.group.advance(self.cohort, revision + 1)


class UpstreamWatchStream(PieceReceiver):
    """A reopenable Watch stream to a member, with its watches. It is also the stream's response handler."""

    def __init__(
        self,
        owner: WatchSession,
        open_stream: Callable[[UpstreamWatchStream], ClientStream],
        time_share: TimeShare,
        prefix_share: TimeShare | None = None,
    ) -> None:
        """A prefix tenant's stream handles its messages in `prefix_share`. A named keyspace's transport does that."""
        self._time_share = time_share
        self._prefix_share = prefix_share
        self._owner = owner
        self._open_stream = open_stream
        self._stream: ClientStream | None = None
        self._next_watch_id = 1
        self._queue: deque[UpstreamWatch | bytes] = deque()
        self._pending_creates: OrderedDict[int, UpstreamWatch] = OrderedDict()
        self.by_id: dict[int, UpstreamWatch] = {}
        self.watches: dict[UpstreamWatch, None] = {}
        """All wanted watches, including those not created yet."""
        self._held: list[UpstreamWatch] | None = None
        """Between `hold_creates` and `release_creates`."""
        self.progress_requests = 0
        self._first_open_request = 0
        """The oldest pending progress request; 0 if there is none."""
        self.losses: LossSweep | None = None
        """Once the member has reported any."""
        self._is_flush_scheduled = False
        self._message_holds = 0
        self._held_messages: list[Callable[[], None]] = []
        """The callbacks that handle them."""

    @property
    def is_open(self) -> bool:
        return self._stream is not None

    @property
    def has_spare_streams(self) -> bool:
        connection = None if self._stream is None else self._stream.connection
        return connection is not None and connection.has_spare_streams

    def open(self) -> None:
        assert self._stream is None
        self._next_watch_id = 1
        self._queue.clear()
        self._pending_creates.clear()
        self.by_id.clear()
        self._held = None
        self._held_messages.clear()
        if self.losses is not None:
            self.losses.stop()
            self.losses = None
        self.progress_requests = self._first_open_request = 0
        for watch in self.watches:
            watch.exact = watch.exact and not watch.is_created
            watch.set_state(UpstreamState.QUEUED)
            self._queue.append(watch)
        self._stream = self._open_stream(self)
        self._flush_queue()

    def close(self) -> None:
        """Closes the stream, if open, without notifying the owner."""
        stream, self._stream = self._stream, None
        if stream is not None:
            stream.cancel()

    def dispose(self) -> None:
        """Closes the stream and breaks the reference cycle with the owner."""
        self.close()
        del self._owner, self._open_stream

    def create(self, watch: UpstreamWatch) -> None:
        self.watches[watch] = None
        if self._stream is not None:
            (self._queue if self._held is None else self._held).append(watch)
            self._flush_queue()

    def hold_creates(self) -> None:
        self._held = self._held or []

    def release_creates(self) -> None:
        held, self._held = self._held, None
        self._queue += held or ()
        self._flush_queue()

    def cancel(self, watch: UpstreamWatch) -> None:
        if (state := watch.state) is not UpstreamState.CLOSED:
            self._remove(watch)
            if state is not UpstreamState.QUEUED:
                self._send_cancel(watch)

    def move(self, watch_id: int) -> None:
        """Cancels a watch, but delivers its events until the member confirms that, so that none is sent twice. Its
        group then creates it on another stream."""
        if (watch := self.by_id.get(watch_id)) is not None and watch.state is UpstreamState.ACTIVE:
            watch.set_state(UpstreamState.MOVING)
            self._send_cancel(watch)

    def _send_cancel(self, watch: UpstreamWatch) -> None:
        if self._stream is not None:
            request = WatchRequest(cancel_request=WatchCancelRequest(watch_id=watch.watch_id))
            self._queue.append(codec.frame(request.SerializeToString()))
            self._flush_queue()

    def _remove(self, watch: UpstreamWatch) -> None:
        if watch.state is not UpstreamState.QUEUED:
            del self.by_id[watch.watch_id]
        del self.watches[watch]
        watch.set_state(UpstreamState.CLOSED)

    def request_progress(self) -> None:
        """Sends a progress request, which the member may ignore."""
        if self._stream is None:
            return
        # Earlier requests may not have been dropped, so the next response may belong to any of them.
        self.progress_requests += 1
        self._first_open_request = max(
            self._first_open_request or self.progress_requests, self.progress_requests - MAX_OPEN_REQUESTS
        )
        self._queue.append(PROGRESS_REQUEST)
        self._flush_queue()

    def renew_pin(self, revision: int) -> None:
        if self._stream is not None and self._stream.writable:
            self._stream.send_framed(codec.frame(WatchExtension(awaited_revision=revision).SerializeToString()))

    def _flush_queue(self) -> None:
        """A long queue is sent in steps, because all streams to a member are reopened together."""
        if self._is_flush_scheduled:
            return
        if len(self._queue) <= STEP_WATCHES:
            while self._may_send:
                self._send_batch()
        elif self._may_send:
            self._is_flush_scheduled = True
            self._time_share.run(self._flush_steps())

    def _flush_steps(self) -> Steps:
        while self._may_send:
            self._send_batch()
            yield
        self._is_flush_scheduled = False

    @property
    def _may_send(self) -> bool:
        return bool(self._queue) and self._stream is not None and self._stream.writable

    def _send_batch(self) -> None:
        assert self._stream is not None
        queue = self._queue
        parts: list[bytes] = []
        size_bytes = 0
        while queue and size_bytes < SEND_BYTES and len(parts) < STEP_WATCHES:
            item = queue.popleft()
            if isinstance(item, UpstreamWatch):
                if item.state is UpstreamState.CLOSED:
                    continue
                item.set_state(UpstreamState.CREATING)
                watch_id = item.watch_id = self._next_watch_id
                self._next_watch_id += 1
                self.by_id[watch_id] = self._pending_creates[watch_id] = item
                item = codec.frame(item.encode_create())
            parts.append(item)
            size_bytes += len(item)
        if parts:
            self._stream.send_framed(b"".join(parts))

    # Holding messages.

    @property
    def is_held(self) -> bool:
        return self._message_holds > 0

    @property
    def has_held_messages(self) -> bool:
        return bool(self._held_messages)

    def hold_messages(self) -> None:
        """No watch advances until each such call is followed by `release_messages`."""
        self._message_holds += 1

    def release_messages(self) -> None:
        self._message_holds -= 1
        if self._message_holds or not self._held_messages:
            return
        stream = self._stream
        held, self._held_messages = self._held_messages, []
        for handle in held:
            if self._stream is stream:
                handle()  # a progress response may begin another hold
        if stream is not None and self._stream is stream and not self._held_messages:
            stream.resume_reading()

    def _hold(self, handle: Callable[[], None]) -> None:
        """Later messages wait in the stream's window, and then at the member."""
        assert self._stream is not None
        self._held_messages.append(handle)
        self._stream.pause_reading()

    # Transport callbacks.

    def on_writable(self) -> None:
        self._flush_queue()

    def on_end(self, code: int, text: str, trailers: codec.Metadata) -> None:
        if self._stream is not None:
            self._stream = None
            self._owner.on_upstream_lost(code, text)

    def receive_pieces(self, call: ClientCall, size_bytes: int) -> PieceConsumer | None:
        return Skimmer(partial(self._on_oversized, size_bytes)) if is_oversized(size_bytes) else None

    def _on_oversized(self, size_bytes: int, watch_id: int, first: int, last: int) -> None:
        if self._stream is None:
            return
        if self._message_holds:
            self._hold(partial(self._on_oversized, size_bytes, watch_id, first, last))
        elif (watch := self.by_id.get(watch_id)) is not None:
            if self.losses is not None:
                self.losses.review(watch)
            self._owner.on_upstream_events(watch_id, size_bytes)
            watch.group.on_oversized(watch.cohort, first, last)

    def on_message(self, message: bytes) -> None:
        if self._prefix_share is None or self._stream is None:
            self._handle(message)
        else:
            deliver_in_slices(self._prefix_share, self._stream, self._handle, message)

    def _handle(self, message: bytes) -> None:
        if self._stream is None:
            return
        if self._message_holds:
            self._hold(partial(self._handle, message))
            return
        try:
            reply: EventsResponse
            if len(message) <= MAX_PARSED_BYTES or not (reply := EncodedEvents.FromString(message)).events:
                reply = WatchResponse.FromString(message)
        except DecodeError as error:
            self.close()
            self._owner.on_upstream_lost(Code.INTERNAL, f"malformed response: {error}")
            return
        self._owner.on_upstream_message()
        watch = self.by_id.get(reply.watch_id)
        if self.losses is not None and watch is not None:
            self.losses.review(watch)
        if isinstance(reply, EncodedEvents) or reply.events:
            if watch is not None and watch.cohort is None:
                self._owner.on_upstream_events(watch.watch_id, len(message))
                watch.group.on_events(reply)
            elif watch is not None and watch.cohort is not None:
                watch.group.on_behind_events(watch.cohort, reply)
        else:
            self._on_reply_without_events(watch, reply, message)

    def _on_reply_without_events(self, watch: UpstreamWatch | None, reply: WatchResponse, message: bytes) -> None:
        if reply.created:
            if watch is not None:
                watch.on_created(WatchExtension.FromString(message))
            self._on_created(watch, reply)
        elif reply.watch_id == NO_WATCH and not reply.canceled:
            if WatchExtension.FromString(message).is_final:  # it responds to no request, and covers all watches
                self._advance_watches(reply.header.revision, self.progress_requests + 1)
            else:
                self._on_progress(reply.header.revision, header_field(reply.header))
        elif reply.watch_id == NOTICE_WATCH_ID:
            self._owner.on_upstream_losses(WatchExtension.FromString(message).losses)
        elif watch is not None and reply.canceled:
            self._on_canceled(watch, reply)
        elif watch is not None:
            watch.on_progress(reply.header.revision)
            if watch.cohort is None:
                watch.group.notify_progress(reply.header.revision, header_field(reply.header))

    def _on_created(self, watch: UpstreamWatch | None, reply: WatchResponse) -> None:
        pending = self._pending_creates
        watch = pending.pop(reply.watch_id, watch)
        if reply.canceled:
            if watch is None and pending:  # a rejected create has no ID (W25), but responses are in order
                watch = pending.popitem(last=False)[1]
            if watch is not None:
                self._on_canceled(watch, reply)
        elif watch is None:  # etcd's proxy does this (PX9); responses cannot be attributed on such a stream
            self.close()
            text = f"etcdserver: watch {reply.watch_id} was created without a request: is this endpoint a member?"
            self._owner.on_upstream_lost(Code.UNIMPLEMENTED, text)
        elif watch.state is UpstreamState.CREATING:
            watch.set_state(UpstreamState.ACTIVE)
            watch.created_after = self.progress_requests

    def _on_progress(self, revision: int, header: bytes) -> None:
        covered = self._first_open_request
        if not covered:
            return
        self._first_open_request = covered + 1 if covered < self.progress_requests else 0
        # Only watches created before the request are certainly covered: the response may be reordered with a later
        # watch's `created`.
        self._advance_watches(revision, covered)
        self._owner.on_upstream_progress(covered, revision, header)

    def _advance_watches(self, revision: int, covered: int) -> None:
        """Reports progress to the active watches that were created before the progress request `covered`."""
        for watch in list(self.watches):
            if watch.state is UpstreamState.ACTIVE and watch.created_after < covered:
                watch.on_progress(revision)

    def _on_canceled(self, watch: UpstreamWatch, reply: WatchResponse) -> None:
        if (state := watch.state) is UpstreamState.CLOSED:
            return
        if reply.compact_revision:
            self.cancel(watch)  # until then the member keeps its ID, and reports no progress on this stream (W16)
        else:
            self._remove(watch)
        if any(reply.cancel_reason.endswith(error.message) for error in LOGIN_ERRORS):
            watch.group.on_rejected(watch, LOGIN_NEEDED)
        elif reply.cancel_reason.endswith(errors.PERMISSION_DENIED.message):
            watch.group.on_denied(watch, reply)
        elif reply.created:
            watch.group.on_rejected(watch, reply)
        elif evicted_at := WatchExtension.FromString(reply.SerializeToString()).evicted_at:
            watch.on_progress(evicted_at - 1)
            watch.group.on_moved(watch, evicted_at)
        elif state is UpstreamState.MOVING and not (reply.compact_revision or reply.cancel_reason):
            watch.group.on_moved(watch, reply.header.revision)
        elif watch.cohort is None:
            watch.group.on_canceled(watch, reply)
        else:
            watch.group.on_behind_canceled(watch, watch.cohort, reply)
