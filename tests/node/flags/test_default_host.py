"""The machine's default address, from what the kernel says of its routes and addresses."""

import socket
import struct

import pytest

from kvorum.node.flags.default_host import ADDRESSES, ROUTES, default_host, netlink_dump

ETH0, LO = 4, 1


def message(kind: int, head: bytes, **attributes: bytes) -> bytes:
    numbers = {"local": 2, "interface": 4, "gateway": 5, "priority": 6, "source": 7}
    body = head
    for name, value in attributes.items():
        body += struct.pack("=HH", 4 + len(value), numbers[name]) + value
    return struct.pack("=IHHII", 16 + len(body), kind, 2, 1, 0) + body


def number(value: int) -> bytes:
    return struct.pack("=I", value)


def route(length: int = 0, table: int = 254, kind: int = 1, family: int = socket.AF_INET, **attributes: bytes) -> bytes:
    return message(24, bytes((family, length, 0, 0, table, 3, 0, kind)) + bytes(4), **attributes)


def address(interface: int, text: str) -> bytes:
    head = bytes((socket.AF_INET, 24, 0, 0)) + number(interface)
    return message(20, head, local=socket.inet_aton(text))


DONE = message(3, bytes(4))
OTHERS = (
    route(length=24, interface=number(LO), source=socket.inet_aton("1.1.1.1")),
    route(table=255, interface=number(LO), source=socket.inet_aton("1.1.1.2")),
    route(kind=7, source=socket.inet_aton("1.1.1.3")),
    route(family=socket.AF_INET6, source=bytes(16)),
)


def found(*routes: bytes) -> str:
    told = {
        ROUTES: b"".join((*OTHERS, *routes, DONE)),
        ADDRESSES: address(LO, "127.0.0.1") + address(ETH0, "10.0.0.2") + address(ETH0, "10.0.0.3") + DONE,
    }
    return default_host(told.__getitem__)


def test_the_interface_of_the_default_route_has_it() -> None:
    assert found(route(gateway=socket.inet_aton("10.0.0.1"), interface=number(ETH0))) == "10.0.0.2"


def test_the_route_s_own_source_comes_first() -> None:
    assert found(route(interface=number(ETH0), source=socket.inet_aton("10.0.0.9"))) == "10.0.0.9"


def test_of_several_routes_the_one_in_use() -> None:
    far = route(priority=number(600), interface=number(ETH0), source=socket.inet_aton("10.0.0.8"))
    near = route(priority=number(100), interface=number(ETH0), source=socket.inet_aton("10.0.0.7"))
    assert found(far, near) == "10.0.0.7"


@pytest.mark.parametrize(
    ("routes", "text"),
    [((), "could not find default route"), ((route(interface=number(9)),), "could not find default host")],
)
def test_none(routes: tuple[bytes, ...], text: str) -> None:
    with pytest.raises(OSError, match=text):
        found(*routes)


def test_this_machine_s_kernel_is_understood() -> None:
    """It may have no route, but it has a loopback interface."""
    through_loopback = route(interface=number(socket.if_nametoindex("lo")))
    assert default_host(lambda what: through_loopback if what == ROUTES else netlink_dump(what)) == "127.0.0.1"
    assert netlink_dump(ROUTES)
