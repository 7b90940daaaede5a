"""Groups a list of endpoints by cluster. It may name a source and its standby, and each has its own catalog."""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from google.protobuf.message import DecodeError

from kvorum.base.protocol import methods
from kvorum.base.telemetry.log import Level, LogFormat, Logger
from kvorum.base.upstream.endpoints import Endpoint, Endpoints, Health
from kvorum.base.upstream.upstream import AwaitableCall, DialOptions, Upstream
from kvorum.errors import Code
from kvorum.pb.operator_pb2 import ListRequest
from kvorum.pb.rpc_pb2 import AuthStatusResponse

INTERVAL_S: Final = 1.0
TIMEOUT_S: Final = 2.0
SETTLE_ROUNDS: Final = 3
"""An endpoint that times out may be busy. After so many attempts it counts as down."""

WITHOUT_KEYSPACES: Final = 0
"""Stands for the cluster ID of etcd, and of releases without keyspaces."""

_NO_ENTRY: Final = ListRequest(names=[""]).SerializeToString()


def group_by_cluster(endpoints: Sequence[Endpoint], ids: Mapping[Endpoint, int]) -> dict[int, tuple[Endpoint, ...]]:
    """The endpoints of each cluster with keyspaces, by cluster ID. Empty unless they belong to several clusters."""
    cluster_ids = set(ids.values())
    if len(cluster_ids) < 2:
        return {}
    return {
        id_: tuple(member for member in endpoints if ids.get(member) == id_)
        for id_ in cluster_ids - {WITHOUT_KEYSPACES}
    }


class EndpointSurvey:
    """Queries each endpoint's cluster ID once per connection, since only a restart can change it."""

    def __init__(self, endpoints: Sequence[Endpoint], dial_options: DialOptions, on_change: Callable[[], None]) -> None:
        self._endpoints = tuple(dict.fromkeys(endpoints))
        self._dial_options = dial_options
        self._on_change = on_change
        self._ids: dict[Endpoint, int] = {}
        self.groups: dict[int, tuple[Endpoint, ...]] = {}
        self.has_run = len(self._endpoints) < 2
        self.is_complete = self.has_run
        """Whether no endpoint can belong to an unknown cluster."""
        self.is_settled = self.has_run
        """Whether each endpoint has responded or is down."""

    async def run(self) -> None:
        if self.is_complete:
            return
        muted = Logger((), Level.FATAL, LogFormat.JSON)  # the clusters' own connections log the same errors
        upstream = Upstream(Endpoints(self._endpoints, random.choice), self._dial_options, muted)
        try:
            for rounds in itertools.count(1):
                previous = dict(self._ids), self.is_settled
                codes = await asyncio.gather(*(self._identify(upstream, member) for member in self._endpoints))
                self.is_settled |= Code.DEADLINE_EXCEEDED not in codes or rounds >= SETTLE_ROUNDS
                if (self._ids, self.is_settled) != previous or not self.has_run:
                    self.has_run = True
                    self.groups = group_by_cluster(self._endpoints, self._ids)
                    self.is_complete = len(self._ids) == len(self._endpoints)
                    self._on_change()
                await asyncio.sleep(INTERVAL_S)
        finally:
            await upstream.close()

    async def _identify(self, upstream: Upstream, endpoint: Endpoint) -> int:
        """Returns the status code."""
        if upstream.endpoints.health(endpoint) is Health.UP and upstream.channel(endpoint).connected:
            return Code.OK

        def call(path: str, request: bytes) -> AwaitableCall:
            now = upstream.now()
            return upstream.call_awaitable(path, request, (), now, now + TIMEOUT_S, endpoint)

        await (listing := call(methods.OPERATOR_LIST, _NO_ENTRY))
        if listing.code == Code.DEADLINE_EXCEEDED and not upstream.channel(endpoint).connected:
            upstream.endpoints.on_unhealthy(endpoint)
            return listing.code
        if listing.code == Code.UNIMPLEMENTED:
            self._ids[endpoint] = WITHOUT_KEYSPACES
        else:
            await (status := call(methods.AUTH_STATUS, b""))  # needs neither a login nor a quorum
            if status.code:
                upstream.endpoints.on_unhealthy(endpoint)
                return status.code
            try:
                self._ids[endpoint] = AuthStatusResponse.FromString(status.reply_bytes).header.cluster_id
            except DecodeError:
                self._ids[endpoint] = WITHOUT_KEYSPACES
        upstream.endpoints.on_up(endpoint)
        return Code.OK
