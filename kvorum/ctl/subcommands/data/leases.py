"""`kvorumctl lease`: grant, revoke, inspect, list and renew leases."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any, Final

from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed, Invocation
from kvorum.base.cli.flags import parse_int64
from kvorum.base.cli.go_json import message_to_dict
from kvorum.base.quoting import quoted
from kvorum.ctl.session import Session, as_command_errors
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


def parse_lease_id(text: str) -> int:
    try:
        return parse_int64(text, 16)
    except ValueError as error:
        raise CommandFailed(f"bad lease ID arg ({error}), expecting ID in Hex", EXIT_BAD_ARGUMENTS) from None


def _with_header(header: ResponseHeader, fields: dict[str, Any]) -> dict[str, Any]:
    """The JSON form of a lease response, with the header fields inlined."""
    return {**message_to_dict(header), **fields}


def grant(invocation: Invocation) -> None:
    text = invocation.require_arguments(1, "lease grant command needs TTL argument")[0]
    try:
        ttl_s = parse_int64(text, 10)
    except ValueError as error:
        raise CommandFailed(f"bad TTL ({error})", EXIT_BAD_ARGUMENTS) from None
    session = Session(invocation)
    session.check_format()
    try:
        reply: LeaseGrantResponse = session.call(LeaseGrantRequest(TTL=ttl_s))
    except CommandFailed as error:
        raise _wrap_error("failed to grant lease", error) from None
    session.show(
        reply.header,
        lambda: f"lease {reply.ID:016x} granted with TTL({reply.TTL}s)\n",
        fields=lambda: _fields(session, reply),
        json=_with_header(reply.header, {"ID": reply.ID, "TTL": reply.TTL, "Error": reply.error}),
    )


def _wrap_error(context: str, error: CommandFailed) -> CommandFailed:
    return CommandFailed(f"{context} ({error.text})", error.code, error.hint)


def _fields(session: Session, reply: Any) -> str:
    style = session.style
    return f'{fields_header(reply.header, style)}"ID" : {style.format_lease(reply.ID)}\n"TTL" : {reply.TTL}\n'


def revoke(invocation: Invocation) -> None:
    lease_id = parse_lease_id(invocation.require_arguments(1, "lease revoke command needs 1 argument")[0])
    session = Session(invocation)
    session.check_format()
    try:
        reply = session.call(LeaseRevokeRequest(ID=lease_id))
    except CommandFailed as error:
        raise _wrap_error("failed to revoke lease", error) from None
    session.show(reply, lambda: f"lease {lease_id:016x} revoked\n")


def time_to_live(invocation: Invocation) -> None:
    lease_id = parse_lease_id(invocation.require_arguments(1, "lease timetolive command needs lease ID as argument")[0])
    keys: bool = invocation.flags["keys"]
    session = Session(invocation)
    reply: LeaseTimeToLiveResponse = session.call(LeaseTimeToLiveRequest(ID=lease_id, keys=keys), EXIT_LEASE)

    def simple() -> bytes:
        if reply.TTL == -1 and not reply.grantedTTL:
            return f"lease {reply.ID:016x} already expired\n".encode()
        text = f"lease {reply.ID:016x} granted with TTL({reply.grantedTTL}s), remaining({reply.TTL}s)".encode()
        return text + (b", attached keys([%s])" % b" ".join(reply.keys) if keys else b"") + b"\n"

    def fields() -> str:
        attached = "".join(f'"Key" : {quoted(key)}\n' for key in reply.keys)
        return f'{_fields(session, reply)}"GrantedTTL" : {reply.grantedTTL}\n{attached}'

    document = {
        "id": reply.ID,
        "ttl": reply.TTL,
        "granted-ttl": reply.grantedTTL,
        "keys": list(reply.keys) or None,
    }
    session.show(reply.header, simple, fields=fields, json=_with_header(reply.header, document))


def leases(invocation: Invocation) -> None:
    session = Session(invocation)
    reply: LeaseLeasesResponse = session.call(LeaseLeasesRequest(), EXIT_LEASE)
    ids = [lease.ID for lease in reply.leases]
    style = session.style
    session.show(
        reply.header,
        lambda: "".join([f"found {len(ids)} leases\n", *[f"{lease_id:016x}\n" for lease_id in ids]]),
        fields=lambda: "".join(
            [fields_header(reply.header, style), *[f'"ID" : {style.format_lease(lease_id)}\n' for lease_id in ids]]
        ),
        json=_with_header(reply.header, {"leases": [{"id": lease_id} for lease_id in ids]}),
    )


def show_renewal(session: Session, reply: LeaseKeepAliveResponse) -> None:
    session.show(
        reply.header,
        lambda: f"lease {reply.ID:016x} keepalived with TTL({reply.TTL})\n",
        fields=lambda: _fields(session, reply),
        json=_with_header(reply.header, {"ID": reply.ID, "TTL": reply.TTL}),
    )
    session.flush()


def keep_alive(invocation: Invocation) -> None:
    lease_id = parse_lease_id(invocation.require_arguments(1, "lease keep-alive command needs lease ID as argument")[0])
    once: bool = invocation.flags["once"]
    session = Session(invocation, no_default_timeout=not once)
    session.warn_if_unreachable()
    while True:
        with as_command_errors(EXIT_LEASE):
            reply = session.client.keep_alive_once(lease_id)
        if reply.TTL <= 0:
            break
        show_renewal(session, reply)
        if once:
            return
        time.sleep(reply.TTL / 3)
    if once:
        raise CommandFailed(LEASE_NOT_FOUND.message, EXIT_LEASE)
    session.write(f"lease {lease_id:016x} expired or revoked.\n")
