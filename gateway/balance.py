"""The gateway's load balancing: picks the endpoint for each connection (GW1, GW2; RFC 2782, "Usage rules").

The candidates are the healthiest endpoints with the lowest priority value. Without weights they are used round-robin.
Otherwise the choice is weighted, and endpoints of weight 0 share 1 %, the RFC's "very small chance".
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

UNWEIGHTED_SHARE: Final = 0.01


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
    """A load balancer over `endpoints`, which are identified by index. `random` draws from [0, 1)."""

    def __init__(self, endpoints: Sequence[Endpoint], random: Callable[[], float]) -> None:
        self.endpoints = tuple(endpoints)
        self._random = random
        self._round_robin = 0

    def pick(self, active: Sequence[int]) -> int:
        endpoints = self.endpoints
        lowest = min(endpoints[index].priority for index in active)
        weighted: list[int] = []
        unweighted: list[int] = []
        for index in active:
            if endpoints[index].priority == lowest:
                (weighted if endpoints[index].weight else unweighted).append(index)
        if weighted and not (unweighted and self._random() < UNWEIGHTED_SHARE):
            return self._pick_weighted(weighted)
        index = unweighted[self._round_robin % len(unweighted)]
        self._round_robin += 1
        return index

    def _pick_weighted(self, weighted: Sequence[int]) -> int:
        remaining = self._random() * sum(self.endpoints[index].weight for index in weighted)
        for index in weighted:
            remaining -= self.endpoints[index].weight
            if remaining < 0:
                return index
        return weighted[-1]  # rounding error near the total weight
