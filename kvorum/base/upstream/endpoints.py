"""Endpoint parsing, and the pure core of endpoint selection and failover.

Clients choose at random, which spreads them over the members. They keep a healthy endpoint, since each switch restarts
their streams.
"""

from collections.abc import Callable, Sequence
from enum import Enum, IntEnum
from typing import Final, NamedTuple

from kvorum.base.net.urls import split_host_port
from kvorum.base.runtime.platforms import unix_family


class Health(Enum):
    UNKNOWN = "unknown"
    UP = "up"
    UNHEALTHY = "unhealthy"
    """It can be reached, but does not serve: it has no leader, or is too slow."""
    DOWN = "down"


class ServiceLevel(IntEnum):
    """What a probe has shown an endpoint to serve, from least to most."""

    NONE = 0
    """It does not respond, or is a learner."""
    INACTIVE_WITHOUT_QUORUM = 1
    INACTIVE = 2
    """Its keyspace is a replica, frozen or retired. It serves calls that concern the cluster or other keyspaces."""
    WITHOUT_QUORUM = 3
    """Serializable reads."""
    FULL = 4


class Endpoint(NamedTuple):
    """A member's address: `host:port`, or `unix:PATH`."""

    address: str
    secure: bool | None
    """Whether the URL's scheme requires TLS; None without a scheme, where the client's settings decide."""


DEFAULT_PORT: Final = "2379"
_SCHEMES: Final = {"http": False, "https": True, "unix": False, "unixs": True}


def parse_endpoint(text: str) -> Endpoint:
    """Read `host:port`, `http[s]://host:port` or `unix[s]://PATH`. Raises ValueError."""
    if text.startswith(("unix:", "unixs://")):
        unix_family()  # raises where there are no Unix sockets
    scheme, separator, rest = text.partition("://")
    secure: bool | None = None
    if separator:
        if scheme not in _SCHEMES:
            raise ValueError(f'endpoint "{text}": unknown scheme "{scheme}"')
        secure = _SCHEMES[scheme]
        if scheme.startswith("unix"):
            if not rest:
                raise ValueError(f'endpoint "{text}": no path')
            from urllib.parse import unquote

            return Endpoint(f"unix:{unquote(rest)}", secure)
    elif text.startswith("unix:"):
        return Endpoint(text, None)
    else:
        rest = text
    rest = rest.rstrip("/")
    parts = split_host_port(rest)
    if parts is None:
        if (rest and ":" not in rest) or (rest.startswith("[") and rest.endswith("]")):
            parts = (rest.removeprefix("[").removesuffix("]"), DEFAULT_PORT)
        else:
            raise ValueError(f'endpoint "{text}": not of the form host:port')
    host, port = parts
    if not host or "/" in host or not port.isdigit() or not 0 < int(port) < 65536:
        raise ValueError(f'endpoint "{text}": not of the form host:port')
    return Endpoint(f"[{host}]:{port}" if ":" in host else f"{host}:{port}", secure)


class Endpoints:
    """The endpoints of one client; `current` is the one in use.

    `choose` picks one of several at random. Every event method returns whether `current` changed.
    """

    def __init__(self, endpoints: Sequence[Endpoint], choose: Callable[[Sequence[Endpoint]], Endpoint]) -> None:
        assert endpoints
        self._choose = choose
        self._health: dict[Endpoint, Health] = dict.fromkeys(endpoints, Health.UNKNOWN)
        self._failure_order: dict[Endpoint, int] = {}
        self._service: dict[Endpoint, ServiceLevel] = {}
        """The service level of each unhealthy endpoint that has been probed."""
        self._failures = 0
        self._excluded: frozenset[Endpoint] = frozenset()
        self.current = choose(list(self._health))

    @property
    def all(self) -> list[Endpoint]:
        return list(self._health)

    @property
    def usable(self) -> list[Endpoint]:
        """The endpoints that may get calls: all but the excluded ones, unless no other remains."""
        return [endpoint for endpoint in self._health if endpoint not in self._excluded] or self.all

    def exclude(self, endpoints: frozenset[Endpoint]) -> bool:
        """Replaces the endpoints that are not used even while they serve and no other does."""
        self._excluded = endpoints
        return self.current not in self.usable and self._select_best()

    def health(self, endpoint: Endpoint) -> Health:
        return self._health[endpoint]

    @property
    def serving(self) -> bool:
        return self._health[self.current] in (Health.UP, Health.UNKNOWN)

    def on_up(self, endpoint: Endpoint) -> bool:
        """The endpoint passed a probe. It replaces an unhealthy current one."""
        if endpoint not in self._health:
            return False
        self._health[endpoint] = Health.UP
        self._service.pop(endpoint, None)
        if self._health[self.current] in (Health.UNHEALTHY, Health.DOWN) and endpoint in self.usable:
            return self._select_best()
        return False

    def on_unhealthy(self, endpoint: Endpoint) -> bool:
        """The endpoint cannot serve now. The client leaves it only once another passes a probe, because the whole
        cluster may be without a leader."""
        if self._health.get(endpoint) not in (None, Health.DOWN):
            self._health[endpoint] = Health.UNHEALTHY
        return False

    def on_degraded(self, endpoint: Endpoint, service: ServiceLevel) -> bool:
        """The endpoint failed a probe. While no endpoint passes, the client uses the one that serves most."""
        if endpoint not in self._health or (self._health[endpoint] is Health.DOWN and service is ServiceLevel.NONE):
            return False
        self._health[endpoint], self._service[endpoint] = Health.UNHEALTHY, service
        usable = self.usable
        current_level = self._service.get(self.current)
        best = max(self._service.get(other, ServiceLevel.NONE) for other in usable)
        if (
            current_level is None
            or current_level == best
            or {Health.UP, Health.UNKNOWN}.intersection(self._health[other] for other in usable)
        ):
            return False
        # Older results may predate an election, so only a new one displaces an endpoint that still responds.
        return (current_level is ServiceLevel.NONE or service is best) and self._select_best()

    def on_down(self, endpoint: Endpoint) -> bool:
        """Records that an endpoint is unreachable or has disconnected. Returns whether another is now current."""
        if endpoint not in self._health:
            return False
        self._health[endpoint] = Health.DOWN
        self._service.pop(endpoint, None)
        self._failures += 1
        self._failure_order[endpoint] = self._failures
        return endpoint == self.current and self._select_best()

    def use(self, endpoint: Endpoint) -> bool:
        if endpoint == self.current or endpoint not in self.usable:
            return False
        self.current = endpoint
        return True

    def replace(self, endpoints: Sequence[Endpoint]) -> bool:
        """Replaces the endpoints, keeping the state of those that remain."""
        assert endpoints
        self._health = {endpoint: self._health.get(endpoint, Health.UNKNOWN) for endpoint in endpoints}
        self._failure_order = {
            candidate: order for candidate, order in self._failure_order.items() if candidate in self._health
        }
        self._service = {
            candidate: service for candidate, service in self._service.items() if candidate in self._health
        }
        return self.current not in self._health and self._select_best()

    def _select_best(self) -> bool:
        """Prefers a healthy endpoint, then an unknown one, then an unhealthy one, then the one that failed longest
        ago."""
        previous, usable = self.current, self.usable
        for preferred in (Health.UP, Health.UNKNOWN, Health.UNHEALTHY):
            candidates = [endpoint for endpoint in usable if self._health[endpoint] is preferred]
            if candidates:
                best = max(self._service.get(candidate, ServiceLevel.NONE) for candidate in candidates)
                self.current = self._choose(
                    [candidate for candidate in candidates if self._service.get(candidate, ServiceLevel.NONE) is best]
                )
                return self.current != previous
        self.current = min(usable, key=lambda endpoint: self._failure_order[endpoint])
        return self.current != previous
