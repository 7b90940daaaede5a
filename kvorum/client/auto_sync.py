"""Keeps a client's endpoints equal to the client URLs in the cluster's member list (`auto_sync=`)."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress

from kvorum.base.upstream.endpoints import Endpoint, parse_endpoint
from kvorum.base.upstream.upstream import Upstream
from kvorum.client import api
from kvorum.client.exceptions import EtcdError
from kvorum.client.interfaces import DEFAULT_TIMEOUT_S, UnaryCore
from kvorum.client.settings import Settings, log
from kvorum.pb.rpc_pb2 import Member, MemberListRequest


def endpoints_of(members: Sequence[Member]) -> tuple[Endpoint, ...]:
    """The client URLs of the voters that have started."""
    urls = [url for member in members if member.name and not member.isLearner for url in member.clientURLs]
    endpoints: dict[Endpoint, None] = {}
    for url in urls:
        try:
            endpoints[parse_endpoint(url)] = None
        except ValueError:
            continue  # a malformed advertised URL
    return tuple(endpoints)


async def sync_endpoints_forever(core: UnaryCore, upstream: Upstream, settings: Settings, interval_s: float) -> None:
    """Runs until it is cancelled. A failed request or a list without usable URLs leaves the endpoints unchanged."""
    uses_tls = settings.context is not None
    while True:
        try:
            response = await core.call(api.MEMBER_LIST, MemberListRequest(linearizable=True), timeout=DEFAULT_TIMEOUT_S)
        except EtcdError as error:
            log().warning("cannot sync endpoints with the member list: %s", error)
        else:
            known = {endpoint.address: endpoint for endpoint in settings.endpoints}  # these keep their connections
            endpoints = tuple(
                known.get(endpoint.address, endpoint)
                for endpoint in endpoints_of(response.members)
                if endpoint.secure in (None, uses_tls)  # the member list must not turn TLS off
            )
            if await _reaches_cluster(core, endpoints, response.header.cluster_id):
                if not set(settings.endpoints) <= set(endpoints):
                    merged: asyncio.Queue[tuple[Endpoint, ...]] = asyncio.Queue()
                    upstream.search.merge_with_standby(endpoints, merged.put_nowait)
                    endpoints = await merged.get()
                upstream.replace(endpoints)
                if settings.on_sync is not None:
                    settings.on_sync(endpoints)
                settings.endpoints = endpoints
        await asyncio.sleep(interval_s)


async def _reaches_cluster(core: UnaryCore, endpoints: tuple[Endpoint, ...], cluster_id: int) -> bool:
    """Behind NAT or a port mapping, the advertised URLs are unreachable, or belong to another cluster."""
    addresses = [endpoint.address for endpoint in endpoints]
    if core.current_endpoint in addresses:
        return True
    for address in addresses:
        with suppress(EtcdError):  # logged below, unless another endpoint works
            response = await core.call(
                api.MEMBER_LIST, MemberListRequest(), endpoint=address, timeout=DEFAULT_TIMEOUT_S
            )
            if response.header.cluster_id == cluster_id:
                return True
    log().warning("keeping the endpoints: the cluster is not reachable at its advertised client URLs %s", addresses)
    return False
