"""Random calls through the cache, against a model store: no cached response is older than one that a client has
seen."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import pytest
from hypothesis import event, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from kvorum import errors
from kvorum.base.protocol.ranges import covers
from kvorum.errors import Code
from kvorum.pb.mvcc_pb2 import Event, KeyValue
from kvorum.pb.rpc_pb2 import (
    CompactionRequest,
    CompactionResponse,
    DeleteRangeRequest,
    DeleteRangeResponse,
    LeaseRevokeResponse,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    ResponseHeader,
    ResponseOp,
    TxnRequest,
    TxnResponse,
    WatchResponse,
)
from kvorum.proxy.cache.invalidation import Invalidator
from kvorum.proxy.cache.range_cache import MAX_AGE_S, RangeCache
from kvorum.proxy.cache.shared import SharedInvalidations, region_bytes
from tests.seeds import rounds

pytestmark = [pytest.mark.rounds, pytest.mark.slow]

KEYS = (b"a", b"a/1", b"a/2", b"a/2/x", b"b", b"b/1", b"c")
RANGES = ((b"a", b"b"), (b"a/", b"a0"), (b"b", b"c"), (b"\0", b"\0"), (b"a/2", b"c"), (b"b", b"\0"))
KV = "/etcdserverpb.KV/"
LEASE = 7
BOUND_BYTES = 12_000

keys = st.sampled_from(KEYS)
key_ranges = st.one_of(st.tuples(keys, st.just(b"")), st.sampled_from(RANGES))


@dataclass
class PendingResponse:
    """A read's response in flight to the proxy."""

    is_anonymous: bool
    message: bytes
    reply: bytes
    invalidator: Invalidator


class CacheMachine(RuleBasedStateMachine):
    WORKERS = 1

    def __init__(self) -> None:
        super().__init__()
        regions = [memoryview(bytearray(region_bytes())).cast("Q") for _ in range(self.WORKERS)]
        shares = [SharedInvalidations(regions, index) if self.WORKERS > 1 else None for index in range(self.WORKERS)]
        self.invalidators = [Invalidator(RangeCache(BOUND_BYTES, shared)) for shared in shares]
        self.invalidator = self.invalidators[0]
        self.now = 0.0
        self.revision = 1
        self.compacted = 0
        self.history: dict[bytes, list[tuple[int, KeyValue | None]]] = {key: [] for key in KEYS}
        self.seen_revision = dict.fromkeys(KEYS, 0)
        """The newest revision at which a client has seen each key."""
        self.in_flight: list[PendingResponse] = []

    @property
    def cache(self) -> RangeCache:
        return self.invalidator.cache

    @property
    def other_invalidator(self) -> Invalidator:
        """The worker for writes, watches and most other reads: the other one, if there is one."""
        return self.invalidators[-1]

    @rule()
    def swap_workers(self) -> None:
        self.invalidators.reverse()
        self.invalidator = self.invalidators[0]

    # The store.

    def state(self, key: bytes, revision: int) -> KeyValue | None:
        return next((kv for at_revision, kv in reversed(self.history[key]) if at_revision <= revision), None)

    def changed_at(self, key: bytes, revision: int) -> int:
        """When the key last changed, as of that revision."""
        return next((at_revision for at_revision, _ in reversed(self.history[key]) if at_revision <= revision), 0)

    def write(self, changes: dict[bytes, KeyValue | None]) -> ResponseHeader:
        changes = {key: kv for key, kv in changes.items() if kv is not None or self.state(key, self.revision)}
        if changes:
            self.revision += 1
        for key, kv in changes.items():
            if kv is not None:
                kv.mod_revision = self.revision
            self.history[key].append((self.revision, kv))
        return ResponseHeader(revision=self.revision)

    def read(self, range_request: RangeRequest, revision: int) -> RangeResponse:
        """The response of a member at that revision."""
        read_revision = range_request.revision or revision
        found = [
            self.state(key, read_revision) for key in KEYS if covers(range_request.key, range_request.range_end, key)
        ]
        return RangeResponse(header=ResponseHeader(revision=revision), kvs=[kv for kv in found if kv is not None])

    def covered(self, start: bytes, end: bytes) -> list[bytes]:
        return [key for key in KEYS if covers(start, end, key)]

    # What clients see.

    def record_seen(self, reply: RangeResponse, start: bytes, end: bytes) -> None:
        for key in self.covered(start, end):
            self.seen_revision[key] = max(self.seen_revision[key], reply.header.revision)

    def check(self, cached: RangeResponse, range_request: RangeRequest) -> None:
        assert cached == self.read(range_request, cached.header.revision)
        if range_request.revision:
            assert range_request.revision >= self.compacted
            return
        for key in self.covered(range_request.key, range_request.range_end):
            assert self.changed_at(key, self.seen_revision[key]) <= cached.header.revision, (
                key,
                self.seen_revision[key],
            )

    # Calls.

    @rule(
        key_range=key_ranges,
        is_anonymous=st.booleans(),
        serializable=st.booleans(),
        lag=st.sampled_from((0, 0, 0, 1, 3)),
        past=st.sampled_from((0, 0, 0, 0, 1, 3)),
        respond_now=st.booleans(),
    )
    def request_range(
        self,
        key_range: tuple[bytes, bytes],
        is_anonymous: bool,
        serializable: bool,
        lag: int,
        past: int,
        respond_now: bool,
    ) -> None:
        at_revision = max(self.revision - past, self.compacted, 0) if past else 0
        range_request = RangeRequest(
            key=key_range[0], range_end=key_range[1], revision=at_revision, serializable=serializable
        )
        self._request_range(range_request, is_anonymous, lag, respond_now)

    @rule(pick=st.integers(0, 100), lag=st.integers(0, 1), respond_now=st.booleans())
    def request_cached_range(self, pick: int, lag: int, respond_now: bool) -> None:
        """Repeats a cached request, also right after a change."""
        cached = list(self.cache._entries)
        if cached:
            _, message = cached[pick % len(cached)]
            range_request = RangeRequest.FromString(message)
            self._request_range(range_request, True, lag, respond_now)

    @rule()
    def read_all(self) -> None:
        """Fills the cache with the keys as they are now."""
        for key in KEYS:
            self._request_range(RangeRequest(key=key, serializable=True), True, 0, True)

    def _request_range(self, range_request: RangeRequest, is_anonymous: bool, lag: int, respond_now: bool) -> None:
        message = range_request.SerializeToString()
        serializable = range_request.serializable
        key_range = range_request.key, range_request.range_end
        invalidator = self.invalidator if serializable or lag else self.other_invalidator
        cached = None
        if is_anonymous:
            cached, known = invalidator.lookup(b"", message, self.now)
            assert known is serializable
        if cached is not None:
            event("hit")
            reply = RangeResponse.FromString(cached)
            self.check(reply, range_request)
            if not range_request.revision:
                self.record_seen(reply, *key_range)
            return
        if 0 < range_request.revision < self.compacted:
            self.invalidator.on_failure(KV + "Range", message, *errors.COMPACTED)
            return
        revision = max(self.revision - lag, 1, range_request.revision) if serializable else self.revision
        self.in_flight.append(
            PendingResponse(is_anonymous, message, self.read(range_request, revision).SerializeToString(), invalidator)
        )
        if respond_now:
            self.deliver_response(len(self.in_flight) - 1)

    @rule(index=st.integers(0, 20))
    def deliver_late(self, index: int) -> None:
        self.deliver_response(index)

    def deliver_response(self, index: int) -> None:
        """One of the responses in flight arrives, in any order."""
        if self.in_flight:
            arrived = self.in_flight.pop(index % len(self.in_flight))
            range_request = RangeRequest.FromString(arrived.message)
            if not range_request.revision:
                self.record_seen(RangeResponse.FromString(arrived.reply), range_request.key, range_request.range_end)
            message, reply = arrived.message, arrived.reply
            arrived.invalidator.on_range(
                b"", message, message, reply, reply, self.now, is_shareable=arrived.is_anonymous
            )

    def finish_write(
        self, path: str, request: bytes, reply: bytes, acknowledged: bool, touched: Callable[[], list[bytes]]
    ) -> None:
        """A write through the proxy was applied; its response may be lost."""
        if acknowledged:
            self.other_invalidator.on_reply(path, request, reply)
            for key in touched():
                self.seen_revision[key] = self.revision
        else:
            self.other_invalidator.on_failure(path, request, Code.UNAVAILABLE, "connection lost")

    @rule(key=keys, leased=st.booleans(), acknowledged=st.booleans())
    def put(self, key: bytes, leased: bool, acknowledged: bool) -> None:
        header = self.write({key: KeyValue(key=key, value=b"%d" % self.revision, lease=LEASE * leased)})
        reply = PutResponse(header=header).SerializeToString()
        self.finish_write(KV + "Put", PutRequest(key=key).SerializeToString(), reply, acknowledged, lambda: [key])

    @rule(key_range=key_ranges, acknowledged=st.booleans())
    def delete(self, key_range: tuple[bytes, bytes], acknowledged: bool) -> None:
        header = self.write(dict.fromkeys(self.covered(*key_range)))
        request = DeleteRangeRequest(key=key_range[0], range_end=key_range[1]).SerializeToString()
        reply = DeleteRangeResponse(header=header).SerializeToString()
        self.finish_write(KV + "DeleteRange", request, reply, acknowledged, lambda: self.covered(*key_range))

    @rule(
        key=keys,
        key_range=key_ranges,
        deleted_range=key_ranges,
        nested=st.booleans(),
        succeeded=st.booleans(),
        acknowledged=st.booleans(),
    )
    def txn(
        self,
        key: bytes,
        key_range: tuple[bytes, bytes],
        deleted_range: tuple[bytes, bytes],
        nested: bool,
        succeeded: bool,
        acknowledged: bool,
    ) -> None:
        range_request = RangeRequest(key=key_range[0], range_end=key_range[1])
        found = self.read(range_request, self.revision)
        changes: dict[bytes, KeyValue | None] = dict.fromkeys(self.covered(*deleted_range))
        changes[key] = KeyValue(key=key, value=b"txn%d" % self.revision)
        found.header.revision = 0
        header = self.write(changes)
        request, reply = TxnRequest(), TxnResponse(header=header, succeeded=succeeded)
        branch, responses = request.success if succeeded else request.failure, reply.responses
        branch.add().request_range.CopyFrom(range_request)
        responses.append(ResponseOp(response_range=found))
        if nested:
            inner = branch.add().request_txn
            inner_response = responses.add().response_txn
            inner_response.succeeded = True
            branch, responses = inner.success, inner_response.responses
        branch.add().request_put.key = key
        responses.add().response_put.SetInParent()
        delete_op = branch.add().request_delete_range
        delete_op.key, delete_op.range_end = deleted_range
        responses.add().response_delete_range.SetInParent()

        def touched() -> list[bytes]:
            before = self.revision - 1
            for seen in self.covered(*key_range):
                self.seen_revision[seen] = max(self.seen_revision[seen], before)
            return [key, *self.covered(*deleted_range)]

        self.finish_write(KV + "Txn", request.SerializeToString(), reply.SerializeToString(), acknowledged, touched)

    @rule()
    def revoke(self) -> None:
        deleted: list[bytes] = []
        for key in KEYS:
            kv = self.state(key, self.revision)
            if kv is not None and kv.lease == LEASE:
                deleted.append(key)
        reply = LeaseRevokeResponse(header=self.write(dict.fromkeys(deleted)))
        self.finish_write("/etcdserverpb.Lease/LeaseRevoke", b"", reply.SerializeToString(), True, lambda: deleted)

    @rule(key=keys)
    def write_bypassing_proxy(self, key: bytes) -> None:
        self.write({key: KeyValue(key=key, value=b"other%d" % self.revision)})

    @rule(key_range=key_ranges)
    def delete_bypassing_proxy(self, key_range: tuple[bytes, bytes]) -> None:
        self.write(dict.fromkeys(self.covered(*key_range)))

    @rule(key=keys, value=st.booleans())
    def watched_write(self, key: bytes, value: bool) -> None:
        """A write that bypasses the proxy, whose event is delivered through it."""
        header = self.write({key: KeyValue(key=key, value=b"watched") if value else None})
        if self.changed_at(key, self.revision) != self.revision:
            return
        kv = self.state(key, self.revision)
        events = [Event(type=Event.PUT if kv else Event.DELETE, kv=kv or KeyValue(key=key, mod_revision=self.revision))]
        self.other_invalidator.on_events(WatchResponse(header=header, events=events).SerializeToString())
        self.seen_revision[key] = self.revision

    @rule(back=st.integers(0, 4))
    def compact(self, back: int) -> None:
        at_revision = max(self.revision - back, self.compacted + 1)
        if at_revision <= self.revision:
            self.compacted = at_revision
            reply = CompactionResponse(header=ResponseHeader(revision=self.revision)).SerializeToString()
            self.other_invalidator.on_reply(
                KV + "Compact", CompactionRequest(revision=at_revision).SerializeToString(), reply
            )

    @rule(back=st.integers(0, 4))
    def compact_bypassing_proxy(self, back: int) -> None:
        """The proxy learns of it from a rejected read."""
        at_revision = max(self.revision - back, self.compacted + 1)
        if 1 < at_revision <= self.revision:
            self.compacted = at_revision
            range_request = RangeRequest(key=b"a", revision=at_revision - 1).SerializeToString()
            self.other_invalidator.on_failure(KV + "Range", range_request, *errors.COMPACTED)

    @rule(seconds=st.sampled_from((0.5, MAX_AGE_S)))
    def wait(self, seconds: float) -> None:
        self.now += seconds

    @invariant()
    def size_and_indexes_are_consistent(self) -> None:
        assert self.cache.size_bytes <= BOUND_BYTES
        entries = list(self.cache._entries.values())
        assert self.cache.size_bytes == sum(entry.size for entry in entries)
        latest = {entry.key for entry in entries if not entry.at_revision}
        indexed = [entry.key for held in self.cache._keys.values() for entry in held]
        indexed += [entry.key for held in self.cache._prefixes.values() for entry in held]
        indexed += self.cache._arbitrary_ranges
        assert len(indexed) == len(latest) and set(indexed) == latest
        lengths = {len(start) for start in self.cache._prefixes}
        assert lengths == set(self.cache._prefix_lengths)


class TwoWorkerCacheMachine(CacheMachine):
    WORKERS = 2


@pytest.mark.parametrize("machine", [CacheMachine, TwoWorkerCacheMachine])
def test_response_that_a_compaction_has_overtaken_does_not_enter_an_empty_cache(machine):
    state = machine()
    state.put(b"a", leased=False, acknowledged=False)
    state.request_range((b"a", b""), is_anonymous=True, serializable=True, lag=0, past=1, respond_now=False)
    state.compact(back=0)
    state.deliver_late(0)
    assert (
        state.invalidator.lookup(b"", RangeRequest(key=b"a", revision=1, serializable=True).SerializeToString(), 0.0)[0]
        is None
    )


TestTwoWorkers = TwoWorkerCacheMachine.TestCase
TestTwoWorkers.settings = settings(max_examples=rounds(100), stateful_step_count=50, deadline=None)
TestMonotonicReads = CacheMachine.TestCase
TestMonotonicReads.settings = settings(max_examples=rounds(100), stateful_step_count=50, deadline=None)
