"""Clients that keep running through crashes and partitions, and record their requests and responses.

Each has its own connections, and switches members when a call fails and occasionally at random.
"""

import contextlib
import itertools
import random
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import grpc
from google.protobuf.message import Message

from kvorum import errors
from kvorum.errors import Code, Status
from kvorum.pb.rpc_pb2 import (
    CompactionRequest,
    Compare,
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseKeepAliveRequest,
    LeaseLeasesRequest,
    LeaseRevokeRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
    WatchCreateRequest,
    WatchRequest,
)
from tests.calls import Api
from tests.linearizability.history import History, Operation, Received, Session, Watch, is_rejection

PREFIX, END = b"crash/", b"crash0"
SENTINEL_KEY = PREFIX + b"mark"  # the last write, by which watchers know that they are done
KEYS = [PREFIX + b"%d" % number for number in range(5)]
CALL_TIMEOUT_S = 2.0
PROBE_TIMEOUT_S = 0.3
PROBE_INTERVAL_S = 0.05
STREAM_S = 3.0  # after about so long a watcher resumes at another member
LEASE_TTL_S = 3
BLOB_BYTES, BLOB_SHARE = 1100, 0.3
LARGE_BYTES, LARGE_SHARE = 200_000, 0.01  # some values that a message between members does not take beside others
SENTINEL_DEADLINE_S = 60.0
NO_RESPONSE = Status(Code.DEADLINE_EXCEEDED, "no answer in time")


class MemberRuns:
    """Tracks which run of a member served a response.

    A run ends when the member is killed; during a restart the run is unknown. With `stable_across_restarts`, all runs
    of a member count as one: a member guarantees that if it serves nothing until it has caught up with its earlier
    responses.
    """

    def __init__(self, size: int, *, stable_across_restarts: bool) -> None:
        self._stable_across_restarts = stable_across_restarts
        self._current = [0] * size
        self._restarting = [0] * size
        self._unique_ids = itertools.count(1)

    @contextlib.contextmanager
    def restarting(self, member: int) -> Iterator[None]:
        """Wraps a restart, from before the kill until the member serves again."""
        self._restarting[member] += 1
        self._current[member] += 1
        try:
            yield
        finally:
            self._restarting[member] -= 1
            self._current[member] += 1

    def current_run(self, member: int) -> int:
        return self._current[member]

    def session(self, member: int, run_at_start: int) -> Session:
        """The session of a call to that member that began in `run_at_start` and has just returned."""
        if self._stable_across_restarts:
            return Session(member, 0)
        if self._restarting[member] or self._current[member] != run_at_start:
            return Session(member, -next(self._unique_ids))  # shared with no other call
        return Session(member, run_at_start)


class Clients:
    """Starts its threads on construction; `finish` stops them.

    `mean_pause_s` is a worker's mean pause between two calls. With `probes`, one more client per member writes
    continuously with a short timeout, to detect the moment at which service resumes.
    """

    def __init__(
        self,
        addresses: Sequence[str],
        seed: int,
        runs: MemberRuns,
        *,
        workers: int = 5,
        watchers: int = 3,
        mean_pause_s: float = 0.0,
        probes: bool = False,
    ) -> None:
        self._addresses = list(addresses)
        self._seed = seed
        self._runs = runs
        self._mean_pause_s = mean_pause_s
        self._stop = threading.Event()
        self._failures: list[BaseException] = []
        self.failed = threading.Event()
        self.operations: list[Operation] = []
        # All watches exist before the first compaction. The first is unfiltered.
        self.watches = [
            Watch(PREFIX, END, 1, prev_kv=number % 3 == 1, no_deletes=number % 3 == 2) for number in range(watchers)
        ]
        self._acknowledged: list[tuple[float, float]] = []  # writes: (began, ended), in order of their ends
        self._sentinel_revision = 0
        self._callers = [self._start_thread(self._run_worker, number) for number in range(workers)]
        if probes:
            self._callers += [self._start_thread(self._run_probe, number) for number in range(len(self._addresses))]
        self._watchers = [self._start_thread(self._run_watcher, number) for number in range(watchers)]

    def _start_thread(self, body: Callable[[int], None], number: int) -> threading.Thread:
        def run() -> None:
            try:
                body(number)
            except BaseException as failure:  # handed to the test's thread by `finish`
                self._failures.append(failure)
                self.failed.set()

        thread = threading.Thread(target=run, name=f"{body.__name__}-{number}", daemon=True)
        thread.start()
        return thread

    @property
    def acknowledged(self) -> int:
        """How many writes have been acknowledged so far."""
        return len(self._acknowledged)

    def first_write_acked_after(self, moment_s: float) -> float | None:
        """When the first write that began at or after that moment was acknowledged; None: not yet."""
        first = None
        for began_s, ended_s in reversed(self._acknowledged):
            if ended_s < moment_s:
                break
            if began_s >= moment_s:
                first = ended_s
        return first

    def finish(self, timeout_s: float = SENTINEL_DEADLINE_S) -> int:
        """Stops all callers, writes the sentinel, waits for the watchers to see it, and re-raises any client's
        exception.

        Returns the revision of the sentinel.
        """
        self._stop.set()
        for thread in self._callers:
            thread.join(timeout_s)
            assert not thread.is_alive(), f"{thread.name} hangs"
        deadline = time.monotonic() + timeout_s
        with contextlib.ExitStack() as stack:
            apis = [stack.enter_context(Api(address)) for address in self._addresses]
            for member, api in itertools.cycle(enumerate(apis)):
                outcome = self._revoke_leases_and_put_sentinel(api, member)
                if not isinstance(outcome, Status):
                    break
                assert time.monotonic() < deadline, f"no write succeeds any more: {outcome}"
        self._sentinel_revision = outcome.header.revision
        for thread in self._watchers:
            thread.join(max(0.0, deadline - time.monotonic()))
        hanging = [thread.name for thread in self._watchers if thread.is_alive()]
        assert not hanging, f"{hanging} did not see revision {self._sentinel_revision}"
        if self._failures:
            raise self._failures[0]
        for watch in self.watches:
            watch.seen_to = self._sentinel_revision
        return self._sentinel_revision

    def _revoke_leases_and_put_sentinel(self, api: Api, member: int) -> Any:
        """Revokes all leases, whose expiry would write later, and puts the sentinel. Returns the first failure or the
        last reply."""
        leases = api.outcome(LeaseLeasesRequest(), timeout_s=CALL_TIMEOUT_S)
        if isinstance(leases, Status):
            return leases
        for lease in leases.leases:
            revoked = self._call(api, member, LeaseRevokeRequest(ID=lease.ID))
            if isinstance(revoked, Status) and revoked != errors.LEASE_NOT_FOUND:
                return revoked
        return self._call(api, member, PutRequest(key=SENTINEL_KEY))

    def history(self) -> History:
        """The recorded history, without the store's own log."""
        return History(operations=self.operations, watches=self.watches)

    def _min_watched_revision(self) -> int:
        """The last revision that every watcher has received: compacting up to it is safe."""
        return min((watch.resume_revision() - 1 for watch in self.watches), default=0)

    def _call(self, api: Api, member: int, request: Any, timeout_s: float = CALL_TIMEOUT_S) -> Any:
        """The outcome of a unary call, recorded."""
        return self._record(member, request, lambda: api.outcome(request, timeout_s=timeout_s))

    def _record(self, member: int, request: Any, call: Callable[[], Any]) -> Any:
        run_id = self._runs.current_run(member)
        began_s = time.monotonic()
        outcome = call()
        ended_s = time.monotonic()
        failed = isinstance(outcome, Status)
        if failed and isinstance(request, RangeRequest | LeaseKeepAliveRequest) and outcome != errors.COMPACTED:
            return outcome  # a failed read carries no information
        known_outcome = None if failed and not is_rejection(outcome) else outcome
        self.operations.append(Operation(began_s, ended_s, self._runs.session(member, run_id), request, known_outcome))
        if not failed and isinstance(request, PutRequest):
            self._acknowledged.append((began_s, ended_s))
        return outcome

    def _run_worker(self, number: int) -> None:
        worker = _Worker(number, random.Random(self._seed * 1000 + number), self._min_watched_revision)
        with contextlib.ExitStack() as stack:
            apis = [stack.enter_context(Api(address)) for address in self._addresses]
            member = number % len(apis)
            while not self._stop.wait(worker.rng.expovariate(1 / self._mean_pause_s) if self._mean_pause_s else 0):
                api = apis[member]
                request = worker.next_request()
                if isinstance(request, LeaseKeepAliveRequest):
                    outcome = self._record(member, request, lambda api=api, request=request: _renew(api, request))  # type: ignore[misc]
                else:
                    outcome = self._call(api, member, request)
                worker.on_response(request, outcome)
                if isinstance(outcome, Status) or worker.rng.random() < 0.01:
                    member = worker.rng.randrange(len(apis))
                    self._stop.wait(0.01 if isinstance(outcome, Status) else 0)  # a lost connection fails at once

    def _run_probe(self, member: int) -> None:
        key = PREFIX + b"probe%d" % member
        with Api(self._addresses[member]) as api:
            for sequence in itertools.count():
                if self._stop.wait(PROBE_INTERVAL_S):
                    return
                self._call(api, member, PutRequest(key=key, value=b"%d" % sequence), PROBE_TIMEOUT_S)

    def _run_watcher(self, number: int) -> None:
        """Watches from the first revision up to the sentinel, resuming on each new stream after the last revision
        seen."""
        rng = random.Random(self._seed * 1000 + 500 + number)
        watch = self.watches[number]
        member = number
        with contextlib.ExitStack() as stack:
            apis = [stack.enter_context(Api(address)) for address in self._addresses]
            while not self._sentinel_revision or watch.resume_revision() <= self._sentinel_revision:
                member = rng.randrange(len(apis)) if watch.received else member % len(apis)
                create = WatchCreateRequest(
                    key=watch.key,
                    range_end=watch.range_end,
                    start_revision=watch.resume_revision(),
                    prev_kv=watch.prev_kv,
                    filters=[WatchCreateRequest.NODELETE] if watch.no_deletes else [],
                    progress_notify=True,
                )
                timeout_s = STREAM_S * rng.uniform(0.5, 1.5)
                with (
                    apis[member].watch_unread([WatchRequest(create_request=create)], timeout_s=timeout_s) as replies,
                    contextlib.suppress(grpc.RpcError),  # timeout or member failure: resume
                ):
                    for reply in replies:
                        assert not reply.canceled, reply
                        if not reply.created:
                            received = Received(time.monotonic(), reply.header.revision, tuple(reply.events))
                            watch.received.append(received)
                        if self._sentinel_revision and watch.resume_revision() > self._sentinel_revision:
                            break
                self._stop.wait(0.02)


class _Worker:
    """Chooses a client's next request from its knowledge of the store."""

    def __init__(self, number: int, rng: random.Random, min_watched_revision: Callable[[], int]) -> None:
        self.rng = rng
        self._min_watched_revision = min_watched_revision
        self._latest_revision = 0
        self._number = number
        self._sequence = 0
        self._revision_of: dict[bytes, int] = {}  # the last known mod_revision of each key, 0: absent
        self._lease = 0

    def next_request(self) -> Any:
        key = self.rng.choice(KEYS)
        roll = self.rng.random()
        if roll < 0.30:
            return self._put(key)
        if roll < 0.50:
            return self._compare_and_swap(key)
        if roll < 0.55:
            return DeleteRangeRequest(key=key, prev_kv=True)
        if roll < 0.70:
            return RangeRequest(key=key)
        if roll < 0.745:
            return RangeRequest(key=key, revision=max(1, self._latest_revision - self.rng.randrange(200)))
        if roll < 0.75:
            return CompactionRequest(revision=max(1, self._min_watched_revision() - self.rng.randrange(100)))
        if roll < 0.80:
            return RangeRequest(key=PREFIX, range_end=END, limit=3)
        if roll < 0.95:
            return RangeRequest(key=key, serializable=True)
        if self._lease and roll < 0.98:
            return LeaseKeepAliveRequest(ID=self._lease)
        if self._lease:
            self._sequence += 1
            return PutRequest(key=PREFIX + b"leased%d" % self._number, value=self._value(), lease=self._lease)
        return LeaseGrantRequest(TTL=LEASE_TTL_S)

    def on_response(self, next_request: Any, outcome: Any) -> None:
        if isinstance(outcome, Status):
            if isinstance(next_request, PutRequest) and next_request.lease:
                self._lease = 0
            return
        self._latest_revision = max(self._latest_revision, outcome.header.revision)
        match next_request:
            case RangeRequest() if not next_request.range_end and not next_request.revision:
                self._revision_of[next_request.key] = outcome.kvs[0].mod_revision if outcome.kvs else 0
            case TxnRequest() if not outcome.succeeded:
                kvs = outcome.responses[0].response_range.kvs
                self._revision_of[next_request.compare[0].key] = kvs[0].mod_revision if kvs else 0
            case TxnRequest() | PutRequest():
                key = next_request.compare[0].key if isinstance(next_request, TxnRequest) else next_request.key
                self._revision_of[key] = outcome.header.revision
            case LeaseGrantRequest():
                self._lease = outcome.ID
            case LeaseKeepAliveRequest() if outcome.TTL <= 0:
                self._lease = 0

    def _value(self) -> bytes:
        self._sequence += 1
        value = b"%d-%d" % (self._number, self._sequence)
        share = self.rng.random()
        return value + bytes(LARGE_BYTES if share < LARGE_SHARE else BLOB_BYTES if share < BLOB_SHARE else 0)

    def _put(self, key: bytes) -> Message:
        if self.rng.random() < 0.2:  # two keys at once
            value = self._value()
            return TxnRequest(
                compare=[Compare(key=key, target="VERSION", result="GREATER", version=-1)],
                success=[RequestOp(request_put=PutRequest(key=k, value=value)) for k in (key, PREFIX + b"shared")],
            )
        return PutRequest(key=key, value=self._value(), prev_kv=self.rng.random() < 0.3)

    def _compare_and_swap(self, key: bytes) -> Message:
        known = self._revision_of.get(key, 0)
        return TxnRequest(
            compare=[Compare(key=key, target="MOD", mod_revision=known)],
            success=[RequestOp(request_put=PutRequest(key=key, value=self._value()))],
            failure=[RequestOp(request_range=RangeRequest(key=key))],
        )


def _renew(api: Api, request: LeaseKeepAliveRequest) -> Any:
    """One keep-alive on a stream of its own: the reply, or the Status of the stream."""
    with api.keep_alive() as stream:
        stream.send(request)
        deadline = time.monotonic() + CALL_TIMEOUT_S
        with contextlib.suppress(AssertionError):  # a timeout counts as a closed stream
            return stream.wait(lambda replies: replies, max(0.0, deadline - time.monotonic()))[0]
        return stream.status or NO_RESPONSE
