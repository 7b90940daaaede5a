"""Responses and revisions that exceed their shares of the smallest memory limit, at a member and through proxies."""

import base64
import contextlib
import json
import random
import socket
from urllib.request import urlopen

import pytest

from kvorum.base.runtime.memory import member_plan, proxy_plan, shares
from kvorum.errors import Code
from kvorum.pb.rpc_pb2 import (
    CompactionRequest,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    TxnRequest,
    WatchRequest,
)
from loadtest.harness.launcher import Kind, running
from loadtest.harness.proxies import running_proxy
from tests.calls import Api
from tests.metrics import proxy_metrics, read_metrics
from tests.node.apply.reads.harness import ReadsUnderTest
from tests.waiting import DEADLINE_S, wait_for

pytestmark = [pytest.mark.live, pytest.mark.slow]

ALL = {"key": b"k", "range_end": b"l"}
DATA = {b"k%04d" % number: random.Random(number).randbytes(50_000 if number % 2 else 70) for number in range(400)}
"""10 MB: the shares for lists and events have 4 MiB. That for a whole response has 20 MiB, and 8 in a proxy."""


@pytest.fixture(scope="module")
def servers():
    with contextlib.ExitStack() as stack:
        member = stack.enter_context(running(Kind.KVORUM, {"memory-limit": str(member_plan().min_bytes)}))
        flags = {"memory-limit": str(proxy_plan().min_bytes), "enable-console": "true"}
        proxy = stack.enter_context(running_proxy(Kind.KVORUM, [member.address], flags))
        namespaced = stack.enter_context(running_proxy(Kind.KVORUM, [member.address], flags | {"namespace": "team/"}))
        yield {"member": member, "proxy": proxy, "namespace": namespaced}


def used_by_clients(metrics):
    purposes = ("calls", "requests", "input", "responses")
    return sum(metrics[f'kvorum_memory_used_bytes{{purpose="{purpose}"}}'] for purpose in purposes)


@pytest.fixture(params=["member", "proxy", "namespace"])
def api(request, servers):
    address, items = servers[request.param].address, list(DATA.items())
    with Api(address) as api:
        api.route = request.param
        for first in range(0, len(items), 40):
            api(TxnRequest(success=[{"request_put": {"key": k, "value": v}} for k, v in items[first : first + 40]]))
        yield api
    wait_for(lambda: not used_by_clients(read_metrics(servers["member"].address)))
    wait_for(lambda: request.param == "member" or not used_by_clients(proxy_metrics(address)))


def pairs(kvs):
    return [(kv.key, kv.value) for kv in kvs]


@pytest.mark.rotating
def test_list_is_complete_over_grpc_and_json_also_at_an_old_revision(api):
    response = api(RangeRequest(**ALL))
    assert pairs(response.kvs) == list(DATA.items()) and response.count == len(DATA)
    with urlopen(f"http://{api.address}/v3/kv/range", b'{"key":"aw==","range_end":"bA=="}', DEADLINE_S) as page:
        kvs = json.load(page)["kvs"]
    assert {base64.b64decode(kv["key"]): base64.b64decode(kv["value"]) for kv in kvs} == DATA
    api(DeleteRangeRequest(key=b"k01", range_end=b"k02"))
    old = api(RangeRequest(**ALL, revision=response.header.revision, limit=len(DATA) - 1))
    assert old.kvs == response.kvs[:-1] and old.more


def test_deletion_returns_all_previous_values(api):
    assert pairs(api(DeleteRangeRequest(**ALL, prev_kv=True)).prev_kvs) == list(DATA.items())


def test_deletion_of_few_large_values_is_not_loaded_at_once(tmp_path):
    machine = ReadsUnderTest(tmp_path / "db")
    with contextlib.closing(machine.machine), pytest.MonkeyPatch.context() as patch:
        patch.setattr(shares, "lists", 100_000)
        machine.fill(5, size=100_000)
        steps = machine.machine.store.begin_delete_range(DeleteRangeRequest(**ALL, prev_kv=True).SerializeToString())
        assert not isinstance(steps, bytes)


def test_sorted_list_with_few_matches_is_served(api):
    revision = api(PutRequest(key=b"k0001", value=DATA[b"k0001"])).header.revision
    response = api(RangeRequest(**ALL, sort_target=RangeRequest.MOD, min_mod_revision=revision))
    assert [kv.key for kv in response.kvs] == [b"k0001"]


def test_json_client_that_leaves_before_a_large_response_harms_nothing(api):
    body = b'{"key":"aw==","range_end":"bA==","prev_kv":true}'
    host, port = api.address.split(":")
    with socket.create_connection((host, int(port))) as client:
        client.sendall(
            b"POST /v3/kv/deleterange HTTP/1.1\r\nhost: a\r\ngrpc-timeout: 5m\r\ncontent-length: %d\r\n\r\n%b"
            % (len(body), body)
        )
        wait_for(lambda: not api(RangeRequest(**ALL, count_only=True)).count)


@pytest.mark.rotating
def test_watcher_of_a_quiet_range_gets_a_large_revision_that_follows_a_compaction(api):
    with api.watch() as stream:
        stream.send(WatchRequest(create_request={**ALL, "prev_kv": True}))
        stream.wait(len)
        revisions = [api(PutRequest(key=b"other")).header.revision for _ in range(3)]
        api(CompactionRequest(revision=revisions[-1]))
        api(DeleteRangeRequest(**ALL))
        stream.wait(lambda replies: len(replies) > 1)
    assert len(stream.replies[1].events) == len(DATA)


@pytest.mark.rotating
@pytest.mark.parametrize("writes", [1, *(pytest.param(count, marks=pytest.mark.full) for count in (0, 3))])
def test_current_watchers_get_a_large_revision_that_a_compaction_follows(api, writes):
    creates = [{**ALL, "prev_kv": True}, {"key": b"k0", "range_end": b"l", "prev_kv": True}]
    with (
        api.watch_unread([WatchRequest(create_request=create) for create in creates]) as replies,
        api.watch() as quiet,
    ):
        assert next(replies).created and next(replies).created
        quiet.send(WatchRequest(create_request={"key": b"quiet"}))
        quiet.wait(len)
        api(PutRequest(key=b"k0000", value=DATA[b"k0000"]))
        assert next(replies).events and next(replies).events
        revision = api(DeleteRangeRequest(**ALL)).header.revision
        for _ in range(writes):
            revision = api(PutRequest(key=b"other")).header.revision
        api(CompactionRequest(revision=revision))
        api(PutRequest(key=b"k0000"))
        api(PutRequest(key=b"quiet"))
        received = [next(replies) for _ in range(4)]
        assert quiet.wait(lambda replies: replies[1:])[0].events
    for watch_id in (0, 1):
        *deletions, put = events_of(received, watch_id)
        assert pairs(event.prev_kv for event in deletions) == list(DATA.items()) and put.kv.mod_revision == revision + 1


@pytest.mark.rotating
def test_stalled_watchers_of_a_large_revision_do_not_keep_it_from_a_reader(api):
    create = WatchRequest(create_request={**ALL, "prev_kv": True})
    with contextlib.ExitStack() as stack:
        streams = [stack.enter_context(stack.enter_context(Api(api.address)).watch_unread([create])) for _ in range(5)]
        assert all(next(replies).created for replies in streams)
        api(CompactionRequest(revision=api(DeleteRangeRequest(**ALL)).header.revision))
        for replies in reversed(streams):
            assert pairs(event.prev_kv for event in next(replies).events) == list(DATA.items())


def test_sorted_list_fails_with_the_limit_and_the_remedy(api):
    listing = {"request_range": {**ALL, "sort_target": "VALUE", "sort_order": "DESCEND"}}
    code, text = api.status(TxnRequest(success=[listing] * 3))
    assert code == Code.OUT_OF_RANGE and "--memory-limit" in text and "read fewer keys" in text


def test_transaction_is_applied_and_returns_its_list_or_says_that_it_cannot(api):
    put = {"request_put": {"key": b"other", "value": api.route.encode()}}
    outcome = api.outcome(TxnRequest(success=[put, {"request_range": ALL}]))
    if api.route == "namespace":
        assert outcome.code == Code.OUT_OF_RANGE and "was applied" in outcome.message
    else:
        assert pairs(outcome.responses[1].response_range.kvs) == list(DATA.items())
    assert api(RangeRequest(key=b"other")).kvs[0].value == api.route.encode()


def events_of(replies, watch_id):
    return [event for reply in replies if reply.watch_id == watch_id for event in reply.events]


@pytest.mark.rotating
def test_each_watch_gets_a_large_revision_whole_and_in_order(api):
    revision = api(RangeRequest(key=b"k")).header.revision + 2
    options = {1: {}, 2: {}, 3: {"fragment": True}, 4: {"prev_kv": False}, 5: {"start_revision": revision - 1}}
    with api.watch() as stream:

        def create(watch_id):
            stream.send(
                WatchRequest(create_request={**ALL, "prev_kv": True, "watch_id": watch_id, **options[watch_id]})
            )
            stream.wait(lambda replies: any(reply.created and reply.watch_id == watch_id for reply in replies))

        for watch_id in (1, 2, 3, 4):
            create(watch_id)
        api(PutRequest(key=b"k0000", value=DATA[b"k0000"]))
        api(DeleteRangeRequest(**ALL))
        api(PutRequest(key=b"k0000"))
        create(5)
        stream.wait(lambda replies: sum(len(reply.events) for reply in replies) >= len(options) * (len(DATA) + 2))
    for watch_id in options:
        events = events_of(stream.replies, watch_id)
        assert [event.kv.mod_revision - revision for event in events] == [-1, *[0] * len(DATA), 1]
        assert [event.kv.key for event in events[1:-1]] == list(DATA)
        assert watch_id == 4 or pairs(event.prev_kv for event in events[1:-1]) == list(DATA.items())
        parts = [
            reply
            for reply in stream.replies
            if any(e.kv.mod_revision == revision for e in events_of([reply], watch_id))
        ]
        assert [part.fragment for part in parts] == [True] * (4 if watch_id == 3 else 0) + [False]


def test_cancelled_readers_free_their_memory_and_do_not_delay_a_compaction(api):
    create = WatchRequest(create_request={**ALL, "prev_kv": True})
    with api.watch_unread([create]) as replies:
        assert next(replies).created
        calls = [api.start_call(RangeRequest(**ALL, limit=1000 + number)) for number in range(4)]
        revision = api(DeleteRangeRequest(**ALL)).header.revision
        for call in calls:
            call.cancel()
    api(CompactionRequest(revision=revision, physical=api.route == "member"))
