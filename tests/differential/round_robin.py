"""One side of a comparison: a server or a cluster, whose members are called round-robin.

Every member must respond identically to writes and linearizable reads at any time. Requests served from a member's
local state are sent only after all members have caught up.
"""

import itertools
from collections.abc import Iterator, Sequence
from typing import Any

from google.protobuf.message import Message

from kvorum.errors import Status
from kvorum.pb.rpc_pb2 import (
    HashKVRequest,
    LeaseLeasesRequest,
    LeaseLeasesResponse,
    LeaseTimeToLiveRequest,
    RangeRequest,
    TxnRequest,
)
from tests.calls import Api, KeepAliveStream, WatchStream


class RoundRobinApi:
    """Sends each call of `Api` to the next member."""

    def __init__(self, addresses: Sequence[str]) -> None:
        self._apis = [Api(address) for address in addresses]
        self._rotation = itertools.cycle(self._apis)

    def close(self) -> None:
        for api in self._apis:
            api.close()

    def outcome(self, request: Message) -> Any:
        """The reply, or the Status the call failed with."""
        if _is_local_read(request):
            self.catch_up()
        if isinstance(request, HashKVRequest):
            return self._common_hash(request)
        outcome = next(self._rotation).outcome(request)
        if isinstance(outcome, LeaseLeasesResponse) and len(self._apis) > 1:
            # ordered by remaining TTL, which only the leader knows
            leases = sorted(outcome.leases, key=lambda lease: lease.ID)
            del outcome.leases[:]
            outcome.leases.extend(leases)
        return outcome

    def stream(self, request: Message) -> Iterator[Any]:
        """The replies of a server-streaming call; raises ApiError."""
        if _is_local_read(request):
            self.catch_up()
        return next(self._rotation).stream(request)

    def watch(self) -> WatchStream:
        return next(self._rotation).watch()

    def keep_alive(self) -> KeepAliveStream:
        return next(self._rotation).keep_alive()

    def catch_up(self) -> None:
        """Waits, with a linearizable read, until every member has applied all acknowledged writes."""
        if len(self._apis) > 1:
            for api in self._apis:
                api(RangeRequest(key=b"any", count_only=True))

    def _common_hash(self, request: HashKVRequest) -> Any:
        """Returns the hash of the members, asserting that all are equal."""
        responses = [api.outcome(request) for api in self._apis]
        for response in responses:
            if not isinstance(response, Status):
                response.header.Clear()
        assert all(response == responses[0] for response in responses), (
            f"the members' hashes differ: {request!r} {responses}"
        )
        return responses[0]


def _is_local_read(request: Message) -> bool:
    """Whether the request is served from one member's local state."""
    if isinstance(request, RangeRequest):
        return request.serializable
    if isinstance(request, TxnRequest):
        return all(
            operation.request_range.serializable for operation in (*request.success, *request.failure)
        )  # any other operation makes it a logged one, or a linearizable read
    return isinstance(request, HashKVRequest | LeaseLeasesRequest | LeaseTimeToLiveRequest)
