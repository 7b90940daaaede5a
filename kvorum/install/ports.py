"""Checks that a server's addresses belong to this machine, and are free once its running processes have stopped."""

from __future__ import annotations

import errno
import os
import socket
import struct
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from itertools import combinations
from pathlib import Path
from typing import Final, NamedTuple

from kvorum.base.cli.commands import CommandFailed
from kvorum.base.net.listeners import ListenFailed, bind_tcp
from kvorum.base.net.urls import split_host_port
from kvorum.gateway.process import is_local_address

CONNECT_TIMEOUT_S: Final = 2.0
_LISTEN_STATE: Final = "0A"


class Address(NamedTuple):
    host: str
    port: int

    def covers(self, other: Address) -> bool:
        """Whether a listener here also takes the other's connections, so that the two cannot both listen."""
        is_wildcard = self.host == "::" or (self.host == "0.0.0.0" and ":" not in other.host)
        return self.port == other.port != 0 and (self.host == other.host or is_wildcard)

    def overlaps(self, other: Address) -> bool:
        return self.covers(other) or other.covers(self)


def check_free(listeners: Sequence[tuple[str, str]], pids: Collection[int]) -> list[int]:
    """Returns the ports of these addresses, each of which follows its flag. Raises CommandFailed.

    `pids` are the processes that the new server replaces.
    """
    bound = []
    for flag, text in listeners:
        try:
            bound.append((flag, _bind(_parse(text), pids)))
        except ListenFailed as error:
            raise CommandFailed(str(error), hint=f"Free that address, or choose another with --{flag}.") from None
    for (first_flag, first), (second_flag, second) in combinations(bound, 2):
        if first.overlaps(second):
            hint = f"Change --{first_flag} or --{second_flag}."
            raise CommandFailed(f"two of the server's listeners have the port {first.port}", hint=hint)
    return [address.port for _, address in bound]


def _parse(text: str) -> Address:
    host, port = split_host_port(text) or ("", "")
    if not (port.isdecimal() and int(port) < 65536):
        raise CommandFailed(f'cannot listen on "{text}", which is not HOST:PORT')
    return Address(host or "::", int(port))


def _bind(address: Address, pids: Collection[int]) -> Address:
    """Tries the address, and returns it with its host resolved."""
    is_in_use = None
    try:
        bind_tcp(*address).close()
    except ListenFailed as error:
        if os.strerror(errno.EADDRINUSE).lower() not in str(error).lower():
            raise
        is_in_use = error
    if ":" not in address.host:
        address = address._replace(host=socket.gethostbyname(address.host))
    if is_in_use and not _is_held_only_by(pids, address):
        raise is_in_use
    return address


def _is_held_only_by(pids: Collection[int], address: Address) -> bool:
    if not pids:
        return False
    try:
        listeners = list(_listeners())
        own = {inode for pid in pids for inode in _socket_inodes(pid)}
    except OSError:  # The host hides its sockets.
        return True
    holders = {inode for other, inode in listeners if other.overlaps(address)}
    return holders <= own and any(other.port == address.port and inode in own for other, inode in listeners)


def _listeners() -> Iterator[tuple[Address, str]]:
    """Yields the machine's listening sockets with their inodes."""
    for name, family in (("tcp", socket.AF_INET), ("tcp6", socket.AF_INET6)):
        table = Path("/proc/net", name)
        if name == "tcp6" and not table.exists():
            continue
        for row in map(str.split, table.read_text().splitlines()):
            if row[3] == _LISTEN_STATE:
                host, _, port = row[1].partition(":")
                # The kernel prints each 32-bit word of the address as a number in the machine's byte order.
                packed = b"".join(struct.pack("=I", int(host[at : at + 8], 16)) for at in range(0, len(host), 8))
                yield Address(socket.inet_ntop(family, packed), int(port, 16)), row[9]


def _socket_inodes(pid: int) -> Iterator[str]:
    with suppress(FileNotFoundError):  # The process has just exited.
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(FileNotFoundError):  # It has just closed this one.
                yield str(descriptor.readlink()).removeprefix("socket:[").removesuffix("]")


def resolve(host: str) -> list[str]:
    """Returns the host's IP addresses, or none if it does not resolve."""
    try:
        found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except OSError, UnicodeError:
        return []
    return sorted({str(address[0]) for *_, address in found})


def is_this_machine(host: str) -> bool:
    return any(map(is_local_address, resolve(host)))


def accepts_connections(host: str, port: int) -> bool:
    try:
        socket.create_connection((host, port), CONNECT_TIMEOUT_S).close()
    except OSError:
        return False
    return True
