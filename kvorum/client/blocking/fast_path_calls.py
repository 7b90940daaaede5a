"""The calls of a blocking client that can take the short cut."""

from __future__ import annotations

from kvorum.client.calls.auth import AuthCalls
from kvorum.client.calls.cluster import ClusterCalls
from kvorum.client.calls.kv import KeyCalls
from kvorum.client.interfaces import UnaryCore


class FastPathCalls(KeyCalls, ClusterCalls, AuthCalls):
    """See `FastPathCore`."""

    def __init__(self, core: UnaryCore) -> None:
        self._core = core
