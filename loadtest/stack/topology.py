"""The ways in which the clients of `make stack` reach the proxies."""

from collections.abc import Mapping
from typing import NamedTuple

Route = tuple[str, ...]
"""The names of the servers that one client lists as its endpoints."""


class Topology(NamedTuple):
    routes: tuple[Route, ...]
    """The checked clients take these in turn."""
    crowds: Mapping[Route, int] = {}
    """Further Go clients, of which every tenth holds a lease. Their number sets the length of a drain."""
    proxy_flags: Mapping[str, str] = {}
    has_auto_sync: bool = False


_GATEWAY = ("gateway",)
_BOTH_PROXIES = ("proxy1", "proxy2")
_AS_INSTALLED = {"drain-period": "auto"}

GATEWAY = Topology((_GATEWAY,), has_auto_sync=True)
CROWDED_GATEWAY = Topology((_GATEWAY,), {_GATEWAY: 800}, _AS_INSTALLED, has_auto_sync=True)
PROXY_PER_SITE = Topology((("proxy1",), ("proxy2",)), {("proxy1",): 1000}, _AS_INSTALLED)
BOTH_PROXIES = Topology((_BOTH_PROXIES,), {_BOTH_PROXIES: 1000, ("proxy1",): 1000}, _AS_INSTALLED)
