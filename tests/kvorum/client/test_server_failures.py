"""A server that is out of space, or that hangs."""

import asyncio
import socket

import pytest

from kvorum import TLS, AsyncClient, Client, NoSpace, Timeout, Unavailable, errors
from kvorum.client import api
from kvorum.client.retry import Action, classify
from kvorum.node.front.auth.passwords import TOO_LONG
from kvorum.node.front.services.maintenance import UNKNOWN_METHOD
from kvorum.pb.rpc_pb2 import AlarmRequest, StatusRequest
from kvorum.proxy.keyspaces.routes import ROUTE_CHANGED
from kvorum.proxy.tenants.tenants import NOT_LOADED
from kvorum.proxy.tenants.tokens import NOT_CHECKED
from loadtest.harness.launcher import Kind
from tests.kvorum.client.secure import secure_server
from tests.node.raft.peers.certificates import Authority
from tests.servers import start, start_etcd, start_proxy
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.live


@pytest.mark.slow
def test_nospace_error_is_marked_maybe_applied():
    with start_etcd({"quota-backend-bytes": "1"}) as server, Client(server.address, timeout=DEADLINE_S) as db:
        for write in (lambda: db.put("k", "v"), lambda: db.namespace("n/").put("k", "v"), lambda: db.grant_lease(60)):
            with pytest.raises(NoSpace) as raised:
                write()
            assert raised.value.maybe_applied


@pytest.mark.parametrize(
    "status",
    [
        TOO_LONG,
        errors.Status(errors.Code.UNAVAILABLE, "the password hashing process has exited"),  # before 0.26
        UNKNOWN_METHOD,
        ROUTE_CHANGED,
        NOT_LOADED,
        NOT_CHECKED,
        errors.unmarshal_error(ValueError()),
    ],
)
def test_rejection_before_the_proposal_is_not_marked_maybe_applied(status):
    assert classify(api.PUT.path, *status, sent=True) is Action.FAIL


@pytest.mark.slow
@pytest.mark.usefixtures("long_probes")
@pytest.mark.parametrize("kind", Kind)
def test_nospace_error_through_a_proxy_is_maybe_applied_only_with_etcd(kind):
    with start(kind) as server, start_proxy([server.address]) as proxy, Client(proxy.address, timeout=DEADLINE_S) as db:
        server.client().call(api.ALARM, AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=1, alarm="NOSPACE"))
        with pytest.raises(NoSpace) as raised:
            db.put("k", "v")
        assert raised.value.maybe_applied == (kind is Kind.ETCD)


def test_call_to_one_silent_member_names_only_that_member(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as configured, socket.create_server(("127.0.0.1", 0)) as called:
        default, target = (f"127.0.0.1:{listener.getsockname()[1]}" for listener in (configured, called))
        with Client(default, tls=TLS(Authority(tmp_path, "ca").file)) as db, pytest.raises(Unavailable) as raised:
            db.call(api.STATUS, StatusRequest(), endpoint=target, timeout=0.1)
    assert target in str(raised.value) and default not in str(raised.value)


@pytest.mark.slow
def test_tls_client_closes_promptly_when_the_server_hangs(tmp_path):
    ca = Authority(tmp_path, "ca")
    files = ca.certificate("both")

    async def main(server):
        db = AsyncClient(server.address, tls=TLS(ca.file, files.certificate, files.key), timeout=DEADLINE_S)
        await db.put("k", "v")
        server.suspend()
        with pytest.raises(Timeout):
            await db.get("k", timeout=0.1)
        async with asyncio.timeout(20):  # asyncio itself gives up a TLS shutdown after 30 s
            await db.close()

    with secure_server(Kind.KVORUM, tmp_path, files, ca.file) as server:
        server.start()
        asyncio.run(main(server))
