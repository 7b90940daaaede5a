"""Coalesces the proxy's client watches with the same spec onto one upstream watch.

A group's *position* is the revision up to which its live watches are complete. A watch that starts at the next revision
is live immediately. A later one waits for the group. An earlier one is served from the group's buffer, or catches up
through a separate upstream watch and then joins.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Iterator
from heapq import heappop, heappush
from typing import Final, Protocol

from kvorum.pb.rpc_pb2 import WatchResponse
from kvorum.proxy.watch.batch import Batch, batch_of
from kvorum.proxy.watch.cohort import Cohort, CohortMember, CohortPhase, Ids, count_of, send_to_watches, without
from kvorum.proxy.watch.spec import FRAGMENT, Spec
from kvorum.proxy.watch.upstream_stream import UpstreamWatch

MAX_BUFFER_BYTES: Final = 4 << 20
"""Limit of one group's event buffer, which serves blocked streams and pending creates."""

MAX_TOTAL_BUFFER_BYTES: Final = 64 << 20
"""Limit for all groups. At either limit the oldest batches are evicted and watches catch up from upstream."""

_STALE_STARTS: Final = 64


class GroupOwner(Protocol):
    def open_live(self, group: Group, *, exact: bool) -> UpstreamWatch:
        """Creates the group's upstream watch, from its position on."""
        ...

    def open_behind(self, cohort: Cohort) -> UpstreamWatch:
        """Creates an upstream watch for one cohort."""
        ...

    def close_upstream(self, upstream: UpstreamWatch) -> None:
        """Cancels an upstream watch."""

    def drop(self, group: Group) -> None:
        """Removes an unused group."""

    def count_events(self, events: int, watches: int) -> None:
        """Counts events delivered to this many watches."""

    def reserve_buffer(self, size_bytes: int) -> bool:
        """Reserves buffer space and returns whether it is available. A negative size releases space."""
        ...


class Group:
    """The watches with one spec that share an upstream watch."""

    __slots__ = (
        "__weakref__",
        "_buffer_bytes",
        "_starts",
        "behind",
        "buffer",
        "floor",
        "future",
        "holds",
        "live",
        "owner",
        "position",
        "progress_watches",
        "spec",
        "upstream",
        "users",
    )

    def __init__(self, owner: GroupOwner, spec: Spec) -> None:
        self.owner = owner
        self.spec = spec
        self.upstream: UpstreamWatch | None = None
        self.position = 0
        """The revision up to which live watches are complete; 0 before the first one joins."""
        self.live = Cohort(self, CohortPhase.LIVE, 0)
        self.future: dict[int, Cohort] = {}
        self._starts: list[int] = []
        """A heap of the keys of `future`, including stale ones."""
        self.behind: dict[int, Cohort] = {}
        """By the revision each needs next."""
        self.buffer: deque[Batch] = deque()
        self.floor = 0
        """The buffer holds all events after this revision."""
        self.holds = 0
        """Pending creates and parked cohorts, which need new events buffered."""
        self.users = 0
        """Watches plus pending creates."""
        self.progress_watches: dict[CohortMember, dict[bytes, int]] = {}
        """Watches with progress notifications, and their start revisions."""
        self._buffer_bytes = 0

    # Membership.

    def begin(self, revision: int) -> None:
        """Sets the position to a freshly read store revision before the first watch joins."""
        self.position = self.floor = revision

    def join(self, stream: CohortMember, ids: Ids, next_revision: int) -> None:
        """Adds watches that have received all events before `next_revision`."""
        if self.upstream is None:
            self.upstream = self.owner.open_live(self, exact=False)
        if next_revision > self.position:
            self._assign_cohort(stream, ids, next_revision)
        elif next_revision > self.floor:
            self._replay(stream, ids, next_revision)
        else:
            cohort = self.behind.get(next_revision)
            if cohort is None:
                cohort = self.behind[next_revision] = Cohort(self, CohortPhase.BEHIND, next_revision)
                cohort.upstream = self.owner.open_behind(cohort)
            cohort.add(stream, ids)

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

    def _replay(self, stream: CohortMember, ids: Ids, next_revision: int) -> None:
        """Replays the buffer from a revision, after which the watches are live."""
        for batch in self.buffer:
            part = batch.since(next_revision)
            if part is None:
                continue
            self.owner.count_events(batch.reply.events, count_of(ids))
            skipped = send_to_watches(stream.wire, ids, part.reply)
            if skipped is not None:
                stream.park(self, skipped, max(next_revision, batch.first))
                delivered = without(ids, skipped)
                if delivered is not None:
                    stream.park(self, delivered, batch.last + 1)
                return
            next_revision = batch.last + 1
        self._assign_cohort(stream, ids, self.position + 1)

    def discard(self, cohort: Cohort, stream: CohortMember, id_field: bytes) -> None:
        cohort.discard(stream, id_field)
        self.remove_progress_watch(stream, id_field)
        self.drop_if_empty(cohort)
        self.release_users(1)

    def remove_stream(self, cohort: Cohort, stream: CohortMember) -> None:
        count = cohort.remove_stream(stream)
        self.progress_watches.pop(stream, None)
        self.drop_if_empty(cohort)
        self.release_users(count)

    def drop_if_empty(self, cohort: Cohort) -> None:
        if cohort.size:
            return
        if cohort.phase is CohortPhase.FUTURE:
            if self.future.get(cohort.next) is cohort:
                del self.future[cohort.next]
        elif cohort.phase is CohortPhase.BEHIND:
            if self.behind.get(cohort.next) is cohort:
                del self.behind[cohort.next]
            self._close_upstream(cohort)

    def release_users(self, count: int) -> None:
        self.users -= count
        if not self.users:
            self.owner.drop(self)

    def dispose(self) -> None:
        """Releases the buffer and breaks reference cycles."""
        self.clear_buffer()
        del self.live.group

    def _close_upstream(self, cohort: Cohort) -> None:
        upstream, cohort.upstream = cohort.upstream, None
        if upstream is not None:
            self.owner.close_upstream(upstream)

    def remove_progress_watch(self, stream: CohortMember, id_field: bytes) -> None:
        fields = self.progress_watches.get(stream)
        if fields is not None:
            fields.pop(id_field, None)
            if not fields:
                del self.progress_watches[stream]

    # Event buffer.

    def hold(self) -> None:
        self.holds += 1

    def release(self) -> None:
        self.holds -= 1
        if not self.holds and self.buffer:
            self.clear_buffer()

    def clear_buffer(self) -> None:
        if self.buffer:
            self.floor = self.buffer[-1].last
            self.owner.reserve_buffer(-self._buffer_bytes)
            self._buffer_bytes = 0
            self.buffer.clear()

    def _buffer_batch(self, batch: Batch) -> None:
        size_bytes = batch.size_bytes
        while self.buffer and self._buffer_bytes + size_bytes > MAX_BUFFER_BYTES:
            oldest = self.buffer.popleft()
            self.floor = oldest.last
            self._buffer_bytes -= oldest.size_bytes
            self.owner.reserve_buffer(-oldest.size_bytes)
        if size_bytes > MAX_BUFFER_BYTES or not self.owner.reserve_buffer(size_bytes):
            self.clear_buffer()
            self.floor = batch.last
            return
        self.buffer.append(batch)
        self._buffer_bytes += size_bytes

    # Upstream responses.

    def on_events(self, message: WatchResponse) -> None:
        spec = self.spec
        whole = batch_of(message, spec.namespace, fragment=spec.flags & FRAGMENT != 0)
        previous_position = self.position
        batch = whole.since(previous_position + 1)
        if batch is None:
            return  # nothing new: some versions repeat events after a slow stream (X16)
        self.position = batch.last
        is_buffering = self.holds > 0
        if is_buffering:
            self._buffer_batch(batch)
        if self.future:
            self._deliver_to_future(batch)
        live = self.live
        self.owner.count_events(batch.reply.events, live.size)
        missed = live.deliver(batch)
        if missed and not is_buffering:
            self._buffer_batch(batch)
        elif not is_buffering:
            self.floor = batch.last
        for stream, skipped in missed:
            live.remove_watches(stream, skipped)
            stream.park(self, skipped, batch.first)
        self._promote()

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
        self.owner.count_events(batch.reply.events, cohort.size)
        for stream, skipped in cohort.deliver(batch):
            cohort.remove_watches(stream, skipped)
            stream.park(self, skipped, max(cohort.next, batch.first))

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
        live = self.live
        for stream, fields in list(self.progress_watches.items()):
            for field, start in list(fields.items()):
                if stream.watches.get(field) is live and revision >= start:
                    if not stream.wire.writable:
                        break  # skipped for a slow client (WP9)
                    stream.wire.send(header + field)

    # Cohorts that catch up.

    def on_behind_events(self, cohort: Cohort, message: WatchResponse) -> None:
        spec = self.spec
        batch = batch_of(message, spec.namespace, fragment=spec.flags & FRAGMENT != 0).since(cohort.next)
        if batch is not None:
            self._deliver_or_park(cohort, batch)
            self.advance(cohort, batch.last + 1)

    def advance(self, cohort: Cohort, next_revision: int) -> None:
        """Records that a lagging cohort has received all events before `next_revision`."""
        if next_revision <= cohort.next:
            return
        if self.behind.get(cohort.next) is cohort:
            del self.behind[cohort.next]
        cohort.next = next_revision
        if not cohort.size:
            self._close_upstream(cohort)
            return
        if next_revision > self.floor:
            self._close_upstream(cohort)
            members, cohort.members = cohort.members, {}
            cohort.size = 0
            for stream, ids in members.items():
                self.join(stream, ids, next_revision)
            return
        existing = self.behind.get(next_revision)
        if existing is None:
            self.behind[next_revision] = cohort
            return
        existing.merge(cohort)
        self._close_upstream(cohort)

    # Cancellation.

    def on_canceled(self, reply: WatchResponse) -> None:
        """Propagates a member's cancellation of the upstream watch to the clients."""
        self.upstream = None
        compacted = reply.compact_revision
        canceled: list[Cohort] = []
        if not compacted or compacted > self.position + 1:
            canceled.append(self.live)
            self.live = Cohort(self, CohortPhase.LIVE, 0)
        canceled += [cohort for _, cohort in self._take_future(compacted - 1 if compacted else sys.maxsize)]
        if compacted > self.position + 1:
            self.clear_buffer()
            self.position = self.floor = compacted - 1
        for cohort in canceled:
            self._cancel_cohort(cohort, reply)
        # Retrying a rejected create would fail again, so that is left to the next watch that joins.
        if compacted and self.users and self.upstream is None:
            self._promote()
            self.upstream = self.owner.open_live(self, exact=True)

    def on_behind_canceled(self, cohort: Cohort, reply: WatchResponse) -> None:
        cohort.upstream = None
        if 0 < reply.compact_revision <= cohort.next:
            cohort.upstream = self.owner.open_behind(cohort)
            return
        if self.behind.get(cohort.next) is cohort:
            del self.behind[cohort.next]
        self._cancel_cohort(cohort, reply)

    def _cancel_cohort(self, cohort: Cohort, reply: WatchResponse) -> None:
        members, cohort.members = cohort.members, {}
        cohort.size = 0
        for stream, ids in members.items():
            fields = [ids] if isinstance(ids, bytes) else list(ids.fields)
            for field in fields:
                self.remove_progress_watch(stream, field)
                stream.end_watch(field, reply)
            self.release_users(len(fields))
