"""`kvorumctl client`: queries all members at once for their clients and those of their proxies."""

from __future__ import annotations

import asyncio
import json
import re
import sys
import time
from collections.abc import Sequence
from shutil import get_terminal_size
from typing import Any, Final

from kvorum import AsyncClient, EtcdError
from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, EXIT_FAILED, CommandFailed, Invocation
from kvorum.base.cli.flags import ParsedFlags
from kvorum.base.cli.tables import format_size, format_table
from kvorum.base.cli.terminal import format_columns
from kvorum.base.escapes import escape
from kvorum.base.protocol.ranges import end_of_prefix
from kvorum.base.times import parse_period_ns
from kvorum.client import api
from kvorum.ctl.session import Session, argument_bytes, as_command_errors, create_client
from kvorum.ctl.slips import value_warnings
from kvorum.ctl.subcommands.cluster.status import format_time_left
from kvorum.ctl.subcommands.cluster.survey import LIST_CLIENTS, MAX_URLS
from kvorum.ctl.subcommands.tenants.as_operator import operator_method
from kvorum.errors import PERMISSION_DENIED, USER_EMPTY, USER_NOT_FOUND, Code
from kvorum.pb.clients_pb2 import ClientList, ClientQuery
from kvorum.pb.rpc_pb2 import MemberListRequest, RangeRequest
from kvorum.server.clients.merge import MAX_LIMIT, ORDERS, QUERY_TIMEOUT_S, merge

HEADINGS: Final = (
    *("server", "address", "user", "keyspace", "calls/s", "bytes/s", "watches", "leases", "unsent", "lag"),
    *("ping", "certificate expires", "user agent"),
)
WATCH_HEADINGS: Final = ("keyspace", "key", "range end", "watches", "lag")

SHOWN_CONNECTIONS: Final = 20

_DENIALS: Final = (PERMISSION_DENIED.message, USER_EMPTY.message, USER_NOT_FOUND.message)


def list_clients(invocation: Invocation) -> int:
    invocation.require_arguments(0, "client list takes no arguments")
    session = Session(invocation)
    session.check_format()
    sys.stderr.writelines(f"{warning}\n" for warning in value_warnings(session.flags))
    result = asyncio.run(query_clients(session, _query_from_flags(session), session.flags["lock"]))
    if session.format == "json":
        session.write(json.dumps(result) + "\n")
    else:
        rows = [_row(client) for client in result["clients"]]
        session.write(format_table(HEADINGS, rows) if session.format == "table" else _columns(session, HEADINGS, rows))
        if lock := result.get("lock"):
            session.write("The lock's key is {key}, with the lease {lease}.\n".format(**lock))
        if len(rows) < result["matches"] or not rows:
            session.write(f"Showing {len(rows)} of {result['matches']} matching clients.\n")
    return _report_unreachable(session, result)


def show(invocation: Invocation) -> int:
    (address,) = invocation.require_arguments(1, "client show needs one argument: ADDRESS or NAME, as in `client list`")
    session = Session(invocation)
    session.check_format()
    query = ClientQuery(
        address=_text("ADDRESS", address),
        keyspace=session.keyspace,
        details=True,
        limit=SHOWN_CONNECTIONS,
        order=ClientQuery.LAG,
        with_proxies=re.fullmatch(r"([^:]*|\[.*\]):\d+", address) is not None,  # a host may also run a proxy
    )
    result = asyncio.run(query_clients(session, query))
    if not result["clients"]:  # A name may look like an address, so only the lack of a match tells them apart.
        query.ClearField("address")
        query.user = address
        result = asyncio.run(query_clients(session, query))
    if session.format == "json":
        session.write(json.dumps(result) + "\n")
    else:
        session.write("\n".join(_format_details(session, client) for client in result["clients"]))
        if len(result["clients"]) < result["matches"]:
            session.write(f"\nShowing {len(result['clients'])} of {result['matches']} connections: give HOST:PORT.\n")
    status = _report_unreachable(session, result)
    if not result["clients"]:
        selected = f' of keyspace "{session.keyspace}"' if session.keyspace else ""
        raise CommandFailed(f"no client{selected} is connected from {address}, or has that name")
    return status


def _text(name: str, value: str) -> str:
    """An empty filter, as from an unset shell variable, would match every client."""
    if not value or value.encode(errors="replace").decode() != value:
        raise CommandFailed(f"{name} must be valid UTF-8, and not empty", EXIT_BAD_ARGUMENTS)
    return value


def _query_from_flags(session: Session) -> ClientQuery:
    flags = session.flags
    if flags["sort"] not in ORDERS:
        raise CommandFailed(f"--sort must be one of {', '.join(ORDERS)}", EXIT_BAD_ARGUMENTS)
    if not 0 < flags["limit"] <= MAX_LIMIT:
        raise CommandFailed(f"--limit must be from 1 to {MAX_LIMIT}", EXIT_BAD_ARGUMENTS)
    query = ClientQuery(order=flags["sort"].upper(), limit=flags["limit"], keyspace=session.keyspace)
    query.with_proxies = flags["with-proxies"]
    query.only_old_ca = flags["old-ca"]
    for flag, field in (("name", "user"), ("address", "address"), ("server", "server")):
        if flag in flags.changed:
            setattr(query, field, _text(f"--{flag}", flags[flag]))
    _check_key_and_lease_filters(flags)
    if flags["watching"]:
        query.watched_key = argument_bytes(flags["watching"])
    if flags["watching"] or flags["lease"] or flags["lock"]:  # each keyspace has its own keys and leases
        query.keyspace = session.keyspace or ""
    _parse_lease_and_expiry(flags, query)
    return query


def _check_key_and_lease_filters(flags: ParsedFlags) -> None:
    if empty := [flag for flag in ("watching", "lease", "lock") if flag in flags.changed and not flags[flag]]:
        raise CommandFailed(f"--{empty[0]} must not be empty", EXIT_BAD_ARGUMENTS)
    if flags["lease"] and flags["lock"]:
        raise CommandFailed("--lease and --lock cannot be used together", EXIT_BAD_ARGUMENTS)


def _parse_lease_and_expiry(flags: ParsedFlags, query: ClientQuery) -> None:
    """Adds --lease and --expires-within to the query. The latter also changes the default order."""
    try:
        if flags["lease"]:
            query.lease = int(flags["lease"], 16)
        if "expires-within" in flags.changed:
            query.expires_before_s = int(time.time() + parse_period_ns(flags["expires-within"]) / 1e9)
            query.order = query.order if "sort" in flags.changed else ClientQuery.EXPIRY
    except ValueError:
        text = "--lease must be a hexadecimal lease ID, and --expires-within a period such as 12h or 30d"
        raise CommandFailed(text, EXIT_BAD_ARGUMENTS) from None
    if flags["lease"] and not query.lease:
        raise CommandFailed("--lease must not be 0", EXIT_BAD_ARGUMENTS)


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
    request.sort_target, request.sort_order = RangeRequest.CREATE, RangeRequest.ASCEND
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


def _report_unreachable(session: Session, result: dict[str, Any]) -> int:
    session.flush()
    for item in result["unreachable"]:
        print(escape("Warning: the clients of {server} are missing: {error}".format(**item).encode()), file=sys.stderr)
    return EXIT_FAILED if result["unreachable"] else 0


def _columns(session: Session, headings: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Many rows are easier to read in lines that wrap than transposed."""
    width = get_terminal_size().columns if sys.stdout.isatty() and len(rows) == 1 else 10_000
    return format_columns(headings, rows, width, session.style.colours) if rows else ""


def _row(client: dict[str, Any]) -> list[str]:
    """A client chooses its user agent, and possibly its name, so they must not control the terminal."""
    expires_at = client["certificate_expires_at"]
    ping_s = client["unanswered_ping_seconds"]
    ping = "" if ping_s is None else f"unanswered for {ping_s:.0f} s" if ping_s else "ok"
    cells = (
        *(client["server"], client["address"], f"(proxy {client['proxy']})" if client["proxy"] else client["user"]),
        *(client["keyspace"], f"{client['calls_per_second']:.0f}", format_size(int(client["bytes_per_second"]))),
        *(str(client["watches"]), str(client["leases"]), format_size(client["unsent_bytes"])),
        *(str(client["lag_revisions"]), ping, format_time_left(expires_at) if expires_at else "", client["user_agent"]),
    )
    return [escape(cell.encode()) for cell in cells]


def _format_details(session: Session, client: dict[str, Any]) -> str:
    text = "".join(
        f"{heading.capitalize()}: {cell}\n" for heading, cell in zip(HEADINGS, _row(client), strict=True) if cell
    )
    if client["lease_ids"]:
        text += f"Lease IDs: {' '.join(client['lease_ids'])}\n"
    watches = client["watch_details"]
    rows = [
        [
            escape(item["keyspace"].encode()),
            item["key"],
            item["range_end"],
            str(item["watches"]),
            str(item["lag_revisions"]),
        ]
        for item in watches
    ]
    if omitted := client["watches"] - sum(item["watches"] for item in watches):
        rows.append(["", "(others)", "", str(omitted), ""])
    return text + ("\n" + _columns(session, WATCH_HEADINGS, rows) if rows else "")
