"""Measures the load of all named keyspaces at all members, for `kvorumctl keyspace list --sort=load`."""

from __future__ import annotations

import time
from asyncio import gather, sleep
from collections.abc import Sequence
from functools import partial
from typing import Final

from kvorum import AsyncClient, EtcdError
from kvorum.client.copies import list_pages
from kvorum.client.operator_api import LIST
from kvorum.client.values import Member
from kvorum.ctl.admin.survey import DEFAULT_TIMEOUT_S, MAX_URLS
from kvorum.ctl.context import OperatorContext
from kvorum.ctl.session import create_client
from kvorum.pb.operator_pb2 import Catalog, ListRequest
from kvorum.server.console.keyspace_load import Sample, busy_seconds_between, sample_of

INTERVAL_S: Final = 1.0


async def measure_load(context: OperatorContext) -> dict[int, float]:
    """Returns, by keyspace ID, the seconds per second that the members' apply processes spend on it together.

    It warns of each member that it cannot query.
    """
    session = context.session
    settings = {**session.cluster_client_kwargs, "timeout": session.timeout_s or DEFAULT_TIMEOUT_S}
    async with create_client(AsyncClient, settings) as client:
        members = [member for member in await client.members() if member.client_urls and not member.learner][:MAX_URLS]
        started = time.monotonic()
        before, members = await _sample(context, client, members)
        await sleep(INTERVAL_S)
        elapsed_s = time.monotonic() - started
        after, _ = await _sample(context, client, members)
    return {key: busy_seconds_between(before.get(key, {}), counters) / elapsed_s for key, counters in after.items()}


async def _sample(
    context: OperatorContext, client: AsyncClient, members: Sequence[Member]
) -> tuple[Sample, list[Member]]:
    """Returns the counters, and the members that have responded."""
    catalogs: dict[str, Catalog] = {}

    async def read(member: Member) -> None:
        try:
            catalogs[f"{member.id:x}"] = await _read_catalog(client, member.client_urls[0])
        except (EtcdError, ValueError) as error:  # A member may advertise an invalid URL.
            context.host.warn(f"Warning: the load omits member {member.name}: {error}")

    await gather(*map(read, members))
    return sample_of(catalogs), [member for member in members if f"{member.id:x}" in catalogs]


async def _read_catalog(client: AsyncClient, url: str) -> Catalog:
    catalog = Catalog()
    for page in await list_pages(partial(client.call, LIST, endpoint=url), ListRequest(usage=True)):
        catalog.MergeFrom(page)
    return catalog
