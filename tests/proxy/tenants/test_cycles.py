"""Calls create no cyclic garbage."""

import gc

from kvorum.errors import ApiError
from kvorum.pb.rpc_pb2 import PutRequest, PutResponse, RangeRequest, RangeResponse, TxnRequest
from kvorum.proxy.namespaces.response_filter import AdmissionPending
from kvorum.proxy.settings.namespaces_file import Limits, TenantEntry
from kvorum.proxy.tenants.prefix.tenant import PrefixTenant

KV = "/etcdserverpb.KV/"


def test_admitted_rejected_and_pending_calls_create_no_cyclic_garbage() -> None:
    entry = TenantEntry(name="a", namespace=b"a/", default=True, limits=Limits(1e9, 10, 2, 1000))
    tenant = PrefixTenant(entry, lambda: 0.0)
    assert tenant.usage is not None
    tenant.usage.begin_listing()
    tenant.usage.end_listing(10)
    tenant.usage.is_watched = True
    limited = PrefixTenant(TenantEntry(name="b", namespace=b"b/", limits=Limits(read_bytes_per_second=1)), lambda: 0.0)
    limited.read_rate.charge(1 << 30)
    put = PutRequest(key=b"k", prev_kv=True).SerializeToString()
    reply = PutResponse(header={"revision": 5}, prev_kv={"key": b"a/k"}).SerializeToString()
    foreign = RangeResponse(kvs=[{"key": b"b/k"}]).SerializeToString()
    many = TxnRequest(success=[{"request_put": PutRequest(key=b"%d" % n)} for n in range(3)]).SerializeToString()

    def calls() -> None:
        _, response_filter = tenant.admit(KV + "Put", put)
        assert response_filter is not None
        assert response_filter.filter_unary(0, "", reply)[0] == 0
        _, response_filter = tenant.admit(KV + "Range", RangeRequest(key=b"k").SerializeToString())
        assert response_filter is not None
        assert response_filter.filter_unary(0, "", foreign)[0] != 0
        rejected = 0
        for path, message in (("Compact", b""), ("Put", b"\xff"), ("Txn", many)):
            try:
                tenant.admit(KV + path, message)
            except ApiError as error:
                rejected += error.status.code != 0
            except AdmissionPending as pending:
                rejected += pending.enqueue is not None
        try:
            limited.admit(KV + "Range", RangeRequest(key=b"k").SerializeToString())
        except ApiError:
            rejected += 1
        assert rejected == 4

    calls()
    gc.collect()
    gc.disable()
    try:
        before = gc.collect()
        for _ in range(100):
            calls()
        assert (before, gc.collect()) == (0, 0)
    finally:
        gc.enable()
