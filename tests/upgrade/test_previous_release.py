"""Members, a proxy and a gateway are upgraded from an earlier release and rolled back, under load, and lose nothing.

Both directions have the manual's order. So an old proxy meets new members, and then a new proxy meets old ones.
"""

from contextlib import ExitStack, closing, contextmanager
from functools import partial
from itertools import takewhile

import pytest

from kvorum import Client, __version__
from kvorum.base.protocol.identities import TenantMark
from kvorum.client.operator_api import LIST
from kvorum.pb.operator_pb2 import ListRequest
from loadtest.harness.deployment import Deployment
from loadtest.harness.launcher import Kind
from loadtest.harness.proxies import Gateway, Proxy
from loadtest.harness.secure_cluster import PASSWORD, SecureCluster
from tests.servers import COMMON_FLAGS, FAST_ELECTIONS
from tests.upgrade.harness import REPEATS, writing
from tests.upgrade.releases import (
    LAST_RELEASE,
    LAST_VERSION,
    OLDEST_ROLLING,
    export_source_tree,
    release_of,
    use_source_tree,
)
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.full]

TENANT = "alpha"
TTL_S = 120


def add_tenant(cluster, deployment):
    """Creates a keyspace, with a user whose certificate names both. The proxy vouches for that user."""
    deployment.run(0, "create", TENANT)
    with cluster.client(cluster.addresses) as root:
        (keyspace,) = root.call(LIST, ListRequest(names=[TENANT])).keyspaces
    cluster.issue(deployment.directory / TENANT, TENANT, mark=TenantMark(TENANT, keyspace.entry.lineage).uri)
    cluster.enable_auth({TENANT: "k/"}, keyspace=TENANT, user="root", password=PASSWORD)


@contextmanager
def checked_load(connect):
    """Runs writers, a watch and a lease, and finally checks them. Yields a function that waits for more writes."""
    acknowledged = {}
    with connect() as db, db.lease(ttl=TTL_S) as lease:
        first = db.put("k/leased", "k/leased" * REPEATS, lease=lease).revision
        with db.watch(prefix="k/", after=first) as changes:
            with writing(connect, acknowledged) as wait_for_writes:
                yield wait_for_writes
            last = db.put("k/end", "k/end" * REPEATS).revision
            before_end = takewhile(lambda change: change.revision < last, changes)
            watched = [(event.key, change.revision) for change in before_end for event in change]
        assert [revision for _, revision in watched] == list(range(first + 1, last))
        assert acknowledged.items() <= set(watched)
        keys = {b"k/leased", b"k/end", *(key for key, _ in watched)}
        assert {item.key: item.value for item in db.scan(prefix="k/")} == {key: key * REPEATS for key in keys}
        assert not lease.lost.is_set()


@pytest.mark.always
@pytest.mark.parametrize(("commit", "old_version"), [(OLDEST_ROLLING, "0.31.0"), (LAST_RELEASE, LAST_VERSION)])
def test_upgrade_and_rollback_of_members_proxy_and_gateway_lose_no_write_event_or_lease(tmp_path, commit, old_version):
    last_release = export_source_tree(commit, tmp_path)
    with ExitStack() as stack:
        cluster = stack.enter_context(closing(SecureCluster(tmp_path, COMMON_FLAGS | FAST_ELECTIONS)))
        deployment = Deployment([cluster])
        flags = cluster.proxy_credentials("proxy") | {"drain-period": "auto"}
        proxy = Proxy(Kind.KVORUM, tmp_path, [f"https://{address}" for address in cluster.addresses], flags)
        gateway = Gateway(Kind.KVORUM, tmp_path, [proxy.address])
        servers = [*cluster.members, proxy, gateway]
        for server in servers:
            use_source_tree(server, last_release)
            server.forbids_crashes = True
        cluster.start()
        cluster.enable_auth({"app": "k/"})
        add_tenant(cluster, deployment)
        stack.enter_context(proxy)
        stack.enter_context(gateway)
        assert {release_of(member) for member in cluster.members} == {old_version}

        with_password = partial(cluster.client, [gateway.address], "app")
        with_certificate = partial(Client, gateway.address, tls=deployment.tls(TENANT), timeout=DEADLINE_S)
        with checked_load(with_password) as wait_in_default, checked_load(with_certificate) as wait_in_tenant:
            for tree, version in ((None, __version__), (last_release, old_version)):
                for server in servers:
                    use_source_tree(server, tree)
                    server.restart()
                    wait_in_default()
                    wait_in_tenant()
                assert {release_of(member) for member in cluster.members} == {version}

        with cluster.client(cluster.addresses) as root:
            revision = root.put("barrier", "").revision
        hashes = set()
        for member in cluster.members:
            with cluster.client([member.address]) as direct:
                direct.get("barrier")  # linearizable, so the member has applied that revision
                hashes.add(direct.hash_keys(revision=revision))
        assert len(hashes) == 1
