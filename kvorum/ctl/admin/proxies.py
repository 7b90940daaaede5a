"""Finds a cluster's running proxies, for `secret issue --tenant`, `certificate revoke` and `keyspace move`."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Awaitable, Callable
from contextlib import aclosing
from functools import cache

from kvorum import Client, EtcdError, Timeout, Unavailable
from kvorum.base.cli.client_variables import variables_of
from kvorum.base.cli.commands import CommandFailed, Invocation
from kvorum.base.escapes import escape
from kvorum.base.protocol.identities import TenantMark
from kvorum.client import api
from kvorum.client.copies import require_serving
from kvorum.client.operator_api import LIST, LIST_CLIENTS
from kvorum.client.retry_loop import TOOL_STEP, with_retries
from kvorum.ctl.session import Session, create_client
from kvorum.errors import Code
from kvorum.pb.clients_pb2 import ClientQuery, ServerProcess
from kvorum.pb.operator_pb2 import Catalog, ListRequest
from kvorum.pb.rpc_pb2 import MemberListRequest
from kvorum.server.clients.merge import UNRESPONSIVE_S, reporting_workers
from kvorum.tools.source.interfaces import Connection, ReplicationError
from kvorum.tools.source.network import ClusterConnection


def find_tenant(invocation: Invocation) -> tuple[TenantMark, list[str]]:
    """The mark of the keyspace in --tenant, and the URLs of the tenant's proxies. Raises CommandFailed.

    Those are the running ones, unless --endpoints names no member. The variables then name the members.
    """
    has_flag = "endpoints" in invocation.flags.changed
    session = Session(invocation)
    name = invocation.flags["tenant"]
    given_proxies = _switch_to_members(session) if has_flag else []
    catalog: Catalog = session.call(ListRequest(names=[name]), method=LIST)
    try:
        entry = require_serving(catalog, name)
    except EtcdError as error:
        raise CommandFailed(error.message) from None
    if given_proxies:
        return TenantMark(name, entry.lineage), given_proxies

    async def find_urls() -> set[str]:
        async with aclosing(create_client(ClusterConnection, session.cluster_client_kwargs | {"role": "member"})) as db:
            return {worker.client_url for worker in await running_proxies(db, "the endpoints lack")}

    try:
        return TenantMark(name, entry.lineage), sorted(asyncio.run(find_urls()) - {""})
    except ReplicationError as error:
        raise CommandFailed(str(error)) from None


def _switch_to_members(session: Session) -> list[str]:
    """If --endpoints names no member, returns it, and points the session at the endpoints of the variables.

    An endpoint that does not respond counts as a proxy, because it may be the gateway on the tenant's machine.
    """
    given = list(session.endpoints)
    variable = next(filter(os.environ.get, variables_of("endpoints")), "")
    with create_client(Client, session.cluster_client_kwargs) as client:
        try:
            client.call(LIST, ListRequest(names=[session.flags["tenant"]]))
            return []
        except EtcdError as error:
            if not (error.code == Code.UNIMPLEMENTED or isinstance(error, Unavailable | Timeout)):
                return []  # The command's own call reports it.
            if not variable:
                hint = "If --endpoints names proxies, set ETCDCTL_ENDPOINTS to the members, as root's file env does."
                raise CommandFailed(f"--tenant reads the keyspace from a member: {error}", hint=hint) from None
    print(f"--endpoints reaches no member, so the keyspace is read from {variable}.", file=sys.stderr)
    session.endpoints = tuple(filter(None, map(str.strip, os.environ[variable].split(","))))
    return given


async def running_proxies(cluster: Connection, consequence: str) -> list[ServerProcess]:
    """The workers that report to any member. It warns of a member that does not respond."""
    members = (await with_retries(lambda: cluster.call(api.MEMBER_LIST, MemberListRequest()), TOOL_STEP)).members
    processes: list[ServerProcess] = []

    async def query(url: str) -> None:
        try:
            processes.extend((await cluster.call(LIST_CLIENTS, ClientQuery(servers_only=True), endpoint=url)).servers)
        except (ReplicationError, ValueError) as error:
            print(f"Warning: {consequence} the proxies that use {url}: {error}", file=sys.stderr)

    # An endpoint such as a forwarded port can reach a member whose own URL is unreachable from here.
    urls = *cluster.endpoints, *(url for member in members for url in member.clientURLs[:1])
    await asyncio.gather(*map(query, {url.rpartition("://")[2]: url for url in urls}.values()))
    return reporting_workers(processes)


def move_check(source: Connection, target: Connection) -> Callable[[], Awaitable[None]]:
    """Checks once that the source's proxies list the target. A proxy reports to every cluster that it lists."""

    async def labels(cluster: Connection) -> set[str]:
        workers = await running_proxies(cluster, "cannot check")
        return {escape(f"{one.name} at {one.address}".encode()) for one in workers if not one.ignores_catalog}

    async def check() -> None:
        for delay_s in (0, UNRESPONSIVE_S):  # A proxy may just have been reloaded, or be failing over.
            await asyncio.sleep(delay_s)
            if not (unaware := (proxies := await labels(source)) and proxies - await labels(target)):
                return
        raise ReplicationError(
            f"these proxies do not list the target cluster, or cannot reach it: {', '.join(sorted(unaware))}. "
            "There, the keyspace's names, even revoked ones, could reach the default keyspace. Add the target to "
            "`clusters` in their namespaces file and send SIGHUP, or pass --ignore-proxies"
        )

    return cache(lambda: asyncio.create_task(check()))
