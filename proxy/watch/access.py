"""Ends the shared watches of clients that have lost their permission (W24).

A member enforces the permission of the credentials with which an upstream watch was created. For the other clients of
that watch, it reports *losses* on the same stream, before any later event. The clients that these may concern become
*suspects*, whom the member authorizes again. A suspect is parked only if it would get an event before its verdict.

A token may have expired by then. So the proxy obtains a signed *identity* for it, as soon as it shares a watch.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final

from kvorum.base.protocol.access_losses import EVERYTHING, MAX_CHECKS, Suspicion
from kvorum.base.protocol.methods import CHECK_WATCHES
from kvorum.base.timers import CallLater, CallSoon
from kvorum.base.upstream.interfaces import Transport
from kvorum.base.upstream.replies import parsing_callback
from kvorum.base.upstream.upstream import RETRY_TIMEOUT_S
from kvorum.pb.relay_pb2 import CheckWatchesRequest, CheckWatchesResponse, WatchExtension, WatchVerdict
from kvorum.proxy.forward.pools import Pools
from kvorum.proxy.watch.cohort import Cohort, CohortMember, CohortPhase, fields_of
from kvorum.proxy.watch.session import RETRY_BACKOFF, is_permanent_error
from kvorum.proxy.watch.states import Authorization
from kvorum.proxy.watch.stream import WatchStream

if TYPE_CHECKING:
    from kvorum.proxy.watch.group import Group
    from kvorum.proxy.watch.upstream_stream import UpstreamWatch

MAX_CALLS: Final = 8
"""Requests in flight. At a round trip of 100 ms, they check 20,000 watches a second."""

MAX_REQUEST_BYTES: Final = 256 << 10

_ALL: Final = Suspicion([EVERYTHING])


@dataclass(slots=True, eq=False)
class AccessCheck:
    """The check of one client's watches in one group. Without `id_fields`, it only obtains the client's identity."""

    stream: WatchStream
    group: Group
    id_fields: frozenset[bytes] = frozenset()

    def cohorts(self) -> dict[bytes, Cohort]:
        """The current cohorts of those of its watches that still exist, by ID field."""
        found = {id_field: self.stream.watches.get(id_field) for id_field in self.id_fields}
        return {id_field: cohort for id_field, cohort in found.items() if cohort and cohort.group is self.group}

    def park_watches(self) -> None:
        for cohort in dict.fromkeys(self.cohorts().values()):
            if cohort.phase is not CohortPhase.PARKED:
                self.group.suspend(cohort, self.stream)

    def require_token(self) -> None:
        """Parks watches that the member cannot identify. Their stream's token is checked when it resumes them."""
        self.park_watches()
        for cohort in self.cohorts().values():
            if cohort.authorization is Authorization.VALID:
                self.group.set_authorization(cohort, Authorization.STALE)


class AccessReview:
    """The checks of one keyspace's clients."""

    def __init__(self, upstream: Transport, pools: Pools, call_soon: CallSoon, call_later: CallLater) -> None:
        self._upstream = upstream
        self._pools = pools
        self._call_soon = call_soon
        self._call_later = call_later
        self._queue: deque[AccessCheck] = deque()
        self._open_calls = 0
        self._is_scheduled = False

    # Finding the suspects.

    def on_losses(self, watch: UpstreamWatch, suspicion: Suspicion) -> None:
        """A member has reported losses on the stream of an upstream watch, up to that watch's access version."""
        group = watch.group
        if watch.cohort is not None:
            self._suspect_others(watch, [watch.cohort], suspicion)
        else:
            group.access_version = watch.access_version
            group.access_round += 1
            self._suspect_others(watch, group.authorized_cohorts(), suspicion)

    def on_created(self, watch: UpstreamWatch, extension: WatchExtension) -> None:
        """A group's upstream watch was created with a watch grant. Losses before that may not have been reported."""
        group = watch.group
        cohorts = group.authorized_cohorts()
        for cohort in cohorts:
            for stream in cohort.members:
                if isinstance(stream, WatchStream) and stream.credentials == watch.key.credentials:
                    stream.identity = extension.identity
                    stream.user_name = extension.user or None
        version = extension.access_version if extension.HasField("access_version") else None
        if version is not None and version != group.access_version:
            group.access_round += 1
            self._suspect_others(watch, cohorts, _ALL)
        group.access_version = version

    def on_authorized(self, stream: WatchStream, group: Group, id_fields: list[bytes], access_round: int) -> None:
        """A check of a client's token has passed. It was sent in that round of the group, which may be over."""
        upstream = group.upstream
        if group.access_version is None:
            return  # the server reports no losses, or `on_created` follows
        is_covered = upstream is not None and upstream.key.credentials == stream.credentials
        if access_round != group.access_round and not is_covered:
            self._suspect(stream, group, id_fields)
        elif stream.user_name is None and stream.token:
            self._enqueue(AccessCheck(stream, group))

    def on_revoked(self, watch: UpstreamWatch) -> None:
        """The member has denied a group's upstream watch, on which the subscribers with its credentials relied.

        A subscriber that is no suspect continues the watch. Without one, the first favourable verdict does.
        """
        group = watch.group
        others: list[CohortMember] = []
        for cohort in group.authorized_cohorts():
            for stream, ids in list(cohort.members.items()):
                if not isinstance(stream, WatchStream):
                    if cohort.phase is not CohortPhase.PARKED:  # that ends an observer, which has no identity
                        group.suspend(cohort, stream)
                elif stream.credentials == watch.key.credentials:
                    self._suspect(stream, group, fields_of(ids))
                elif stream not in group.suspects:
                    others.append(stream)
        if others:  # the token of one that is not identified may have expired
            group.ensure_upstream(next((stream for stream in others if stream.user_name is not None), others[0]))

    def _suspect_others(self, watch: UpstreamWatch, cohorts: list[Cohort], suspicion: Suspicion) -> None:
        key, range_end = watch.group.spec[:2]
        concerns = suspicion.for_range(key, range_end)
        if concerns is None:
            return
        for cohort in cohorts:
            for stream, ids in cohort.members.items():
                if concerns(stream.user_name) and stream.credentials != watch.key.credentials:
                    self._suspect(stream, watch.group, fields_of(ids))

    def _suspect(self, stream: CohortMember, group: Group, id_fields: list[bytes]) -> None:
        """Replaces any earlier check, whose verdict may precede the loss. An observer passes no events on."""
        if isinstance(stream, WatchStream):
            earlier = group.suspects.get(stream)
            check = AccessCheck(stream, group, frozenset(id_fields).union(earlier.id_fields if earlier else ()))
            group.suspects[stream] = check
            self._enqueue(check)

    # Checking them.

    def _enqueue(self, check: AccessCheck) -> None:
        self._queue.append(check)
        if not self._is_scheduled:
            self._is_scheduled = True
            self._call_soon(self._send_queued)

    def _send_queued(self) -> None:
        self._is_scheduled = False
        while self._queue and self._open_calls < MAX_CALLS:
            self._open_calls += 1
            self._send(self._take_batch(), RETRY_BACKOFF.first_s)

    def _take_batch(self) -> list[AccessCheck]:
        batch: list[AccessCheck] = []
        size_bytes = 0
        while self._queue and len(batch) < MAX_CHECKS:
            check = self._queue[0]
            size_bytes += len(check.group.spec.key) + len(check.group.spec.range_end) + len(check.stream.token)
            if batch and size_bytes > MAX_REQUEST_BYTES:
                break
            batch.append(self._queue.popleft())
        return batch

    def _send(self, checks: list[AccessCheck], backoff_s: float) -> None:
        batch = [check for check in checks if _is_needed(check)]
        if not batch:
            self._open_calls -= 1
            return
        request = CheckWatchesRequest()
        for check in batch:
            stream, spec = check.stream, check.group.spec
            token = stream.token.encode(errors="surrogateescape")
            request.checks.add(key=spec.key, range_end=spec.range_end, identity=stream.identity, token=token)
        done = parsing_callback(CheckWatchesResponse, partial(self._on_response, batch, backoff_s))
        self._pools.permission_checks += 1
        self._upstream.call(CHECK_WATCHES, request.SerializeToString(), done, (), RETRY_TIMEOUT_S)

    def _retry(self, batch: list[AccessCheck], backoff_s: float) -> None:
        self._send(batch, RETRY_BACKOFF.after(backoff_s))
        self._send_queued()

    def _on_response(
        self, batch: list[AccessCheck], backoff_s: float, code: int, text: str, response: CheckWatchesResponse
    ) -> None:
        if code and not is_permanent_error(code, text):
            self._call_later(backoff_s, partial(self._retry, batch, backoff_s))
            return
        # After a failover to a server without this service, the clients' tokens decide.
        results = list(response.results) or [CheckWatchesResponse.Result()] * len(batch)
        for check, result in zip(batch, results, strict=True):
            _apply(check, result)
        for stream in dict.fromkeys(check.stream for check in batch if check.id_fields):
            if stream.parked_cohorts and not stream.is_closed:
                stream.resume()
        self._open_calls -= 1
        self._send_queued()


def _is_needed(check: AccessCheck) -> bool:
    """Whether a queued check must still be sent. Forgets a suspect that has left."""
    stream, suspects = check.stream, check.group.suspects
    if not check.id_fields:
        return not stream.is_closed and stream.user_name is None
    if suspects.get(stream) is check and stream.is_closed:
        del suspects[stream]
    return suspects.get(stream) is check


def _apply(check: AccessCheck, result: CheckWatchesResponse.Result) -> None:
    stream, group = check.stream, check.group
    if result.user:
        stream.identity, stream.user_name = result.identity, result.user
    if result.verdict == WatchVerdict.DENIED and (cohorts := check.cohorts()):
        stream.revoke(cohorts)
    if group.suspects.get(stream) is check:
        del group.suspects[stream]
        if result.verdict == WatchVerdict.UNIDENTIFIED:
            check.require_token()
        elif group.upstream is None and check.cohorts():
            group.ensure_upstream(stream)
