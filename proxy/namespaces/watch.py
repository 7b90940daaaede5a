"""Strips the proxy's namespace prefix from watch events, in place."""

from kvorum.pb.rpc_pb2 import WatchResponse
from kvorum.proxy.namespaces.kv import strip_kvs
from kvorum.proxy.namespaces.namespace import Namespace


def strip_watch(namespace: Namespace, response: WatchResponse) -> None:
    events = response.events
    if events:
        strip_kvs(namespace, [event.kv for event in events])
        strip_kvs(namespace, [event.prev_kv for event in events if event.HasField("prev_kv")])
