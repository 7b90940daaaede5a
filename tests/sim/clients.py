"""Clients of the simulated cluster. Each calls one member at a time and records the outcomes."""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Any, Final, Protocol

from google.protobuf.message import Message

from kvorum import errors
from kvorum.base.wire.call import ServerCall
from kvorum.base.wire.peer import Peer
from kvorum.errors import Code, Status
from kvorum.pb.mvcc_pb2 import KeyValue
from kvorum.pb.rpc_pb2 import (
    CompactionRequest,
    CompactionResponse,
    Compare,
    DeleteRangeRequest,
    DeleteRangeResponse,
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseRevokeRequest,
    LeaseRevokeResponse,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    RangeStreamResponse,
    RequestOp,
    TxnRequest,
    TxnResponse,
)
from tests.linearizability.history import History, Operation, Request, Session, is_rejection
from tests.sim.clock import Scheduler
from tests.sim.front import SimulatedFront
from tests.sim.host import SLOW_KEY
from tests.sim.member import Generation, SimulatedMember

PREFIX: Final = b"k"
END: Final = b"l"
KEYS: Final = [b"k%d" % number for number in range(8)]

_KV: Final = "/etcdserverpb.KV/"
_LEASE: Final = "/etcdserverpb.Lease/"
METHODS: Final[dict[type[Message], tuple[str, type[Message]]]] = {
    PutRequest: (_KV + "Put", PutResponse),
    RangeRequest: (_KV + "Range", RangeResponse),
    DeleteRangeRequest: (_KV + "DeleteRange", DeleteRangeResponse),
    TxnRequest: (_KV + "Txn", TxnResponse),
    CompactionRequest: (_KV + "Compact", CompactionResponse),
    LeaseGrantRequest: (_LEASE + "LeaseGrant", LeaseGrantResponse),
    LeaseRevokeRequest: (_LEASE + "LeaseRevoke", LeaseRevokeResponse),
}

Outcome = Any
"""The reply, a Status, or None if the outcome is unknown."""


class ClusterView(Protocol):
    """The cluster as its clients see it."""

    scheduler: Scheduler
    keyspace_id: int
    history: History
    clients_active: bool
    pending: dict[int, Operation]
    """Operations in flight, by the id of their call."""

    def live_members(self) -> list[SimulatedMember]:
        """Members that a client may know of."""


class Call(ServerCall):
    """One unary call in flight; it completes exactly once."""

    peer = Peer("", "root", is_grpc=True)
    """Of the client's certificate: with authentication enabled, a caller without a token is that user."""
    is_closed = False

    def __init__(
        self,
        scheduler: Scheduler,
        generation: Generation,
        path: str,
        body: bytes,
        timeout_s: float,
        token: str = "",
        keyspace_id: int = 0,
    ) -> None:
        self.on_done: Callable[[bytes | Status | None], None]
        self._token = token
        self._on_client_gone: Callable[[], None] = lambda: None
        self._scheduler = scheduler
        self._generation = generation
        self._keyspace_id = keyspace_id
        self._is_done = False
        scheduler.call_after(client_latency_s(scheduler), lambda: self._arrive(path, body))
        self._timer = scheduler.call_after(timeout_s, self._time_out)

    def _time_out(self) -> None:
        generation = self._generation
        if self in generation.calls:
            generation.fronts[0].worker.post(self._close)
        self._finish(None)

    def _close(self) -> None:
        self.is_closed = True
        self._on_client_gone()

    def _arrive(self, path: str, body: bytes) -> None:
        generation = self._generation
        front = random_serving_front(self._scheduler, generation)
        if front is not None:
            generation.calls[self] = None
            front.worker.post(lambda: front.call(path, body, self, self._token, self._keyspace_id))
        else:
            self._scheduler.call_after(client_latency_s(self._scheduler), lambda: self._finish(CONNECTION_REFUSED))

    def reply(self, message: bytes) -> None:
        """See ServerCall."""
        self.report_end(0, "", message)
        self._scheduler.call_after(client_latency_s(self._scheduler), lambda: self._finish(message))

    def fail(self, code: int, text: str) -> None:
        """See ServerCall."""
        if not self.has_recovered(code, text):
            self.report_end(code, text)
            self._scheduler.call_after(client_latency_s(self._scheduler), lambda: self._finish(Status(code, text)))

    def on_abandon(self, on_cancel: Callable[[], None]) -> None:
        """See ServerCall."""
        self._on_client_gone = on_cancel

    def lost(self) -> None:
        """The member has died."""
        self._scheduler.call_after(self._scheduler.random.uniform(0.0, 0.3), lambda: self._finish(None))

    def _finish(self, outcome: bytes | Status | None) -> None:
        if not self._is_done:
            self._is_done = True
            self._timer.cancel()
            self._generation.calls.pop(self, None)
            self.on_done(outcome)


CONNECTION_REFUSED: Final = Status(Code.RESOURCE_EXHAUSTED, "connection refused")
"""The only failure to reach a member that certainly has no effect."""


def random_serving_front(scheduler: Scheduler, generation: Generation | None) -> SimulatedFront | None:
    if generation is None or not generation.alive:
        return None
    serving = [front for front in generation.fronts if front.serving]
    return scheduler.random.choice(serving) if serving else None


def client_latency_s(scheduler: Scheduler) -> float:
    """The latency between a client and its member."""
    return scheduler.random.uniform(0.0001, 0.002)


class Client:
    """A closed-loop client: `send_next_request` runs after the previous call has completed."""

    def __init__(self, cluster_view: ClusterView, number: int) -> None:
        self.cluster_view = cluster_view
        self.scheduler = cluster_view.scheduler
        self.random = cluster_view.scheduler.random
        self.number = number
        self.member: SimulatedMember | None = None
        self.next_value = 0
        self.think_time_s = 0.02
        self.token = ""

    def schedule_next(self) -> None:
        """Schedules the next request after a random think time."""
        self.scheduler.call_after(self.random.expovariate(1 / self.think_time_s), self._run_if_active)

    def _run_if_active(self) -> None:
        if self.cluster_view.clients_active:
            self.send_next_request()

    def send_next_request(self) -> None:
        raise NotImplementedError

    def unique_value(self) -> bytes:
        self.next_value += 1
        return b"%d-%d" % (self.number, self.next_value)

    def pick_generation(self) -> Generation | None:
        """The running generation of the client's current member, or of another one."""
        member = self.member
        if member is None or member.generation is None or self.random.random() < 0.05:
            members = self.cluster_view.live_members()
            member = self.member = self.random.choice(members) if members else None
        return member.generation if member is not None else None

    def send_request(self, request: Any, done: Callable[[Outcome], None], *, recorded: bool = True) -> None:
        """Adds the operation to the history if `recorded`, then calls `done(outcome)`."""
        pick_generation = self.pick_generation()
        if pick_generation is None:
            self.scheduler.call_after(0.1, lambda: done(CONNECTION_REFUSED))
            return
        path, reply_type = METHODS[type(request)]
        began_s = self.scheduler.now_s
        session = Session(pick_generation.member.id, pick_generation.number)
        timeout_s = self.random.choice((1.0, 3.0, 10.0))
        call = Call(
            self.scheduler,
            pick_generation,
            path,
            request.SerializeToString(),
            timeout_s,
            self.token,
            self.cluster_view.keyspace_id,
        )

        pending = self.cluster_view.pending
        if recorded:
            pending[id(call)] = Operation(began_s, inf, session, request, None)

        def on_done(response: bytes | Status | None) -> None:
            pending.pop(id(call), None)
            outcome: Outcome = response
            if isinstance(response, bytes):
                outcome = reply_type.FromString(response)
            elif response is not None and not is_rejection(response):
                outcome = None
            if recorded and outcome != CONNECTION_REFUSED:
                operation = Operation(began_s, self.scheduler.now_s, session, request, outcome)
                self.cluster_view.history.operations.append(operation)
            if outcome is None or isinstance(outcome, Status):
                self.member = None  # try another one next time
            done(outcome)

        call.on_done = on_done


class KvClient(Client):
    """Puts, gets, deletes, transactions and now and then a compaction."""

    def __init__(self, cluster_view: ClusterView, number: int) -> None:
        super().__init__(cluster_view, number)
        self.last_read: KeyValue | None = None
        self.revision = 1

    def send_next_request(self) -> None:
        request = self._random_request()
        if isinstance(request, RangeRequest) and request.sort_order == RangeRequest.NONE and self.random.random() < 0.2:
            request.sort_target = RangeRequest.KEY
            self._stream_range(request)
        else:
            self.send_request(request, self._on_outcome)

    def _stream_range(self, request: RangeRequest) -> None:
        generation = self.pick_generation()
        front = random_serving_front(self.scheduler, generation)
        if generation is None or front is None:
            self.schedule_next()
        else:
            _RangeStream(self, generation, front, request, self._on_outcome)

    def _on_outcome(self, outcome: Outcome) -> None:
        if outcome is not None and not isinstance(outcome, Status):
            self.revision = outcome.header.revision
            if isinstance(outcome, RangeResponse) and outcome.kvs:
                self.last_read = outcome.kvs[0]
        self.schedule_next()

    def _random_request(self) -> Request:
        random = self.random
        draw = random.random()
        key = random.choice(KEYS)
        if draw < 0.4:
            return PutRequest(key=key, value=self.unique_value(), prev_kv=random.random() < 0.3)
        if draw < 0.65:
            return self._random_range(key, random.random() < 0.4)
        if draw < 0.72:
            range_end = random.choice((b"", b"", b"", END))
            return DeleteRangeRequest(key=key, range_end=range_end, prev_kv=random.random() < 0.5)
        if draw < 0.95:
            return self._random_txn(key)
        if draw < 0.97:
            return PutRequest(key=key, ignore_lease=True, value=self.unique_value())
        return CompactionRequest(
            revision=max(1, self.revision - random.choice((0, 3, 20))), physical=random.random() < 0.3
        )

    def _random_range(self, key: bytes, serializable: bool) -> RangeRequest:
        random = self.random
        shape = random.random()
        if shape < 0.6:
            return RangeRequest(key=key, serializable=serializable)
        if shape < 0.7:
            revision = max(1, self.revision - random.randint(0, 10))
            return RangeRequest(key=PREFIX, range_end=END, serializable=serializable, revision=revision)
        return RangeRequest(
            key=random.choice((PREFIX, key)),
            range_end=END,
            serializable=serializable,
            limit=random.choice((0, 0, 2)),
            sort_order=random.choice(("NONE", "NONE", "ASCEND", "DESCEND")),
            sort_target=random.choice(("KEY", "KEY", "MOD")),
            keys_only=random.random() < 0.1,
            count_only=random.random() < 0.1,
        )

    def _random_txn(self, key: bytes) -> TxnRequest:
        random = self.random
        last_read = self.last_read
        if random.random() < 0.2:
            serializable = random.random() < 0.5
            gets = [
                RequestOp(request_range=RangeRequest(key=other_key, serializable=serializable))
                for other_key in KEYS[:3]
            ]
            return TxnRequest(success=gets)
        if last_read is not None:
            key = last_read.key
            compare = Compare(key=key, target="MOD", result="EQUAL", mod_revision=last_read.mod_revision)
        else:
            compare = Compare(key=key, target="VERSION", result="EQUAL", version=0)
        value = self.unique_value()
        others = [other_key for other_key in random.sample(KEYS, 2) if other_key != key]
        success = [RequestOp(request_put=PutRequest(key=other_key, value=value)) for other_key in (key, *others[:1])]
        if len(others) > 1:
            success.append(RequestOp(request_delete_range=DeleteRangeRequest(key=others[1], prev_kv=True)))
        failure = [RequestOp(request_range=RangeRequest(key=key))]
        if random.random() < 0.3:
            failure.append(RequestOp(request_put=PutRequest(key=key, value=value, prev_kv=True)))
        return TxnRequest(compare=[compare], success=success, failure=failure)


class _RangeStream:
    """A RangeStream call, whose merged messages must equal the response of a Range."""

    def __init__(
        self,
        client: KvClient,
        generation: Generation,
        front: SimulatedFront,
        request: RangeRequest,
        done: Callable[[Outcome], None],
    ) -> None:
        self._client = client
        self._request = request
        self._done = done
        self._began_s = client.scheduler.now_s
        self._session = Session(generation.member.id, generation.number)
        self._merged = RangeResponse()
        self._is_done = False
        self._timer = client.scheduler.call_after(client.random.choice((1.0, 10.0)), lambda: self.on_end(4, "timeout"))
        keyspace_id = client.cluster_view.keyspace_id
        front.worker.post(
            lambda: front.open_stream("RangeStream", self, keyspace_id).receive(request.SerializeToString())
        )

    def read_delay_s(self) -> float:
        """See StreamClient."""
        return client_latency_s(self._client.scheduler)

    def on_response(self, message: bytes) -> None:
        """See StreamClient."""
        self._merged.MergeFrom(RangeStreamResponse.FromString(message).range_response)

    def on_end(self, code: int, text: str) -> None:
        """See StreamClient."""
        if self._is_done:
            return
        self._is_done = True
        self._timer.cancel()
        client = self._client
        outcome: Outcome = self._merged if code == 0 else Status(code, text)
        if isinstance(outcome, Status) and not is_rejection(outcome):
            outcome = None
        client.cluster_view.history.operations.append(
            Operation(self._began_s, client.scheduler.now_s, self._session, self._request, outcome)
        )
        self._done(outcome)


class SlowClient(Client):
    """Sends deletes that take long to apply."""

    def send_next_request(self) -> None:
        self.send_request(DeleteRangeRequest(key=SLOW_KEY), lambda _: self.schedule_next())


class Probe(Client):
    """Retries one put until it succeeds; compacts everything after NOSPACE."""

    def __init__(self, cluster_view: ClusterView, number: int) -> None:
        super().__init__(cluster_view, number)
        self.done = False

    def schedule_next(self) -> None:
        self.send_request(PutRequest(key=KEYS[0], value=self.unique_value()), self._on_put)

    def _on_put(self, outcome: Outcome) -> None:
        self.done = isinstance(outcome, PutResponse)
        if outcome == errors.NO_SPACE:
            self.send_request(RangeRequest(key=KEYS[0]), self._on_range)
        elif not self.done:
            self._retry()

    def _on_range(self, outcome: Outcome) -> None:
        if isinstance(outcome, RangeResponse):
            request = CompactionRequest(revision=outcome.header.revision, physical=True)
            self.send_request(request, lambda _: self._retry())
        else:
            self._retry()

    def _retry(self) -> None:
        self.scheduler.call_after(0.1, self.schedule_next)
