"""Queries all members at once for their clients and those of their proxies."""

from __future__ import annotations

import asyncio
from typing import Any, Final

from kvorum import AsyncClient, EtcdError
from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed
from kvorum.base.escapes import escape
from kvorum.base.protocol.ranges import end_of_prefix
from kvorum.client import api
from kvorum.client.operator_api import LIST_CLIENTS
from kvorum.ctl.admin.as_operator import operator_method
from kvorum.ctl.admin.survey import MAX_URLS
from kvorum.ctl.session import Session, argument_bytes, as_command_errors, create_client
from kvorum.errors import PERMISSION_DENIED, USER_EMPTY, USER_NOT_FOUND, Code
from kvorum.pb.clients_pb2 import ClientList, ClientQuery
from kvorum.pb.rpc_pb2 import MemberListRequest, RangeRequest
from kvorum.server.clients.merge import QUERY_TIMEOUT_S, merge

_DENIALS: Final = (PERMISSION_DENIED.message, USER_EMPTY.message, USER_NOT_FOUND.message)


async def query_clients(session: Session, query: ClientQuery, lock: str = "") -> dict[str, Any]:
    async with create_client(AsyncClient, session.cluster_client_kwargs) as client:
        await session.log_in(client)
        with as_command_errors():
            holder = await _find_holder(client, session.keyspace, lock, query) if lock else {}
            members = (await client.call(api.MEMBER_LIST, MemberListRequest())).members
        if not all(member.ID for member in members):
            raise CommandFailed("a proxy does not list clients: pass a member in --endpoints", EXIT_BAD_ARGUMENTS)
        urls = {member.name: member.clientURLs[0] for member in members[:MAX_URLS] if member.clientURLs}
        if len(urls) < sum(bool(member.clientURLs) for member in members[:MAX_URLS]):  # names need not be unique
            urls = {f"{member.ID:x}": member.clientURLs[0] for member in members[:MAX_URLS] if member.clientURLs}
        results = await asyncio.gather(*(_query_member(client, url, query) for url in urls.values()))
    if denial := next((result for result in results if isinstance(result, str) and result in _DENIALS), None):
        raise CommandFailed(denial, hint="The list of clients requires the root role.")
    return merge(query, dict(zip(urls, results, strict=True))) | holder


async def _find_holder(client: AsyncClient, keyspace: str | None, lock: str, query: ClientQuery) -> dict[str, Any]:
    """Restricts the query to the lease of the lock's oldest key."""
    prefix = argument_bytes(lock) + b"/"
    request = RangeRequest(key=prefix, range_end=end_of_prefix(prefix), limit=1)
    request.sort_target = RangeRequest.CREATE
    request.sort_order = RangeRequest.ASCEND
    method = await operator_method(client, keyspace, api.RANGE) if keyspace else api.RANGE
    keys = (await client.call(method, request)).kvs
    if not keys or not keys[0].lease:
        raise CommandFailed(f"no client holds the lock {lock}" + (": its oldest key has no lease" if keys else ""))
    query.lease = keys[0].lease
    return {"lock": {"key": escape(keys[0].key), "lease": f"{query.lease:016x}"}}


async def _query_member(client: AsyncClient, url: str, query: ClientQuery) -> ClientList | str:
    try:
        return await client.call(LIST_CLIENTS, query, endpoint=url, timeout=QUERY_TIMEOUT_S + 0.5)
    except EtcdError as error:
        if error.code == Code.UNIMPLEMENTED:
            return "listing clients requires kvorum, not etcd"
        return (
            f"{url} has not responded" if error.code == Code.DEADLINE_EXCEEDED or not error.endpoint else error.message
        )
    except ValueError as error:  # it advertises an invalid URL
        return str(error)
