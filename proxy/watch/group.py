"""Coalesces the proxy's client watches with the same spec onto one upstream watch.

A group's *position* is the revision up to which its live watches are complete. A watch that starts at the next revision
is live immediately. A later one waits for the group. An earlier one is served from the group's buffer, or catches up
through a separate upstream watch and then joins. The events of a catch-up extend the buffer for later watches.

Subscribers have any credentials, and each was authorized by a member. An upstream watch is created with those of the
subscriber that needs it first. When it is interrupted, a direct client would have to be authorized again, so the
group's *authorization round* changes: subscribers with the watch's credentials are authorized by its re-creation,
and all others are parked until their own check has passed. `access.py` finds those who lose their permission later.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from heapq import heappop, heappush
from math import inf
from typing import TYPE_CHECKING, Final

from kvorum.base.protocol.access_losses import with_identity
from kvorum.errors import Status
from kvorum.pb.rpc_pb2 import WatchResponse
from kvorum.proxy.forward.pools import Pool, Share
from kvorum.proxy.watch.batch import Batch, EventsResponse, batch_of
from kvorum.proxy.watch.buffer import EventBuffer
from kvorum.proxy.watch.cohort import (
    Cohort,
    CohortMember,
    CohortPhase,
    Ids,
    count_of,
    fields_of,
    send_to_watches,
    take_served,
)
from kvorum.proxy.watch.spec import Spec
from kvorum.proxy.watch.states import AUTHORIZATION_TRANSITIONS, Authorization
from kvorum.proxy.watch.upstream_stream import Purpose, UpstreamWatch
from kvorum.server.watch.ids import WatchIds
from kvorum.server.watch.options import FRAGMENT

if TYPE_CHECKING:
    from kvorum.proxy.watch.access import AccessCheck
    from kvorum.proxy.watch.hub import WatchHub

CATCH_UP_WAIT_S: Final = 1.0
"""How long a new watch waits for another's catch-up to fill the buffer, before it starts its own."""

STEP_REPLAYS: Final = 8
"""The streams to which the end of a catch-up replays the buffer at once."""

_STALE_STARTS: Final = 64


class Group:
    """The watches with one spec that share an upstream watch."""

    __slots__ = (
        "__weakref__",
        "_authorized",
        "_holds",
        "_is_retained",
        "_last_watch_grant",
        "_oldest_catch_up",
        "_pool",
        "_starts",
        "_users",
        "_waiting",
        "access_round",
        "access_version",
        "auth_round",
        "behind",
        "buffer",
        "future",
        "hub",
        "last_event",
        "last_notified",
        "live",
        "position",
        "progress_watches",
        "spec",
        "suspects",
        "upstream",
    )

    def __init__(self, hub: WatchHub, spec: Spec, pool: Pool | Share) -> None:
        self.hub = hub
        self._pool = pool
        self.auth_round = 0
        self._authorized: dict[Cohort, None] = {}
        """The parked cohorts whose authorization ends with this round."""
        self.access_version: int | None = None
        """Up to which the member has reported losses; None unless it does."""
        self.access_round = 0
        """Changes with each report. A check that was sent in an earlier round may have preceded a loss."""
        self.suspects: dict[CohortMember, AccessCheck] = {}
        """The subscribers that get no event until this check has a verdict."""
        self._last_watch_grant = b""
        """That of an upstream watch whose user has lost the permission. The other subscribers continue with it."""
        self.spec = spec
        self.upstream: UpstreamWatch | None = None
        self.position = 0
        """The revision up to which live watches are complete; 0 before the first one joins."""
        self.last_event = self.last_notified = 0
        """The highest revisions of an event and of a progress notification that a subscriber may have received."""
        self.live = Cohort(self, CohortPhase.LIVE, 0)
        self.future: dict[int, Cohort] = {}
        self._starts: list[int] = []
        """A heap of the keys of `future`, including stale ones."""
        self.behind: dict[tuple[int, bool], Cohort] = {}
        """By the revision each needs next, and whether it is resumed: a compaction treats those differently."""
        self._oldest_catch_up: EventBuffer | None = None
        """The history of the catch-up that will extend the buffer furthest."""
        self._waiting: dict[CohortMember, None] = {}
        """Streams with watches that are parked until then."""
        self.buffer = EventBuffer(pool, 0)
        self._is_retained = False
        self._holds = 0
        """Pending requests, parked cohorts and the retention after a create, which need new events buffered."""
        self._users = 0
        """Watches plus pending requests."""
        self.progress_watches: dict[CohortMember, dict[bytes, int]] = {}
        """Watches with progress notifications, and their start revisions."""

    # Membership.

    @property
    def size(self) -> int:
        """The number of its watches, and of the pending requests that refer to it."""
        return self._users

    def acquire(self) -> None:
        """Until `release`, the group is not dropped, and buffers its events."""
        self._users += 1
        self._holds += 1

    def release(self) -> None:
        self._release_buffer()
        self._users -= 1
        self.drop_if_unused()

    def add_watch(
        self, stream: CohortMember, id_field: bytes, start: int, revision: int, *, may_be_compacted: bool
    ) -> None:
        """Adds a watch that a member has just authorized at `revision`. The caller has acquired the group."""
        if self.hub.is_full(self):
            self.hub.end_retention(self)  # the next group needs the memory, for the same events
        elif self._users > 1 or 0 < start <= revision:
            self._holds += not self._is_retained
            self._is_retained = True
            self.hub.retain(self)
        self._count_watch(revision)
        if stream in self.suspects:
            self.ensure_upstream(stream)
            self._park(stream, id_field, start or revision + 1)
        elif may_be_compacted:
            self._catch_up(stream, id_field, start, is_resumed=False)  # the member decides
        elif not self._await_catch_up(stream, id_field, start):
            self._join(stream, id_field, start or revision + 1)

    def add_observer(self, observer: CohortMember, revision: int) -> None:
        self._count_watch(revision)
        self._join(observer, b"", revision + 1)

    def _count_watch(self, revision: int) -> None:
        self._users += 1
        if not self.position:
            self.position = self.buffer.floor = revision

    def _join(self, stream: CohortMember, ids: Ids, next_revision: int, max_bytes: float = inf) -> None:
        """Adds watches that have received all events before `next_revision`. They are parked again after `max_bytes`
        of buffered events."""
        self.ensure_upstream(stream)
        if next_revision > self.position:
            self._assign_cohort(stream, ids, next_revision)
        elif next_revision > self.buffer.floor:
            self._replay(stream, ids, next_revision, max_bytes)
        else:
            self._catch_up(stream, ids, next_revision)

    def _catch_up(self, stream: CohortMember, ids: Ids, next_revision: int, *, is_resumed: bool = True) -> None:
        """Adds watches that get their first events from the member."""
        self.ensure_upstream(stream)
        cohort = self.behind.get((next_revision, is_resumed))
        if cohort is None:
            cohort = self.behind[next_revision, is_resumed] = Cohort(self, CohortPhase.BEHIND, next_revision)
            cohort.is_resumed = is_resumed
            key = self.hub.session_key(stream.credentials, self.spec, Purpose.CATCH_UP, stream)
            cohort.upstream = self.hub.open_upstream(
                UpstreamWatch(self, cohort, key, self.watch_grant_for(stream), exact=True)
            )
            cohort.history = EventBuffer(self._pool, next_revision - 1)
            if self._oldest_catch_up is None or cohort.history.floor < self._oldest_catch_up.floor:
                self._oldest_catch_up = cohort.history
        cohort.add(stream, ids)

    def _await_catch_up(self, stream: CohortMember, id_field: bytes, start: int) -> bool:
        """Parks a new watch if a catch-up in progress will buffer its events. Returns whether it did."""
        history = self._oldest_catch_up
        if (
            history is None
            or not history.floor < start <= self.buffer.floor
            or (start, True) in self.behind
            or self.hub.version.has_ordered_progress is False
        ):
            return False
        if not self._waiting:
            self.hub.call_later(CATCH_UP_WAIT_S, self._resume_waiting)
        self._waiting[stream] = None
        self._park(stream, id_field, start)
        return True

    def _resume_waiting(self) -> None:
        waiting, self._waiting = self._waiting, {}
        for stream in waiting:
            self.hub.resume_later(stream)

    def ensure_upstream(self, stream: CohortMember) -> None:
        """Opens the shared watch with this subscriber's credentials, unless it is open."""
        if self.upstream is None:
            key = self.hub.session_key(stream.credentials, self.spec, Purpose.SHARED)
            self.upstream = self.hub.open_upstream(
                UpstreamWatch(self, None, key, self.watch_grant_for(stream), exact=False)
            )
            self._last_watch_grant = b""

    def watch_grant_for(self, stream: CohortMember) -> bytes:
        """The watch grant with which an upstream watch continues for a subscriber, even if its token has expired."""
        return with_identity(
            self._last_watch_grant if self.upstream is None else self.upstream.watch_grant, stream.identity
        )

    def _assign_cohort(self, stream: CohortMember, ids: Ids, next_revision: int) -> None:
        if next_revision <= self.position + 1:
            self.live.add(stream, ids)
            return
        self._future_cohort(next_revision).add(stream, ids)

    def _future_cohort(self, start: int) -> Cohort:
        cohort = self.future.get(start)
        if cohort is None:
            cohort = self.future[start] = Cohort(self, CohortPhase.FUTURE, start)
            heappush(self._starts, start)
            if len(self._starts) > 2 * len(self.future) + _STALE_STARTS:
                self._starts = sorted(self.future)
        return cohort

    def _take_future(self, last: int) -> Iterator[tuple[int, Cohort]]:
        """Removes and yields the cohorts that start at or before `last`, in order."""
        starts = self._starts
        while starts and starts[0] <= last:
            start = heappop(starts)
            cohort = self.future.pop(start, None)
            if cohort is not None:
                yield start, cohort

    def _replay(self, stream: CohortMember, ids: Ids, next_revision: int, max_bytes: float) -> None:
        """Replays the buffer from a revision, after which the watches are live."""
        for batch in self.buffer.since(next_revision, max_bytes):
            reply = batch.reply
            header = self.hub.terms.with_latest_term(reply.header)
            if header != reply.header:
                reply.header = header
                reply.clear_framed()
            self.hub.events_coalesced += reply.events * count_of(ids)
            count = send_to_watches(stream.wire, ids, reply)
            if ids:  # only the frames for ID 0 stay cached, which bounds the buffer's memory
                reply.clear_framed()
            if count < count_of(ids):
                served = take_served(ids, count)
                self._park(stream, ids, max(next_revision, batch.first))
                if served is not None:
                    self._park(stream, served, batch.last + 1)
                return
            next_revision = batch.last + 1
        if self.buffer.has_events_from(next_revision):
            self._park(stream, ids, next_revision)
        else:
            self._assign_cohort(stream, ids, self.position + 1)

    def discard(self, cohort: Cohort, stream: CohortMember, id_field: bytes) -> None:
        cohort.discard(stream, id_field)
        self.remove_progress_watch(stream, id_field)
        self._on_left(cohort, stream)
        self._users -= 1
        self.drop_if_unused()

    def remove_stream(self, cohort: Cohort, stream: CohortMember) -> None:
        """Call `drop_if_unused` afterwards."""
        self._users -= cohort.remove_stream(stream)
        self.progress_watches.pop(stream, None)
        self._on_left(cohort, stream)

    def _on_left(self, cohort: Cohort, stream: CohortMember) -> None:
        if cohort.phase is not CohortPhase.PARKED:
            self._drop_if_empty(cohort)
        elif not cohort.size and stream.parked_cohorts.get(key := (self.spec, cohort.next_revision)) is cohort:
            del stream.parked_cohorts[key]
            self._authorized.pop(cohort, None)
            self._release_buffer()

    def _drop_if_empty(self, cohort: Cohort) -> None:
        if cohort.size:
            return
        if cohort.phase is CohortPhase.FUTURE:
            if self.future.get(cohort.next_revision) is cohort:
                del self.future[cohort.next_revision]
        elif cohort.phase is CohortPhase.BEHIND:
            self._remove_behind(cohort)
            self._close_upstream(cohort)

    def drop_if_unused(self) -> None:
        if not self._users:
            self.hub.drop(self)

    def dispose(self) -> None:
        """Releases the buffer and breaks reference cycles."""
        self._close_live()
        self._waiting.clear()
        del self.live.group

    def _close_live(self) -> None:
        upstream, self.upstream = self.upstream, None
        if upstream is not None:
            self.hub.close_upstream(upstream)
        self.buffer.clear(self.position)

    def _close_upstream(self, cohort: Cohort) -> None:
        upstream, cohort.upstream = cohort.upstream, None
        if upstream is not None:
            self.hub.close_upstream(upstream)
        self._drop_history(cohort)

    def _drop_history(self, cohort: Cohort) -> None:
        history, cohort.history = cohort.history, None
        if history is not None:
            history.clear()
            if history is self._oldest_catch_up:
                self._oldest_catch_up = None
                if self._waiting:
                    self.hub.call_soon(self._resume_waiting)

    def remove_progress_watch(self, stream: CohortMember, id_field: bytes) -> None:
        fields = self.progress_watches.get(stream)
        if fields is not None:
            fields.pop(id_field, None)
            if not fields:
                del self.progress_watches[stream]

    # Parked watches.

    def _park(self, stream: CohortMember, ids: Ids, next_revision: int) -> Cohort:
        """Suspends watches that are in no other cohort."""
        stream.on_parked()
        cohort = stream.parked_cohorts.get(key := (self.spec, next_revision))
        if cohort is None:
            cohort = stream.parked_cohorts[key] = Cohort(self, CohortPhase.PARKED, next_revision)
            self._authorized[cohort] = None
            self._holds += 1
        cohort.add(stream, ids)
        return cohort

    def park(self, cohort: Cohort, stream: CohortMember, next_revision: int) -> None:
        """Takes a stream's watches out of a cohort, until the stream resumes them."""
        self._park(stream, cohort.members[stream], next_revision)
        cohort.remove_stream(stream)

    def resume(self, cohort: Cohort, stream: CohortMember, max_bytes: float) -> None:
        del stream.parked_cohorts[self.spec, cohort.next_revision], self._authorized[cohort]
        self._join(stream, cohort.members[stream], cohort.next_revision, max_bytes)
        self._release_buffer()

    def on_relayed(self, cohort: Cohort, stream: CohortMember, id_field: bytes, next_revision: int) -> None:
        """A parked watch has received an oversized response. It stays parked, and any due check stays due."""
        cohort.discard(stream, id_field)
        self.last_event = max(self.last_event, next_revision - 1)
        following = self._park(stream, id_field, next_revision)
        if following in self._authorized and cohort not in self._authorized:
            self.set_authorization(following, Authorization.STALE)
        self._on_left(cohort, stream)

    def set_authorization(self, cohort: Cohort, state: Authorization) -> None:
        assert state in AUTHORIZATION_TRANSITIONS[cohort.authorization], (cohort.authorization, state)
        cohort.authorization = state
        if state is Authorization.VALID:
            self._authorized[cohort] = None
        else:
            self._authorized.pop(cohort, None)

    def begin_auth_round(self) -> None:
        self.auth_round += 1
        for cohort in list(self._authorized):
            self.set_authorization(cohort, Authorization.STALE)

    # Lost permissions.

    def authorized_cohorts(self) -> list[Cohort]:
        """All cohorts, except the parked ones whose token will be checked anyway."""
        return [self.live, *self.future.values(), *self.behind.values(), *self._authorized]

    def _park_suspects(self) -> None:
        for check in self.suspects.values():
            check.park_watches()

    def suspend(self, cohort: Cohort, stream: CohortMember) -> None:
        """Parks a stream's watches in a cohort at their position."""
        self.park(cohort, stream, self.position + 1 if cohort is self.live else cohort.next_revision)
        self._drop_if_empty(cohort)

    # Event buffer.

    def end_retention(self) -> None:
        self._is_retained = False
        self._release_buffer()

    def _release_buffer(self) -> None:
        self._holds -= 1
        if not self._holds:
            self.buffer.clear()

    # Upstream responses.

    def _batch_of(self, message: EventsResponse) -> Batch:
        self.hub.pools.upstream_events += len(message.events)
        batch = batch_of(message, self.spec.namespace, fragment=self.spec.flags & FRAGMENT != 0)
        self.last_event = max(self.last_event, batch.last)
        return batch

    def on_events(self, message: EventsResponse) -> None:
        batch = self._batch_of(message).since(self.position + 1)
        if batch is None:
            return  # nothing new: some versions repeat events after a slow stream (X16)
        if self.suspects:
            self._park_suspects()
        self.position = batch.last
        is_buffering = self._holds > 0
        if is_buffering:
            self.buffer.append(batch)
        if self.future:
            self._deliver_to_future(batch)
        live = self.live
        self.hub.count_events(batch.reply.events, live.size)
        missed = live.deliver(batch)
        batch.reply.clear_framed()
        if missed and not is_buffering:
            self.buffer.append(batch)
        elif not is_buffering:
            self.buffer.clear(batch.last)
        for stream, skipped in missed:
            self._park(stream, skipped, batch.first)
        self._promote()

    def on_oversized(self, behind: Cohort | None, first: int, last: int) -> None:
        """The next response of a lagging cohort, or of the live watches, has these revisions and was discarded."""
        if last < (self.position + 1 if behind is None else behind.next_revision):
            return
        self.last_event = max(self.last_event, last)
        if behind is None:
            cohorts = [(self.position + 1, self.live), *self._take_future(last)]
            self.position = last
            self.buffer.clear(last)
        else:
            cohorts = [(behind.next_revision, behind)]
        streams: dict[CohortMember, None] = {}
        self.acquire()
        for next_revision, cohort in cohorts:
            for stream, ids in cohort.take_members().items():
                self._park(stream, ids, max(next_revision, first)).is_oversized = True
                streams[stream] = None
            self._drop_if_empty(cohort)
        self._promote()
        for stream in streams:
            self.hub.resume_later(stream)
        self.release()

    def _deliver_to_future(self, batch: Batch) -> None:
        """Serves future cohorts whose start revision is before or within the batch."""
        within: list[Cohort] = []
        for start, cohort in self._take_future(batch.last):
            if start <= batch.first:
                self.live.merge(cohort)
                continue
            part = batch.since(start)
            assert part is not None
            self._deliver_or_park(cohort, part)
            within.append(cohort)
        for cohort in within:  # these already have the batch that live watches get next
            self._future_cohort(batch.last + 1).merge(cohort)

    def _deliver_or_park(self, cohort: Cohort, batch: Batch) -> None:
        """Delivers a batch to a cohort that is not live, and parks watches on full streams."""
        self.hub.count_events(batch.reply.events, cohort.size)
        contended, cohort.contended = cohort.contended or {}, None
        reserved = {stream for stream, is_reserved in contended.items() if is_reserved}
        for stream, skipped in cohort.deliver(batch):
            if stream not in reserved:
                self._park(stream, skipped, max(cohort.next_revision, batch.first))
                continue
            first, *others = fields_of(skipped)  # only one copy may exceed the stream's limit
            self._park(stream, first, batch.last + 1)
            if others:
                self._park(stream, WatchIds(dict.fromkeys(others)), max(cohort.next_revision, batch.first))
            stream.wire.send_framed(batch.reply.framed(first), batch.reply.pieces)
        for waiting, was_reserved in contended.items():
            waiting.on_catch_up_batch(cohort, batch, was_reserved=was_reserved)

    def _promote(self) -> None:
        if self.future:
            for _, cohort in self._take_future(self.position + 1):
                self.live.merge(cohort)

    def on_progress(self, revision: int) -> None:
        if revision > self.position:
            self.position = revision
            self._promote()

    def notify_progress(self, revision: int, header: bytes) -> None:
        """Sends a progress notification to the live watches that requested them (WP2, WP4)."""
        self.last_notified = max(self.last_notified, revision)
        live = self.live
        for stream, fields in list(self.progress_watches.items()):
            for field, start in list(fields.items()):
                if stream.watches.get(field) is live and revision >= start:
                    if not stream.wire.writable:
                        break  # skipped for a slow client (WP9)
                    stream.wire.send(header + field)

    # Cohorts that catch up.

    def on_behind_events(self, cohort: Cohort, message: EventsResponse) -> None:
        if self.suspects:
            self._park_suspects()
        batch = self._batch_of(message).since(cohort.next_revision)
        if batch is not None and cohort.upstream is not None:  # unless all its watches were parked
            if cohort.history is not None:
                cohort.history.append(batch)
            self._deliver_or_park(cohort, batch)
            batch.reply.clear_framed()
            self.advance(cohort, batch.last + 1)

    def advance(self, cohort: Cohort, next_revision: int) -> None:
        """Records that a lagging cohort has received all events before `next_revision`."""
        if next_revision <= cohort.next_revision:
            return
        self._remove_behind(cohort)
        cohort.next_revision = next_revision
        if next_revision > self.buffer.floor and cohort.history is not None and self._holds:
            self.buffer.extend_back(cohort.history)
        if not cohort.size:
            self._close_upstream(cohort)
            return
        if next_revision > self.buffer.floor:
            self._close_upstream(cohort)
            self._join_all(cohort, next_revision)
            return
        if (existing := self.behind.setdefault((next_revision, cohort.is_resumed), cohort)) is not cohort:
            existing.merge(cohort)
            self._close_upstream(cohort)

    def _join_all(self, cohort: Cohort, next_revision: int) -> None:
        """Moves a cohort that has reached the buffer. If many streams need its events, they get them in steps."""
        members = cohort.take_members()
        needs_steps = len(members) > STEP_REPLAYS and self.buffer.has_events_from(next_revision)
        for stream, ids in members.items():
            if needs_steps:
                self._park(stream, ids, next_revision)
                self.hub.resume_later(stream)
            else:
                self._join(stream, ids, next_revision)

    def _remove_behind(self, cohort: Cohort) -> None:
        if self.behind.get(key := (cohort.next_revision, cohort.is_resumed)) is cohort:
            del self.behind[key]

    # Interruption and cancellation.

    def on_interrupted(self, upstream: UpstreamWatch) -> None:
        """The stream of an upstream watch has ended. The watch is re-created if its credentials still need it."""
        self.acquire()
        upstream.watch_grant = b""  # its re-creation must authorize its subscribers again
        cohorts = self._park_others(upstream)
        self.begin_auth_round()
        if upstream.cohort is None:
            self.access_version = None
            self.buffer.clear(self.position)  # the next member may have another history
            if not any(cohort.size for cohort in cohorts):
                self._close_live()
        else:
            self._drop_history(upstream.cohort)
        self.release()

    def on_rejected(self, upstream: UpstreamWatch, outcome: Status | WatchResponse) -> None:
        """The member rejects an upstream watch's credentials. Only subscribers with the same ones are affected: a
        status closes their streams, and a response cancels their watches."""
        self.acquire()
        cohorts = self._give_up(upstream)
        self.begin_auth_round()
        for cohort in cohorts:
            if isinstance(outcome, Status):
                for stream in list(cohort.members):
                    stream.end(*outcome)
                # A stream with very many watches removes them in steps, and no other may join their cohort meanwhile.
                self._cancel_cohort(cohort, WatchResponse())
            else:
                self._cancel_cohort(cohort, outcome)
        self.release()

    def on_denied(self, upstream: UpstreamWatch, reply: WatchResponse) -> None:
        """The user of an upstream watch lacks the permission. If the member reports losses, the other subscribers
        continue without a check of their tokens, which may have expired."""
        if self.access_version is None:
            self.on_rejected(upstream, reply)
            return
        self.acquire()
        if upstream.cohort is None:
            self._last_watch_grant = upstream.watch_grant
            self._close_live()
            self.hub.access.on_revoked(upstream)
        else:
            for cohort in self._give_up(upstream):
                self._cancel_cohort(cohort, reply)
        self.release()

    def _give_up(self, upstream: UpstreamWatch) -> list[Cohort]:
        """Closes an upstream watch. Returns its cohorts, in which only subscribers with its credentials remain."""
        if upstream.cohort is None:
            self._close_live()
        else:
            self._close_upstream(upstream.cohort)
        return self._park_others(upstream)

    def _park_others(self, upstream: UpstreamWatch) -> list[Cohort]:
        """Parks the subscribers with other credentials. Returns the upstream watch's cohorts."""
        cohorts = [self.live, *self.future.values()] if upstream.cohort is None else [upstream.cohort]
        for cohort in cohorts:
            next_revision = self.position + 1 if cohort is self.live else cohort.next_revision
            for stream in list(cohort.members):
                if stream.credentials != upstream.key.credentials:
                    self.park(cohort, stream, next_revision)
                    self.hub.resume_later(stream)
            self._drop_if_empty(cohort)
        if self._waiting:
            self.hub.call_soon(self._resume_waiting)
        return cohorts

    def on_canceled(self, upstream: UpstreamWatch, reply: WatchResponse) -> None:
        """Propagates a member's cancellation of the upstream watch to the clients."""
        self.upstream = None
        self.hub.close_upstream(upstream)
        compacted = reply.compact_revision
        canceled: list[Cohort] = []
        if not compacted or compacted > self.position + 1:
            canceled.append(self.live)
        canceled += [cohort for _, cohort in self._take_future(compacted - 1 if compacted else sys.maxsize)]
        if canceled:
            self.position = max(self.position, compacted - 1)
            self.buffer.clear(self.position)
        for cohort in canceled:
            self._cancel_cohort(cohort, reply)
        # After any other cancellation a retry would fail again, so that is left to the next watch that joins.
        if compacted and self._users and self.upstream is None:
            self._promote()
            self.upstream = self.hub.open_upstream(
                UpstreamWatch(self, None, upstream.key, upstream.watch_grant, exact=True)
            )

    def on_moved(self, upstream: UpstreamWatch, revision: int) -> None:
        """The upstream watch has become busy, or quiet again, and left its stream with the member at `revision`."""
        self.hub.close_upstream(upstream)
        purpose, owner = (Purpose.BUSY, self) if upstream.key.purpose is Purpose.SHARED else (Purpose.SHARED, None)
        key = self.hub.session_key(upstream.key.credentials, self.spec, purpose, owner)
        moved = UpstreamWatch(self, None, key, upstream.watch_grant, exact=revision > self.position)
        self.upstream = self.hub.open_upstream(moved)

    def on_behind_canceled(self, upstream: UpstreamWatch, cohort: Cohort, reply: WatchResponse) -> None:
        self._close_upstream(cohort)
        if 0 < reply.compact_revision <= cohort.next_revision:
            following = UpstreamWatch(self, cohort, upstream.key, upstream.watch_grant, exact=True)
            cohort.upstream = self.hub.open_upstream(following)
        else:
            self._cancel_cohort(cohort, reply)

    def _cancel_cohort(self, cohort: Cohort, reply: WatchResponse) -> None:
        members = cohort.take_members()
        self._drop_if_empty(cohort)
        for stream, ids in members.items():
            fields = fields_of(ids)
            for field in fields:
                self.remove_progress_watch(stream, field)
                stream.end_watch(field, reply)
            self._users -= len(fields)
            self.drop_if_unused()
