"""Serves LeaseKeepAlive and LeaseTimeToLive in the leader's apply process, which tracks lease expiry.

Other members respond with ELSEWHERE, and the front forwards the request to the leader. There it may wait for the first
entry of the term, for a quorum to confirm leadership, for a revocation in flight or, if the lease is unknown, for
grants made through other members.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from kvorum import errors
from kvorum.errors import ApiError
from kvorum.node.apply.leadership import Leadership
from kvorum.node.apply.machine.keyspace_machine import KeyspaceMachine
from kvorum.node.apply.machine.lessor import NOT_PRIMARY, WAIT
from kvorum.node.apply.metrics import ApplyMetrics
from kvorum.node.apply.outbox import Outbox, Reader
from kvorum.node.apply.read_index import ReadIndex
from kvorum.node.apply.reads.sliced import ReadRequest
from kvorum.node.links.requests import ELSEWHERE, Op, pack_read
from kvorum.pb.rpc_pb2 import (
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
)

MAX_WAITING: Final = 100_000
"""Limit on waiting requests; further ones are rejected."""


class _Waiting(NamedTuple):
    reader: Reader
    sequence: int
    op: int
    body: bytes
    until: float
    asks: bytes
    keyspace: KeyspaceMachine


class LeaseReads:
    """The handler of lease queries. `now` is a monotonic clock; waiting requests fail after `timeout_s`."""

    def __init__(
        self,
        outbox: Outbox,
        figures: ApplyMetrics,
        now: Callable[[], float],
        leadership: Leadership,
        read_index: ReadIndex,
        timeout_s: float,
    ) -> None:
        self._outbox = outbox
        self._metrics = figures
        self._now = now
        self._leadership = leadership
        self._read_index = read_index
        self._timeout_s = timeout_s
        self._waiting: list[_Waiting] = []

    def keep_alive(self, ask: ReadRequest, *, is_current: bool) -> None:
        """Renews a lease. `is_current`: every grant that preceded the request is applied here.

        If a revocation is in flight, the response waits for it (L9). Raises DecodeError.
        """
        self._keep_alive(self._with_deadline(ask), is_current)

    def time_to_live(self, ask: ReadRequest) -> None:
        """Responds with a lease's remaining TTL. Raises DecodeError."""
        self._time_to_live(self._with_deadline(ask))

    def _with_deadline(self, ask: ReadRequest) -> _Waiting:
        reader, sequence, op, body, _, asks, _, keyspace = ask
        return _Waiting(reader, sequence, op, body, self._now() + self._timeout_s, asks, keyspace)

    @property
    def waits(self) -> bool:
        """Whether any request is waiting."""
        return bool(self._waiting)

    def retry(self) -> None:
        """Retries all waiting requests, which may now succeed or time out."""
        waiting = self._waiting
        if not waiting:
            return
        self._waiting = []
        for ask in waiting:
            try:  # permissions may have been revoked, or keys attached
                ask.keyspace.check_read(ask.op, ask.asks, ask.body)
            except ApiError as error:
                self._outbox.fail(ask.reader, ask.sequence, *error.status)
                continue
            if ask.op == Op.LEASE_KEEP_ALIVE:
                self._keep_alive(ask, False)
            else:
                self._time_to_live(ask)

    def _keep_alive(self, ask: _Waiting, is_current: bool) -> None:
        reader, sequence, _, body, until, asks, keyspace = ask
        lease_id = LeaseKeepAliveRequest.FromString(body).ID
        header = ask.keyspace.store.header()  # before the renewal (L11)
        now = self._now()
        try:
            ttl_s = ask.keyspace.lessor.keep_alive(lease_id, now)
        except ApiError:
            self._wait_to_lead(ask, now)
            return
        if ttl_s == WAIT:
            if now < until:
                self._wait(ask)
            else:  # the front has timed out; retries must not accumulate here
                self._outbox.fail(reader, sequence, *errors.TIMEOUT)
        elif ttl_s or is_current or self._leadership.granted:
            self._metrics.renewed_leases += ttl_s > 0
            reply = header + LeaseKeepAliveResponse(ID=lease_id, TTL=ttl_s).SerializeToString()
            self._outbox.reply(reader, sequence, reply)
        elif not self._read_index.add(
            reader, pack_read(Op.LEASE_KEEP_ALIVE, sequence, body, user=asks, address=keyspace.address), 0, now
        ):  # which first confirms that an unknown lease does not exist (L13)
            self._outbox.fail(reader, sequence, *errors.REQUEST_TOO_MANY_REQUESTS)

    def _time_to_live(self, ask: _Waiting) -> None:
        request = LeaseTimeToLiveRequest.FromString(ask.body)
        now = self._now()
        try:
            found = ask.keyspace.lessor.time_to_live(request.ID, now, keys=request.keys)
        except ApiError:
            self._wait_to_lead(ask, now)
            return
        response = LeaseTimeToLiveResponse(
            ID=request.ID, TTL=found.ttl_s, grantedTTL=found.granted_ttl_s, keys=found.keys
        )
        self._outbox.reply(ask.reader, ask.sequence, ask.keyspace.store.header() + response.SerializeToString())

    def _wait_to_lead(self, waiting: _Waiting, now: float) -> None:
        """The lessor is not primary: waits if that is temporary, otherwise redirects or fails the request."""
        if not self._leadership.leads:
            self._outbox.fail(waiting.reader, waiting.sequence, ELSEWHERE, "")
        elif now < waiting.until:
            self._wait(waiting)
        elif isinstance(waiting.reader, bytes):  # a remote front retries at the current leader
            self._outbox.fail(waiting.reader, waiting.sequence, ELSEWHERE, "")
        else:  # leadership was not confirmed in time (L33)
            self._outbox.fail(waiting.reader, waiting.sequence, *NOT_PRIMARY)

    def _wait(self, waiting: _Waiting) -> None:
        if len(self._waiting) < MAX_WAITING:
            self._waiting.append(waiting)
        else:
            self._outbox.fail(waiting.reader, waiting.sequence, *errors.REQUEST_TOO_MANY_REQUESTS)
