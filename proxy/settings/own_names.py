"""Decides which host names lead to this proxy.

A machine often resolves its own name to a loopback address, whereas its clients get the real one from DNS.
"""

import socket
from collections.abc import Collection, Iterable
from contextlib import suppress
from ipaddress import ip_address
from typing import Final

from kvorum.base.net.urls import ip_text

_LOCALHOST: Final = frozenset(("127.0.0.1", "::1"))
_DEBIAN_OWN_ADDRESS: Final = "127.0.1.1"


def is_machine_name(name: str, addresses: Collection[str]) -> bool:
    """Returns whether this is a name of the machine itself, which resolves here only to these loopback addresses.

    Debian uses 127.0.1.1 for that. Any name may stand for 127.0.0.1, such as that of a gateway on every machine, so
    there only the host name counts.
    """
    label = name.partition(".")[0].lower()
    if ip_text(name) or label == "localhost":
        return False
    if not addresses or not all(ip_address(address).is_loopback for address in addresses):
        return False
    return not _LOCALHOST.issuperset(addresses) or label == socket.gethostname().partition(".")[0].lower()


def resolves_as_machine_name(name: str) -> bool:
    """Looks the name up, and applies `is_machine_name`. A name that does not resolve is reported by the listener."""
    try:
        found = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
    except OSError, UnicodeError:
        return False
    return is_machine_name(name, {str(address[0]) for *_, address in found})


def is_alias(name: str, addresses: Collection[str], own_host: str, own_addresses: Collection[str]) -> bool:
    """Returns whether a client that dials `name` reaches the proxy at `own_host` directly."""
    if is_machine_name(name, addresses):
        return True
    if is_machine_name(own_host, own_addresses):  # So the proxy's real address is unknown.
        return any(map(_is_interface_address, addresses))
    return not set(addresses).isdisjoint(own_addresses)


def expand_wildcards(wildcards: Iterable[str], own_host: str, own_addresses: Collection[str]) -> list[str]:
    """Returns the names under these wildcards that begin like a name of this machine. It blocks for reverse lookups.

    Each is only a candidate for `is_alias`. A client's authority is not one, so that clients cause no lookups of names
    that they choose, and the other proxies learn the aliases before any client has dialed them.
    """
    names = [own_host, socket.gethostname()]
    for address in (_DEBIAN_OWN_ADDRESS, *own_addresses):
        with suppress(OSError, UnicodeError):  # Many addresses have no name.
            name, further_names, _ = socket.gethostbyaddr(address)
            names += [name, *further_names]
    labels = {name.partition(".")[0].lower() for name in names if not ip_text(name)}
    return [label + wildcard.removeprefix("*") for wildcard in wildcards for label in sorted(labels)]


def _is_interface_address(address: str) -> bool:
    """Returns whether one of the machine's interfaces other than loopback has this address."""
    if ip_address(address).is_loopback:
        return False
    try:
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.bind((address, 0))
    except OSError:
        return False
    return True
