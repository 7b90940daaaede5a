"""When a Lock or Campaign that fails deletes its key."""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvorum import Client, EtcdError
from kvorum.base.protocol import methods
from kvorum.client.api import Method
from kvorum.pb.election_pb2 import CampaignRequest, CampaignResponse
from kvorum.pb.lock_pb2 import LockRequest, LockResponse
from loadtest.harness.launcher import wait_until
from tests.servers import start_kvorum, start_kvorum_cluster
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]


@pytest.fixture(scope="module", params=["jwt", "simple"])
def root(request, tmp_path_factory):
    secret = tmp_path_factory.mktemp("jwt") / "secret"
    secret.write_text("s" * 64)
    flags = {"auth-token": f"jwt,sign-method=HS256,priv-key={secret}"} if request.param == "jwt" else {}
    with start_kvorum(flags) as server, Client(server.address, user="root", password="p", timeout=DEADLINE_S) as db:
        for name in ("root", "waiter"):
            db.add_user(name, "p")
            db.add_role(name)
            db.grant_role(name, name)
        db.enable_auth()
        yield db


@pytest.mark.parametrize(
    "method",
    [Method(methods.LOCK, LockRequest, LockResponse), Method(methods.CAMPAIGN, CampaignRequest, CampaignResponse)],
    ids=["lock", "campaign"],
)
def test_waiter_losing_permission_gets_error_and_its_key_is_deleted(root, method):
    root.delete(prefix="name/")
    root.allow("waiter", "readwrite", prefix="name/")
    root.put("name/holder", "")
    with (
        ThreadPoolExecutor(1) as pool,
        Client(root.endpoints, user="waiter", password="p", timeout=DEADLINE_S) as waiter,
    ):
        waiting = pool.submit(waiter.call, method, method.request(name=b"name", lease=waiter.grant_lease(600)))
        wait_until(lambda: root.count(prefix="name/") == 2, "the waiter's key")
        root.forbid("waiter", prefix="name/")
        root.delete("name/holder")
        with pytest.raises(EtcdError, match="permission denied"):
            waiting.result()
    assert root.count(prefix="name/") == 0


@pytest.mark.full
def test_member_that_resumes_does_not_release_a_lock_that_its_client_has_acquired_elsewhere():
    method = Method(methods.LOCK, LockRequest, LockResponse)
    with start_kvorum_cluster(3) as cluster, ThreadPoolExecutor(4) as pool:
        leader = cluster.wait_for_leader()
        follower = next(member for member in cluster.members if member is not leader)
        with Client(leader.address, timeout=DEADLINE_S) as db:
            db.put("name/holder", "")
            retried, waiting, abandoned = (LockRequest(name=b"name", lease=db.grant_lease(600)) for _ in range(3))
            with Client(follower.address, timeout=DEADLINE_S) as first_path:
                for count, request in enumerate((retried, waiting, abandoned), 2):
                    pool.submit(first_path.call, method, request)
                    wait_until(lambda count=count: first_path.count(prefix="name/") == count, "the waiter's key")
                follower.suspend()
                time.sleep(2)  # a proxy or gateway fails over after this long
            db.delete("name/holder")
            key = db.call(method, retried).key
            revision = db.status().revision
            still_waiting = pool.submit(db.call, method, waiting)
            wait_until(lambda: db.status().revision > revision, "the repeated call takes its key over")
            follower.resume()
            wait_until(lambda: db.count(prefix="name/") < 3, "the abandoned waiter's key is deleted")
            with Client(follower.address, timeout=DEADLINE_S) as resumed:
                resumed.put("after the cleanup", "")
            assert db.count(prefix=key) == 1
            db.delete(key)
            assert still_waiting.result().key == b"name/%x" % waiting.lease
