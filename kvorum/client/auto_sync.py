"""Keeps a client's endpoints equal to the client URLs in the cluster's member list (`auto_sync=`)."""

import asyncio

from kvorum.client import api
from kvorum.client.core import Core
from kvorum.client.exceptions import EtcdError
from kvorum.client.interfaces import DEFAULT_TIMEOUT_S
from kvorum.client.settings import Settings, log
from kvorum.client.transport.endpoint_sync import endpoints_of
from kvorum.pb.rpc_pb2 import MemberListRequest


async def follow_members(core: Core, settings: Settings, interval_s: float) -> None:
    """Runs until it is cancelled. A failed request or a list without usable URLs leaves the endpoints unchanged."""
    uses_tls = settings.context is not None
    while True:
        try:
            response = await core.ask(api.MEMBER_LIST, MemberListRequest(linearizable=True), timeout=DEFAULT_TIMEOUT_S)
        except EtcdError as error:
            log().warning("cannot sync endpoints with the member list: %s", error)
        else:
            known = {endpoint.address: endpoint for endpoint in settings.endpoints}  # these keep their connections
            endpoints = tuple(
                known.get(endpoint.address, endpoint)
                for endpoint in endpoints_of(response.members)
                if endpoint.secure in (None, uses_tls)  # the member list must not turn TLS off
            )
            if endpoints:
                core.upstream.replace(endpoints)
                if settings.on_sync is not None:
                    settings.on_sync(endpoints)
                settings.endpoints = endpoints
        await asyncio.sleep(interval_s)
