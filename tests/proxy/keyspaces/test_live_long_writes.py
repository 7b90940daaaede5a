"""What proceeds beside a write that takes minutes, on three members with mTLS and authentication."""

import time
from contextlib import contextmanager
from pathlib import Path

import grpc
import pytest

from kvorum.base.protocol import methods
from kvorum.client.api import TXN
from kvorum.client.operator_api import LIST
from kvorum.node.front.keyspaces.operators import RECHECK_INTERVAL_S
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.operator_pb2 import ListRequest
from loadtest.harness.deployment import running_deployment
from loadtest.harness.launcher import wait_until
from loadtest.harness.secure_cluster import PASSWORD
from tests.calls import Stream

pytestmark = [pytest.mark.live, pytest.mark.full]

SERVE = {"serve-keyspaces": "true"}
KEYS = 20_000
SCAN = {"key": b"k", "range_end": b"l", "target": "VERSION", "result": "GREATER"}
ENDLESS = rpc.TxnRequest(success=[{"request_put": {"key": b"x"}}, *[{"request_txn": {"compare": [SCAN] * 60}}] * 60])
"""It compares 72 million keys at every member."""


@pytest.fixture(scope="module")
def deployment():
    with running_deployment(1, size=3, flags={"bcrypt-cost": "4"}) as deployment:
        deployment.write_file([])
        yield deployment


def load(db):
    for first in range(0, KEYS, 100):
        db.call(TXN, rpc.TxnRequest(success=[{"request_put": {"key": b"k%d" % n}} for n in range(first, first + 100)]))


@contextmanager
def connect(address, tls):
    credentials = grpc.ssl_channel_credentials(
        *(Path(path).read_bytes() for path in (tls.ca, tls.key, tls.certificate))
    )
    with grpc.secure_channel(address, credentials, [("grpc.use_local_subchannel_pool", 1)]) as channel:
        yield channel


def start(channel, path, request, metadata=()):
    return channel.unary_unary(path).future(request.SerializeToString(), metadata=metadata)


def test_tenant_renews_leases_and_is_limited_and_deleted_during_its_long_write(deployment):
    east = deployment.clusters[0]
    deployment.run(0, "create", "noisy", "--common-name=noisy", "--quota=64MiB")
    with (
        deployment.proxy(SERVE) as proxy,
        deployment.client(proxy, "noisy") as db,
        east.client(east.addresses) as root,
        connect(proxy.address, deployment.tls("noisy")) as channel,
        Stream(channel.stream_stream(methods.KEEP_ALIVE)) as holder,
        Stream(channel.stream_stream(methods.KEEP_ALIVE)) as other,
    ):

        def wait_for_parked(count):
            request = ListRequest(names=["noisy"], usage=True)
            wait_until(lambda: root.call(LIST, request).keyspaces[0].queued_writes >= count, "parked requests")

        load(db)
        for lease_id in (1, 2):
            start(channel, methods.LEASE_GRANT, rpc.LeaseGrantRequest(ID=lease_id, TTL=600)).result()
        pending = [start(channel, methods.TXN, ENDLESS)]
        wait_for_parked(1)
        pending.append(start(channel, methods.LEASE_REVOKE, rpc.LeaseRevokeRequest(ID=2)))
        pending.append(start(channel, methods.ALARM, rpc.AlarmRequest(action="ACTIVATE", alarm="NONE")))
        wait_for_parked(3)

        for lease_id in (3, 2):  # the first does not exist, and the second has to wait for its revocation
            other.send(rpc.LeaseKeepAliveRequest(ID=lease_id).SerializeToString())
        other.wait(len)
        for count in range(1, 4):
            holder.send(rpc.LeaseKeepAliveRequest(ID=1).SerializeToString())
            holder.wait(lambda replies, count=count: len(replies) == count)
        assert [rpc.LeaseKeepAliveResponse.FromString(reply).TTL for reply in other.replies] == [0]
        assert all(rpc.LeaseKeepAliveResponse.FromString(reply).TTL > 0 for reply in holder.replies)

        deployment.run(0, "update", "noisy", "--quota=128MiB", "--requests-per-second=10")
        assert not any(call.done() for call in pending)
        deployment.run(0, "delete", "noisy", "--yes")
        assert "deleted during the request" in pending[0].exception().details()


def test_tenants_and_new_proxy_pass_a_long_write_and_a_role_change_in_the_default_keyspace(deployment):
    """It is the last test, because its write does not end."""
    east = deployment.clusters[0]
    deployment.run(0, "create", "quiet", "--common-name=quiet")
    with east.client(east.addresses[:1]) as root, connect(east.addresses[0], east.tls) as channel:
        load(root)
        login = start(channel, methods.AUTHENTICATE, rpc.AuthenticateRequest(name="root", password=PASSWORD))
        token = [("token", rpc.AuthenticateResponse.FromString(login.result()).token)]

        def lag():
            status = rpc.StatusResponse.FromString(start(channel, methods.STATUS, rpc.StatusRequest(), token).result())
            return status.raftIndex - status.raftAppliedIndex

        wait_until(lambda: not lag(), "an idle member")
        pending = [start(channel, methods.TXN, ENDLESS, token)]
        wait_until(lambda: lag() == 1, "the long write")
        pending.append(start(channel, methods.ROLE_ADD, rpc.AuthRoleAddRequest(name="new"), token))
        wait_until(lambda: lag() == 2, "the role change")
        pending += [start(channel, methods.PUT, rpc.PutRequest(key=b"y"), token) for _ in range(200)]  # a full window

        with deployment.proxy(SERVE) as proxy, deployment.client(proxy, "quiet") as db:
            recheck_at = time.monotonic() + 3 * RECHECK_INTERVAL_S
            while time.monotonic() < recheck_at:  # the members check the proxy's login again meanwhile
                db.put("key", "value")
                assert db.get("key").value == b"value"
        deployment.run(0, "create", "later")
        assert not pending[0].done() and not pending[1].done()
