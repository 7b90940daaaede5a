"""A proxy rewrites a prefix tenant's large transaction and its response in steps, with the result of one step."""

import asyncio
from itertools import count

import pytest

from kvorum import EtcdError
from kvorum.base.protocol import methods
from kvorum.client import api
from kvorum.errors import ApiError, Code
from kvorum.pb.mvcc_pb2 import KeyValue
from kvorum.pb.rpc_pb2 import TxnRequest, TxnResponse
from kvorum.proxy.namespaces import kv
from kvorum.proxy.namespaces.namespace import Namespace
from kvorum.proxy.namespaces.response_filter import AdmissionPending, ResponseFilter
from kvorum.proxy.settings.namespaces_file import Limits, TenantEntry
from kvorum.proxy.tenants import walks
from kvorum.proxy.tenants.prefix.tenant import PrefixTenant
from kvorum.proxy.tenants.prefix.usage import MAX_RESERVED_KEYS
from tests.servers import start_in_process_proxy

KEYS = 3000
OPERATIONS = {
    "put": lambda key: {"request_put": {"key": key, "value": b"value"}},
    "put with prev_kv": lambda key: {"request_put": {"key": key, "prev_kv": True}},
    "range": lambda key: {"request_range": {"key": key, "range_end": b"\0"}},
    "count": lambda key: {"request_range": {"key": key, "count_only": True}},
    "delete": lambda key: {"request_delete_range": {"key": key}},
    "compare": lambda key: {"request_txn": {"compare": [{"key": key}]}},
}


def nested(operation):
    branches = [[operation(b"%02d/%02d" % (outer, inner)) for inner in range(50)] for outer in range(KEYS // 50)]
    return TxnRequest(success=[{"request_txn": {"success": branch}} for branch in branches])


def entry(namespace=b"t/", **limits):
    return TenantEntry(name="t", namespace=namespace, limits=Limits(**limits))


def tenant_with(*stored, **limits):
    """Each reading of its clock takes longer than a slice, so that an iteration of the loop has one step."""
    ticks = count()
    tenant = PrefixTenant(entry(**limits), lambda: 1 + next(ticks) / 100)
    if tenant.usage is not None:
        list_keys(tenant.usage, stored)
    return tenant


def list_keys(usage, keys):
    usage.begin_listing()
    usage.on_page([KeyValue(key=key) for key in keys])
    usage.end_listing(10)
    usage.is_watched = True


def admit(tenant, request, between_iterations=lambda: None):
    """The result or the error of the admission, which is repeated as a handler does it."""
    message, outcomes = request.SerializeToString(), []

    def attempt(_error=None):
        try:
            outcomes.append(tenant.admit(methods.TXN, message))
        except ApiError as error:
            outcomes.append(error.status)
        except AdmissionPending as pending:
            pending.enqueue(attempt, None)

    async def run():
        attempt()
        for _ in range(1000):
            between_iterations()
            await asyncio.sleep(0)

    asyncio.run(run())
    (outcome,) = outcomes
    return outcome


def refresh(tenant):
    tenant.resume(tenant.take_waiting(), is_current=True)


@pytest.mark.parametrize("kind", OPERATIONS)
def test_request_is_rewritten_in_steps_as_in_one(kind, monkeypatch):
    request, charged, rewritten = nested(OPERATIONS[kind]), [], [0]
    limits = {"keys": KEYS, "write_bytes_per_second": 1000, "read_bytes_per_second": 1000}
    stepping, whole = tenant_with(b"t/00/00", **limits), tenant_with(b"t/00/00", **limits)
    monkeypatch.setattr(type(whole.write_rate), "charge", lambda _rate, size_bytes: charged.append(size_bytes))
    with monkeypatch.context() as patch:
        patch.setattr(kv, "is_deeply_nested", lambda _request, _size_bytes: False)
        expected, expected_filter = admit(whole, request)
    for name in ("key", "interval"):
        monkeypatch.setattr(Namespace, name, counting(getattr(Namespace, name), rewritten))
    upstream_request, response_filter = admit(stepping, request, lambda: rewritten.append(0))
    assert sum(rewritten) == KEYS and max(rewritten) <= walks.OPERATIONS_PER_STEP
    assert upstream_request == expected and charged[0] == charged[1] and stepping.requests == 1
    assert type(response_filter) is type(expected_filter)
    assert response_filter is None or response_filter.parses == expected_filter.parses
    assert stepping.usage.reserved_keys == whole.usage.reserved_keys == (KEYS - 1) * kind.startswith("put")


def counting(function, counts):
    def counted(*arguments):
        counts[-1] += 1
        return function(*arguments)

    return counted


def test_large_write_reserves_only_its_totals_until_it_ends():
    tenant = tenant_with(keys=KEYS)
    _, response_filter = admit(tenant, nested(OPERATIONS["put"]))
    usage = tenant.usage
    list_keys(usage, [])
    assert (usage.reserved_keys, usage.reserved_bytes) == (KEYS, 10 * KEYS)
    assert KEYS > MAX_RESERVED_KEYS and not usage._reserved
    response_filter.end(Code.INVALID_ARGUMENT)
    assert (usage.reserved_keys, usage.reserved_bytes) == (0, 0)


@pytest.mark.parametrize("is_freed", [False, True])
def test_request_above_the_quota_is_decided_after_one_refresh(is_freed):
    tenant, refreshes = tenant_with(b"t/old", keys=KEYS), []
    tenant.on_waiting = lambda: refreshes.append(list_keys(tenant.usage, [] if is_freed else [b"t/old"]))
    outcome = admit(tenant, nested(OPERATIONS["put"]), lambda: refresh(tenant))
    assert (outcome[0] == Code.RESOURCE_EXHAUSTED) != is_freed
    assert (len(refreshes), tenant.requests, tenant.usage.reserved_keys) == (1, 1, KEYS * is_freed)


def test_new_namespace_applies_to_a_request_that_is_being_walked():
    tenant = tenant_with()
    upstream_request, _ = admit(tenant, nested(OPERATIONS["delete"]), lambda: tenant.update(entry(b"moved/")))
    assert upstream_request.count(b"moved/") == KEYS and b"t/" not in upstream_request


def test_new_quota_applies_to_a_request_that_is_being_walked():
    tenant = tenant_with()
    outcome = admit(tenant, nested(OPERATIONS["put"]), lambda: (tenant.update(entry(keys=1)), refresh(tenant)))
    assert outcome.code == Code.UNAVAILABLE


def response_with(prefix, last_prefix):
    kvs = [{"key": prefix + b"%d" % number} for number in range(KEYS)]
    inner = [{"response_put": {"prev_kv": one}} for one in kvs] + [{"response_delete_range": {"prev_kvs": kvs}}]
    last = {"response_range": {"kvs": [*kvs, {"key": last_prefix + b"last"}]}}
    return TxnResponse(responses=[{"response_txn": {"responses": inner}}, last]).SerializeToString()


def test_response_is_stripped_in_steps_and_charged_once():
    charged, reply = [], response_with(b"t/", b"t/")
    response_filter = ResponseFilter(Namespace(b"t/"), lambda *_: pytest.fail("stripped again"), charged.append)
    assert len(list(response_filter.prepare_txn_reply(reply))) > KEYS + 2 * KEYS // 8
    assert response_filter.reply(reply) == response_with(b"", b"") and charged == [len(response_with(b"", b""))]


@pytest.mark.parametrize("reply", [response_with(b"t/", b"other/"), b"\xff"], ids=["foreign key", "malformed"])
def test_response_that_cannot_be_stripped_fails(reply):
    _, response_filter = admit(tenant_with(), nested(OPERATIONS["range"]))
    list(response_filter.prepare_txn_reply(reply))
    assert response_filter.filter_unary(0, "", reply)[::2] == (Code.INTERNAL, b"")


@pytest.mark.live
@pytest.mark.slow
def test_large_transactions_pass_a_proxy(in_process_member, tmp_path, monkeypatch):
    path = tmp_path / "namespaces.yaml"
    path.write_text(f"tenants: [{{name: t, namespace: t/, default: true, limits: {{keys: {KEYS}}}}}]")
    stripped = [0]
    monkeypatch.setattr(ResponseFilter, "prepare_txn_reply", counting(ResponseFilter.prepare_txn_reply, stripped))
    with (
        start_in_process_proxy([in_process_member.address], {"namespaces-file": str(path)}) as proxy,
        proxy.client() as db,
        in_process_member.client() as direct,
    ):
        assert db.call(api.TXN, nested(OPERATIONS["put"])).succeeded
        assert direct.count(prefix="t/") == KEYS
        response = db.call(api.TXN, nested(lambda key: {"request_range": {"key": key}}))
        ranges = [inner.response_range for outer in response.responses for inner in outer.response_txn.responses]
        assert [one.kvs[0].key for one in ranges] == [b"%02d/%02d" % divmod(number, 50) for number in range(KEYS)]
        assert stripped == [1]
        with pytest.raises(EtcdError, match="keys"):
            db.call(api.TXN, nested(lambda key: {"request_put": {"key": b"more/" + key}}))
