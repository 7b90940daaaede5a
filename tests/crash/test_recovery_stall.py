"""While one of a member's processes is suspended, requests wait or are rejected; afterwards service resumes."""

import os
import signal
from pathlib import Path

import pytest

from kvorum import errors
from kvorum.errors import Status
from kvorum.pb.rpc_pb2 import PutRequest, RangeRequest
from loadtest.harness import processes
from loadtest.harness.launcher import Server, wait_until
from tests.calls import OK, Api
from tests.servers import start_kvorum

pytestmark = [pytest.mark.live, pytest.mark.slow]

VALUE = bytes(16_000)
"""Larger requests are slowed by flow control instead."""
PUTS = 5_200
"""More than fit in the pool at the smallest memory limit: 80 % of 133 MiB, or 3,300 of these."""
TIMEOUT_S = 100.0
FLAGS = {"election-timeout": "50000", "memory-limit": "380MiB"}
"""Raises the request timeout to 105 s. A put that timed out would make space in the queue for another."""


def process_named(server: Server, name: str) -> int:
    named = {Path(f"/proc/{pid}/comm").read_text().strip(): pid for pid in processes.children(server.pid)}
    return named[name]


@pytest.mark.parametrize("name", ["kvorum-apply", pytest.param("kvorum-raft", marks=pytest.mark.full)])
def test_stalled_process_bounds_queued_requests_and_completes_accepted_ones(name: str) -> None:
    """Invariant 8. The supervisor is suspended too: sending the puts may take longer than its heartbeat timeout.
    Without its watch stream, the connection would be slowed instead of rejected."""
    with start_kvorum(FLAGS) as server, Api(server.address) as api, api.watch():
        stalled = process_named(server, name)
        api(RangeRequest(key=b"k"))
        os.kill(server.pid, signal.SIGSTOP)
        os.kill(stalled, signal.SIGSTOP)
        try:
            keys = (b"k%04d" % number for number in range(PUTS))
            calls = {key: api.start_call(PutRequest(key=key, value=VALUE), timeout_s=TIMEOUT_S) for key in keys}
            wait_until(lambda: sum(call.done for call in calls.values()) >= PUTS // 4, "rejections", TIMEOUT_S)
            assert all(isinstance(call.outcome(), Status) for call in calls.values() if call.done)
        finally:
            os.kill(stalled, signal.SIGCONT)
            os.kill(server.pid, signal.SIGCONT)
        statuses = {key: found if isinstance(found := call.outcome(), Status) else OK for key, call in calls.items()}
        assert set(statuses.values()) <= {OK, errors.REQUEST_TOO_MANY_REQUESTS}
        accepted = {key for key, status in statuses.items() if status == OK}
        assert 0.55 * PUTS <= len(accepted) <= 0.75 * PUTS
        stored = {kv.key for kv in api(RangeRequest(key=b"k", range_end=b"l", keys_only=True)).kvs}
        assert stored == accepted
        assert api.status(PutRequest(key=b"after", value=VALUE)) == OK
        assert server.ready_count() == 1
