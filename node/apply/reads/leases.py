"""Serves LeaseKeepAlive and LeaseTimeToLive in the leader's apply process, which tracks lease expiry.

Other members respond with NOT_LEADER, and the front forwards the request to the leader. There it may wait for the first
entry of the term, for a quorum to confirm leadership, for a revocation in flight or, if the lease is unknown, for
grants made through other members. A batch of renewals never waits: it leaves those that would to single requests.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from itertools import batched
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from kvorum import errors
from kvorum.base.protocol.relayed_renewals import MAX_BATCH_RENEWALS
from kvorum.errors import ApiError
from kvorum.node.apply.leadership import Leadership
from kvorum.node.apply.machine.keyspace_machine import KeyspaceMachine
from kvorum.node.apply.machine.lessor import NOT_PRIMARY, WAIT
from kvorum.node.apply.metrics import ApplyMetrics
from kvorum.node.apply.outbox import Outbox, Requester
from kvorum.node.apply.read_index import ReadIndex
from kvorum.node.apply.reads.sliced import ReadRequest
from kvorum.node.links.requests import BATCHED, NOT_LEADER, Op, is_valid_user, pack_read
from kvorum.pb.relay_pb2 import BatchedRenewals, RelayedRenewalResponse
from kvorum.pb.rpc_pb2 import (
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
)

MAX_WAITING: Final = 100_000

BATCH_BUDGET_S: Final = 0.004
"""For the permission checks of a batch, each of which may have to visit a million keys."""

KEYS_PER_PIECE: Final = 1000
"""Protobuf encodes a long list of keys twice as fast in pieces, which stay in the CPU's cache."""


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
        if request.flags & BATCHED:
            self._renew_batch(request)
        else:
            self._try_keep_alive(self._with_deadline(request), request.is_current)

    def _renew_batch(self, request: ReadRequest) -> None:
        """Renews the leases for which a single request would succeed immediately, and replies with 0 for the others.

        The front repeats those singly, so only that path waits, or reports an error or an unknown lease.
        """
        batch = BatchedRenewals.FromString(request.body)
        lease_ids = list(batch.ids)
        if len(lease_ids) > MAX_BATCH_RENEWALS or len(batch.users) not in (0, len(lease_ids)):
            raise DecodeError("invalid batch of renewals")
        if not self.leadership.is_leader:
            self.outbox.fail(request.requester, request.sequence, NOT_LEADER, "")
            return
        keyspace = request.keyspace
        header = keyspace.store.header()  # before the renewals (L11)
        now = self.now()
        ttls_s = [0] * len(lease_ids)
        if keyspace.users.enabled:  # without users, every renewal is denied
            for position, (lease_id, user) in enumerate(zip(lease_ids, batch.users, strict=False)):
                if _may_renew(keyspace, user, lease_id):
                    ttls_s[position] = _renew_immediately(keyspace, lease_id, now)
                if self.now() > now + BATCH_BUDGET_S:
                    break
        else:
            ttls_s = [_renew_immediately(keyspace, lease_id, now) for lease_id in lease_ids]
        renewed = len(ttls_s) - ttls_s.count(0)
        self.metrics.renewed_leases += renewed
        if keyspace.address:  # a named keyspace counts its renewals as reads, and has counted the batch as one
            keyspace.reads += renewed - 1
        reply = header + RelayedRenewalResponse(batch_ttls=ttls_s).SerializeToString()
        self.outbox.reply(request.requester, request.sequence, reply)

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
        response = LeaseTimeToLiveResponse(ID=ttl_request.ID, TTL=ttl.ttl_s, grantedTTL=ttl.granted_ttl_s)
        pieces = [request.keyspace.store.header(), response.SerializeToString()]
        batches = batched(ttl.keys, KEYS_PER_PIECE, strict=False)
        pieces.extend(LeaseTimeToLiveResponse(keys=keys).SerializeToString() for keys in batches)
        self.outbox.reply(request.requester, request.sequence, b"".join(pieces))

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


def _may_renew(keyspace: KeyspaceMachine, user: bytes, lease_id: int) -> bool:
    """Whether the user passes the check of a single renewal. It may come from a peer, so it is validated first."""
    if not is_valid_user(user) or not keyspace.users.advance_merge(user):
        return False
    try:
        keyspace.check_read(Op.LEASE_KEEP_ALIVE, user, LeaseKeepAliveRequest(ID=lease_id).SerializeToString())
    except ApiError:
        return False
    return True


def _renew_immediately(keyspace: KeyspaceMachine, lease_id: int, now: float) -> int:
    """Returns the lease's TTL, or 0 if it is unknown or the response would have to wait."""
    if keyspace.has_parked_change_of(lease_id):
        return 0
    try:
        ttl_s = keyspace.lessor.keep_alive(lease_id, now)
    except ApiError:  # leadership is not confirmed
        return 0
    return 0 if ttl_s == WAIT else ttl_s
