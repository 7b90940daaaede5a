"""A real cluster that is frozen, retired, forced into a new cluster and promoted again."""

from urllib.error import HTTPError
from urllib.request import urlopen

import pytest

from kvorum import errors
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.lock_pb2 import LockRequest
from kvorum.pb.operator_pb2 import Attempt, DescribeRequest
from loadtest.harness.cluster import running_cluster
from loadtest.harness.launcher import Kind, wait_until
from tests.calls import OK, Api
from tests.keyspaces import change
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]

CREATE = rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"a"))
CLIENT_CALLS = (
    *(rpc.PutRequest(key=b"a"), rpc.RangeRequest(key=b"a"), rpc.RangeRequest(key=b"a", serializable=True)),
    *(rpc.TxnRequest(), rpc.DeleteRangeRequest(key=b"a"), rpc.CompactionRequest(revision=1)),
    *(rpc.LeaseGrantRequest(), rpc.LeaseTimeToLiveRequest(ID=1), rpc.LeaseLeasesRequest()),
    *(rpc.AuthRoleAddRequest(name="r"), rpc.AuthUserListRequest(), LockRequest(name=b"other", lease=1)),
)


def test_frozen_or_retired_cluster_rejects_clients_until_promoted():
    with running_cluster(Kind.KVORUM) as cluster:
        leader = cluster.wait_for_leader()
        follower = next(member for member in cluster.members if member is not leader)
        with Api(follower.address) as api, api.watch() as watch:
            for lease in (1, 2):
                api(rpc.LeaseGrantRequest(ID=lease, TTL=600))
            api(LockRequest(name=b"lock", lease=1))
            waiter = api.start_call(LockRequest(name=b"lock", lease=2))
            wait_until(lambda: api(DescribeRequest()).keys == 2, "the second contender", DEADLINE_S)
            watch.send(CREATE)
            watch.wait(len)

            change(api, "LINK", new_id=1, lineage=1)
            change(api, "FREEZE", attempt=Attempt(id=1))
            assert {api.status(request) for request in CLIENT_CALLS} == {errors.IS_FROZEN}
            assert {api.status(one) for one in (rpc.StatusRequest(), rpc.MemberListRequest(), rpc.HashKVRequest())} == {
                OK
            }
            assert [lease.TTL for lease in api(DescribeRequest(leases=True)).leases] == [600, 600]
            for stream, request in ((api.keep_alive(), rpc.LeaseKeepAliveRequest(ID=1)), (api.watch(), CREATE)):
                with stream:
                    stream.send(request)
                    assert stream.wait_closed() == errors.IS_FROZEN
            urlopen(f"{follower.endpoint}/livez", timeout=DEADLINE_S).close()
            with pytest.raises(HTTPError, match="503") as raised:
                urlopen(f"{follower.endpoint}/readyz", timeout=DEADLINE_S)
            raised.value.close()
            assert watch.status is None

            change(api, "RETIRE", attempt=Attempt(id=1))
            assert watch.wait_closed() == errors.IS_RETIRED
            assert waiter.outcome() in errors.NOT_ACTIVE
            assert api(DescribeRequest()).keys == 2
            change(api, "FORCE", epoch=1, bump_revision=100)
            assert api(rpc.PutRequest(key=b"a")).header.revision == 104

        for member in cluster.members:
            member.kill()
        follower.flags["force-new-cluster"] = "true"
        follower.start()
        with Api(follower.address) as api:
            assert api.status(rpc.RangeRequest(key=b"a")) == errors.IS_RETIRED
