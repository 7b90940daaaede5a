"""Peer SAN verification: checks that a CA-verified peer certificate matches the connection's source address."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Awaitable, Callable, Sequence

from kvorum.base.wire.tls.guard import Certificate, alternative_names, ip_in, name_matches_host


def certificate_of(transport: asyncio.BaseTransport) -> Certificate:
    """The verified certificate of a connection's other end; empty without one."""
    session: ssl.SSLObject | None = transport.get_extra_info("ssl_object")
    return (session.getpeercert() or {}) if session is not None else {}


Resolve = Callable[[str], Awaitable[Sequence[str]]]
"""The addresses of a host, or the names of an address; () when there are none."""


async def address_mismatch(certificate: Certificate, address: str, resolve: Resolve, names_of: Resolve) -> str | None:
    """Why a certificate does not match `address`; None if it matches or names no host.

    As in etcd, a wildcard name is matched against the address's reverse DNS. --peer-skip-client-san-verification
    disables the check.
    """
    hosts, addresses = alternative_names(certificate, "DNS"), alternative_names(certificate, "IP Address")
    if not hosts and not addresses:
        return None
    if ip_in(address, addresses):
        return None
    for host in hosts:
        if not host.startswith("*."):
            if ip_in(address, await resolve(host)):
                return None
        elif any(name_matches_host(host, name) for name in await names_of(address)):
            return None
    return f"the certificate is for {', '.join(hosts + addresses)}, not for {address}"


async def addresses_of(host: str) -> Sequence[str]:
    try:
        infos = await asyncio.get_running_loop().getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except OSError, UnicodeError:  # UnicodeError: an invalid host name
        return ()
    return [str(info[4][0]) for info in infos]


async def names_of(address: str) -> Sequence[str]:
    loop = asyncio.get_running_loop()
    try:
        name, aliases, _ = await loop.run_in_executor(None, socket.gethostbyaddr, address)
    except OSError:
        return ()
    return [name, *aliases]
