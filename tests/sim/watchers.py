"""Watch clients: several ranges on one stream, resumed across member failures."""

from __future__ import annotations

from random import Random

from kvorum.node.front.watch.stream import AUTH_CHANGED_REASON
from kvorum.pb.rpc_pb2 import (
    WatchCancelRequest,
    WatchCreateRequest,
    WatchProgressRequest,
    WatchRequest,
    WatchResponse,
)
from tests.linearizability.history import History, Received, Watch
from tests.sim.clients import END, KEYS, PREFIX, Client, ClusterView, client_latency_s, random_serving_front
from tests.sim.front import SimulatedFront, SimulatedStream
from tests.sim.member import Generation

POLL_S = 0.3
ALL_WATCHES_ID = -1
"""The watch id of a progress response for the whole stream."""


class WatchedRange:
    """One range that a client watches across streams; `watch` has the responses since it last started over."""

    def __init__(self, random: Random, history: History) -> None:
        key, range_end = random.choice(((PREFIX, END), (PREFIX, b"\0"), (KEYS[0], b""), (KEYS[2], KEYS[5])))
        self._create = WatchCreateRequest(
            key=key,
            range_end=range_end,
            prev_kv=random.random() < 0.4,
            filters=random.choice(([], [], [], [WatchCreateRequest.NOPUT], [WatchCreateRequest.NODELETE])),
            progress_notify=random.random() < 0.5,
            start_revision=random.choice((0, 1, 1)),
        )
        self._history = history
        self.watch: Watch | None = None

    def create_request(self, watch_id: int) -> WatchCreateRequest:
        """Resumes after the last revision seen."""
        create_request = WatchCreateRequest()
        create_request.CopyFrom(self._create)
        create_request.watch_id = watch_id
        if self.watch is not None:
            create_request.start_revision = self.watch.resume_revision()
        return create_request

    def on_created(self, revision: int) -> None:
        """Sets the start revision, unless the watch is resuming."""
        if self.watch is None:
            self.expect_from(self._create.start_revision or revision + 1)

    def expect_from(self, start: int) -> None:
        """Starts a new record, which must get all events from `start`."""
        create_request = self._create
        self.watch = Watch(
            create_request.key,
            create_request.range_end,
            start,
            prev_kv=create_request.prev_kv,
            no_puts=WatchCreateRequest.NOPUT in create_request.filters,
            no_deletes=WatchCreateRequest.NODELETE in create_request.filters,
        )
        self._history.watches.append(self.watch)

    def has_seen(self, revision: int) -> bool:
        """Whether all events up to that revision were received."""
        return self.watch is not None and self.watch.resume_revision() > revision


class WatchClient(Client):
    """Keeps a stream open to some member."""

    def __init__(self, servers: ClusterView, number: int) -> None:
        super().__init__(servers, number)
        self.watched = [WatchedRange(self.random, servers.history) for _ in range(self.random.choice((1, 1, 2, 4)))]
        self.stream: _WatchStream | None = None
        self.is_erratic = False
        """Occasionally closes streams, reads slowly and cancels watches."""

    def schedule_next(self) -> None:
        """Opens a stream, now or as soon as a member takes it."""
        generation = self.pick_generation()
        front = random_serving_front(self.scheduler, generation)
        if generation is None or front is None:
            self.member = None
            self.scheduler.call_after(self.random.uniform(0.05, 0.3), self.schedule_next)
            return
        self.stream = _WatchStream(self, generation, front)

    def reconnect(self) -> None:
        self.stream = None
        self.member = None
        self.scheduler.call_after(self.random.uniform(0.01, 0.3), self.schedule_next)

    def request_progress(self) -> None:
        if self.stream is not None:
            self.stream.request_progress()

    def has_seen(self, revision: int) -> bool:
        return all(watched.has_seen(revision) for watched in self.watched)

    def expect_seen_up_to(self, revision: int) -> None:
        """Records the expectation for the checker."""
        for watched in self.watched:
            assert watched.watch is not None
            watched.watch.seen_to = revision


class _WatchStream:
    """One stream. Occasionally it is replaced or read slowly, and its watches are canceled and recreated."""

    def __init__(self, client: WatchClient, generation: Generation, front: SimulatedFront) -> None:
        self._client = client
        self._generation = generation
        self._front = front
        self._stream: SimulatedStream | None = None
        self._slow_until_s = 0.0
        self._last_id = 0
        self._by_id: dict[int, WatchedRange] = {}
        self._created: set[int] = set()
        self._canceling: set[int] = set()
        front.worker.post(self._open)
        client.scheduler.call_after(POLL_S, self._poll)

    def _open(self) -> None:
        if self._client.stream is self:
            self._stream = self._front.open_stream("Watch", self, self._client.cluster_view.keyspace_id)
            for watched in self._client.watched:
                self._create(watched)

    def _create(self, watched: WatchedRange) -> None:
        self._last_id += 1
        self._by_id[self._last_id] = watched
        self._send(WatchRequest(create_request=watched.create_request(self._last_id)))

    def _send(self, request: WatchRequest) -> None:
        stream = self._stream
        if stream is not None:
            message = request.SerializeToString()
            self._front.worker.post(lambda: stream.receive(message))

    def _close(self) -> None:
        if self._stream is not None:
            self._front.worker.post(self._stream.cancel)
        self._client.reconnect()

    def _poll(self) -> None:
        client = self._client
        if client.stream is not self:
            return
        random = client.random
        if not self._generation.alive or (client.is_erratic and random.random() < 0.05):
            self._close()
            return
        if client.is_erratic and random.random() < 0.05:
            self._slow_until_s = client.scheduler.now_s + random.uniform(0.2, 3.0)
        if client.is_erratic and random.random() < 0.1:
            active_ids = sorted(self._created - self._canceling)
            if active_ids:
                self._cancel(random.choice(active_ids))
        client.scheduler.call_after(POLL_S, self._poll)

    def _cancel(self, watch_id: int) -> None:
        self._canceling.add(watch_id)
        self._send(WatchRequest(cancel_request=WatchCancelRequest(watch_id=watch_id)))

    def request_progress(self) -> None:
        """See WatchClient."""
        self._send(WatchRequest(progress_request=WatchProgressRequest()))

    def read_delay_s(self) -> float:
        """See StreamClient."""
        scheduler = self._client.scheduler
        return max(client_latency_s(scheduler), self._slow_until_s - scheduler.now_s)

    def on_response(self, message: bytes) -> None:
        """See StreamClient."""
        client = self._client
        if client.stream is not self:
            return
        response = WatchResponse.FromString(message)
        watch_id = response.watch_id
        if response.created and response.canceled:
            assert response.cancel_reason == AUTH_CHANGED_REASON, response  # authentication has just been enabled
            self._close()
        elif response.created:
            self._created.add(watch_id)
            self._by_id[watch_id].on_created(response.header.revision)
        elif response.canceled:
            self._on_canceled(watch_id, response.compact_revision)
        else:
            received = Received(client.scheduler.now_s, response.header.revision, tuple(response.events))
            ids = self._created - self._canceling if watch_id == ALL_WATCHES_ID else {watch_id}
            for target_id in ids:
                watch = self._by_id[target_id].watch
                assert watch is not None
                watch.received.append(received)

    def _on_canceled(self, watch_id: int, compact_revision: int) -> None:
        """By the client, or by a compaction: then its id stays in use until the client cancels it."""
        watched = self._by_id[watch_id]
        if watch_id not in self._created:
            return  # the two crossed
        self._created.discard(watch_id)
        if compact_revision:
            watched.expect_from(compact_revision)
            if watch_id not in self._canceling:
                self._cancel(watch_id)
        else:
            assert watch_id in self._canceling, f"watch {watch_id} was canceled, but not by the client"
        self._create(watched)

    def on_end(self, _code: int, _text: str) -> None:
        """See StreamClient."""
        if self._client.stream is self:
            self._client.reconnect()
