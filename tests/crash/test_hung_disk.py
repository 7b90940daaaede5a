"""The WAL disk of a real member hangs: the others keep serving, and the member reports the stall until it recovers."""

import http.client
import math
import time
from contextlib import closing
from functools import partial

import pytest

from loadtest.harness import processes
from loadtest.harness.cluster import Cluster, RejectedError, call_json
from loadtest.harness.launcher import Kind, Server, wait_until
from tests.crash.sync_delay import SyncDelay
from tests.servers import FAST_ELECTIONS
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]


def accepts_a_put(member: Server) -> bool:
    try:
        call_json(member.address, "/v3/kv/put", {"key": "aw=="}, 0.5)
    except OSError, RejectedError:
        return False
    return True


def readyz(member: Server) -> int:
    """The status; a failure must name the WAL."""
    with closing(http.client.HTTPConnection(member.address, timeout=DEADLINE_S)) as connection:
        connection.request("GET", "/readyz")
        response = connection.getresponse()
        assert response.status == 200 or b"WAL" in response.read()
        return response.status


@pytest.mark.parametrize("sync_s", [0.002, pytest.param(0.0, marks=pytest.mark.full)], ids=["threaded", "inline"])
def test_the_cluster_survives_a_hung_leader_disk(tmp_path, sync_s):
    with closing(Cluster(Kind.KVORUM, tmp_path, flags=FAST_ELECTIONS)) as cluster:
        delays = {member: SyncDelay(member) for member in cluster.members}
        cluster.start()
        leader = cluster.wait_for_leader()
        follower = next(member for member in cluster.members if member is not leader)
        delays[leader].set(sync_s)
        for _ in range(20):
            wait_until(lambda: accepts_a_put(leader), "a put")
        delays[leader].set(math.inf)
        try:
            began = time.monotonic()
            assert not accepts_a_put(leader)
            wait_until(lambda: accepts_a_put(follower), "a put under another leader")
            print(f"writes resumed after {time.monotonic() - began:.1f} s")
            wait_until(lambda: bool(leader.log_records("WAL disk is stalled")), "the warning")
            assert (readyz(leader), readyz(follower)) == (503, 200)
        finally:
            delays[leader].set(0.0)
        wait_until(lambda: accepts_a_put(leader) and readyz(leader) == 200, "the recovery")


@pytest.mark.full
def test_a_single_member_is_not_restarted_for_a_hung_disk(tmp_path):
    with closing(Server(Kind.KVORUM, tmp_path)) as member:
        delay = SyncDelay(member)
        member.start()
        children = processes.children(member.pid)
        delay.set(math.inf)
        try:
            assert not accepts_a_put(member)
            assert readyz(member) == 503
            wait_until(
                lambda: len(member.log_records("WAL disk is stalled")) >= 3, "a stall beyond the supervisor's timeout"
            )
        finally:
            delay.set(0.0)
        wait_until(lambda: accepts_a_put(member) and readyz(member) == 200, "the recovery")
        assert processes.children(member.pid) == children


@pytest.mark.full
@pytest.mark.parametrize(("size", "sync_s"), [(1, 0.0), (3, 0.0), (3, 0.002)], ids=["single", "inline", "threaded"])
def test_linearizable_read_at_a_hung_disk_does_not_wait_for_the_clients_deadline(tmp_path, size, sync_s):
    with closing(Cluster(Kind.KVORUM, tmp_path, size=size, flags=FAST_ELECTIONS)) as cluster:
        delays = {member: SyncDelay(member) for member in cluster.members}
        cluster.start()
        leader = cluster.wait_for_leader()
        hung = next((member for member in cluster.members if member is not leader), leader)
        read = partial(call_json, hung.address, "/v3/kv/range", {"key": "aw=="}, DEADLINE_S)
        delays[hung].set(sync_s)
        for _ in range(100):
            wait_until(lambda: accepts_a_put(hung), "a put")
        delays[hung].set(math.inf)
        try:
            accepts_a_put(leader)
            try:
                outcome = read()["count"]  # possible unless the member has to wait for the last put
            except RejectedError as error:
                outcome = str(error)
            assert outcome == "1" or "request timed out" in outcome
        finally:
            delays[hung].set(0.0)
        wait_until(lambda: accepts_a_put(hung), "the recovery")
        assert read()["count"] == "1"
