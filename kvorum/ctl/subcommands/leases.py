"""`kvorumctl lease`: grant, revoke, inspect, list and renew leases."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any, Final

from kvorum.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed, Invocation
from kvorum.cli.flags import INT64_MAX, read_int
from kvorum.cli.go_json import message
from kvorum.cli.quoting import quoted
from kvorum.ctl.session import Session, failed
from kvorum.ctl.text.printers import fields_header
from kvorum.errors import LEASE_NOT_FOUND
from kvorum.pb.plain import (
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseLeasesRequest,
    LeaseLeasesResponse,
    LeaseRevokeRequest,
    LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
    ResponseHeader,
)

if TYPE_CHECKING:
    from kvorum.pb.rpc_pb2 import LeaseKeepAliveResponse

EXIT_LEASE: Final = 2
"""The exit code of a failed lease lookup or renewal."""


def lease_id(text: str) -> int:
    """Parse a hexadecimal lease ID. Raises CommandFailed."""
    try:
        return read_int(text, -INT64_MAX - 1, INT64_MAX, "ParseInt", 16)
    except ValueError as error:
        raise CommandFailed(f"bad lease ID arg ({error}), expecting ID in Hex", EXIT_BAD_ARGUMENTS) from None


def _only(call: Invocation, otherwise: str) -> str:
    if len(call.given.arguments) != 1:
        raise CommandFailed(otherwise, EXIT_BAD_ARGUMENTS)
    return call.given.arguments[0]


def _with_header(header: ResponseHeader, more: dict[str, Any]) -> dict[str, Any]:
    """The JSON form of a lease response, with the header fields inlined."""
    return {**message(header), **more}


def grant(call: Invocation) -> None:
    """Runs `lease grant`."""
    text = _only(call, "lease grant command needs TTL argument")
    try:
        ttl_s = read_int(text, -INT64_MAX - 1, INT64_MAX, "ParseInt", 10)
    except ValueError as error:
        raise CommandFailed(f"bad TTL ({error})", EXIT_BAD_ARGUMENTS) from None
    session = Session(call)
    session.check_format()
    try:
        reply: LeaseGrantResponse = session.ask(LeaseGrantRequest(TTL=ttl_s))
    except CommandFailed as error:
        raise _in_brackets("failed to grant lease", error) from None
    session.show(
        reply.header,
        lambda: f"lease {reply.ID:016x} granted with TTL({reply.TTL}s)\n",
        fields=lambda: _fields(session, reply),
        json=_with_header(reply.header, {"ID": reply.ID, "TTL": reply.TTL, "Error": reply.error}),
    )


def _in_brackets(what: str, error: CommandFailed) -> CommandFailed:
    return CommandFailed(f"{what} ({error.text})", error.code)


def _fields(session: Session, reply: Any) -> str:
    style = session.style
    return f'{fields_header(reply.header, style)}"ID" : {style.lease(reply.ID)}\n"TTL" : {reply.TTL}\n'


def revoke(call: Invocation) -> None:
    """Runs `lease revoke`."""
    wanted = lease_id(_only(call, "lease revoke command needs 1 argument"))
    session = Session(call)
    session.check_format()
    try:
        reply = session.ask(LeaseRevokeRequest(ID=wanted))
    except CommandFailed as error:
        raise _in_brackets("failed to revoke lease", error) from None
    session.show(reply, lambda: f"lease {_shown(wanted)} revoked\n")


def _shown(wanted: int) -> str:
    return f"{wanted:016x}"


def time_to_live(call: Invocation) -> None:
    """Runs `lease timetolive`."""
    wanted = lease_id(_only(call, "lease timetolive command needs lease ID as argument"))
    keys: bool = call.given["keys"]
    session = Session(call)
    reply: LeaseTimeToLiveResponse = session.ask(LeaseTimeToLiveRequest(ID=wanted, keys=keys), EXIT_LEASE)

    def simple() -> bytes:
        if reply.TTL == -1 and not reply.grantedTTL:
            return f"lease {_shown(reply.ID)} already expired\n".encode()
        text = f"lease {_shown(reply.ID)} granted with TTL({reply.grantedTTL}s), remaining({reply.TTL}s)".encode()
        return text + (b", attached keys([%s])" % b" ".join(reply.keys) if keys else b"") + b"\n"

    def fields() -> str:
        attached = "".join(f'"Key" : {quoted(key)}\n' for key in reply.keys)
        return f'{_fields(session, reply)}"GrantedTTL" : {reply.grantedTTL}\n{attached}'

    shown = {
        "id": reply.ID,
        "ttl": reply.TTL,
        "granted-ttl": reply.grantedTTL,
        "keys": list(reply.keys) or None,
    }
    session.show(reply.header, simple, fields=fields, json=_with_header(reply.header, shown))


def leases(call: Invocation) -> None:
    """Runs `lease list`."""
    session = Session(call)
    reply: LeaseLeasesResponse = session.ask(LeaseLeasesRequest(), EXIT_LEASE)
    ids = [lease.ID for lease in reply.leases]
    style = session.style
    session.show(
        reply.header,
        lambda: "".join([f"found {len(ids)} leases\n", *[f"{one:016x}\n" for one in ids]]),
        fields=lambda: "".join([fields_header(reply.header, style), *[f'"ID" : {style.lease(one)}\n' for one in ids]]),
        json=_with_header(reply.header, {"leases": [{"id": one} for one in ids]}),
    )


def show_renewal(session: Session, reply: LeaseKeepAliveResponse) -> None:
    """Print a keep-alive response."""
    session.show(
        reply.header,
        lambda: f"lease {_shown(reply.ID)} keepalived with TTL({reply.TTL})\n",
        fields=lambda: _fields(session, reply),
        json=_with_header(reply.header, {"ID": reply.ID, "TTL": reply.TTL}),
    )
    session.flush()


def keep_alive(call: Invocation) -> None:
    """Runs `lease keep-alive`."""
    from kvorum import EtcdError

    wanted = lease_id(_only(call, "lease keep-alive command needs lease ID as argument"))
    once: bool = call.given["once"]
    session = Session(call, patient=not once)
    while True:
        try:
            reply = session.client.keep_alive_once(wanted)
        except EtcdError as error:
            raise failed(error, EXIT_LEASE) from None
        if reply.TTL <= 0:
            break
        show_renewal(session, reply)
        if once:
            return
        time.sleep(reply.TTL / 3)
    if once:
        raise CommandFailed(LEASE_NOT_FOUND.message, EXIT_LEASE)
    session.write(f"lease {wanted:016x} expired or revoked.\n")
