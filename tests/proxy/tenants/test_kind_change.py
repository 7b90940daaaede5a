"""A reload that gives a prefix tenant a keyspace, or the reverse."""

import pytest

from kvorum.base.protocol.methods import RANGE
from kvorum.errors import ApiError, Code
from kvorum.pb.rpc_pb2 import RangeRequest
from kvorum.proxy.settings.namespaces_file import Limits, NamespacesFile, TenantEntry
from kvorum.proxy.tenants.tenants import Tenants

LIMITS = Limits(requests_per_second=3)
PREFIX = TenantEntry(name="a", namespace=b"a/", default=True, limits=LIMITS)
KEYSPACE = TenantEntry(name="a", keyspace="alpha", default=True, limits=LIMITS)
READ = RangeRequest(key=b"k").SerializeToString()


@pytest.mark.parametrize(("before", "after"), [(PREFIX, KEYSPACE), (KEYSPACE, PREFIX)])
def test_tenant_that_changes_kind_loses_streams_and_keeps_rate_and_counters(before, after):
    tenants, closed = Tenants(lambda: 0.0), []
    tenants.apply(NamespacesFile((before,), None))
    (tenant,) = tenants.all
    tenant.streams["watch"] = closed.append
    for _ in range(2):
        tenant.admit(RANGE, READ)

    tenants.apply(NamespacesFile((after,), None))
    (tenant,) = tenants.all
    assert closed == [(Code.UNAVAILABLE, 'the namespace of tenant "a" has changed')]
    assert RangeRequest.FromString(tenant.admit(RANGE, READ)[0]).key == after.namespace + b"k"
    with pytest.raises(ApiError, match="requests_per_second is 3"):
        tenant.admit(RANGE, READ)
    assert (tenant.keyspace, tenant.requests) == (after.keyspace, 4)
