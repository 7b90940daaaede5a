"""The machine's default address, derived from the kernel's netlink route and address dumps."""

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


def detect_host(*routes: bytes) -> str:
    dumps = {
        ROUTES: b"".join((*OTHERS, *routes, DONE)),
        ADDRESSES: address(LO, "127.0.0.1") + address(ETH0, "10.0.0.2") + address(ETH0, "10.0.0.3") + DONE,
    }
    return default_host(dumps.__getitem__)


def test_default_host_is_first_address_of_default_route_interface() -> None:
    assert detect_host(route(gateway=socket.inet_aton("10.0.0.1"), interface=number(ETH0))) == "10.0.0.2"


def test_route_source_address_takes_precedence() -> None:
    assert detect_host(route(interface=number(ETH0), source=socket.inet_aton("10.0.0.9"))) == "10.0.0.9"


def test_default_route_with_lowest_metric_wins() -> None:
    far = route(priority=number(600), interface=number(ETH0), source=socket.inet_aton("10.0.0.8"))
    near = route(priority=number(100), interface=number(ETH0), source=socket.inet_aton("10.0.0.7"))
    assert detect_host(far, near) == "10.0.0.7"


@pytest.mark.parametrize(
    ("routes", "text"),
    [((), "could not find default route"), ((route(interface=number(9)),), "could not find default host")],
)
def test_missing_default_route_or_address_raises(routes: tuple[bytes, ...], text: str) -> None:
    with pytest.raises(OSError, match=text):
        detect_host(*routes)


def test_real_netlink_dump_is_parsed() -> None:
    """The machine may have no route, but it has a loopback interface."""
    through_loopback = route(interface=number(socket.if_nametoindex("lo")))
    assert (
        default_host(lambda dump_type: through_loopback if dump_type == ROUTES else netlink_dump(dump_type))
        == "127.0.0.1"
    )
    assert netlink_dump(ROUTES)
