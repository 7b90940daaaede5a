"""A reload that takes a user out of a prefix tenant."""

import pytest

from kvorum.errors import Code
from kvorum.pb import rpc_pb2 as rpc
from tests.calls import Api
from tests.servers import start_in_process, start_in_process_proxy
from tests.waiting import wait_for

FILE = "tenants: [{name: a, namespace: a/, users: [%s]}, {name: b, namespace: b/, users: [%s]}]"


def connect(address, user):
    with Api(address) as api:
        token = api(rpc.AuthenticateRequest(name=user, password="secret")).token
    return Api(address, metadata=(("token", token),))


@pytest.mark.parametrize("users_of_b", ["eve", "eve, alice"], ids=["removed", "moved"])
def test_user_that_leaves_a_tenant_loses_its_watch(tmp_path, users_of_b):
    (path := tmp_path / "tenants.yaml").write_text(FILE % ("alice, bob", "eve"))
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
            watch.send(rpc.WatchRequest(create_request={"key": b"k"}))
            watch.wait(len)
            path.write_text(FILE % ("bob", users_of_b))
            proxy.reload()
            wait_for(lambda: proxy.log_records("reloaded"))
            bob(rpc.PutRequest(key=b"k", value=b"after the reload"))
            wait_for(lambda: watch.status or watch.replies[1:])
            assert not watch.replies[1:] and watch.status.code == Code.UNAVAILABLE
