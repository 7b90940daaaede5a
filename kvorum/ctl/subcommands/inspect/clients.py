"""`kvorumctl client`: lists the clients of all members and their proxies."""

from __future__ import annotations

import asyncio
import json
import re
import sys
import time
from collections.abc import Sequence
from shutil import get_terminal_size
from typing import Any, Final

from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, EXIT_FAILED, CommandFailed, Invocation
from kvorum.base.cli.flags import ParsedFlags
from kvorum.base.cli.tables import format_size, format_table
from kvorum.base.cli.terminal import format_columns
from kvorum.base.escapes import escape
from kvorum.base.times import parse_period_ns
from kvorum.ctl.admin.clients import query_clients
from kvorum.ctl.session import Session, argument_bytes
from kvorum.ctl.slips import value_warnings
from kvorum.pb.clients_pb2 import ClientQuery
from kvorum.server.clients.merge import MAX_LIMIT, ORDERS
from kvorum.server.status.ages import format_time_left

HEADINGS: Final = (
    *("server", "address", "user", "keyspace", "calls/s", "bytes/s", "watches", "leases", "unsent", "lag"),
    *("ping", "certificate expires", "user agent"),
)
WATCH_HEADINGS: Final = ("keyspace", "key", "range end", "watches", "lag")

SHOWN_CONNECTIONS: Final = 20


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
