"""Upstream loss, failover, lag and errors are hidden from clients unless they concern them."""

from __future__ import annotations

from typing import cast

import pytest

from kvorum import errors
from kvorum.base.wire.grpc.calls import ClientStream
from kvorum.base.wire.grpc.codec import Metadata
from kvorum.errors import Code
from kvorum.pb.rpc_pb2 import ResponseHeader, WatchResponse
from kvorum.proxy.forward.pools import Pool
from kvorum.proxy.watch.cohort import Cohort, CohortPhase
from kvorum.proxy.watch.group import Group
from kvorum.proxy.watch.session import REFRESH_S
from kvorum.proxy.watch.spec import Spec
from kvorum.proxy.watch.upstream_stream import (
    MAX_OPEN_REQUESTS,
    Purpose,
    SessionKey,
    UpstreamWatch,
    UpstreamWatchStream,
)
from tests.node.watch.assembly import revisions
from tests.proxy.watch.assembly import ProxyWorld, open_watch


@pytest.fixture
def world() -> ProxyWorld:
    return ProxyWorld(fronts=2, ring_bytes=100_000)


def test_lost_upstream_stream_is_reopened_without_gaps_or_duplicates(world: ProxyWorld) -> None:
    client = open_watch(world)
    seen = [world.put(), world.put()]
    world.run()
    world.upstream.disconnect()
    missed = [world.put(), world.put()]
    world.pass_time(1)
    later = world.put()
    world.run()
    replies = client.take()
    assert revisions(replies) == [*seen, *missed, later]
    assert not any(reply.created or reply.canceled for reply in replies)


def test_events_in_flight_at_upstream_loss_arrive_on_next_stream(world: ProxyWorld) -> None:
    client = open_watch(world)
    put_revisions = [world.put(), world.put()]
    world.member.run_member_only()
    (end,) = world.upstream.streams
    end.step_replies(1)
    world.upstream.disconnect()
    world.pass_time(1)
    assert revisions(client.take()) == put_revisions


def test_creates_wait_with_backoff_while_no_endpoint_is_up(world: ProxyWorld) -> None:
    client = open_watch(world)
    world.upstream.up = False
    world.upstream.disconnect()
    waiting = world.open()
    waiting.create()
    world.pass_time(60)
    assert waiting.take() == client.take() == []
    assert world.upstream.opened < 60
    put_revision = world.put()
    world.upstream.up = True
    world.pass_time(5)
    assert revisions(client.take()) == [put_revision]
    (created,) = waiting.take()
    assert (created.created, created.header.revision) == (True, put_revision)


def test_endpoint_switch_moves_watches_immediately(world: ProxyWorld) -> None:
    client = open_watch(world)
    behind = world.open()
    world.put()
    world.upstream.switch_endpoint()
    put_revision = world.put()
    behind.create(start_revision=2)
    world.run()
    assert revisions(client.take()) == revisions(behind.take()) == [2, put_revision]
    assert world.member.fronts[0].deliveries.watches == 0
    assert world.member.fronts[1].deliveries.watches == 1


def test_interrupted_catch_up_resumes_without_gaps(world: ProxyWorld) -> None:
    put_revisions = [world.put() for _ in range(5)]
    world.put(b"other")
    open_watch(world)
    client = world.open()
    client.create(start_revision=put_revisions[0])
    world.step_soon()
    world.upstream.step_calls()
    world.upstream.disconnect()
    world.pass_time(2)
    assert revisions(client.take()) == put_revisions
    assert world.upstream_watches == 1


def test_idle_watch_survives_compaction_and_reconnect_due_to_progress_requests(
    world: ProxyWorld,
) -> None:
    client = open_watch(world)
    for _ in range(10):
        last = world.put(b"other")
    world.pass_time(2 * REFRESH_S)
    world.compact(last)
    world.upstream.disconnect()
    world.pass_time(1)
    put_revision = world.put()
    world.run()
    assert revisions(client.take()) == [put_revision]


def test_compaction_during_outage_cancels_only_watches_that_missed_events(world: ProxyWorld) -> None:
    client = open_watch(world, watch_id=7)
    later = open_watch(world, start_revision=10)
    world.upstream.up = False
    world.upstream.disconnect()
    for _ in range(4):
        world.put()
    world.compact(5)
    world.run()
    world.registry.resize(0)  # or the member would still have the events in memory (W23)
    world.upstream.up = True
    world.pass_time(5)
    (canceled,) = client.take()
    assert (canceled.watch_id, canceled.canceled, canceled.compact_revision) == (7, True, 5)
    for _ in range(5):
        world.put()
    world.run()
    assert revisions(later.take()) == [10]


def test_compaction_at_resume_revision_does_not_cancel_watch(world: ProxyWorld) -> None:
    client = open_watch(world)
    world.put()
    world.run()
    world.upstream.disconnect()
    put_revision = world.put()
    world.compact(put_revision)
    world.pass_time(2)
    assert revisions(client.take()) == [put_revision - 1, put_revision]


@pytest.mark.parametrize("code", [Code.UNAUTHENTICATED, Code.PERMISSION_DENIED, Code.UNIMPLEMENTED])
def test_upstream_auth_or_unimplemented_error_closes_client_streams(world: ProxyWorld, code: Code) -> None:
    client = open_watch(world)
    world.upstream.streams[0].end(code, "not you")
    assert client.status == (code, "not you")


def test_learner_rejection_is_retried_transparently(world: ProxyWorld) -> None:
    client = open_watch(world)
    world.upstream.streams[0].end(*errors.NOT_SUPPORTED_FOR_LEARNER)
    client.create(b"other")
    world.step_soon()
    world.upstream.calls.popleft().done(*errors.NOT_SUPPORTED_FOR_LEARNER, b"")
    put_revision = world.put()
    world.pass_time(1)
    replies = client.take()
    assert revisions(replies) == [put_revision]
    assert [(reply.created, reply.canceled) for reply in replies if not reply.events] == [(True, False)]


def test_WP11_PX17_leader_loss_closes_only_require_leader_streams(world: ProxyWorld) -> None:
    client = open_watch(world)
    require_leader = world.open(metadata={"hasleader": ("true",)})
    require_leader.create()
    world.run()
    (end,) = [end for end in world.upstream.streams if end.fields]
    end.end(*errors.NO_LEADER)
    assert (client.status, require_leader.status) == (None, tuple(errors.NO_LEADER))


@pytest.mark.parametrize("event", ["none", "lost connection", "failover"])
def test_PX17_stream_without_watches_ends_when_the_leader_is_lost(world: ProxyWorld, event: str) -> None:
    client, require_leader = world.open(), world.open(metadata={"hasleader": ("true",)})
    world.run()
    if event == "lost connection":
        world.upstream.disconnect()
    elif event == "failover":
        world.upstream.switch_endpoint()
    world.pass_time(1)
    (end,) = [end for end in world.upstream.streams if end.handler is not None]
    end.end(*errors.NO_LEADER)
    assert (client.status, require_leader.status) == (None, tuple(errors.NO_LEADER))


def test_WP10_no_leader_during_create_closes_require_leader_stream(world: ProxyWorld) -> None:
    require_leader = world.open(metadata={"hasleader": ("true",)})
    require_leader.create()
    world.step_soon()
    world.upstream.calls.popleft().done(*errors.NO_LEADER, b"")
    assert require_leader.status == tuple(errors.NO_LEADER)
    world.run()


def test_unparsable_upstream_response_reopens_the_stream(world: ProxyWorld) -> None:
    client = open_watch(world)
    handler = world.upstream.streams[0].handler
    assert handler is not None
    handler.on_message(b"\xff")
    put_revision = world.put()
    world.pass_time(1)
    assert revisions(client.take()) == [put_revision]


class NullStream:
    """An upstream stream that discards everything."""

    writable = True

    def send_framed(self, framed: bytes) -> None: ...

    def cancel(self) -> None: ...


def stream_to_nowhere(owner) -> UpstreamWatchStream:
    return UpstreamWatchStream(owner, lambda _: cast(ClientStream, NullStream()), ProxyWorld().hub.time_share)


class RecordingOwner:
    """Records the progress callbacks of an upstream stream."""

    def __init__(self) -> None:
        self.covered: list[int] = []

    def on_upstream_message(self) -> None: ...

    def on_upstream_progress(self, covered: int, revision: int, header: bytes) -> None:
        self.covered.append(covered)

    def on_upstream_lost(self, code: int, text: str) -> None: ...


class RecordingGroup(Group):
    """A group that only records how far its cohorts are advanced."""

    __slots__ = ("advanced",)

    def advance(self, cohort: Cohort, next_revision: int) -> None:
        self.advanced = next_revision


def test_WP5_progress_response_does_not_advance_watch_created_after_request() -> None:
    """A member's responses to creates and to progress requests may arrive out of order."""
    owner = RecordingOwner()
    upstream_stream = stream_to_nowhere(owner)
    upstream_stream.open()
    group = RecordingGroup(ProxyWorld().hub, Spec(b"k", b"", 0, None), Pool(0))
    group.advanced = 0
    cohort = Cohort(group, CohortPhase.BEHIND, 3)
    created = WatchResponse(header=ResponseHeader(revision=9), created=True, watch_id=1).SerializeToString()
    progress = WatchResponse(header=ResponseHeader(revision=9), watch_id=-1).SerializeToString()
    upstream_stream.request_progress()
    upstream_stream.create(UpstreamWatch(group, cohort, SessionKey((), None, Purpose.CATCH_UP, None), b"", exact=True))
    upstream_stream.on_message(created)
    upstream_stream.on_message(progress)
    assert (owner.covered, group.advanced) == ([1], 0)
    upstream_stream.request_progress()  # may have been dropped, or not
    upstream_stream.request_progress()
    upstream_stream.on_message(progress)
    assert (owner.covered, group.advanced) == ([1, 2], 10)


def test_WP5_progress_responses_are_matched_to_requests_in_order() -> None:
    owner = RecordingOwner()
    upstream_stream = stream_to_nowhere(owner)
    upstream_stream.open()
    progress = WatchResponse(header=ResponseHeader(revision=9), watch_id=-1).SerializeToString()
    upstream_stream.request_progress()
    upstream_stream.request_progress()
    upstream_stream.on_message(progress)
    upstream_stream.request_progress()
    upstream_stream.on_message(progress)
    upstream_stream.on_message(progress)
    upstream_stream.on_message(progress)  # unsolicited
    assert owner.covered == [1, 2, 3]


def test_dropped_progress_requests_are_tracked_only_up_to_a_limit() -> None:
    owner = RecordingOwner()
    upstream_stream = stream_to_nowhere(owner)
    upstream_stream.open()
    for _ in range(100):
        upstream_stream.request_progress()
    upstream_stream.on_message(WatchResponse(header=ResponseHeader(revision=9), watch_id=-1).SerializeToString())
    assert owner.covered == [100 - MAX_OPEN_REQUESTS]


def test_unsolicited_progress_response_is_ignored() -> None:
    owner = RecordingOwner()
    upstream_stream = stream_to_nowhere(owner)
    upstream_stream.open()
    upstream_stream.on_message(WatchResponse(header=ResponseHeader(revision=9), watch_id=-1).SerializeToString())
    assert owner.covered == []


def test_upstream_stream_loss_is_reported_once() -> None:
    lost: list[int] = []

    class LossCountingOwner(RecordingOwner):
        def on_upstream_lost(self, code: int, text: str) -> None:
            lost.append(code)

    line = stream_to_nowhere(LossCountingOwner())
    line.open()
    no_trailers: Metadata = {}
    line.on_end(14, "", no_trailers)
    line.on_end(14, "", no_trailers)
    assert lost == [14]
