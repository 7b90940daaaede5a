"""The gateway's load balancing: picks the endpoint for each connection (GW1, GW2; RFC 2782, "Usage rules").

The candidates are the active endpoints with the lowest priority value. Without weights they are used round-robin.
Otherwise the choice is weighted, and endpoints of weight 0 share 1 %, the RFC's "very small chance".
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

WEIGHTLESS_SHARE: Final = 0.01


@dataclass(frozen=True, slots=True)
class Endpoint:
    """A backend of the gateway. `host` is a name or an address without brackets."""

    host: str
    port: int
    priority: int = 0
    weight: int = 0

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


class Balancer:
    """A load balancer over `endpoints`, which are identified by index and initially all active.

    `random` draws from [0, 1).
    """

    def __init__(self, endpoints: Sequence[Endpoint], random: Callable[[], float]) -> None:
        self.endpoints = tuple(endpoints)
        self._random = random
        self._inactive: set[int] = set()
        self._turn = 0

    def pick(self) -> int | None:
        """The endpoint for a new connection; None if none is active."""
        active = [place for place in range(len(self.endpoints)) if place not in self._inactive]
        if not active:
            return None
        endpoints = self.endpoints
        lowest = min(endpoints[place].priority for place in active)
        weighted: list[int] = []
        weightless: list[int] = []
        for place in active:
            if endpoints[place].priority == lowest:
                (weighted if endpoints[place].weight else weightless).append(place)
        if weighted and not (weightless and self._random() < WEIGHTLESS_SHARE):
            return self._draw(weighted)
        place = weightless[self._turn % len(weightless)]
        self._turn += 1
        return place

    def deactivate(self, place: int) -> bool:
        """Take an endpoint out of rotation. Returns whether it was active."""
        was_active = place not in self._inactive
        self._inactive.add(place)
        return was_active

    def activate(self, place: int) -> None:
        """Return an endpoint to rotation."""
        self._inactive.discard(place)

    def _draw(self, weighted: Sequence[int]) -> int:
        left = self._random() * sum(self.endpoints[place].weight for place in weighted)
        for place in weighted:
            left -= self.endpoints[place].weight
            if left < 0:
                return place
        return weighted[-1]  # rounding error near the total weight
