"""A tenant's storage usage: watch events, and writes in flight."""

from dataclasses import dataclass, field

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from kvorum.pb.mvcc_pb2 import Event, KeyValue
from kvorum.pb.rpc_pb2 import PutRequest, TxnRequest
from kvorum.proxy.tenants.prefix.usage import UNKNOWN_OUTCOME_S, Growth, Usage
from tests.seeds import rounds

pytestmark = pytest.mark.rounds


def kv(key: bytes, value: bytes = b"") -> KeyValue:
    return KeyValue(key=b"t/" + key, value=value)


def put(key: bytes, value: bytes = b"") -> PutRequest:
    return PutRequest(key=b"t/" + key, value=value)


def event(key: bytes, value: bytes | None) -> Event:
    if value is None:
        return Event(type=Event.DELETE, kv=kv(key))
    return Event(kv=kv(key, value))


def loaded_usage(*kvs: KeyValue, revision: int = 10) -> Usage:
    usage = Usage(2)
    usage.begin_listing()
    usage.on_page(kvs)
    usage.end_listing(revision)
    return usage


def counters(usage: Usage) -> tuple[int, int, int, int]:
    return usage.keys, usage.bytes, usage.reserved_keys, usage.reserved_bytes


def test_usage_has_no_revision_until_listing_completes() -> None:
    usage = Usage(2)
    assert usage.revision is None
    usage.begin_listing()
    usage.on_page([kv(b"a", b"1")])
    assert usage.revision is None
    usage.end_listing(7)
    assert usage.revision == 7
    assert counters(usage) == (1, 2, 0, 0)


def test_watch_events_update_key_and_byte_counts() -> None:
    usage = loaded_usage(kv(b"a", b"123"), kv(b"b"))
    usage.on_events([event(b"c", b"xx"), event(b"a", b"1"), event(b"b", None)], 11)
    assert counters(usage) == (2, 5, 0, 0)
    assert usage.revision == 11
    usage.on_events([event(b"b", None), event(b"c", b"xx")], 12)  # repeated after a lost stream
    assert counters(usage) == (2, 5, 0, 0)


def test_write_is_reserved_from_send_until_its_events_arrive() -> None:
    usage = loaded_usage()
    growth = usage.growth_of_put(put(b"a", b"12"))
    assert (growth.keys, growth.bytes) == (1, 3)
    usage.reserve(growth)
    assert counters(usage) == (0, 0, 1, 3)
    usage.on_acknowledged(growth, 11)
    assert usage.awaited_revision == 11
    assert counters(usage) == (0, 0, 1, 3)
    usage.on_events([event(b"a", b"12")], 11)
    assert counters(usage) == (1, 3, 0, 0)
    assert usage.awaited_revision is None


def test_write_with_events_before_its_response_is_counted_once() -> None:
    usage = loaded_usage()
    growth = usage.growth_of_put(put(b"a", b"12"))
    usage.reserve(growth)
    usage.on_events([event(b"a", b"12")], 11)
    assert counters(usage) == (1, 3, 0, 0)
    usage.on_acknowledged(growth, 11)
    assert counters(usage) == (1, 3, 0, 0)


def test_rejected_write_releases_its_reservation() -> None:
    usage = loaded_usage()
    growth = usage.growth_of_put(put(b"a"))
    usage.reserve(growth)
    usage.release(growth)
    assert counters(usage) == (0, 0, 0, 0)


def test_reservation_of_write_with_unknown_outcome_expires() -> None:
    usage = loaded_usage()
    growth = usage.growth_of_put(put(b"a"))
    usage.reserve(growth)
    usage.on_unknown(growth, now=100.0)
    usage.expire(100.0 + UNKNOWN_OUTCOME_S - 0.1)
    assert usage.reserved_keys == 1
    usage.expire(100.0 + UNKNOWN_OUTCOME_S)
    assert usage.reserved_keys == 0


def test_reservation_of_no_op_write_is_released_at_next_progress() -> None:
    usage = loaded_usage()
    growth = usage.growth_of_put(put(b"a"))
    usage.reserve(growth)
    usage.on_acknowledged(growth, 12)
    usage.on_progress(11)
    assert usage.reserved_keys == 1
    usage.on_progress(12)
    assert usage.reserved_keys == 0


def test_only_growth_is_checked_against_limits() -> None:
    usage = loaded_usage(kv(b"a", b"123"))
    assert usage.exceeded_limit(usage.growth_of_put(put(b"a", b"1")), 1, 4) is None
    assert usage.exceeded_limit(usage.growth_of_put(put(b"a", b"1234")), 1, 4) == "bytes"
    assert usage.exceeded_limit(usage.growth_of_put(put(b"b")), 1, None) == "keys"
    assert usage.exceeded_limit(usage.growth_of_put(put(b"b")), 2, 5) is None
    assert usage.exceeded_limit(usage.growth_of_put(PutRequest(key=b"t/b", ignore_value=True)), 0, 0) is None
    assert usage.exceeded_limit(usage.growth_of_put(put(b"b")), None, None) is None


def test_second_write_of_in_flight_key_counts_as_update() -> None:
    usage = loaded_usage()
    usage.reserve(usage.growth_of_put(put(b"a", b"12")))
    assert usage.exceeded_limit(usage.growth_of_put(put(b"a", b"34")), 1, 3) is None
    assert usage.exceeded_limit(usage.growth_of_put(put(b"b")), 1, None) == "keys"


def test_txn_growth_is_that_of_its_larger_branch() -> None:
    usage = loaded_usage(kv(b"old", b"1"))
    growth = usage.growth_of_txn(
        TxnRequest(
            success=[{"request_put": put(b"a", b"1")}, {"request_put": put(b"old", b"12")}],
            failure=[
                {"request_put": put(b"b", b"123456")},
                {"request_txn": TxnRequest(success=[{"request_put": put(b"c")}])},
                {"request_delete_range": {"key": b"t/old"}},
            ],
        )
    )
    assert (growth.keys, growth.bytes) == (2, 8)
    assert growth.sizes == {b"t/a": 2, b"t/old": 5, b"t/b": 7, b"t/c": 1}


def test_relisting_replaces_previous_usage() -> None:
    usage = loaded_usage(kv(b"a", b"1"))
    growth = usage.growth_of_put(put(b"b", b"1"))
    usage.reserve(growth)
    usage.mark_unknown()
    assert usage.revision is None
    usage.begin_listing()
    usage.on_page([kv(b"b", b"1"), kv(b"c")])
    usage.end_listing(20)
    assert counters(usage) == (2, 3, 0, 0)
    usage.on_acknowledged(growth, 15)
    assert counters(usage) == (2, 3, 0, 0)


@dataclass
class ModelCluster:
    """The current keys, and one event per revision."""

    keys: dict[bytes, bytes] = field(default_factory=dict)
    events: list[Event] = field(default_factory=list)

    @property
    def revision(self) -> int:
        return 1 + len(self.events)

    def write(self, key: bytes, value: bytes | None) -> None:
        if value is not None or key in self.keys:
            self.events.append(event(key, value))
        if value is None:
            self.keys.pop(key, None)
        else:
            self.keys[key] = value


KEYS = st.sampled_from([b"a", b"b", b"c", b"d"])
VALUES = st.binary(max_size=3)
MAX_KEYS, MAX_BYTES = 3, 7


class UsageMachine(RuleBasedStateMachine):
    """Writes through one proxy, with delayed events: the cluster never exceeds the limits."""

    def __init__(self) -> None:
        super().__init__()
        self.cluster = ModelCluster()
        self.usage = loaded_usage(revision=1)
        self.in_flight: list[tuple[bytes, bytes, Growth]] = []
        self.unacknowledged: list[tuple[int, Growth]] = []

    @rule(key=KEYS, value=VALUES)
    def write(self, key: bytes, value: bytes) -> None:
        growth = self.usage.growth_of_put(put(key, value))
        if self.usage.exceeded_limit(growth, MAX_KEYS, MAX_BYTES) is None:
            self.usage.reserve(growth)
            self.in_flight.append((key, value, growth))

    @rule(key=KEYS)
    def delete(self, key: bytes) -> None:
        self.cluster.write(key, None)

    @precondition(lambda self: self.in_flight)
    @rule(is_applied=st.booleans())
    def reach_cluster(self, is_applied: bool) -> None:
        key, value, growth = self.in_flight.pop(0)
        if is_applied:
            self.cluster.write(key, value)
            self.unacknowledged.append((self.cluster.revision, growth))
        else:
            self.usage.release(growth)

    @precondition(lambda self: self.unacknowledged)
    @rule()
    def acknowledge(self) -> None:
        revision, growth = self.unacknowledged.pop(0)
        self.usage.on_acknowledged(growth, revision)

    @rule(count=st.integers(1, 5))
    def deliver_events(self, count: int) -> None:
        assert self.usage.revision is not None
        for revision in range(self.usage.revision + 1, min(self.cluster.revision, self.usage.revision + count) + 1):
            self.usage.on_events([self.cluster.events[revision - 2]], revision)

    @rule()
    def relist(self) -> None:
        self.usage.mark_unknown()
        self.usage.begin_listing()
        self.usage.on_page([kv(key, value) for key, value in self.cluster.keys.items()])
        self.usage.end_listing(self.cluster.revision)

    @invariant()
    def cluster_stays_within_limits(self) -> None:
        keys = self.cluster.keys
        # A key that was deleted and is written again before the deletion was seen does not count as new.
        unseen = {
            self.cluster.events[n - 2].kv.key for n in range((self.usage.revision or 0) + 1, self.cluster.revision + 1)
        }
        if not unseen:
            assert len(keys) <= MAX_KEYS
            assert sum(len(key) + len(value) for key, value in keys.items()) <= MAX_BYTES

    @invariant()
    def idle_usage_equals_cluster_state(self) -> None:
        if not self.in_flight and not self.unacknowledged and self.usage.revision == self.cluster.revision:
            size = sum(len(key) + len(value) for key, value in self.cluster.keys.items())
            assert counters(self.usage) == (len(self.cluster.keys), size, 0, 0)


TestUsageStaysWithinLimits = pytest.mark.slow(UsageMachine.TestCase)
TestUsageStaysWithinLimits.settings = settings(max_examples=rounds(100), stateful_step_count=40, deadline=None)
