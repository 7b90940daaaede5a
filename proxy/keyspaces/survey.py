"""Groups a list of endpoints by cluster. It may name a source and its standby, and each has its own catalog."""

from __future__ import annotations

import asyncio
import itertools
import random
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from google.protobuf.message import DecodeError

from kvorum.base.protocol import methods
from kvorum.base.telemetry.log import MUTED
from kvorum.base.upstream.endpoints import Endpoint, Endpoints, Health
from kvorum.base.upstream.upstream import AwaitableCall, DialOptions, Upstream
from kvorum.errors import Code
from kvorum.pb.operator_pb2 import ListRequest
from kvorum.pb.rpc_pb2 import AuthStatusResponse

INTERVAL_S: Final = 1.0
TIMEOUT_S: Final = 2.0
SETTLE_ROUNDS: Final = 3
"""An endpoint that times out may be busy. After so many attempts it counts as down."""
LAST_MEMBER_S: Final = 0.5
"""How long the last member of a known cluster may delay the start."""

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
        self._reported_ids: dict[Endpoint, int] | None = None
        self.is_complete = len(self._endpoints) < 2
        """Whether no endpoint can belong to an unknown cluster."""
        self.is_settled = self.is_complete
        """Whether each endpoint has responded or is down."""

    @property
    def has_run(self) -> bool:
        return self.is_settled or self._reported_ids is not None

    async def run(self) -> None:
        if self.is_complete:
            return
        # The clusters' own connections log the same errors.
        upstream = Upstream(Endpoints(self._endpoints, random.choice), self._dial_options, MUTED)
        try:
            for rounds in itertools.count(1):
                async with asyncio.TaskGroup() as group:
                    tasks = [group.create_task(self._identify(upstream, member)) for member in self._endpoints]
                    while not self.is_settled and (await asyncio.wait(tasks, timeout=LAST_MEMBER_S))[1]:
                        if self._lacks_only_a_member():
                            self._report(is_settled=True)
                has_timed_out = any(task.result() == Code.DEADLINE_EXCEEDED for task in tasks)
                self._report(is_settled=self.is_settled or not has_timed_out or rounds >= SETTLE_ROUNDS)
                await asyncio.sleep(INTERVAL_S)
        finally:
            await upstream.close()

    def _lacks_only_a_member(self) -> bool:
        """Clusters have odd sizes, so the only unknown endpoint most likely belongs to one with an even number."""
        sizes = Counter(self._ids.values()).values()
        return len(self._ids) == len(self._endpoints) - 1 and any(size % 2 == 0 for size in sizes)

    def _report(self, *, is_settled: bool) -> None:
        if (self._ids, is_settled) != (self._reported_ids, self.is_settled):
            self._reported_ids, self.is_settled = dict(self._ids), is_settled
            self.groups = group_by_cluster(self._endpoints, self._ids)
            self.is_complete = len(self._ids) == len(self._endpoints)
            self._on_change()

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
