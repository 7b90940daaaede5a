"""Watch clients that behave like Kubernetes' API server: they resume their watches, and wait for progress."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from math import inf

from kvorum import errors
from kvorum.base.protocol import methods
from kvorum.base.wire.grpc.calls import ignore
from kvorum.errors import Status
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.mvcc_pb2 import Event
from kvorum.proxy.forward.calls import StreamCallbacks
from tests.linearizability.history import Received, Watch
from tests.sim.proxy.clients import Client, is_login_error
from tests.sim.proxy.expectations import Periods
from tests.sim.proxy.workloads import BULK, end_of

PROGRESS_S = 3.0
"""Kubernetes fails a consistent list that waits longer."""

PROGRESS_RETRY_S = 0.2
LARGE_BYTES = 100 << 10
ALL_WATCHES_ID = -1


class WatchedRange:
    """One prefix across streams. `record` has the responses since the client last started over."""

    def __init__(self, prefix: bytes, prev_kv: bool, no_puts: bool) -> None:
        self.prefix, self.prev_kv, self.no_puts = prefix, prev_kv, no_puts
        self.record: Watch | None = None
        self.start = 0
        self.requested_s = self.created_s = inf
        self.synced_s = inf
        """Since when the server has had nothing to catch up on for it."""


class Watcher:
    """One Watch stream at a time, and its handler. If it `is_erratic`, it stalls and starts over at any revision."""

    def __init__(self, client: Client, name: str, ranges: Sequence[WatchedRange], *, is_erratic: bool) -> None:
        self._client, self._world, self._keyspace = client, client.world, client.keyspace
        self._name = f"{client.name}/{name}"
        self._random = client.world.random_of(self._name)
        self._ranges = ranges
        self._is_erratic = is_erratic
        self._stalls = Periods()
        self._stream = None
        self._by_id: dict[int, WatchedRange] = {}
        self._denied: list[WatchedRange] = []
        """They are created again in the next wait for progress."""
        self._last_id = 0
        self._progress_revision = 0

    async def run(self) -> None:
        random = self._random
        while True:
            await self._wait_for_progress()
            await asyncio.sleep(random.uniform(0.0, 1.0 if self._is_erratic else 3.0))
            draw = random.random()
            if draw < 0.15:
                self._world.count(self._name, "watch stream is replaced")
                (self._half_close if draw < 0.07 else self._close)()
            elif self._is_erratic and draw < 0.3:
                await self._stall(random.uniform(0.5, 7.0))
            elif self._is_erratic:
                for watch_id in list(self._by_id):  # compacted and valid start revisions then arrive together
                    oldest = random.choice((1, max(1, self._keyspace.compacted)))
                    self._start_over(self._cancel(watch_id), random.randint(oldest, self._keyspace.revision + 2))
                await asyncio.sleep(random.choice((0.0, 0.1)))  # a pause lets the proxy drop the ranges' buffers

    async def _wait_for_progress(self) -> None:
        """Returns once a progress response has the current revision. Meanwhile it repairs the stream."""
        world, revision, began_s = self._world, self._keyspace.revision, self._world.now_s
        self._progress_revision = 0
        self._denied.clear()
        while self._progress_revision < revision and len(self._denied) < len(self._ranges):
            if any(watched.start > self._keyspace.revision for watched in self._by_id.values()):
                began_s = world.now_s  # a member would not respond either (WP6)
            since_s = world.now_s - PROGRESS_S
            if began_s < since_s and self._is_undisturbed(since_s):
                world.fail(self._name, f"no progress to revision {revision} since {began_s:.6f}")
            self._create_missing()
            self._send(progress_request={})
            await asyncio.sleep(PROGRESS_RETRY_S if self._is_undisturbed(world.now_s) else 3 * PROGRESS_RETRY_S)

    async def _stall(self, seconds: float) -> None:
        if (stream := self._stream) is not None:
            self._world.count(self._name, "reader stalls", f"for {seconds:.3f} s")
            self._stalls.add(self._world.now_s, seconds + 0.5)
            stream.pause_reading()
            await asyncio.sleep(seconds)
            stream.resume_reading()

    def _is_undisturbed(self, since_s: float) -> bool:
        return self._client.is_undisturbed(since_s) and not self._stalls.overlap(since_s, self._world.now_s)

    def _is_current(self, watched: WatchedRange) -> bool:
        """Whether no compaction may affect it (C9). A large revision also holds up the stream's other watches."""
        is_alone = len(self._ranges) == 1 or all(other.prefix != BULK for other in self._ranges)
        return is_alone and watched.synced_s < inf and self._is_undisturbed(watched.synced_s)

    # Requests.

    def _create_missing(self) -> None:
        client = self._client
        if self._stream is None:
            self._route = client.route()
            self._stream = self._route.channel.open(methods.WATCH, self, client.metadata)
        for watched in self._ranges:
            if watched not in (*self._by_id.values(), *self._denied):
                self._last_id += 1
                self._by_id[self._last_id] = watched
                watched.requested_s, watched.created_s, watched.synced_s = self._world.now_s, inf, inf
                start = watched.start = 0 if watched.record is None else watched.record.resume_revision()
                self._note(f"watches {watched.prefix} as {self._last_id} from {start}, prev_kv {watched.prev_kv}")
                create = rpc.WatchCreateRequest(
                    key=watched.prefix,
                    range_end=end_of(watched.prefix),
                    start_revision=start,
                    prev_kv=watched.prev_kv,
                    filters=[rpc.WatchCreateRequest.NOPUT] if watched.no_puts else [],
                    watch_id=self._last_id,
                    progress_notify=self._random.random() < 0.3,
                )
                self._send(create_request=create)

    def _send(self, **request) -> None:
        self._stream.send(rpc.WatchRequest(**request).SerializeToString())

    def _cancel(self, watch_id: int) -> WatchedRange:
        self._send(cancel_request={"watch_id": watch_id})
        return self._by_id.pop(watch_id)

    def _close(self) -> None:
        stream, self._stream, self._by_id = self._stream, None, {}
        if stream is not None:
            stream.cancel()

    def _half_close(self) -> None:
        """As jetcd does. The proxy's invariants require that the stream then ends."""
        for watch_id in list(self._by_id):
            self._cancel(watch_id)
        stream, self._stream = self._stream, None
        if stream is not None:
            stream.handler = StreamCallbacks(ignore, ignore)
            stream.half_close()

    def _start_over(self, watched: WatchedRange, start: int) -> None:
        watched.record = Watch(watched.prefix, end_of(watched.prefix), start, watched.prev_kv, watched.no_puts)
        self._keyspace.history.watches.append(watched.record)

    def _note(self, text: str) -> None:
        self._world.note(self._name, f"at {self._route.channel.address} {text}")

    # CallHandler

    def on_writable(self) -> None:
        """Requests are too small to wait for."""

    def on_end(self, code: int, text: str, _trailers) -> None:
        if self._stream is not None:
            self._stream, self._by_id = None, {}
            self._note(f"loses its stream: {text}")
            # Within a stall, the end of the stream may wait behind unread data.
            since_s = self._world.now_s - PROGRESS_S
            if not self._stalls.overlap(since_s, self._world.now_s):
                self._client.check_failure("a watch stream", Status(code, text), b"", since_s)

    def on_message(self, message: bytes) -> None:
        response = rpc.WatchResponse.FromString(message)
        revision = response.header.revision
        if response.created and response.canceled:  # it has no ID (W25), but creates are served in order
            self._on_canceled(min(id_ for id_, watched in self._by_id.items() if watched.created_s == inf), response)
        elif response.watch_id == ALL_WATCHES_ID:
            self._on_progress(revision)
        elif (watched := self._by_id.get(response.watch_id)) is None:
            return  # the client has canceled it
        elif response.created:
            self._note(f"has created {response.watch_id} at {revision}")
            watched.created_s = self._world.now_s
            self._client.check_success("a watch", watched.prefix, watched.requested_s, self._route)
            if watched.record is None:
                self._start_over(watched, revision + 1)
        elif response.canceled:
            self._on_canceled(response.watch_id, response)
        else:
            self._on_events(watched, response)

    def _on_progress(self, revision: int) -> None:
        self._note(f"has progress {revision}")
        self._world.counts["progress"] += 1
        created = [watched for watched in self._by_id.values() if watched.created_s < inf]
        for watched in created:
            watched.record.received.append(Received(self._world.now_s, revision, ()))
            if not self._is_current(watched):
                watched.synced_s = self._world.now_s if revision >= self._keyspace.revision else inf
        if len(created) == len(self._by_id):
            self._progress_revision = revision

    def _on_canceled(self, watch_id: int, response: rpc.WatchResponse) -> None:
        watched, compacted = self._cancel(watch_id), response.compact_revision
        self._note(f"loses {watch_id}: compacted at {compacted}, {response.cancel_reason!r}")
        if not compacted:
            is_denial = response.cancel_reason.endswith(errors.PERMISSION_DENIED.message)
            status = errors.PERMISSION_DENIED if is_denial else Status(errors.Code.UNKNOWN, response.cancel_reason)
            self._client.check_failure("a watch", status, watched.prefix, watched.requested_s)
            if is_login_error(status.message):
                self._close()
            else:
                self._denied.append(watched)
            return
        self._world.counts["watch is canceled as compacted"] += 1
        if self._is_current(watched):
            self._world.fail(self._name, f"a current watch was canceled as compacted at {compacted}")
        elif not watched.record.resume_revision() < compacted <= self._keyspace.compacted:
            self._world.fail(self._name, f"a watch was canceled for no compaction that affects it: {compacted}")
        self._start_over(watched, compacted)

    def _on_events(self, watched: WatchedRange, response: rpc.WatchResponse) -> None:
        world, events = self._world, tuple(response.events)
        watched.record.received.append(Received(world.now_s, response.header.revision, events))
        if not events:
            return
        first, last = events[0].kv.mod_revision, events[-1].kv.mod_revision
        self._note(f"has {len(events)} events of {first} to {last} for {response.watch_id}")
        world.counts["events"] += 1
        if watched.prev_kv and response.ByteSize() > LARGE_BYTES and first <= self._keyspace.compacted:
            world.counts["large revision outlasts its compaction"] += self._is_current(watched)
        if last > self._keyspace.revision:
            world.fail(self._name, f"it got revision {last}, which is not of its keyspace")
        elif self._client.must_be_cut_off(self._keyspace.history.revisions[last - 2].seen_s, self._route):
            world.fail(self._name, f"it got revision {last}, although the client is cut off")
        elif self._client.lacks_permission(watched.prefix, self._keyspace.history.revisions[last - 2].seen_s):
            world.fail(self._name, f"it got revision {last}, which was written after it had lost the permission")
        for event in events if watched.prev_kv else ():
            is_missing = (event.type == Event.DELETE or event.kv.version > 1) and not event.HasField("prev_kv")
            if is_missing and (self._is_current(watched) or event.kv.mod_revision > self._keyspace.compacted):
                world.fail(self._name, f"an event of revision {event.kv.mod_revision} lacks its prev_kv")
                return
