"""Serves LeaseKeepAlive and LeaseTimeToLive in the leader's apply process, which tracks lease expiry.

Other members respond with NOT_LEADER, and the front forwards the request to the leader. There it may wait for the first
entry of the term, for a quorum to confirm leadership, for a revocation in flight or, if the lease is unknown, for
grants made through other members.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, NamedTuple

from kvorum import errors
from kvorum.errors import ApiError
from kvorum.node.apply.leadership import Leadership
from kvorum.node.apply.machine.keyspace_machine import KeyspaceMachine
from kvorum.node.apply.machine.lessor import NOT_PRIMARY, WAIT
from kvorum.node.apply.metrics import ApplyMetrics
from kvorum.node.apply.outbox import Outbox, Requester
from kvorum.node.apply.read_index import ReadIndex
from kvorum.node.apply.reads.sliced import ReadRequest
from kvorum.node.links.requests import NOT_LEADER, Op, pack_read
from kvorum.pb.rpc_pb2 import (
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
)

MAX_WAITING: Final = 100_000


class _LeaseRequest(NamedTuple):
    requester: Requester
    sequence: int
    op: int
    body: bytes
    deadline: float
    caller: bytes
    keyspace: KeyspaceMachine


@dataclass(eq=False)
class LeaseReads:
    """The handler of lease queries. `now` is a monotonic clock; waiting requests fail after `timeout_s`."""

    outbox: Outbox
    metrics: ApplyMetrics
    now: Callable[[], float]
    leadership: Leadership
    read_index: ReadIndex
    timeout_s: float

    def __post_init__(self) -> None:
        self._waiting: list[_LeaseRequest] = []

    def keep_alive(self, request: ReadRequest) -> None:
        """Renews a lease. If a revocation is in flight, the response waits for it (L9). Raises DecodeError."""
        self._try_keep_alive(self._with_deadline(request), request.is_current)

    def time_to_live(self, request: ReadRequest) -> None:
        self._try_time_to_live(self._with_deadline(request))

    def _with_deadline(self, request: ReadRequest) -> _LeaseRequest:
        requester, sequence, op, body, _, caller, _, keyspace, _ = request
        return _LeaseRequest(requester, sequence, op, body, self.now() + self.timeout_s, caller, keyspace)

    @property
    def has_waiting(self) -> bool:
        return bool(self._waiting)

    def retry_waiting(self) -> None:
        waiting = self._waiting
        if not waiting:
            return
        self._waiting = []
        for request in waiting:
            try:  # permissions may have been revoked, or keys attached
                request.keyspace.check_read(request.op, request.caller, request.body)
            except ApiError as error:
                self.outbox.fail(request.requester, request.sequence, *error.status)
                continue
            if request.op == Op.LEASE_KEEP_ALIVE:
                self._try_keep_alive(request, False)
            else:
                self._try_time_to_live(request)

    def _try_keep_alive(self, request: _LeaseRequest, is_current: bool) -> None:
        requester, sequence, _, body, deadline, caller, keyspace = request
        lease_id = LeaseKeepAliveRequest.FromString(body).ID
        header = request.keyspace.store.header()  # before the renewal (L11)
        now = self.now()
        try:
            ttl_s = request.keyspace.lessor.keep_alive(lease_id, now)
        except ApiError:
            self._wait_or_redirect(request, now)
            return
        if ttl_s == WAIT or keyspace.has_parked_change_of(lease_id):
            if now < deadline:
                self._wait(request)
            else:  # the front has timed out; retries must not accumulate here
                self.outbox.fail(requester, sequence, *errors.TIMEOUT)
        elif ttl_s or is_current or self.leadership.has_read_grant:
            self.metrics.renewed_leases += ttl_s > 0
            reply = header + LeaseKeepAliveResponse(ID=lease_id, TTL=ttl_s).SerializeToString()
            self.outbox.reply(requester, sequence, reply)
        elif not self.read_index.add(
            requester, pack_read(Op.LEASE_KEEP_ALIVE, sequence, body, user=caller, address=keyspace.address), 0, now
        ):  # which first confirms that an unknown lease does not exist (L13)
            self.outbox.fail(requester, sequence, *errors.REQUEST_TOO_MANY_REQUESTS)

    def _try_time_to_live(self, request: _LeaseRequest) -> None:
        ttl_request = LeaseTimeToLiveRequest.FromString(request.body)
        now = self.now()
        if (queue := request.keyspace.queue) is not None and queue.has_begun:  # it has waited for leadership
            self._wait_or_redirect(request, now)
            return
        try:
            ttl = request.keyspace.lessor.time_to_live(ttl_request.ID, now, keys=ttl_request.keys)
        except ApiError:
            self._wait_or_redirect(request, now)
            return
        response = LeaseTimeToLiveResponse(
            ID=ttl_request.ID, TTL=ttl.ttl_s, grantedTTL=ttl.granted_ttl_s, keys=ttl.keys
        )
        self.outbox.reply(
            request.requester, request.sequence, request.keyspace.store.header() + response.SerializeToString()
        )

    def _wait_or_redirect(self, request: _LeaseRequest, now: float) -> None:
        """The lessor is not primary: waits if that is temporary, otherwise redirects or fails the request."""
        if not self.leadership.is_leader:
            self.outbox.fail(request.requester, request.sequence, NOT_LEADER, "")
        elif now < request.deadline:
            self._wait(request)
        elif isinstance(request.requester, bytes):  # a remote front retries at the current leader
            self.outbox.fail(request.requester, request.sequence, NOT_LEADER, "")
        else:  # leadership was not confirmed in time (L33)
            self.outbox.fail(request.requester, request.sequence, *NOT_PRIMARY)

    def _wait(self, request: _LeaseRequest) -> None:
        if len(self._waiting) < MAX_WAITING:
            self._waiting.append(request)
        else:
            self.outbox.fail(request.requester, request.sequence, *errors.REQUEST_TOO_MANY_REQUESTS)
