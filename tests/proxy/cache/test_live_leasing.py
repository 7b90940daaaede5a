"""Leasing with real members and proxies, including etcd's proxy."""

from collections.abc import Iterator
from contextlib import ExitStack
from typing import NamedTuple

import pytest

from kvorum.pb.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)
from loadtest.harness.launcher import Kind, Server, wait_until
from tests.calls import Api
from tests.metrics import proxy_metrics
from tests.servers import start_proxy

pytestmark = [pytest.mark.live, pytest.mark.slow]

PREFIX = "leasing/"
FLAGS = {"experimental-leasing-prefix": PREFIX}


class ProxyAndClient(NamedTuple):
    proxy: Server
    api: Api

    def get(self, key: bytes) -> bytes | None:
        kvs = self.api(RangeRequest(key=key)).kvs
        return kvs[0].value if kvs else None

    def put(self, key: bytes, value: bytes) -> None:
        self.api(PutRequest(key=key, value=value))


def metric(proxy: Server, name: str) -> int:
    return int(proxy_metrics(proxy.address)[name])


def hits(side: ProxyAndClient) -> int:
    return metric(side.proxy, "kvorum_grpc_proxy_leasing_hits_total")


@pytest.fixture(scope="module", params=["", "ns/"], ids=["plain", "namespace"])
def namespace(request: pytest.FixtureRequest) -> str:
    """The namespace of both proxies."""
    prefix: str = request.param
    return prefix


@pytest.fixture(scope="module")
def proxies(kvorum_server: Server, namespace: str) -> Iterator[tuple[ProxyAndClient, ProxyAndClient]]:
    """kvorum's proxy and etcd's, in front of the same member with the same prefix."""
    with ExitStack() as stack:
        found: list[ProxyAndClient] = []
        flags = FLAGS | ({"namespace": namespace} if namespace else {})
        for kind in (Kind.KVORUM, Kind.ETCD):
            proxy = stack.enter_context(start_proxy([kvorum_server.address], flags, kind))
            found.append(ProxyAndClient(proxy, stack.enter_context(Api(proxy.address))))
        ours, theirs = found
        wait_until(lambda: _owns(ours, b"ready"), "the session of the proxy")
        yield ours, theirs


def _owns(side: ProxyAndClient, key: bytes) -> bool:
    """Whether the proxy serves reads of the key itself; reading acquires ownership."""
    side.get(key)
    before = hits(side)
    side.get(key)
    return hits(side) > before


def test_owned_key_is_read_from_proxy_cache(proxies: tuple[ProxyAndClient, ProxyAndClient]) -> None:
    ours, _ = proxies
    ours.put(b"own", b"1")
    assert _owns(ours, b"own")
    ours.put(b"own", b"2")
    before = hits(ours)
    assert ours.get(b"own") == b"2"
    assert hits(ours) == before + 1


def test_write_revokes_ownership_held_by_etcd_proxy(
    proxies: tuple[ProxyAndClient, ProxyAndClient], direct: Api, namespace: str
) -> None:
    ours, theirs = proxies
    leasing_key = RangeRequest(key=f"{namespace}leasing/theirs".encode())
    theirs.get(b"theirs")
    assert direct(leasing_key).kvs[0].lease
    ours.put(b"theirs", b"1")
    assert not direct(leasing_key).kvs
    assert theirs.get(b"theirs") == b"1"


@pytest.mark.parametrize("swapped", [False, True])
def test_kvorum_and_etcd_proxies_see_each_others_writes_immediately(
    proxies: tuple[ProxyAndClient, ProxyAndClient], swapped: bool
) -> None:
    owner, other = proxies[::-1] if swapped else proxies
    key = b"both/%d" % swapped
    for number in range(8):
        value = b"%d" % number
        for _ in range(2):
            owner.get(key)  # acquires, unless it was revoked a moment ago
        other.put(key, value)
        assert owner.get(key) == other.get(key) == value
        owner.put(key, value + b"!")
        assert other.get(key) == owner.get(key) == value + b"!"


@pytest.mark.parametrize("swapped", [False, True])
def test_txn_and_delete_range_revoke_other_proxys_ownership(
    proxies: tuple[ProxyAndClient, ProxyAndClient], swapped: bool
) -> None:
    owner, other = proxies[::-1] if swapped else proxies
    keys = [b"many/%d/%d" % (swapped, number) for number in range(3)]
    for key in keys:
        owner.put(key, b"1")
        owner.get(key)
    start = b"many/%d/" % swapped
    put = RequestOp(request_put=PutRequest(key=keys[0], value=b"2"))
    guard = Compare(key=keys[1], target=Compare.VALUE, result=Compare.EQUAL, value=b"1")
    assert other.api(TxnRequest(compare=[guard], success=[put])).succeeded
    assert owner.get(keys[0]) == b"2"
    owner.get(keys[2])
    assert other.api(DeleteRangeRequest(key=start, range_end=start[:-1] + b"0")).deleted == 3
    assert [owner.get(key) for key in keys] == [None] * 3


def test_stopped_proxy_releases_its_owned_keys(
    proxies: tuple[ProxyAndClient, ProxyAndClient], kvorum_server: Server, namespace: str
) -> None:
    ours, _ = proxies
    with start_proxy([kvorum_server.address], {**FLAGS, "namespace": namespace}) as proxy, Api(proxy.address) as api:
        third = ProxyAndClient(proxy, api)
        wait_until(lambda: _owns(third, b"stopped"), "ownership")
        proxy.stop()
    ours.put(b"stopped", b"1")  # its lease was revoked
    assert ours.get(b"stopped") == b"1"


def test_keys_with_leases_are_not_owned(proxies: tuple[ProxyAndClient, ProxyAndClient], direct: Api) -> None:
    ours, _ = proxies
    lease = ours.api(LeaseGrantRequest(TTL=600)).ID
    ours.api(PutRequest(key=b"leased", value=b"1", lease=lease))
    assert ours.get(b"leased") == b"1" and not _owns(ours, b"leased")
    direct(LeaseRevokeRequest(ID=lease))  # bypasses the proxy, as an expiry does
    assert ours.get(b"leased") is None
