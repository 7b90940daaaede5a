"""Reads from the cluster what `kvorumctl secret issue --tenant` and `certificate revoke --name` need."""

from __future__ import annotations

import sys

from kvorum import Client, EtcdError
from kvorum.base.cli.commands import CommandFailed, Invocation
from kvorum.base.protocol.identities import TenantMark
from kvorum.client import api
from kvorum.client.keyspace import LIST
from kvorum.ctl.session import Session, as_command_errors
from kvorum.ctl.subcommands.cluster.survey import LIST_CLIENTS
from kvorum.pb.clients_pb2 import ClientQuery, ServerProcess
from kvorum.pb.operator_pb2 import Catalog, CatalogEntry, ListRequest
from kvorum.pb.rpc_pb2 import MemberListRequest
from kvorum.server.clients.merge import UNREACHABLE, summarize_proxies


def find_tenant(invocation: Invocation) -> tuple[TenantMark, list[str]]:
    """The mark of the keyspace in --tenant, and the URLs of the running proxies. Raises CommandFailed."""
    session, name = Session(invocation), invocation.flags["tenant"]
    catalog: Catalog = session.call(ListRequest(names=[name]), method=LIST)
    entries = [item.entry for item in catalog.keyspaces]
    serving = [entry for entry in entries if entry.state in (CatalogEntry.ACTIVE, CatalogEntry.FROZEN)]
    if not serving:
        problem = "is not active here" if entries else "does not exist"
        raise CommandFailed(f'kvorum: keyspace "{name}" {problem}')
    urls = {process.client_url for process in running_proxies(session.client, "the endpoints lack")}
    return TenantMark(name, serving[0].lineage), sorted(filter(None, urls))


def running_proxies(client: Client, consequence: str) -> list[ServerProcess]:
    """The workers that report to any member. It warns of a member that does not respond. Raises CommandFailed."""
    with as_command_errors():
        members = client.call(api.MEMBER_LIST, MemberListRequest()).members
    processes: list[ServerProcess] = []
    for member in members:
        for url in member.clientURLs[:1]:
            try:
                query = ClientQuery(servers_only=True)
                processes += client.call(LIST_CLIENTS, query, endpoint=url).servers
            except (EtcdError, ValueError) as error:
                print(f"Warning: {consequence} the proxies that use {url}: {error}", file=sys.stderr)
    running = {
        (proxy["name"], proxy["address"]) for proxy in summarize_proxies(processes) if proxy["health"] != UNREACHABLE
    }
    return [process for process in processes if (process.name, process.address) in running]
