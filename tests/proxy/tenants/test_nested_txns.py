"""A proxy measures a large nested transaction for the byte rates in steps, with the result of one step."""

import asyncio
from itertools import count

import pytest

from kvorum import EtcdError
from kvorum.base.protocol import methods
from kvorum.client import api
from kvorum.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest
from kvorum.proxy.namespaces import kv
from kvorum.proxy.namespaces.response_filter import AdmissionPending
from kvorum.proxy.settings.namespaces_file import Limits, TenantEntry
from kvorum.proxy.tenants import keyspace_tenant, walks
from kvorum.proxy.tenants.tenant import UNKNOWN_VALUE_BYTES, written_bytes
from tests.kvorum.ctl.in_process import ctl
from tests.servers import start_in_process_proxy

PUT = RequestOp(request_put=PutRequest(key=b"key", value=b"value"))
KEEP = RequestOp(request_put=PutRequest(key=b"key", ignore_value=True))
GET = RequestOp(request_range=RangeRequest(key=b"key"))
DELETE = RequestOp(request_delete_range=DeleteRangeRequest(key=b"key"))


def nested(operation, last):
    inner = [RequestOp(request_txn=TxnRequest(success=[operation] * 60, failure=[operation]))] * 60
    return TxnRequest(success=[*inner, RequestOp(request_txn=TxnRequest(failure=[last]))], failure=[operation])


def tenant_with_limits():
    limits = Limits(requests_per_second=100, write_bytes_per_second=1000, read_bytes_per_second=1000)
    ticks = count()
    return keyspace_tenant.KeyspaceTenant(
        TenantEntry(name="shop", keyspace="shop", limits=limits), lambda: 1 + next(ticks) / 1000
    )


def enqueue(tenant, message, resume):
    with pytest.raises(AdmissionPending) as pending:
        tenant.admit(methods.TXN, message)
    pending.value.enqueue(resume, None)


@pytest.mark.parametrize(("operation", "last"), [(PUT, PUT), (PUT, GET), (DELETE, DELETE), (DELETE, KEEP), (GET, GET)])
def test_nested_transaction_is_measured_in_steps_and_charged_exactly(operation, last, monkeypatch):
    request, tenant, admitted, charged = nested(operation, last), tenant_with_limits(), [], []
    message = request.SerializeToString()
    monkeypatch.setattr(type(tenant.write_rate), "charge", lambda _rate, size_bytes: charged.append(size_bytes))

    async def run():
        enqueue(tenant, message, lambda _error: admitted.append(tenant.admit(methods.TXN, message)))
        iterations = 0
        while not admitted and iterations < 1000:
            iterations += 1
            await asyncio.sleep(0)
        return iterations

    assert asyncio.run(run()) > 3 and tenant.requests == 1
    assert sum(charged) == written_bytes(request, lambda _key: UNKNOWN_VALUE_BYTES)
    assert (admitted[0][1] is not None) == kv.may_return_keys(request)


def test_waiting_transactions_are_limited_and_an_abandoned_one_leaves_no_cost(monkeypatch):
    message, tenant, results = nested(PUT, PUT).SerializeToString(), tenant_with_limits(), []
    monkeypatch.setattr(walks, "MAX_WAITING_BYTES", 2 * len(message))

    async def run():
        for _ in range(3):
            enqueue(tenant, message, results.append)
        while len(results) < 3:
            await asyncio.sleep(0)

    asyncio.run(run())
    assert "too many requests" in results[0].message and results[1:] == [None, None]
    for _ in range(2):
        tenant.admit(methods.PUT, PUT.request_put.SerializeToString())


@pytest.mark.live
def test_nested_transaction_passes_a_proxy_and_counts_toward_the_write_rate(in_process_member):
    assert not ctl(in_process_member, "keyspace create shop --authority=127.0.0.1 --write-bytes-per-second=100").status
    puts = [[RequestOp(request_put=PutRequest(key=b"%d/%d" % (a, b))) for b in range(50)] for a in range(50)]
    request = TxnRequest(success=[RequestOp(request_txn=TxnRequest(success=branch)) for branch in puts])
    with (
        start_in_process_proxy([in_process_member.address], {"serve-keyspaces": "true"}) as proxy,
        proxy.client() as db,
    ):
        assert db.call(api.TXN, request).succeeded
        with in_process_member.client(keyspace="shop") as direct:
            assert direct.count(prefix="") == 2500
        with pytest.raises(EtcdError, match="write_bytes_per_second"):
            db.call(api.TXN, request)
