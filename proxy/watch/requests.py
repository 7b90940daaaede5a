"""Authorizes the watch requests of proxy clients that have the same metadata, and responds to them in order.

Each create first gets the member's revision through a transaction that checks the caller's permissions and reads no
range. Creates are batched, with one check in flight. The `created` response reuses its header, so it carries a revision
from after the request, and all later events are delivered. Cancels are acknowledged in order with the creates, with the
same header. A queue exists only while it has requests.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from typing import TYPE_CHECKING, Final

from kvorum import errors
from kvorum.base.protocol.methods import RANGE, STATUS, TXN
from kvorum.base.protocol.watch_replies import CANCELED, encode_rejected
from kvorum.base.upstream.replies import parsing_callback
from kvorum.base.upstream.upstream import RETRY_TIMEOUT_S
from kvorum.base.wire.grpc.calls import Fields
from kvorum.errors import Status
from kvorum.pb.rpc_pb2 import RangeRequest, RangeResponse, StatusResponse, TxnResponse
from kvorum.proxy.callers.checks import Range, permission_check_txn
from kvorum.proxy.watch.batch import header_field
from kvorum.proxy.watch.session import RETRY_BACKOFF, is_permanent_error
from kvorum.server.watch.options import PREV
from kvorum.server.watch.stream import rejection_text

if TYPE_CHECKING:
    from kvorum.proxy.watch.cohort import Cohort
    from kvorum.proxy.watch.group import Group
    from kvorum.proxy.watch.hub import WatchHub
    from kvorum.proxy.watch.stream import WatchStream

MAX_BATCH_REQUESTS: Final = 2000
"""Creates and cancels that share one round trip to the member."""
MAX_RANGES: Final = 1000
STEP_RESPONSES: Final = 64
"""A step responds to this many requests. A create of a new range takes 20 to 50 us."""
RANGES_PER_TXN: Final = 100
"""Below the 128 operations that a member allows by default."""


class RequestKind(Enum):
    CREATE = auto()
    CANCEL = auto()
    REJECT = auto()
    PROGRESS = auto()
    RECHECK = auto()
    """Authorizes parked watches again, after their upstream watch was interrupted."""


@dataclass(slots=True, eq=False)
class QueuedRequest:
    kind: RequestKind
    stream: WatchStream
    key_range: Range | None
    """The range to check read permission for; None if only a header is needed."""
    size_bytes: int
    id_field: bytes = b""
    group: Group | None = None
    """Of a create or recheck, which has acquired it."""
    auth_round: int = 0
    access_round: int = 0
    """The group's rounds when the check was sent."""
    cohort: Cohort | None = None
    start: int = 0
    reason: str = ""
    is_canceled: bool = False
    """Whether the create was canceled before its response."""

    @property
    def oldest_revision(self) -> int:
        """The first that a create needs: previous values are those of the revision before its start (WE10)."""
        return self.start - (self.start > 1 and self.group is not None and self.group.spec.flags & PREV != 0)


CheckResult = tuple[bytes, int, int] | Status
"""The encoded header, its revision and a revision that is not compacted; or the status that denies the read."""


class RequestQueue:
    def __init__(self, hub: WatchHub, metadata: Fields) -> None:
        self._hub = hub
        self._metadata = metadata
        self._requests: deque[QueuedRequest] = deque()
        self._batch: list[QueuedRequest] = []
        self._checked: dict[Range, CheckResult] = {}
        self._open_checks = 0
        self._backoff_s = RETRY_BACKOFF.first_s
        self._min_revision = 0
        """A revision that the cluster had reached before the current checks were sent."""
        self._endpoint_changes = 0
        """The hub's count when they were sent."""
        hub.call_soon(self._next_batch)

    def add(self, request: QueuedRequest) -> None:
        self._requests.append(request)

    def _next_batch(self) -> None:
        requests, batch = self._requests, self._batch
        ranges: set[Range | None] = set()
        while requests and len(batch) < MAX_BATCH_REQUESTS and len(ranges) < MAX_RANGES:
            batch.append(requests.popleft())
            ranges.add(batch[-1].key_range)
        self._check_batch()

    def _check_batch(self) -> None:
        ranges: dict[Range, None] = {}
        fallback_range: Range | None = None
        starts: list[int] = []
        self._min_revision = self._hub.progress_revision
        self._endpoint_changes = self._hub.endpoint_changes
        for request in self._batch:
            if request.key_range is None or request.stream.is_closed:
                continue
            if request.kind is RequestKind.CANCEL:
                fallback_range = request.key_range
                continue
            ranges[request.key_range] = None
            group = request.group
            if group is not None:
                request.auth_round = group.auth_round
                request.access_round = group.access_round
                self._min_revision = max(self._min_revision, group.position)
                if request.start:  # the member may never see this start, which can be its next revision
                    starts.append(min(request.oldest_revision, group.position or max(request.start - 1, 1)))
        to_check = list(ranges or filter(None, [fallback_range]))
        self._checked.clear()
        if not to_check:
            self._respond_to_batch()
        for offset in range(0, len(to_check), RANGES_PER_TXN):
            self._check(to_check[offset : offset + RANGES_PER_TXN], min(starts, default=0))

    def _check(self, ranges: list[Range], revision: int) -> None:
        """Queries the caller's read permission for the ranges, and whether `revision`, unless 0, is compacted."""
        self._open_checks += 1
        self._send_check(ranges, revision)

    def _send_check(self, ranges: list[Range], revision: int) -> None:
        done = parsing_callback(TxnResponse, partial(self._on_checked, ranges, revision))
        request = permission_check_txn(ranges, serializable=True, revision=revision)
        self._hub.pools.permission_checks += 1
        self._hub.upstream.call(TXN, request, done, self._metadata, RETRY_TIMEOUT_S)

    def _on_checked(self, ranges: list[Range], revision: int, code: int, text: str, reply: TxnResponse) -> None:
        hub = self._hub
        if not code:
            self._backoff_s = RETRY_BACKOFF.first_s
            hub.header = header_field(reply.header)
            self._checked.update(dict.fromkeys(ranges, (hub.header, reply.header.revision, revision)))
            if reply.header.revision < self._min_revision:
                self._check_restored(ranges[0][0], self._min_revision)
        elif revision and (code, text) in (errors.COMPACTED, errors.FUTURE_REV):
            self._check(ranges, 0)
        elif text == errors.NO_LEADER.message or (code, text) in errors.NOT_ACTIVE:
            for request in [*self._batch, *self._requests]:
                request.stream.end(code, text)
            self._checked.update(dict.fromkeys(ranges, Status(code, text)))  # a very large stream closes only later
        elif not is_permanent_error(code, text):
            if not all(request.stream.is_closed for request in self._batch):
                hub.call_later(self._backoff_s, partial(self._send_check, ranges, revision))
                self._backoff_s = RETRY_BACKOFF.after(self._backoff_s)
                return
        elif len(ranges) > 1:
            for item in ranges:  # one is denied, or they are too many or too large for a transaction
                self._check([item], revision)
        else:
            self._checked[ranges[0]] = Status(code, text)
        self._open_checks -= 1
        if not self._open_checks:
            self._respond_to_batch()

    def _check_restored(self, key: bytes, min_revision: int) -> None:
        """The member is behind what the proxy has seen. A linearizable read tells lag from a restore, after which the
        groups' positions would hide new events."""
        hub = self._hub

        def done(code: int, _text: str, reply: RangeResponse) -> None:
            if not code and reply.header.revision < min_revision:
                hub.on_restored(min_revision)

        request = RangeRequest(key=key, count_only=True).SerializeToString()
        hub.upstream.call(RANGE, request, parsing_callback(RangeResponse, done), self._metadata, RETRY_TIMEOUT_S)

    def _fetch_header(self) -> None:
        """Fetches a header before any check has succeeded: the Go client requires one even in a rejection."""

        def done(_code: int, _text: str, status: StatusResponse) -> None:
            self._hub.header = self._hub.header or header_field(status.header)
            self._respond_to_batch()

        self._hub.upstream.call(STATUS, b"", parsing_callback(StatusResponse, done), self._metadata, RETRY_TIMEOUT_S)

    def _respond_to_batch(self) -> None:
        self._hub.response_share.call(self._respond_to_part)

    def _respond_to_part(self) -> None:
        """Responds to the first requests of the batch. The others follow in further steps, if their check is still
        current then."""
        hub = self._hub
        part = self._batch[:STEP_RESPONSES]
        pending = [request for request in part if not request.stream.is_closed]
        if pending and hub.stop_status is not None:  # their streams are about to close
            hub.call_later(RETRY_BACKOFF.first_s, self._respond_to_batch)
            return
        if pending and not hub.header:
            self._fetch_header()
            return
        if any(map(self._is_outdated, pending)):
            self._check_batch()  # the response may be from a member or cluster that is no longer in use
            return
        header = hub.terms.with_latest_term(hub.header)
        # A stream's progress request replaces its previous one, and costs a visit of all its watches.
        last_progress = {request.stream: request for request in self._batch if request.kind is RequestKind.PROGRESS}
        del self._batch[:STEP_RESPONSES]
        for request in part:
            is_replaced = request.kind is RequestKind.PROGRESS and last_progress[request.stream] is not request
            if not request.stream.is_closed and not is_replaced:
                self._respond(request, header)
            if request.group is not None:
                request.group.release()
            request.stream.complete_request(request.size_bytes)
        if self._batch:
            self._respond_to_batch()
        elif self._requests:
            hub.call_soon(self._next_batch)
        else:
            del hub.queues[self._metadata]

    def _is_outdated(self, request: QueuedRequest) -> bool:
        """Whether its check must be repeated. After a change of the endpoint, the groups' rounds follow in steps."""
        if request.group is None:
            return False
        return request.group.auth_round != request.auth_round or self._endpoint_changes != self._hub.endpoint_changes

    def _respond(self, request: QueuedRequest, header: bytes) -> None:
        stream = request.stream
        if request.kind is RequestKind.CANCEL:
            stream.wire.send(header + request.id_field + CANCELED)
            return
        if request.kind is RequestKind.PROGRESS:
            stream.await_progress()
            return
        assert request.key_range is not None
        checked = self._checked[request.key_range]
        if stream.on_watch is not None and (isinstance(checked, Status) or request.kind is RequestKind.CREATE):
            stream.on_watch(*request.key_range, *(checked if isinstance(checked, Status) else (0, "")))
        if request.kind is RequestKind.RECHECK:
            assert request.cohort is not None
            denial = checked if isinstance(checked, Status) else None
            stream.on_rechecked(request.cohort, request.access_round, header, denial)
        elif request.kind is RequestKind.REJECT:  # a permission error takes precedence (W25)
            reason = rejection_text(*checked) if isinstance(checked, Status) else request.reason
            stream.wire.send(encode_rejected(header, reason))
        elif isinstance(checked, Status):
            stream.send_denied(request, header, checked)
        else:
            self._create(request, *checked)

    def _create(self, request: QueuedRequest, header: bytes, revision: int, not_compacted: int) -> None:
        stream, group, start = request.stream, request.group, request.start
        assert group is not None
        stream.send_created(request, header, revision)
        if not (request.is_canceled or stream.is_closed):
            may_be_compacted = (
                0 < request.oldest_revision < revision and not 0 < not_compacted <= request.oldest_revision
            )
            self._hub.access.on_authorized(stream, group, [request.id_field], request.access_round)
            group.add_watch(stream, request.id_field, start, revision, may_be_compacted=may_be_compacted)
