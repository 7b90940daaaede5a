"""Reads the properties of an accepted connection from its transport."""

import asyncio
import ssl

from kvorum.base.net.listeners import format_socket_address
from kvorum.base.protocol.identities import BACKDATE_S, read_marks
from kvorum.base.wire.admission.accounts import UNCHARGED
from kvorum.base.wire.peer import Peer, Session
from kvorum.base.wire.tls import guard
from kvorum.base.wire.tls.contexts import issuers_of
from kvorum.base.wire.transport.socket_transport import MAX_SEND_BUFFER_BYTES

_OWN_ORGANIZATION = (("organizationName", "kvorum"),)


def send_buffer_bytes(transport: asyncio.BaseTransport) -> int:
    """Returns the cap on the output that the kernel buffers for this connection."""
    return int(transport.get_extra_info("send_buffer_bytes") or MAX_SEND_BUFFER_BYTES)


def peer_of(transport: asyncio.BaseTransport, *, is_grpc: bool = False) -> Peer:
    """Returns the client's address and memory account, and the identity in its certificate if it has one."""
    address = format_socket_address(transport.get_extra_info("peername"))
    session = Session(transport.get_extra_info("account") or UNCHARGED.ledger.new_account())
    tls: ssl.SSLObject | None = transport.get_extra_info("ssl_object")
    if tls is None or not (der := tls.getpeercert(binary_form=True)):
        return Peer(address, session=session)
    fields: guard.Certificate = tls.getpeercert() or {}
    proxy_name, tenant = read_marks(guard.alternative_names(fields, "URI"))
    is_backdated = _OWN_ORGANIZATION in fields.get("subject", ()) and _OWN_ORGANIZATION in fields.get("issuer", ())
    start_s = guard.unix_time(fields["notBefore"]) if fields else 0
    end_s = guard.unix_time(fields["notAfter"]) if fields else 0
    return Peer(
        address,
        guard.common_name(fields),
        guard.certificate_digest(der),
        is_grpc=is_grpc,
        is_from_agent_ca=getattr(tls, "is_from_agent_ca", False),
        expires_s=end_s,
        lifetime_s=end_s - start_s - is_backdated * BACKDATE_S,
        issuers=issuers_of(tls, der),
        proxy_name=proxy_name,
        tenant=tenant,
        session=session,
    )
