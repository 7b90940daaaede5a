"""A named keyspace limits the length of the keys that it writes. The default keyspace does not, as in etcd."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from kvorum.base.protocol import methods
from kvorum.client.aio import AsyncClient
from kvorum.client.api import DELETE_RANGE, PUT, RANGE, TXN, Method
from kvorum.client.exceptions import EtcdError
from kvorum.ctl.subcommands.revert.plan import TxnLimits, Write
from kvorum.ctl.subcommands.revert.writer import Skip, Writer
from kvorum.node.check import MAX_TENANT_KEY_BYTES
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.election_pb2 import CampaignRequest, CampaignResponse
from kvorum.pb.lock_pb2 import LockRequest, LockResponse
from loadtest.harness.deployment import running_deployment

pytestmark = [pytest.mark.live, pytest.mark.slow]

LOCK = Method(methods.LOCK, LockRequest, LockResponse)
CAMPAIGN = Method(methods.CAMPAIGN, CampaignRequest, CampaignResponse)

SUFFIX_BYTES = len("/7fffffffffffffff")
"""The most that a lock or a campaign appends to its name."""


def put_op(key):
    return {"request_put": {"key": key}}


WRITES = {
    "put": lambda key: (PUT, rpc.PutRequest(key=key)),
    "transaction": lambda key: (TXN, rpc.TxnRequest(success=[put_op(b"short"), put_op(key)])),
    "nested": lambda key: (TXN, rpc.TxnRequest(success=[{"request_txn": {"failure": [put_op(key)]}}])),
    "guarded put": lambda key: (
        TXN,
        rpc.TxnRequest(compare=[{"key": key, "target": "MOD", "mod_revision": 0}], success=[put_op(key)]),
    ),
    "lock": lambda key: (LOCK, LockRequest(name=b"l" + key[1:-SUFFIX_BYTES])),
    "campaign": lambda key: (CAMPAIGN, CampaignRequest(name=b"c" + key[1:-SUFFIX_BYTES])),
}


@pytest.fixture(scope="module")
def deployment_and_proxy():
    with running_deployment(1, size=1, flags={"bcrypt-cost": "4"}) as deployment:
        deployment.write_file([])
        deployment.run(0, "create", "alpha", "--common-name=alpha", "--quota=64MiB")
        with deployment.proxy({"serve-keyspaces": "true"}) as proxy:
            yield deployment, proxy


@pytest.fixture(scope="module")
def clients(deployment_and_proxy):
    """Those of a tenant and of the default keyspace."""
    deployment, proxy = deployment_and_proxy
    cluster = deployment.clusters[0]
    with deployment.client(proxy, "alpha") as tenant, cluster.client(cluster.addresses) as root:
        yield tenant, root


@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
def test_only_a_tenants_key_above_the_limit_is_rejected(clients, write):
    tenant, root = clients
    too_long = b"k" * (MAX_TENANT_KEY_BYTES + SUFFIX_BYTES)
    tenant.call(*write(b"k" * MAX_TENANT_KEY_BYTES))
    root.call(*write(too_long))
    with pytest.raises(EtcdError, match=r"too long: it has \d+ bytes, and a named keyspace allows 16384") as raised:
        tenant.call(*write(too_long))
    assert not raised.value.maybe_applied


def test_reads_and_deletes_may_name_a_longer_key(clients):
    tenant, _ = clients
    too_long = b"k" * (MAX_TENANT_KEY_BYTES + 1)
    assert tenant.call(RANGE, rpc.RangeRequest(key=too_long)).count == 0
    assert tenant.call(DELETE_RANGE, rpc.DeleteRangeRequest(key=too_long)).deleted == 0


def test_revert_skips_only_the_key_that_is_too_long(deployment_and_proxy):
    deployment, proxy = deployment_and_proxy
    too_long = Write(b"r" * (MAX_TENANT_KEY_BYTES + 1), b"old", 0, 0)
    skipped = []

    async def revert():
        async with AsyncClient([proxy.address], tls=deployment.tls("alpha")) as client:
            writer = Writer(client, TxnLimits(128, 1 << 20), lambda *skip: skipped.append(skip), AsyncMock())
            await writer.write([Write(b"r1", b"old", 0, 0), too_long, Write(b"r2", b"old", 0, 0)])
            return writer.reverted

    assert (asyncio.run(revert()), skipped) == (2, [(too_long, Skip.KEY_TOO_LONG)])
