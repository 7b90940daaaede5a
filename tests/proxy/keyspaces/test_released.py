"""Released names at a proxy, and its copy of a cluster's list, without I/O."""

import asyncio
from functools import partial
from types import SimpleNamespace

import pytest

from kvorum.base.protocol import released_names
from kvorum.base.protocol.identities import TenantMark
from kvorum.base.protocol.methods import AUTHENTICATE
from kvorum.base.protocol.released_names import Released, ReleasedList, read_released
from kvorum.base.runtime.exit import StartFailed
from kvorum.errors import ApiError
from kvorum.pb.operator_pb2 import Catalog
from kvorum.proxy.tenants.tenant_record import TenantRecord, read_record, record_path, write_record
from kvorum.proxy.tenants.tenants import NO_TENANT, NOT_LOADED, RELEASED
from tests.proxy.keyspaces.assembly import Client, Proxy, copy

FALLBACKS = {
    "default keyspace": ((), ""),
    "default keyspace tenant": (("{name: rest, keyspace: rest, default: true}",), "rest"),
    "default prefix tenant": (("{name: rest, namespace: rest/, default: true}",), "rest/"),
    "authority of a keyspace": (("{name: rest, keyspace: rest, authorities: [proxy]}",), "rest"),
    "authority of a prefix": (("{name: rest, namespace: rest/, authorities: [proxy]}",), "rest/"),
}


@pytest.fixture
def proxy():
    return Proxy(has_credentials=True)


def set_released(proxy, *names):
    proxy.tenants.released.set_lists([set(names)])
    proxy.callers.invalidate()


@pytest.mark.parametrize("fallback", FALLBACKS)
def test_released_name_gets_no_fallback_until_it_is_lifted(proxy, fallback):
    entries, scope = FALLBACKS[fallback]
    proxy.load(*entries)
    earlier = Client(proxy)
    assert earlier.call() == scope
    set_released(proxy, "cn")
    assert earlier.call().code == RELEASED.code
    assert (Client(proxy).call(), Client(proxy, "other").call()) == (RELEASED, scope)
    assert proxy.tenants.is_tenant_certificate("cn"), "it would get the metrics and profiles"
    set_released(proxy)
    assert Client(proxy).call() == scope


def test_claim_or_tenant_certificate_outranks_a_release(proxy):
    set_released(proxy, "cn", "filed")
    proxy.poll("a", copy())
    denied = Client(proxy)
    assert (denied.call(), Client(proxy, mark=TenantMark("a", 1)).call()) == (RELEASED, "a")
    proxy.poll("a", copy(common_names=["cn"]))
    proxy.load("{name: p, namespace: p/, common_names: [filed]}")
    assert (denied.call(), Client(proxy, "filed").call()) == ("a", "p/")


def test_released_name_waits_for_an_unread_catalog_that_may_claim_it(proxy):
    set_released(proxy, "cn")
    proxy.tenants.is_loaded = False
    assert Client(proxy).call() == NOT_LOADED


def test_released_name_cannot_log_in_to_the_default_keyspace(proxy):
    set_released(proxy, "cn")
    with pytest.raises(ApiError) as raised:
        proxy.callers.resolve(Client(proxy).peer, SimpleNamespace(path=AUTHENTICATE, metadata={}, authority="proxy:1"))
    assert raised.value.status == RELEASED


@pytest.mark.parametrize("fallback", ["default keyspace", "default prefix tenant", "authority of a prefix"])
@pytest.mark.parametrize(
    "tenant",
    ["keyspace: a, common_names: [cn]", "namespace: a/, common_names: [cn]", "namespace: a/, users: [cn]"],
)
def test_name_that_a_reload_removes_is_denied_until_the_file_lists_it_again(proxy, fallback, tenant):
    entries, _ = FALLBACKS[fallback]
    proxy.load(f"{{name: a, {tenant}}}", *entries)
    scope = Client(proxy).call()
    proxy.load(*entries)
    assert Client(proxy).call() == RELEASED
    proxy.load(f"{{name: a, {tenant}}}", *entries)
    assert Client(proxy).call() == scope


@pytest.mark.parametrize("fallback", ["default keyspace", "default prefix tenant", "authority of a prefix"])
@pytest.mark.parametrize(
    "tenant",
    ["keyspace: a, common_names: [cn]", "namespace: a/, common_names: [cn]", "namespace: a/, users: [cn]"],
)
@pytest.mark.parametrize("removal", ["before the stop", "while stopped"])
def test_removed_name_stays_denied_after_a_restart(proxy, fallback, tenant, removal, tmp_path):
    entries, _ = FALLBACKS[fallback]
    path = record_path(str(tmp_path / "data"), "tenants.yaml")
    proxy.tenants.released.on_change = partial(write_record, path)
    proxy.load(f"{{name: a, {tenant}}}", *entries)
    scope = Client(proxy).call()
    if removal == "before the stop":
        proxy.load(*entries)
    restarted = Proxy(has_credentials=True)
    restarted.tenants.released.resume(read_record(path))
    restarted.load(*entries)
    assert Client(restarted).call() == RELEASED
    restarted.load(f"{{name: a, {tenant}}}", *entries)
    assert Client(restarted).call() == scope
    assert not restarted.tenants.released.removed


def test_default_keyspace_stays_closed_after_a_restart_without_the_last_prefix_tenant(proxy):
    proxy.load("{name: a, namespace: a/, common_names: [other]}")
    restarted = Proxy(has_credentials=True)
    restarted.tenants.released.resume(proxy.tenants.released.record)
    restarted.load()
    assert Client(restarted).call() == NO_TENANT


@pytest.mark.parametrize("content", ["", "[]", "{}", '{"common_names": 1, "users": []}'])
def test_damaged_record_fails_the_start_and_names_the_file(content, tmp_path):
    path = record_path(str(tmp_path), "tenants.yaml")
    path.write_text(content)
    with pytest.raises(StartFailed, match=path.name):
        read_record(path)
    assert read_record(record_path(str(tmp_path), "other.yaml")) == TenantRecord()


def test_token_of_a_removed_user_does_not_reach_the_default_tenant(proxy):
    default = FALLBACKS["default prefix tenant"][0]
    proxy.load("{name: a, namespace: a/, users: [alice]}", *default)
    proxy.callers._tokens.remember("t", "alice")
    proxy.load(*default)
    with pytest.raises(ApiError) as raised:
        proxy.callers.resolve(Client(proxy).peer, SimpleNamespace(path="", metadata={"token": ["t"]}, authority="a"))
    assert raised.value.status == RELEASED


def test_removed_name_can_be_lifted_once_a_cluster_lists_it(proxy):
    records = []
    proxy.tenants.released.on_change = records.append
    proxy.load("{name: a, keyspace: a, common_names: [cn]}")
    proxy.load()
    set_released(proxy, "cn")
    set_released(proxy)
    assert Client(proxy).call() == ""
    assert records == [TenantRecord({"cn": 0}), TenantRecord()]


class Cluster:
    """Serves a list in pages of two, and counts the entries that it has sent."""

    def __init__(self, *names):
        self.list, self.sent = ReleasedList(), 0
        for name in names:
            self.add(name)

    def add(self, name):
        self.list.version += 1
        self.list.put(Released(name, "", self.list.version, False))

    async def call(self, request):
        page = self.list.page_after(request.released_after)
        self.sent += len(page.names)
        return Catalog(released=page, released_digest=self.list.digest)

    def read(self, known):
        self.sent = 0
        found = asyncio.run(read_released(self.call, known))
        assert list(found.entries.values()) == list(self.list.entries.values())
        return found


def test_reader_fetches_only_new_names_unless_one_is_lifted_or_the_cluster_is_restored(monkeypatch):
    monkeypatch.setattr(released_names, "PAGE_NAMES", 2)
    cluster = Cluster(*"abcde")
    known = cluster.read(ReleasedList())
    cluster.list.remove("a")  # as when the list is full
    for name in "fc":
        cluster.add(name)
    known = cluster.read(known)
    assert cluster.sent == 2
    cluster.list.remove("d")
    known = cluster.read(known)
    known = Cluster(*"xy").read(known)
    Cluster().read(known)


def test_reader_gives_up_on_a_digest_that_never_matches():
    async def call(_request):
        return Catalog(released_digest=1)

    with pytest.raises(ValueError, match="faster than they can be read"):
        asyncio.run(read_released(call, ReleasedList()))


@pytest.mark.parametrize("spelling", ["tenants.yaml", "./tenants.yaml", "../etc/tenants.yaml"])
def test_each_spelling_of_a_file_s_path_finds_its_record(spelling, tmp_path, monkeypatch):
    directory = tmp_path.resolve() / "etc"
    directory.mkdir()
    monkeypatch.chdir(directory)
    assert record_path("data", spelling) == record_path("data", str(directory / "tenants.yaml"))
