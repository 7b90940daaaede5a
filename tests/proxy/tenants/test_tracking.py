"""Tracking a tenant's storage usage against a fake upstream: listing, watching, stream loss and refresh."""

from typing import Any

import pytest

from kvorum import errors
from kvorum.base.protocol.methods import AUTHENTICATE, PUT, RANGE
from kvorum.base.telemetry.log import Level, LogFormat, Logger
from kvorum.errors import ApiError, Code, Status
from kvorum.pb.mvcc_pb2 import Event, KeyValue
from kvorum.pb.rpc_pb2 import (
    AuthenticateRequest,
    AuthenticateResponse,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    WatchRequest,
    WatchResponse,
)
from kvorum.proxy.namespaces.response_filter import AdmissionPending, ResponseFilter
from kvorum.proxy.operator.usage_tracking import (
    FIRST_PAGE_KEYS,
    PROGRESS_S,
    REFRESH_PAUSE_S,
    REFRESH_TIMEOUT_S,
    RETRY_S,
    TICK_S,
    UsageTracker,
)
from kvorum.proxy.settings.namespaces_file import Account, Limits, NamespacesFile, TenantEntry
from kvorum.proxy.tenants.tenants import Tenants
from tests.proxy.fakes import CoreUpstream, FakeStream

LOGGER = Logger((lambda _level, _line: None,), Level.INFO, LogFormat.JSON)
READER = Account("counter", "secret")


class TrackerHarness:
    """One tenant with limits, and its usage tracker, with a fake upstream."""

    def __init__(
        self,
        upstream: CoreUpstream,
        *,
        keys: int | None = 2,
        max_bytes: int | None = None,
        reader: Account | None = None,
    ) -> None:
        self.upstream = upstream
        self.clock = upstream.clock
        self.tracker = UsageTracker(upstream, upstream.spawn, LOGGER)
        self.tenants = Tenants(self.clock.time)
        self.file = NamespacesFile(
            (TenantEntry(name="a", namespace=b"a/", default=True, limits=Limits(keys=keys, bytes=max_bytes)),), reader
        )
        self.tenants.apply(self.file)
        self.tracker.track(self.tenants.with_prefix, reader)
        (self.tenant,) = self.tenants.with_prefix
        upstream.settle()

    @property
    def is_listed(self) -> bool:
        return self.tenant.usage.revision is not None

    @property
    def stream(self) -> FakeStream:
        return self.upstream.streams[-1]

    def respond_to_list(self, keys: list[bytes], revision: int, *, more: bool = False) -> RangeRequest:
        kvs = [KeyValue(key=b"a/" + key) for key in keys]
        reply = RangeResponse(header={"revision": revision}, kvs=kvs, more=more)
        return RangeRequest.FromString(self.upstream.respond(RANGE, reply))

    def confirm_watch(self) -> int:
        """Responds to the watch create and returns the watch id."""
        (message,) = self.stream.take()
        request = WatchRequest.FromString(message).create_request
        self.send_watch_response(WatchResponse(watch_id=request.watch_id, created=True))
        return request.watch_id

    def lose_stream(self) -> None:
        self.stream.end(14, "lost")
        self.upstream.settle()

    def reopen(self, revision: int = 10) -> None:
        """Lets a lost stream reopen by responding to the query for the cluster's revision."""
        self.clock.advance(RETRY_S)
        self.upstream.respond_to_last(RANGE, RangeResponse(header={"revision": revision}))

    def send_watch_response(self, response: WatchResponse) -> None:
        self.stream.handler.on_message(response.SerializeToString())
        self.upstream.settle()

    def send_events(self, watch_id: int, *changes: tuple[bytes, bytes | None], revision: int, **fields: Any) -> None:
        watch_events = [
            Event(
                type=Event.DELETE if value is None else Event.PUT,
                kv=KeyValue(key=b"a/" + key, value=value or b"", mod_revision=revision),
            )
            for key, value in changes
        ]
        self.send_watch_response(WatchResponse(watch_id=watch_id, events=watch_events, **fields))

    def list_and_watch(self, keys: list[bytes], revision: int = 10) -> int:
        self.respond_to_list(keys, revision)
        return self.confirm_watch()

    def put(self, key: bytes) -> ResponseFilter | None:
        _, response_filter = self.tenant.admit(PUT, PutRequest(key=key).SerializeToString())
        return response_filter

    def put_pending(self, key: bytes) -> list[Status | None]:
        """A put that must wait. The list receives its outcome: None if it was admitted."""
        outcome: list[Status | None] = []

        def retry(status: Status | None) -> None:
            if status is None:
                try:
                    self.put(key)
                except ApiError as error:
                    status = error.status
            outcome.append(status)

        with pytest.raises(AdmissionPending) as raised:
            self.put(key)
        raised.value.enqueue(retry)
        self.upstream.settle()
        return outcome


def test_namespace_is_listed_in_pages_at_one_revision_then_watched(core_upstream: CoreUpstream) -> None:
    harness = TrackerHarness(core_upstream)
    first = harness.respond_to_list([b"k", b"l"], 10, more=True)
    assert first == RangeRequest(key=b"a/\0", range_end=b"a0", limit=FIRST_PAGE_KEYS)
    second = harness.respond_to_list([b"m"], 12)
    assert second == RangeRequest(key=b"a/l\0", range_end=b"a0", limit=2 * FIRST_PAGE_KEYS, revision=10)
    (message,) = harness.stream.take()
    create = WatchRequest.FromString(message).create_request
    assert (create.key, create.range_end, create.start_revision) == (b"a/\0", b"a0", 11)
    assert harness.is_listed
    usage = harness.tenant.usage
    assert usage is not None
    assert (usage.keys, usage.bytes, usage.revision) == (3, 3, 10)


def test_failed_listing_restarts_from_the_beginning(core_upstream: CoreUpstream) -> None:
    harness = TrackerHarness(core_upstream)
    harness.respond_to_list([b"k"], 10, more=True)
    harness.upstream.reject(RANGE, *errors.COMPACTED)
    harness.clock.advance(RETRY_S)
    assert harness.respond_to_list([b"k"], 20).revision == 0
    assert harness.is_listed


def test_lost_watch_stream_resumes_after_last_revision(core_upstream: CoreUpstream) -> None:
    harness = TrackerHarness(core_upstream)
    watch_id = harness.list_and_watch([])
    harness.send_events(watch_id, (b"k", b""), revision=11)
    harness.lose_stream()
    harness.reopen(11)
    (message,) = harness.stream.take()
    assert WatchRequest.FromString(message).create_request.start_revision == 12
    assert len(harness.upstream.streams) == 2


def test_failed_revision_query_is_retried_before_reopening_watch(core_upstream: CoreUpstream) -> None:
    harness = TrackerHarness(core_upstream)
    harness.list_and_watch([])
    harness.lose_stream()
    harness.clock.advance(RETRY_S)
    harness.upstream.reject(RANGE, 14, "away")
    harness.reopen()
    harness.confirm_watch()
    assert len(harness.upstream.streams) == 2


def test_cluster_restored_to_earlier_revision_is_relisted(core_upstream: CoreUpstream) -> None:
    harness = TrackerHarness(core_upstream)
    harness.list_and_watch([b"k", b"l"])
    response_filter = harness.put(b"k")
    assert response_filter is not None
    response_filter.filter_unary(0, "", PutResponse(header={"revision": 12}).SerializeToString())
    harness.lose_stream()
    harness.reopen(3)
    assert not harness.is_listed
    outcome = harness.put_pending(b"m")
    harness.respond_to_list([b"k"], 3)
    harness.confirm_watch()
    harness.upstream.respond(RANGE, RangeResponse(header={"revision": 3}))
    assert outcome == [None]
    usage = harness.tenant.usage
    assert usage is not None
    assert (usage.keys, usage.revision, usage.awaited_revision) == (1, 3, None)


def test_endpoint_change_reopens_the_watch_stream(core_upstream: CoreUpstream) -> None:
    harness = TrackerHarness(core_upstream)
    harness.list_and_watch([])
    harness.upstream.change_endpoint()
    assert harness.stream.closed
    harness.reopen()
    harness.confirm_watch()
    assert len(harness.upstream.streams) == 2


def test_writes_wait_for_fresh_usage_while_watch_stream_is_lost(core_upstream: CoreUpstream) -> None:
    harness = TrackerHarness(core_upstream)
    harness.list_and_watch([])
    harness.lose_stream()
    outcome = harness.put_pending(b"k")
    harness.reopen()
    watch_id = harness.confirm_watch()
    harness.upstream.respond(RANGE, RangeResponse(header={"revision": 12}))
    assert outcome == []
    harness.send_events(watch_id, (b"a", b""), (b"b", b""), revision=12)
    assert outcome == [Status(Code.RESOURCE_EXHAUSTED, 'tenant "a" is over its limit: keys is 2')]


def test_failed_refresh_while_stream_is_lost_rejects_write_as_unavailable(core_upstream: CoreUpstream) -> None:
    harness = TrackerHarness(core_upstream)
    harness.list_and_watch([])
    harness.lose_stream()
    outcome = harness.put_pending(b"k")
    harness.upstream.reject(RANGE, 14, "away")
    assert outcome == [Status(Code.UNAVAILABLE, 'the storage usage of tenant "a" is temporarily unknown')]


def test_only_last_fragment_advances_usage_revision(core_upstream: CoreUpstream) -> None:
    harness = TrackerHarness(core_upstream)
    watch_id = harness.list_and_watch([])
    usage = harness.tenant.usage
    assert usage is not None
    harness.send_events(watch_id, (b"k", b""), revision=11, fragment=True)
    assert (usage.keys, usage.revision) == (1, 10)
    harness.send_events(watch_id, (b"l", b""), revision=11)
    assert (usage.keys, usage.revision) == (2, 11)


def test_compacted_watch_triggers_relisting(core_upstream: CoreUpstream) -> None:
    harness = TrackerHarness(core_upstream)
    watch_id = harness.list_and_watch([b"k"])
    harness.send_watch_response(WatchResponse(watch_id=watch_id, canceled=True, compact_revision=30))
    assert not harness.is_listed
    (cancel,) = harness.stream.take()
    assert WatchRequest.FromString(cancel).cancel_request.watch_id == watch_id
    harness.respond_to_list([], 40)
    (message,) = harness.stream.take()
    assert WatchRequest.FromString(message).create_request.start_revision == 41


def test_over_limit_write_is_rejected_only_after_usage_refresh(core_upstream: CoreUpstream) -> None:
    harness = TrackerHarness(core_upstream, keys=1)
    watch_id = harness.list_and_watch([b"k"])
    outcome = harness.put_pending(b"l")
    refresh = RangeRequest.FromString(harness.upstream.respond(RANGE, RangeResponse(header={"revision": 12})))
    assert refresh == RangeRequest(key=b"a/\0", range_end=b"a0", count_only=True, limit=1)  # linearizable
    (progress,) = harness.stream.take()
    assert WatchRequest.FromString(progress).HasField("progress_request")
    harness.send_events(watch_id, (b"m", b""), revision=11)
    assert outcome == []
    harness.clock.advance(PROGRESS_S)
    assert len(harness.stream.take()) == 1  # a lagging member does not respond, so the request is repeated
    harness.send_watch_response(WatchResponse(watch_id=-1, header={"revision": 12}))
    assert outcome == [Status(Code.RESOURCE_EXHAUSTED, 'tenant "a" is over its limit: keys is 1')]
    assert harness.tenant.rejections["keys"] == 1


def test_usage_refresh_sees_delete_and_admits_waiting_write(core_upstream: CoreUpstream) -> None:
    harness = TrackerHarness(core_upstream, keys=1)
    watch_id = harness.list_and_watch([b"k"])
    outcomes = [harness.put_pending(b"l"), harness.put_pending(b"l"), harness.put_pending(b"m")]
    assert harness.upstream.pending_count(RANGE) == 1
    harness.upstream.respond(RANGE, RangeResponse(header={"revision": 11}))
    harness.send_events(watch_id, (b"k", None), revision=11)
    assert outcomes[0] == [None]
    # The first call started the refresh; the others wait for the next one.
    harness.clock.advance(REFRESH_PAUSE_S)
    harness.upstream.respond(RANGE, RangeResponse(header={"revision": 11}))
    assert outcomes[1] == [None]  # the same key
    assert outcomes[2][0] is not None
    assert harness.tenant.requests == 3


def test_refresh_timeout_decides_by_last_known_usage(core_upstream: CoreUpstream) -> None:
    harness = TrackerHarness(core_upstream, keys=1)
    harness.list_and_watch([b"k"])
    outcome = harness.put_pending(b"l")
    harness.clock.advance(REFRESH_TIMEOUT_S)
    assert outcome[0] is not None
    assert outcome[0].code == Code.RESOURCE_EXHAUSTED


def test_writes_that_arrive_during_a_refresh_share_the_next(core_upstream: CoreUpstream) -> None:
    harness = TrackerHarness(core_upstream, keys=1)
    harness.list_and_watch([b"k"])
    harness.put_pending(b"l")  # its refresh has started already
    waiting = [harness.put_pending(b"l"), harness.put_pending(b"l")]
    harness.upstream.respond(RANGE, RangeResponse(header={"revision": 10}))
    harness.clock.advance(REFRESH_PAUSE_S)
    harness.upstream.respond(RANGE, RangeResponse(header={"revision": 10}))
    assert [len(outcome) for outcome in waiting] == [1, 1]


def test_failed_refresh_decides_by_last_known_usage(core_upstream: CoreUpstream) -> None:
    harness = TrackerHarness(core_upstream, keys=1)
    harness.list_and_watch([b"k"])
    outcome = harness.put_pending(b"l")
    harness.upstream.reject(RANGE, 14, "away")
    assert outcome[0] is not None
    assert outcome[0].code == Code.RESOURCE_EXHAUSTED


def test_write_before_initial_listing_times_out_as_unavailable(core_upstream: CoreUpstream) -> None:
    harness = TrackerHarness(core_upstream)
    outcome = harness.put_pending(b"k")
    harness.clock.advance(REFRESH_TIMEOUT_S)
    assert outcome == [Status(Code.UNAVAILABLE, 'the storage usage of tenant "a" is temporarily unknown')]
    with pytest.raises(ApiError):  # calls that do not depend on usage do not wait
        harness.tenant.admit("/etcdserverpb.KV/Compact", b"")
    harness.tenant.admit("/etcdserverpb.KV/DeleteRange", b"")


def test_write_before_initial_listing_is_admitted_once_listed(core_upstream: CoreUpstream) -> None:
    harness = TrackerHarness(core_upstream)
    outcome = harness.put_pending(b"k")
    harness.respond_to_list([], 10)
    harness.confirm_watch()
    harness.upstream.respond(RANGE, RangeResponse(header={"revision": 10}))
    assert outcome == [None]


def test_reservation_of_no_op_write_is_released_by_progress_notification(core_upstream: CoreUpstream) -> None:
    harness = TrackerHarness(core_upstream, keys=1)
    harness.list_and_watch([])
    response_filter = harness.put(b"k")
    assert response_filter is not None
    reply = PutResponse(header={"revision": 15}).SerializeToString()
    assert response_filter.filter_unary(0, "", reply) == (0, "", reply)
    usage = harness.tenant.usage
    assert usage is not None
    assert usage.reserved_keys == 1
    harness.clock.advance(TICK_S)
    assert len(harness.stream.take()) == 1
    harness.send_watch_response(WatchResponse(watch_id=-1, header={"revision": 15}))
    assert usage.reserved_keys == 0
    harness.clock.advance(TICK_S)
    assert harness.stream.take() == []


@pytest.mark.parametrize(
    ("code", "held"), [(Code.INVALID_ARGUMENT, 0), (Code.UNAVAILABLE, 1), (Code.CANCELLED, 1), (Code.OK, 1)]
)
def test_write_reservation_is_released_only_on_definite_rejection(
    core_upstream: CoreUpstream, code: Code, held: int
) -> None:
    harness = TrackerHarness(core_upstream)
    harness.list_and_watch([])
    response_filter = harness.put(b"k")
    assert response_filter is not None
    response_filter.filter_unary(code, "", PutResponse(header={"revision": 15}).SerializeToString())
    assert harness.tenant.usage is not None
    assert harness.tenant.usage.reserved_keys == held


def test_changed_limit_keeps_tracking_and_removed_limit_stops_it(core_upstream: CoreUpstream) -> None:
    harness = TrackerHarness(core_upstream, keys=1)
    watch_id = harness.list_and_watch([b"k"])

    def apply(limits: Limits) -> None:
        entry = TenantEntry(name="a", namespace=b"a/", default=True, limits=limits)
        harness.tenants.apply(NamespacesFile((entry,)))
        harness.tracker.track(harness.tenants.with_prefix, None)
        harness.upstream.settle()

    apply(Limits(keys=2))
    assert harness.put(b"l") is not None
    assert harness.stream.take() == []
    outcome = harness.put_pending(b"m")
    apply(Limits())
    assert outcome == [None]
    (message,) = harness.stream.take()
    assert WatchRequest.FromString(message).cancel_request.watch_id == watch_id
    assert harness.put(b"m") is None
    apply(Limits(keys=1))
    assert harness.upstream.pending_count(RANGE) == 2  # the listing, and the abandoned refresh


def test_reader_reauthenticates_when_its_token_is_rejected(core_upstream: CoreUpstream) -> None:
    harness = TrackerHarness(core_upstream, reader=READER)
    request = AuthenticateRequest.FromString(harness.upstream.respond(AUTHENTICATE, AuthenticateResponse(token="one")))
    assert request == AuthenticateRequest(name="counter", password="secret")
    assert harness.upstream.calls[-1][3] == ((b"token", b"one"),)
    harness.upstream.reject(RANGE, *errors.INVALID_AUTH_TOKEN)
    harness.upstream.respond(AUTHENTICATE, AuthenticateResponse(token="two"))
    assert harness.upstream.calls[-1][3] == ((b"token", b"two"),)
    harness.respond_to_list([], 10)
    assert harness.stream.metadata == ((b"token", b"two"),)


def test_usage_tracker_lists_without_a_token_if_auth_is_disabled(core_upstream: CoreUpstream) -> None:
    harness = TrackerHarness(core_upstream, reader=READER)
    harness.upstream.reject(AUTHENTICATE, *errors.AUTH_NOT_ENABLED)
    assert harness.upstream.calls[-1][3] == ()
    harness.respond_to_list([], 10)
    assert harness.is_listed


def test_rejected_watch_is_retried_with_new_token(core_upstream: CoreUpstream) -> None:
    harness = TrackerHarness(core_upstream, reader=READER)
    harness.upstream.respond(AUTHENTICATE, AuthenticateResponse(token="one"))
    harness.respond_to_list([], 10)
    rejected = WatchResponse(watch_id=-1, created=True, canceled=True, cancel_reason=errors.INVALID_AUTH_TOKEN.message)
    harness.send_watch_response(rejected)
    harness.clock.advance(RETRY_S)
    harness.upstream.respond(AUTHENTICATE, AuthenticateResponse(token="two"))
    harness.reopen()
    assert len(harness.upstream.streams) == 2


def test_unreadable_namespace_does_not_keep_other_watches_from_resuming(core_upstream: CoreUpstream) -> None:
    harness = TrackerHarness(core_upstream)
    harness.list_and_watch([])
    other = TenantEntry(name="b", namespace=b"b/", limits=Limits(keys=1))
    harness.tenants.apply(NamespacesFile((*harness.file.tenants, other)))
    harness.tracker.track(harness.tenants.with_prefix, None)
    harness.list_and_watch([])
    assert len(harness.upstream.streams) == 1
    harness.lose_stream()
    harness.clock.advance(RETRY_S)
    assert RangeRequest.FromString(harness.upstream.reject(RANGE, *errors.PERMISSION_DENIED)).key == b"a/\0"
    harness.upstream.respond(RANGE, RangeResponse(header={"revision": 10}))
    harness.confirm_watch()
    assert {tenant.name: tenant.usage.is_watched for tenant in harness.tenants.with_prefix} == {"a": False, "b": True}


def test_close_fails_waiting_writes_and_stops_tracking(core_upstream: CoreUpstream) -> None:
    harness = TrackerHarness(core_upstream, keys=1)
    harness.list_and_watch([b"k"])
    outcome = harness.put_pending(b"l")
    harness.tracker.close()
    assert outcome == [errors.STOPPED]
    assert harness.stream.closed
    harness.upstream.respond(RANGE, RangeResponse(header={"revision": 10}))
    harness.clock.advance(60.0)
    assert len(harness.upstream.streams) == 1
