"""Maps clients to the tenants of several catalogs and the file, without I/O."""

import asyncio
from hashlib import sha256
from types import SimpleNamespace

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from kvorum.base.protocol.identities import TenantMark
from kvorum.base.wire.tls.guard import certificate_digest
from kvorum.errors import CERTIFICATE_REVOKED as REVOKED
from kvorum.errors import ApiError
from kvorum.proxy.callers.resolver import OTHER_KEYSPACE, SPARE_ASSIGNMENTS, TOO_MANY_AUTHORITIES
from kvorum.proxy.keyspaces.cluster import PollState
from kvorum.proxy.tenants.tenants import NO_TENANT, NOT_LOADED, OTHER_LINEAGE, REASSIGNED, RELEASED
from tests.node.raft.peers.certificates import Authority
from tests.proxy.keyspaces.assembly import Client, Proxy, cluster, connection, copy

DEFAULT = "{name: rest, keyspace: rest, default: true}"
OLD = {"digest": b"old", "serial_number": "1"}


@pytest.fixture
def proxy():
    return Proxy()


def test_only_streams_of_a_revoked_certificate_or_removed_identity_are_closed(proxy):
    proxy.poll("a", copy(common_names=["one", "two"], authorities=["a.test"]))
    streams = [
        proxy.open("one"),
        proxy.open("one", certificate=b"old"),
        proxy.open("two"),
        proxy.open(None, "A.test:9"),
    ]
    proxy.poll("a", copy(common_names=["one"], authorities=["a.test"], revoked_certificates=[OLD], watches=5))
    assert streams == [[], [REVOKED], [NO_TENANT], []]
    assert proxy.find("other", "a.test", b"old") == REVOKED.message
    proxy.poll("a")
    assert streams == [[NO_TENANT], [REVOKED], [NO_TENANT], [NO_TENANT]] and not list(proxy.tenants.all)


def test_keyspace_without_an_identity_is_not_served(proxy):
    proxy.poll("a", copy())
    assert proxy.find("a", "a") is None


@pytest.mark.parametrize("name, claim", [("b", "a.test"), ("b", "a.test:1"), ("a", "a.test")])
def test_identity_claimed_by_two_clusters_is_served_by_neither(proxy, name, claim):
    proxy.load(DEFAULT)
    first = copy(authorities=["a.test"], common_names=["own"])
    proxy.poll("a", first)
    stream, rest = proxy.open(None, "a.test:1"), [first] * (name == "a")
    proxy.poll(name, *rest, copy("west", lineage=2, authorities=[claim]))
    assert "several clusters claim" in proxy.find(None, "a.test:1") and "several clusters" in stream[0].message
    assert set(proxy.tenants.directory.conflicts) == {"a", name}
    assert name == "a" or proxy.find("own") == "a"
    proxy.poll(name, *rest)
    assert proxy.find(None, "a.test:1") == "a" and not proxy.tenants.directory.conflicts


def test_moving_keyspace_keeps_its_streams_and_takes_its_limits_along(proxy):
    settings = {"common_names": ["cn"], "requests_per_second": 5}
    proxy.poll("a", copy(**settings))
    stream = proxy.open("cn")
    for source, target, epoch in [("FROZEN", "REPLICA", 1), ("RETIRED", "REPLICA", 1), ("FROZEN", "ACTIVE", 2)]:
        proxy.poll("a", copy(state=source, **settings), copy("west", target, epoch, **settings))
    (tenant,) = proxy.tenants.all
    assert not stream and not proxy.tenants.directory.conflicts
    assert tenant.write_rate.pool is proxy.tenants.share_pools["west"] and tenant.limits.requests_per_second == 5


def test_outdated_standby_neither_admits_clients_nor_conflicts(proxy):
    proxy.poll("a", copy("west", "REPLICA", common_names=["cn", "removed"]), copy(common_names=["cn"]))
    proxy.poll("old", copy("west", "RETIRED", common_names=["cn"]))
    assert (proxy.find("cn"), proxy.find("removed"), proxy.tenants.directory.conflicts) == ("a", None, {})


def test_file_takes_precedence_for_identities_and_keyspaces(proxy):
    proxy.poll("a", copy(common_names=["taken", "own"]))
    proxy.poll("b", copy(common_names=["ignored"], requests_per_second=1, revoked_certificates=[OLD]))
    taken, own = proxy.open("taken"), proxy.open("own")
    proxy.load(DEFAULT, "{name: filed, keyspace: b, common_names: [taken]}")
    assert (proxy.find("taken"), proxy.find("ignored"), taken, own) == ("b", NO_TENANT.message, [OTHER_KEYSPACE], [])
    assert proxy.tenants.find(None, "taken", "").limits.requests_per_second is None
    assert proxy.find("taken", certificate=b"old") == REVOKED.message
    filed = proxy.open("taken")
    proxy.load()
    assert [status.code for status in filed] == [NO_TENANT.code] and proxy.find("ignored") == "b"


def test_stream_may_resume_only_in_the_same_keyspace(proxy):
    proxy.load(DEFAULT, "{name: filed, keyspace: a, common_names: [cn]}")
    proxy.poll("a", copy(common_names=["cn"]))
    filed = proxy.open("cn")
    proxy.load(DEFAULT)
    listed = proxy.open("cn")
    proxy.poll("a", copy())
    assert (filed, listed, proxy.find("cn")) == ([REASSIGNED], [RELEASED], None)


@pytest.mark.parametrize("default", [DEFAULT, "{name: rest, namespace: rest/, default: true}"])
def test_new_identity_closes_the_streams_of_its_clients_at_other_tenants(proxy, default):
    proxy.load(default)
    proxy.poll("b", copy(authorities=["b.test"]))
    streams = [proxy.open(name, authority) for name in ("cn", "other") for authority in ("proxy:1", "b.test")]
    proxy.poll("a", copy(common_names=["cn"]))
    assert streams == [[OTHER_KEYSPACE], [OTHER_KEYSPACE], [], []]


def test_connection_with_a_revoked_certificate_does_not_count_for_the_tenant(proxy):
    proxy.poll("a", copy(common_names=["cn"], revoked_certificates=[OLD]))
    valid, revoked = (
        proxy.callers.tenant_of(SimpleNamespace(peer=connection("cn", digest))) for digest in (b"new", b"old")
    )
    assert (valid.keyspace, revoked) == ("a", "cn")


def test_keyspace_that_may_have_moved_to_an_unreachable_cluster_keeps_its_clients(proxy, monkeypatch):
    monkeypatch.setattr("kvorum.proxy.keyspaces.catalog.RECHECK_S", 0)
    proxy.load(DEFAULT)

    async def tenant_after_recheck():
        for _ in range(5):
            await asyncio.sleep(0)
        return proxy.find("cn")

    async def run():
        east, west = cluster(copies={"a": [copy(common_names=["cn"])]}), cluster(poll_state=PollState.FAILED)
        catalog = proxy.catalog(east=east, west=west)
        catalog.update(["a"])
        east.copies.clear()
        catalog.update(["a"])
        assert await tenant_after_recheck() == "a"
        west.poll_state = PollState.SUCCEEDED
        assert await tenant_after_recheck() == "rest"

    asyncio.run(run())


@pytest.mark.parametrize("has_no_catalog", [False, True])
def test_default_tenant_waits_for_an_unread_cluster_unless_it_has_no_catalog(proxy, has_no_catalog):
    async def run():
        west = cluster(poll_state=PollState.FAILED, has_been_read=False, has_no_catalog=has_no_catalog)
        proxy.catalog(east=cluster(), west=west).set_progress(knows_all_clusters=True)

    proxy.load(DEFAULT)
    asyncio.run(run())
    assert proxy.find("cn") == ("rest" if has_no_catalog else None)


@pytest.mark.parametrize("second_read", [{"has_been_read": True}, {"poll_state": PollState.FAILED}])
def test_starting_worker_accepts_connections_when_the_second_reads_have_ended(proxy, second_read):
    async def run():
        east, west = cluster(), cluster()
        catalog = proxy.catalog(east=east, west=west)
        waiting = asyncio.create_task(catalog.wait_for_first_polls())

        async def is_accepting():
            catalog.set_progress(knows_all_clusters=True)
            for _ in range(3):
                await asyncio.sleep(0)
            return waiting.done()

        assert not await is_accepting()
        east.has_been_read = True
        assert not await is_accepting()
        vars(west).update(second_read)
        assert await is_accepting()

    proxy.load(DEFAULT)
    asyncio.run(run())


def test_default_tenant_gets_no_client_of_a_keyspace_that_moves_between_the_first_reads(proxy):
    async def run():
        east, west = cluster(has_been_read=False), cluster()
        catalog = proxy.catalog(east=east, west=west)

        def after_read_of(polled, *names):
            polled.has_been_read = True
            catalog.update(names)
            catalog.set_progress(knows_all_clusters=True)
            return proxy.find("cn")

        assert after_read_of(west) is None
        assert after_read_of(east) is None, "the keyspace has left for the west meanwhile"
        assert after_read_of(east) is None
        west.copies = {"moved": [copy("west", common_names=["cn"])]}
        assert after_read_of(west, "moved") == "moved"
        assert proxy.find("other") == "rest"

    proxy.load(DEFAULT)
    asyncio.run(run())


def test_default_tenant_gets_no_client_before_all_catalogs_are_read(proxy):
    proxy.load(DEFAULT)
    proxy.tenants.is_loaded = False
    with pytest.raises(ApiError, match="has not read the catalog"):
        proxy.open("cn")
    proxy.tenants.is_loaded = True
    assert proxy.find("cn") == "rest"


def test_without_the_flag_only_revocations_in_the_catalog_apply():
    proxy = Proxy(serves_catalog=False)
    proxy.load("{name: b, keyspace: b, common_names: [filed]}")
    stream = proxy.open("filed", certificate=b"old")
    proxy.poll("a", copy(common_names=["cn"]))
    proxy.poll("b", copy(revoked_certificates=[OLD]))
    assert proxy.find("cn") is None and stream == [REVOKED]


@pytest.fixture
def site():
    """A proxy that also serves the default keyspace."""
    return Proxy(has_credentials=True)


NAMED, HOSTED = {"common_names": ["cn"]}, {"authorities": ["proxy"]}


@pytest.mark.parametrize(
    "before, after",
    [
        ([copy(**NAMED)], []),
        ([copy(**NAMED)], [copy()]),
        ([copy(**NAMED)], [copy(lineage=2, **NAMED)]),
        ([copy(**HOSTED)], []),
        ([copy(**HOSTED)], [copy(revoked_certificates=[{"digest": b"new"}], **HOSTED)]),
        ([], [copy(**NAMED)]),
        ([], [copy(**HOSTED)]),
    ],
    ids=["deleted", "name removed", "re-created", "host deleted", "revoked", "name claimed", "host claimed"],
)
def test_connection_is_denied_for_good_once_its_keyspace_changes(site, before, after):
    site.poll("a", *before)
    client = Client(site)
    assert client.call() == ("a" if before else "")
    site.poll("a", *after)
    denial = client.call()
    site.poll("a", *before)
    assert denial.code == NO_TENANT.code and client.call() == client.peer.session.denial == denial
    assert client.peer.session.keyspace == ("a" if before else "")


@pytest.mark.parametrize("selector", ["common_names: [cn]", "users: [cn]", "authorities: [proxy]", "default: true"])
def test_connection_of_a_removed_prefix_tenant_does_not_reach_the_whole_keyspace(site, selector):
    site.load(f"{{name: p, namespace: p/, {selector}}}")
    client = Client(site)
    assert client.call() == "p/"
    site.load()
    assert {client.call(), Client(site).call()} <= {NO_TENANT, RELEASED}


def test_move_keeps_a_connection(site):
    site.poll("a", copy(**NAMED))
    client = Client(site)
    assert client.peer.session.keyspace == "a"
    for source, target, epoch in [("FROZEN", "REPLICA", 1), ("RETIRED", "REPLICA", 1), ("RETIRED", "ACTIVE", 2)]:
        site.poll("a", copy(state=source, **NAMED), copy("west", target, epoch, **NAMED))
        assert client.call() == "a"


def test_connection_with_several_authorities_loses_only_the_deleted_keyspace(site):
    for name in "ab":
        site.poll(name, copy(authorities=[name]))
    client = Client(site)
    assert [client.call(name) for name in "abc"] == ["a", "b", ""]
    site.poll("a")
    assert [client.call(name) for name in "abc"] == [OTHER_KEYSPACE, "b", ""]
    assert list(client.peer.session.denied_authorities) == ["a"] and client.peer.session.denial is None


def test_authorities_of_a_connection_are_bounded(site):
    client = Client(site)
    results = [client.call(str(number)) for number in range(SPARE_ASSIGNMENTS + 2)]
    assert results == [""] * SPARE_ASSIGNMENTS + [TOO_MANY_AUTHORITIES] * 2
    assert client.call("0") == "" and len(client.peer.session.denied_authorities) == 1


def test_certificate_that_only_a_renewal_helps_is_denied_with_its_connection(site):
    site.poll("a", copy(revoked_certificates=[OLD], **HOSTED))
    hosted = Client(site, certificate=b"old")
    assert hosted.call() == hosted.peer.session.denial == REVOKED
    assert Client(site, certificate=b"old", mark=TenantMark("a", 1)).peer.session.denial == REVOKED
    assert Client(site, mark=TenantMark("a", 2)).peer.session.denial == OTHER_LINEAGE


@pytest.mark.parametrize("default, keyspace", [((), ""), ((DEFAULT,), "rest")])
def test_unread_catalog_holds_only_new_connections_that_it_may_claim(site, default, keyspace):
    site.load(*default)
    site.poll("a", copy(common_names=["known"], authorities=["a"]))
    assigned, hosted = Client(site), Client(site)
    assert (assigned.call(), hosted.call("a")) == (keyspace, "a")
    site.tenants.is_loaded = False
    assert (assigned.call(), hosted.call("a")) == (keyspace, "a")
    assert Client(site, "known").call() == Client(site, None).call("a") == "a"
    assert Client(site).call() == Client(site).call("a") == NOT_LOADED


def test_certificate_digest_covers_only_the_signed_part(tmp_path):
    path = Authority(tmp_path, "ca").certificate("client").certificate
    certificate = x509.load_pem_x509_certificate(path.read_bytes())
    der = certificate.public_bytes(Encoding.DER)
    expected = sha256(certificate.tbs_certificate_bytes).digest()
    assert certificate_digest(der) == certificate_digest(der[:-1] + bytes([der[-1] ^ 1])) == expected
