"""Filters the keys in Lease responses for a proxy namespace. Leases themselves are cluster-wide."""

from kvorum.pb.rpc_pb2 import LeaseTimeToLiveResponse
from kvorum.proxy.namespaces.namespace import Namespace


def strip_time_to_live(namespace: Namespace, response: LeaseTimeToLiveResponse) -> None:
    response.keys[:] = _keys_inside(namespace, response)


def has_foreign_keys(namespace: Namespace, response: LeaseTimeToLiveResponse) -> bool:
    """Whether revoking this lease would delete a key outside the namespace."""
    return len(_keys_inside(namespace, response)) < len(response.keys)


def _keys_inside(namespace: Namespace, response: LeaseTimeToLiveResponse) -> list[bytes]:
    prefix, size = namespace.prefix, len(namespace.prefix)
    return [key[size:] for key in response.keys if len(key) > size and key.startswith(prefix)]
