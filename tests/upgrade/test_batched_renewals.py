"""A proxy's renewals in every mix of releases: it batches them only for members that accept that, and loses none."""

from contextlib import ExitStack, closing

import pytest

from kvorum import errors
from kvorum.base.protocol import methods
from kvorum.pb import rpc_pb2 as rpc
from loadtest.harness.launcher import Kind
from loadtest.harness.proxies import Proxy
from loadtest.harness.secure_cluster import PASSWORD, SecureCluster
from tests.identities.site import grpc_call, grpc_channel
from tests.renewals import count_batched, renew_all
from tests.servers import COMMON_FLAGS
from tests.upgrade.releases import BEFORE_BATCHED_RENEWALS, OLDEST_ROLLING, export_source_tree, use_source_tree
from tests.waiting import wait_for

pytestmark = [pytest.mark.live, pytest.mark.full, pytest.mark.always]

TTL_S = 600


def lead(cluster, member):
    with cluster.client([member.address]) as root:
        target = root.status(member.address).member_id

    def has_moved():
        for other in cluster.members:
            with cluster.client([other.address]) as root:
                status = root.status(other.address)
                if status.leader == status.member_id != target:
                    root.move_leader(target)
        with cluster.client([member.address]) as root:
            return root.status(member.address).leader == target

    wait_for(has_moved)


def log_in(channel, name):
    _, reply = grpc_call(channel, methods.AUTHENTICATE, rpc.AuthenticateRequest(name=name, password=PASSWORD))
    return [("token", rpc.AuthenticateResponse.FromString(reply).token)]


@pytest.mark.rotating
@pytest.mark.parametrize("commit", [OLDEST_ROLLING, BEFORE_BATCHED_RENEWALS])
def test_renewals_succeed_and_stay_authorized_in_each_step_of_an_upgrade_and_a_rollback(tmp_path, commit):
    old = export_source_tree(commit, tmp_path)
    with ExitStack() as stack:
        cluster = stack.enter_context(closing(SecureCluster(tmp_path, COMMON_FLAGS)))
        entry, second, third = cluster.members  # the proxy uses only the first
        flags = cluster.client_flags | cluster.server_flags | {"shed-after": "0"}
        proxy = Proxy(Kind.KVORUM, tmp_path, [entry.address], flags)
        for member in cluster.members:
            use_source_tree(member, old)
            member.forbids_crashes = True
        cluster.start()
        cluster.enable_auth({"app": "app/", "other": "other/"})
        with cluster.client(cluster.addresses, "app") as app:
            leases = [app.grant_lease(TTL_S) for _ in range(30)]
            for lease in leases:
                app.put(f"app/{lease}", "", lease=lease)
        stack.enter_context(proxy)

        def switch(server, tree):
            use_source_tree(server, tree)
            server.restart()

        def renew():
            """Returns whether the leader has renewed more leases than the proxy has sent messages."""
            before = count_batched(cluster.members, cluster.tls)
            with grpc_channel(proxy.address, cluster.tls) as channel:
                *ttls_s, unknown = renew_all(channel, [*leases, 4711], log_in(channel, "app"))
                assert min(ttls_s) > TTL_S / 2 and unknown == 0
                request = rpc.LeaseKeepAliveRequest(ID=leases[0])
                status, _ = grpc_call(channel, methods.KEEP_ALIVE, request, log_in(channel, "other"), is_stream=True)
                assert status == errors.PERMISSION_DENIED
            return count_batched(cluster.members, cluster.tls) > before

        def assert_unbatched():
            assert not any(renew() for _ in range(3))

        assert_unbatched()  # a new proxy, old members
        switch(second, None)
        lead(cluster, second)
        assert_unbatched()  # an old follower forwards to a new leader
        switch(entry, None)
        lead(cluster, third)
        wait_for(renew)  # a new follower forwards to an old leader
        lead(cluster, second)
        wait_for(renew)  # to a new leader
        switch(entry, old)
        assert_unbatched()  # the same proxy, after its member's rollback
        switch(entry, None)
        switch(proxy, old)
        assert_unbatched()  # an old proxy, a new member
