"""A member's --max-concurrent-streams also limits the proxy's connection, which all of its clients share."""

import contextlib

import pytest

from kvorum.pb.rpc_pb2 import PutRequest, WatchRequest
from kvorum.proxy.watch.session import WatchSession
from tests.calls import Api
from tests.servers import start_in_process, start_in_process_proxy

pytestmark = pytest.mark.slow

MAX_STREAMS = 16


def values_of(replies):
    return [event.kv.value for reply in replies for event in reply.events]


def test_busy_watches_leave_streams_for_other_calls(monkeypatch):
    def move_at_once(session, watch_id, _size_bytes):
        if session.key.purpose.name == "SHARED":
            session.stream.move(watch_id)

    monkeypatch.setattr(WatchSession, "on_upstream_events", move_at_once)
    with contextlib.ExitStack() as stack:
        member = stack.enter_context(start_in_process({"max-concurrent-streams": str(MAX_STREAMS)}))
        api = stack.enter_context(Api(stack.enter_context(start_in_process_proxy([member.address])).address))
        watches = {b"k%d" % number: stack.enter_context(api.watch()) for number in range(2 * MAX_STREAMS)}
        for key, watch in watches.items():
            watch.send(WatchRequest(create_request={"key": key}))
            watch.wait(len)
        for value in (b"moves the watch", b"follows the move"):
            for key, watch in watches.items():
                api(PutRequest(key=key, value=value))
                watch.wait(lambda replies, value=value: values_of(replies)[-1:] == [value])
        assert all(len(watch.wait(values_of)) == 2 for watch in watches.values())
