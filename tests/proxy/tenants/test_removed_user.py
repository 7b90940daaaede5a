"""A reload that takes a user out of a prefix tenant."""

import pytest

from kvorum.errors import Code
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.lock_pb2 import LockRequest, UnlockRequest
from tests.calls import Api
from tests.servers import start_in_process, start_in_process_proxy
from tests.waiting import wait_for

pytestmark = pytest.mark.slow

FILE = "tenants: [{name: a, namespace: a/, default: true, users: [%s]}, {name: b, namespace: b/, users: [%s]}]"


def connect(address, user):
    with Api(address) as api:
        token = api(rpc.AuthenticateRequest(name=user, password="secret")).token
    return Api(address, metadata=(("token", token),))


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (
            FILE.replace("default: true, ", "") % ("alice, bob", "eve"),
            FILE.replace("default: true, ", "") % ("bob", "eve"),
        ),
        (FILE % ("alice, bob", "eve"), FILE % ("bob", "eve, alice")),
        (FILE % ("bob", "eve"), FILE % ("bob", "eve, alice")),
        (FILE % ("root", "eve"), FILE % ("root", "eve, alice")),
    ],
    ids=["removed", "moved", "newly listed", "newly listed beside an unlisted user"],
)
def test_user_that_leaves_a_tenant_loses_its_watch_and_the_lock_of_another_keeps_waiting(tmp_path, before, after):
    (path := tmp_path / "tenants.yaml").write_text(before)
    with start_in_process() as member, Api(member.address) as root:
        for user in ("root", "alice", "bob", "eve"):
            root(rpc.AuthUserAddRequest(name=user, password="secret"))
            root(rpc.AuthUserGrantRoleRequest(user=user, role="root"))
        root(rpc.AuthEnableRequest())
        with (
            start_in_process_proxy([member.address], {"namespaces-file": str(path)}) as proxy,
            connect(proxy.address, "alice") as alice,
            connect(proxy.address, "bob") as bob,
            alice.watch(alice.metadata) as watch,
        ):
            alice(rpc.RangeRequest(key=b"k"))
            watch.send(rpc.WatchRequest(create_request={"key": b"k"}))
            watch.wait(len)
            first, second = (LockRequest(name=b"l", lease=bob(rpc.LeaseGrantRequest(TTL=600)).ID) for _ in range(2))
            held, waiting = bob(first), bob.start_call(second)
            wait_for(lambda: bob(rpc.RangeRequest(key=b"l/", range_end=b"l0")).count == 2)
            path.write_text(after)
            proxy.reload()
            wait_for(lambda: proxy.log_records("reloaded"))
            bob(rpc.PutRequest(key=b"k", value=b"after the reload"))
            wait_for(lambda: watch.status or watch.replies[1:])
            assert not watch.replies[1:] and watch.status.code == Code.PERMISSION_DENIED
            assert alice.status(rpc.PutRequest(key=b"k")).code == Code.PERMISSION_DENIED
            bob(UnlockRequest(key=held.key))
            assert waiting.outcome().key.startswith(b"l/")
