"""Adds and strips the proxy's namespace prefix in Lock and Election messages, in place.

Their keys are `name/lease`. An empty name is valid (LE1), and its keys are still inside the namespace.
"""

from kvorum.base.protocol.prefixes import strip_kvs
from kvorum.pb.election_pb2 import (
    CampaignRequest,
    CampaignResponse,
    LeaderRequest,
    LeaderResponse,
    ProclaimRequest,
    ResignRequest,
)
from kvorum.pb.lock_pb2 import LockRequest, LockResponse
from kvorum.proxy.namespaces.namespace import Namespace


def prefix_name(namespace: Namespace, request: LockRequest | CampaignRequest | LeaderRequest) -> None:
    request.name = namespace.prefix + request.name


def strip_lock(namespace: Namespace, response: LockResponse) -> None:
    response.key = namespace.strip(response.key)


def strip_campaign(namespace: Namespace, response: CampaignResponse) -> None:
    if response.HasField("leader"):
        leader = response.leader
        leader.name = namespace.strip(leader.name)
        leader.key = namespace.strip(leader.key)


def strip_leader(namespace: Namespace, response: LeaderResponse) -> None:
    if response.HasField("kv"):
        strip_kvs(namespace, (response.kv,))


def prefix_leader_key(namespace: Namespace, request: ProclaimRequest | ResignRequest) -> None:
    if request.HasField("leader"):  # the server rejects a missing one (LE19)
        leader = request.leader
        leader.name = namespace.prefix + leader.name
        leader.key = namespace.key(leader.key)
