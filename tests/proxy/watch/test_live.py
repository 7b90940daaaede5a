"""Watches through a real proxy in front of real members."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Iterator

import pytest
import uvloop

from kvorum import errors
from kvorum.errors import ApiError
from kvorum.pb.rpc_pb2 import (
    PutRequest,
    WatchCancelRequest,
    WatchProgressRequest,
    WatchRequest,
    WatchResponse,
)
from loadtest.harness.cluster import Cluster
from loadtest.harness.launcher import Server, wait_until
from loadtest.proxy_hang import watch_all
from tests.calls import OK, Api, WatchStream
from tests.metrics import read_metrics
from tests.proxy.watch.messages import create, events_of
from tests.servers import start_kvorum, start_kvorum_cluster, start_proxy
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]

PREFIX, END = b"live-watch/", b"live-watch0"


def metric(address: str, path: str, name: str) -> float:
    return read_metrics(address, path)[name]


def test_many_watches_of_one_key_use_one_upstream_watch() -> None:
    with contextlib.ExitStack() as stack:
        member = stack.enter_context(start_kvorum())
        proxy = stack.enter_context(start_proxy([member.address]))
        api = stack.enter_context(Api(proxy.address))
        streams = [stack.enter_context(api.watch()) for _ in range(10)]
        for stream in streams:
            for _ in range(100):
                stream.send(create(key=PREFIX))
        for stream in streams:
            stream.wait(lambda replies: len(replies) == 100)
        assert metric(member.address, "/metrics", "etcd_debugging_mvcc_watcher_total") == 1
        assert metric(proxy.address, "/proxy/metrics", "etcd_grpc_proxy_watchers_coalescing_total") == 999
        put_revision = api(PutRequest(key=PREFIX)).header.revision
        for stream in streams:
            stream.wait(lambda replies: len(replies) == 200)
            replies = stream.replies
            assert {reply.watch_id for reply in replies[100:]} == set(range(100))
            assert {reply.events[0].kv.mod_revision for reply in replies[100:]} == {put_revision}
        assert metric(proxy.address, "/proxy/metrics", "etcd_grpc_proxy_events_coalescing_total") == 999


def test_create_progress_and_cancel_behave_as_on_a_member(api: Api) -> None:
    key = PREFIX + b"asks"
    first = api(PutRequest(key=key, value=b"1")).header.revision
    with api.watch() as stream:
        stream.send(create(key=key, watch_id=7, start_revision=first, prev_kv=True))
        second = api(PutRequest(key=key, value=b"2")).header.revision
        stream.wait(lambda replies: len(events_of(replies, 7)) == 2)
        events = events_of(stream.replies, 7)
        assert [event.kv.mod_revision for event in events] == [first, second]
        assert events[1].prev_kv.value == b"1"
        stream.send(WatchRequest(progress_request=WatchProgressRequest()))
        progress = stream.wait(lambda replies: [reply for reply in replies if reply.watch_id == -1])
        assert progress[0].header.revision >= second
        stream.send(WatchRequest(cancel_request=WatchCancelRequest(watch_id=7)))
        canceled = stream.wait(lambda replies: [reply for reply in replies if reply.canceled])
        assert (canceled[0].watch_id, canceled[0].compact_revision, canceled[0].cancel_reason) == (7, 0, "")


def test_million_watches_benchmark_runs_at_small_scale() -> None:
    with (
        start_kvorum() as member,
        start_proxy([member.address]) as proxy,
        asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner,
    ):
        results = runner.run(watch_all(proxy, clients=30, watches=40, timeout_s=120.0))
    assert results["watches"] == 1200


def test_watches_resume_after_only_member_restarts() -> None:
    key = PREFIX + b"only"
    with (
        start_kvorum() as member,
        start_proxy([member.address]) as proxy,
        Api(proxy.address) as api,
        api.watch() as stream,
    ):
        stream.send(create(key=key))
        stream.wait(lambda replies: replies)
        put_revisions = [api(PutRequest(key=key)).header.revision]
        member.kill()
        stream.send(create(key=key, start_revision=put_revisions[0], watch_id=9))
        member.start()
        with Api(member.address) as direct:  # perhaps before the proxy is back
            put_revisions += [direct(PutRequest(key=key)).header.revision for _ in range(10)]
        for watch_id in (0, 9):
            replies = wait_for_revision(stream, watch_id, put_revisions[-1])
            assert [event.kv.mod_revision for event in events_of(replies, watch_id)] == put_revisions
        assert not any(reply.canceled for reply in stream.replies)


class Writer:
    """Puts keys through a proxy, ignoring errors, until it is closed."""

    def __init__(self, address: str) -> None:
        self.written = 0
        self._stopping = threading.Event()
        self._address = address
        self._thread = threading.Thread(target=self._write)
        self._thread.start()

    def _write(self) -> None:
        with Api(self._address) as api:
            number = 0
            while not self._stopping.is_set():
                number += 1
                try:
                    api(PutRequest(key=PREFIX + b"%06d" % number, value=b"v"), timeout_s=DEADLINE_S)
                except ApiError:
                    continue  # applied or not: the store's final state decides
                self.written += 1

    def close(self) -> None:
        self._stopping.set()
        self._thread.join()


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with start_kvorum_cluster() as cluster:
        yield cluster


@pytest.mark.parametrize("fault", ["kill", pytest.param("suspend", marks=pytest.mark.full)])
def test_watchers_miss_no_revision_when_members_fail(cluster: Cluster, fault: str) -> None:
    """Every member fails in turn during writes, so the current endpoint does too."""
    with start_proxy(cluster.addresses) as proxy, Api(proxy.address) as api:
        first_revision = api(PutRequest(key=PREFIX + b"begin")).header.revision
        live = [api.watch() for _ in range(3)]
        late: list[WatchStream] = []
        writer = Writer(proxy.address)
        try:
            for stream in live:
                stream.send(create(key=PREFIX, range_end=END))
                stream.send(create(key=PREFIX, range_end=END, start_revision=first_revision, prev_kv=True))
                stream.wait(lambda replies: sum(reply.created for reply in replies) == 2)
            for member in cluster.members:
                wait_for_more(live[0], 20)
                if fault == "kill":
                    member.kill()
                else:
                    member.suspend()
                late.append(api.watch())
                late[-1].send(create(key=PREFIX, range_end=END, start_revision=first_revision))
                wait_for_more(live[0], 20)
                if fault == "kill":
                    member.start()
                else:
                    member.resume()
                cluster.wait_for_leader()
        finally:
            writer.close()
        try:
            last_revision = api(PutRequest(key=PREFIX + b"end")).header.revision
            all_revisions = _history(cluster.members[0], first_revision, last_revision)
            assert len(all_revisions) > writer.written
            for stream in (*live, *late):
                for watch_id in (0, 1) if stream in live else (0,):
                    replies = wait_for_revision(stream, watch_id, last_revision)
                    created = next(reply for reply in replies if reply.created and reply.watch_id == watch_id)
                    received = [event.kv.mod_revision for event in events_of(replies, watch_id)]
                    start = created.header.revision + 1 if stream in live and not watch_id else first_revision
                    assert received == [revision for revision in all_revisions if revision >= start]
        finally:
            for stream in (*live, *late):
                stream.close()


def test_WP11_WP12_leader_loss_closes_only_require_leader_streams(cluster: Cluster) -> None:
    key = PREFIX + b"leader"
    with (
        start_proxy(cluster.addresses) as proxy,
        Api(proxy.address) as api,
        api.watch([("hasleader", "true")]) as require_leader,
        api.watch() as default_stream,
    ):
        for stream in (require_leader, default_stream):
            stream.send(create(key=key))
            stream.wait(lambda replies: replies)
        for member in cluster.members[:2]:
            member.kill()
        assert require_leader.wait_closed(DEADLINE_S) == errors.NO_LEADER
        assert default_stream.status is None
        for member in cluster.members[:2]:
            member.launch()
        for member in cluster.members[:2]:
            wait_until(member.is_ready, "a member to be back")
        wait_until(lambda: api.status(PutRequest(key=key), timeout_s=DEADLINE_S) == OK, "a write to be made")
        default_stream.wait(lambda replies: events_of(replies), 60.0)
        revisions = [event.kv.mod_revision for event in events_of(default_stream.replies)]
        assert revisions == sorted(set(revisions))


def wait_for_more(stream: WatchStream, count: int) -> None:
    """Waits for `count` more events of the first watch."""
    before = len(events_of(stream.replies))
    stream.wait(lambda replies: len(events_of(replies)) > before + count, 60.0)


def wait_for_revision(stream: WatchStream, watch_id: int, revision: int) -> list[WatchResponse]:
    """All replies, once an event of a revision has come."""

    def seen(replies: list[WatchResponse]) -> bool:
        events = events_of(replies[-20:], watch_id)
        return bool(events) and events[-1].kv.mod_revision == revision

    stream.wait(seen, 60.0)
    return list(stream.replies)


def _history(member: Server, first_revision: int, last_revision: int) -> list[int]:
    """The revisions of all events under the prefix, read directly from a member."""
    with Api(member.address) as api, api.watch() as stream:
        stream.send(create(key=PREFIX, range_end=END, start_revision=first_revision))
        return [event.kv.mod_revision for event in events_of(wait_for_revision(stream, 0, last_revision))]
