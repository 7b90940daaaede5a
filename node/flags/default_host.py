"""Detects the host address that a member advertises by default: the source address of the default route."""

import errno
import socket
import struct
from collections.abc import Callable, Iterator
from typing import Final

ROUTES: Final = 26  # RTM_GETROUTE, and below the other numbers of linux/rtnetlink.h and linux/if_addr.h
ADDRESSES: Final = 22
_DONE, _ERROR = 3, 2
_DUMP: Final = 0x301
_TABLE_MAIN, _UNICAST = 254, 1
_ROUTE_INTERFACE, _ROUTE_PRIORITY, _ROUTE_SOURCE = 4, 6, 7
_ADDRESS_LOCAL: Final = 2

_HEADER: Final = struct.Struct("=IHHII")
_ATTRIBUTE: Final = struct.Struct("=HH")
_NUMBER: Final = struct.Struct("=I")


def netlink_dump(request_type: int) -> bytes:
    """Dumps all IPv4 routes or addresses over netlink. Raises OSError."""
    if not (hasattr(socket, "AF_NETLINK") and hasattr(socket, "NETLINK_ROUTE")):
        raise OSError(errno.EAFNOSUPPORT, "this Python was built without netlink")
    parts = []
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as sock:
        sock.settimeout(1.0)
        sock.send(_HEADER.pack(_HEADER.size + 4, request_type, _DUMP, 1, 0) + bytes((socket.AF_INET, 0, 0, 0)))
        while True:
            parts.append(sock.recv(1 << 16))
            kinds = {kind for kind, _ in _messages(parts[-1])}
            if _ERROR in kinds:
                raise OSError(errno.EIO, "cannot read the kernel routing table")
            if _DONE in kinds:
                return b"".join(parts)


def default_host(dump: Callable[[int], bytes] = netlink_dump) -> str:
    """The source address of the default route. Sends no packets. Raises OSError if there is none."""
    routes: list[tuple[int, dict[int, bytes]]] = []
    for _, body in _messages(dump(ROUTES)):
        if len(body) >= 12 and (*body[:2], body[4], body[7]) == (socket.AF_INET, 0, _TABLE_MAIN, _UNICAST):
            attributes = _attributes(body[12:])
            routes.append((_NUMBER.unpack(attributes.get(_ROUTE_PRIORITY, bytes(4)))[0], attributes))
    if not routes:
        raise OSError(errno.ENETUNREACH, "could not find default route")
    _, route = min(routes, key=lambda item: item[0])
    if _ROUTE_SOURCE in route:
        return socket.inet_ntoa(route[_ROUTE_SOURCE])
    for _, body in _messages(dump(ADDRESSES)):
        attributes = _attributes(body[8:])
        if body[4:8] == route.get(_ROUTE_INTERFACE) and _ADDRESS_LOCAL in attributes:
            return socket.inet_ntoa(attributes[_ADDRESS_LOCAL])
    raise OSError(errno.EADDRNOTAVAIL, "could not find default host")


def _messages(data: bytes) -> Iterator[tuple[int, bytes]]:
    while len(data) >= _HEADER.size:
        length, kind, *_ = _HEADER.unpack_from(data)
        yield kind, data[_HEADER.size : length]
        data = data[_aligned(length) :]


def _attributes(data: bytes) -> dict[int, bytes]:
    attributes = {}
    while len(data) >= _ATTRIBUTE.size:
        length, kind = _ATTRIBUTE.unpack_from(data)
        attributes[kind] = data[_ATTRIBUTE.size : length]
        data = data[_aligned(length) :]
    return attributes


def _aligned(length: int) -> int:
    """The aligned length; always positive, so that parsing advances."""
    return max((length + 3) & ~3, 4)
