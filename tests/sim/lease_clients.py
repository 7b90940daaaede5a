"""Clients that hold leases."""

from __future__ import annotations

from kvorum.errors import Code, Status
from kvorum.pb.rpc_pb2 import (
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    LeaseRevokeRequest,
    PutRequest,
)
from tests.linearizability.history import Operation, Session
from tests.sim.clients import Client, ClusterView, Outcome, client_latency_s, random_serving_front
from tests.sim.front import SimulatedFront, SimulatedStream
from tests.sim.member import Generation


class LeaseClient(Client):
    """Holds one lease at a time: puts keys under it, keeps it alive for a while, then revokes or abandons it."""

    def __init__(self, servers: ClusterView, number: int) -> None:
        super().__init__(servers, number)
        self.lease = 0
        self.ttl_s = 0
        self.puts_left = 0
        self._keeper: LeaseKeeper | None = None

    def send_next_request(self) -> None:
        random = self.random
        if not self.lease:
            self.send_request(LeaseGrantRequest(TTL=random.randint(1, 4)), self._on_granted)
        elif self.puts_left > 0:
            self.puts_left -= 1
            key = b"k-%d-%d" % (self.number, random.randint(0, 3))
            self.send_request(PutRequest(key=key, value=self.unique_value(), lease=self.lease), self._on_outcome)
        else:
            lease, self.lease = self.lease, 0
            self._stop_keep_alives()
            if random.random() < 0.3:
                self.send_request(LeaseRevokeRequest(ID=lease), self._on_outcome)
            else:
                self.schedule_next()

    def _on_granted(self, outcome: Outcome) -> None:
        if isinstance(outcome, LeaseGrantResponse):
            self.lease = outcome.ID
            self.ttl_s = outcome.TTL
            self.puts_left = self.random.randint(0, 8)
            if self.random.random() < 0.7:
                self._keeper = LeaseKeeper(self, outcome.ID, outcome.TTL)
        self.schedule_next()

    def _on_outcome(self, outcome: Outcome) -> None:
        if isinstance(outcome, Status) and outcome.code == Code.NOT_FOUND:
            self.lease = 0
            self._stop_keep_alives()
        self.scheduler.call_after(self.random.uniform(0.1, 1.0), self.schedule_next)

    def _stop_keep_alives(self) -> None:
        if self._keeper is not None:
            self._keeper.stop()
            self._keeper = None


class LeaseKeeper:
    """Sends three keep-alives per TTL, to any running member."""

    def __init__(self, client: LeaseClient, lease: int, ttl_s: int) -> None:
        self.client = client
        self.request = LeaseKeepAliveRequest(ID=lease)
        self._interval_s = ttl_s / 3
        self._stream: _KeepAliveStream | None = None
        self._stopped = False
        self._tick()

    def stop(self) -> None:
        self._stopped = True
        self._close_stream()

    def _close_stream(self) -> None:
        if self._stream is not None:
            self._stream.close()
            self._stream = None

    def _tick(self) -> None:
        client = self.client
        if self._stopped or not client.cluster_view.clients_active:
            self._close_stream()
            return
        client.scheduler.call_after(self._interval_s, self._tick)
        if self._stream is None or self._stream.is_broken:
            self._close_stream()
            client.member = None
            generation = client.pick_generation()
            front = random_serving_front(client.scheduler, generation)
            if generation is None or front is None:
                return
            self._stream = _KeepAliveStream(self, generation, front)
        self._stream.send_keep_alive()

    def on_lease_expired(self) -> None:
        self._stopped = True


class _KeepAliveStream:
    """Responses come in the order of the requests."""

    def __init__(self, keeper: LeaseKeeper, generation: Generation, front: SimulatedFront) -> None:
        self._keeper = keeper
        self._generation = generation
        self._front = front
        self._stream: SimulatedStream | None = None
        self._sent_at_s: list[float] = []
        self._is_closed = False
        front.worker.post(self._open)

    @property
    def is_broken(self) -> bool:
        return self._is_closed or not self._generation.alive or len(self._sent_at_s) > 3

    def _open(self) -> None:
        if not self._is_closed:
            self._stream = self._front.open_stream("LeaseKeepAlive", self, self._keeper.client.cluster_view.keyspace_id)

    def send_keep_alive(self) -> None:
        self._sent_at_s.append(self._keeper.client.scheduler.now_s)
        self._front.worker.post(self._send)

    def _send(self) -> None:
        if self._stream is not None and not self._is_closed:
            self._stream.receive(self._keeper.request.SerializeToString())

    def close(self) -> None:
        """Later responses are ignored."""
        self._is_closed = True
        if self._stream is not None:
            self._front.worker.post(self._stream.cancel)

    def read_delay_s(self) -> float:
        """See StreamClient."""
        return client_latency_s(self._keeper.client.scheduler)

    def on_response(self, message: bytes) -> None:
        """See StreamClient."""
        if self._is_closed:
            return
        keeper, generation = self._keeper, self._generation
        servers = keeper.client.cluster_view
        reply = LeaseKeepAliveResponse.FromString(message)
        session = Session(generation.member.id, generation.number)
        servers.history.operations.append(
            Operation(self._sent_at_s.pop(0), servers.scheduler.now_s, session, keeper.request, reply)
        )
        if reply.TTL <= 0:
            keeper.on_lease_expired()

    def on_end(self, _code: int, _text: str) -> None:
        """See StreamClient."""
        self._is_closed = True
