"""A waiting Lock or Campaign whose credentials stop working leaves no key behind."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from kvorum import Client, EtcdError
from kvorum.base.protocol import methods
from kvorum.client.api import Method
from kvorum.pb.election_pb2 import CampaignRequest, CampaignResponse
from kvorum.pb.lock_pb2 import LockRequest, LockResponse
from loadtest.harness.launcher import wait_until
from tests.servers import start_kvorum
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.live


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
