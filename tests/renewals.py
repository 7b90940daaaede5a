"""Renews many leases at once, so that a proxy sends them in batches."""

import contextlib

from kvorum.base.protocol.methods import KEEP_ALIVE
from kvorum.pb.rpc_pb2 import LeaseKeepAliveRequest, LeaseKeepAliveResponse
from kvorum.tools.scrape import http_context, read_metrics
from tests.calls import Stream
from tests.waiting import DEADLINE_S


def renew_all(channel, leases, metadata=()):
    """Sends the keep-alives on one stream without waiting for responses, and returns their TTLs."""
    method = channel.stream_stream(
        KEEP_ALIVE, LeaseKeepAliveRequest.SerializeToString, LeaseKeepAliveResponse.FromString
    )
    with contextlib.closing(Stream(method, metadata)) as stream:
        for lease in leases * 2:  # the proxy may respond to a stream's first request for a lease by itself
            stream.send(LeaseKeepAliveRequest(ID=lease))
        stream.wait(lambda replies: len(replies) == 2 * len(leases))
    assert [reply.ID for reply in stream.replies] == leases * 2
    return [reply.TTL for reply in stream.replies[len(leases) :]]


def count_batched(members, tls=None):
    """By how much the leases that these members have renewed exceed the messages that they have received for that."""
    count = 0
    for member in members:
        for name, labels, value in read_metrics(member.address, http_context(tls), DEADLINE_S):
            if name == "etcd_debugging_lease_renewed_total":
                count += value
            elif name == "grpc_server_msg_received_total" and labels["grpc_method"] == "LeaseKeepAlive":
                count -= value
    return count
