"""At one endpoint, only a serializable read may show a lower Raft term than an earlier response."""

import contextlib

import pytest

from kvorum.pb import rpc_pb2 as rpc
from loadtest.harness.launcher import Kind, wait_until
from loadtest.harness.proxies import running_proxy
from tests.calls import Api
from tests.servers import start_kvorum_cluster
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]

REQUESTS = (
    rpc.StatusRequest(),
    rpc.RangeRequest(key=b"key"),
    rpc.TxnRequest(),
    rpc.MemberListRequest(),
    rpc.AlarmRequest(),
    rpc.HashKVRequest(),
    rpc.AuthStatusRequest(),
    rpc.LeaseLeasesRequest(),
    rpc.LeaseTimeToLiveRequest(ID=7),
    rpc.DeleteRangeRequest(key=b"absent"),
)


def response_to(stream, request):
    count = stream.wait(lambda replies: [len(replies)])[0]
    stream.send(request)
    return stream.wait(lambda replies: replies[count:])[0]


def keep_alive(api):
    with api.keep_alive() as stream:
        return response_to(stream, rpc.LeaseKeepAliveRequest(ID=7))


def create_watch(stream):
    return response_to(stream, rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"watched")))


def test_every_response_after_an_election_has_the_new_term():
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(start_kvorum_cluster(3))
        proxy = stack.enter_context(running_proxy(Kind.KVORUM, cluster.addresses, {}))
        apis = [stack.enter_context(Api(address)) for address in (*cluster.addresses, proxy.address)]
        apis[0](rpc.LeaseGrantRequest(ID=7, TTL=600))
        streams = [stack.enter_context(api.watch()) for api in apis]
        watch_ids = [create_watch(stream).watch_id for stream in streams]
        before = max(keep_alive(api).header.raft_term for api in apis)
        leader = cluster.wait_for_leader()
        cluster.move_leader(next(member for member in cluster.members if member is not leader), DEADLINE_S)

        for api, stream, watch_id in zip(apis, streams, watch_ids, strict=True):

            def has_new_term(api=api):
                response = api.outcome(rpc.PutRequest(key=b"key"))
                return isinstance(response, rpc.PutResponse) and response.header.raft_term > before

            wait_until(has_new_term, "a write in the new term")
            cancel = rpc.WatchRequest(cancel_request=rpc.WatchCancelRequest(watch_id=watch_id))
            responses = {
                "renewal": keep_alive(api),
                "cancel": response_to(stream, cancel),
                "create": create_watch(stream),
            }
            responses["progress"] = response_to(stream, rpc.WatchRequest(progress_request={}))
            responses |= {type(request).__name__: api(request) for request in REQUESTS}
            assert not [name for name, response in responses.items() if response.header.raft_term <= before]
