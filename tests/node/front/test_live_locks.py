"""Locks on a live member: lost connections and shutdown."""

import http.client
import json
from base64 import b64encode
from collections.abc import Iterator

import pytest

from kvorum import errors
from kvorum.pb.lock_pb2 import LockRequest
from kvorum.pb.rpc_pb2 import LeaseGrantRequest, RangeRequest
from loadtest.harness.launcher import Server, wait_until
from tests.calls import Api
from tests.servers import start_kvorum
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]

HELD = RangeRequest(key=b"lock/", range_end=b"lock0", count_only=True)


@pytest.fixture
def server() -> Iterator[Server]:
    with start_kvorum() as running:
        yield running


def lock(api: Api) -> LockRequest:
    return LockRequest(name=b"lock", lease=api(LeaseGrantRequest(TTL=600)).ID)


def test_LE7_lost_connection_removes_waiter_from_lock_queue(server: Server) -> None:
    with Api(server.address) as api:

        def queued(count: int) -> None:
            wait_until(lambda: api(HELD).count == count, f"{count} in the queue", DEADLINE_S)

        api(lock(api))
        with Api(server.address) as other:
            waiting = other.start_call(lock(api))
            queued(2)
            assert not waiting.done
        queued(1)
        connection = http.client.HTTPConnection(server.address, timeout=DEADLINE_S)
        connection.request("POST", "/v3/lock/lock", json.dumps({"name": b64encode(b"lock").decode()}))
        queued(2)
        connection.close()
        queued(1)


def test_shutdown_fails_lock_waiters_and_removes_their_keys(server: Server) -> None:
    with Api(server.address) as api:
        api(lock(api))
        waiting = api.start_call(lock(api))
        wait_until(lambda: api(HELD).count == 2, "both in the queue", DEADLINE_S)
        server.stop()
        assert waiting.outcome() == errors.STOPPED
    server.start()
    with Api(server.address) as api:
        assert api(HELD).count == 1
