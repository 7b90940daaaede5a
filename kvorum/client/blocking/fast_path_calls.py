"""The blocking client's KV, cluster, auth and keyspace methods, bound to the fast path."""

from __future__ import annotations

from kvorum.client.calls.auth import AuthCalls
from kvorum.client.calls.cluster import ClusterCalls
from kvorum.client.calls.keyspaces import KeyspaceCalls
from kvorum.client.calls.kv import KeyCalls
from kvorum.client.interfaces import UnaryCore


class FastPathCalls(KeyCalls, ClusterCalls, AuthCalls, KeyspaceCalls):
    def __init__(self, core: UnaryCore) -> None:
        self._core = core
