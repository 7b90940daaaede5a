"""Finds the keyspaces that know a certificate's name, so that `certificate revoke --name` can warn of a miss."""

import asyncio
import os
from collections.abc import Sequence

from kvorum import AsyncClient, EtcdError
from kvorum.base.quoting import quoted
from kvorum.client import api
from kvorum.client.operator_api import LIST_CLIENTS
from kvorum.ctl.context import OperatorContext
from kvorum.ctl.session import as_command_errors, create_client
from kvorum.ctl.slips import MAX_LISTED
from kvorum.pb.clients_pb2 import ClientInfo, ClientQuery
from kvorum.pb.operator_pb2 import CatalogEntry
from kvorum.pb.rpc_pb2 import MemberListRequest
from kvorum.server.clients.merge import MAX_LIMIT
from kvorum.tools.source.interfaces import ReplicationError
from kvorum.tools.source.operator_client import OperatorClient


def keyspace_label(name: str) -> str:
    return f"keyspace {name}" if name else "the default keyspace"


async def connected_clients(context: OperatorContext, names: Sequence[str]) -> list[ClientInfo]:
    """Includes the clients with these names. A query takes a second, so one serves for all of them."""
    prefix = os.path.commonprefix(names)  # noqa: RUF071  # These are not paths.
    query = ClientQuery(user=prefix if len(names) == 1 else f"{prefix}*", limit=MAX_LIMIT)

    async def query_member(url: str) -> Sequence[ClientInfo]:
        try:
            return (await client.call(LIST_CLIENTS, query, endpoint=url)).clients
        except (EtcdError, ValueError) as error:
            context.host.warn(f"Warning: cannot list the clients of {url}: {error}")
            return ()

    async with create_client(AsyncClient, context.session.cluster_client_kwargs) as client:
        with as_command_errors():
            members = (await client.call(api.MEMBER_LIST, MemberListRequest())).members
        lists = await asyncio.gather(*(query_member(url) for member in members for url in member.clientURLs[:1]))
    return [client for clients in lists for client in clients]


async def warn_of_unknown_names(
    context: OperatorContext, names: Sequence[str], clients: Sequence[ClientInfo], entries: Sequence[CatalogEntry]
) -> None:
    """A matching pattern does not make a name known, because most typing errors match it too."""
    selected = context.session.keyspace or ""
    connected = {(client.user, client.keyspace) for client in clients}
    connected_users = {client.user for client in clients}
    found: dict[str, list[str]] = {name: [] for name in names if (name, selected) not in connected}
    for entry in sorted([CatalogEntry(), *entries], key=lambda entry: entry.name != selected):
        if not found:
            return
        keyspace = context.keyspaces.open(entry) if entry.name else OperatorClient(context.keyspaces.connection)
        try:
            users = {user.name.decode(errors="replace") for user in (await keyspace.users()).users}
        except ReplicationError as error:
            context.host.warn(f"Warning: cannot search {keyspace_label(entry.name)} for the names: {error}")
            break
        for name in list(found):
            is_listed = name in users or name in entry.settings.common_names
            if is_listed and entry.name == selected and name not in connected_users:
                del found[name]
            elif (name, entry.name) in connected:
                found[name].insert(0, f"is connected to {_label_with_flag(entry)}")
            elif relation := _relation_to(entry, users, name, is_listed=is_listed):
                found[name].append(relation)
    for name, places in found.items():
        context.host.warn(
            f"Warning: found no client named {quoted(name)} in {keyspace_label(selected)}, so check the spelling and "
            f"--keyspace. The name {', and '.join(places[:MAX_LISTED]) or 'is not known in any keyspace'}."
        )


def _label_with_flag(entry: CatalogEntry) -> str:
    """Returns the keyspace's label, with the flag that selects it."""
    flag = f"--keyspace={entry.name}" if entry.name else "no --keyspace"
    return f"{keyspace_label(entry.name)} ({flag})"


def _relation_to(entry: CatalogEntry, users: set[str], name: str, *, is_listed: bool) -> str:
    """Describes how the keyspace with these users knows the name. Returns "" if it does not."""
    if is_listed:
        return f"is a user or identity of {_label_with_flag(entry)}"
    if patterns := [user for user in users if user.endswith("*") and name.startswith(user[:-1])]:
        return f"matches the pattern {quoted(max(patterns, key=len))} in {_label_with_flag(entry)}"
    return ""
