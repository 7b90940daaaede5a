"""Compares the default keyspaces of two active clusters, as when the old source runs again after a failover.

A member reports the lineage and epoch in its health checks, on request and without a login. This module is pure.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

QUERY: Final = "kvorum-epoch"
"""With this parameter set to "true", the response to /health has HEADER."""
HEADER: Final = "Kvorum-Epoch"

SUPERSEDED: Final = "ignoring an active cluster, because another has been promoted in its place"

_TEXT: Final = re.compile(r"([0-9a-f]{1,16})/([0-9]{1,20})")


class Epoch(NamedTuple):
    """Only a copy that is active or frozen, and has been part of a replication, reports one."""

    lineage: int
    number: int

    def __str__(self) -> str:
        return f"{self.lineage:x}/{self.number}"


def parse_epoch(text: str) -> Epoch | None:
    """Returns None for a missing or malformed header, as from etcd."""
    match = _TEXT.fullmatch(text)
    return None if match is None else Epoch(int(match[1], 16), int(match[2]))


class Epochs[Member]:
    """The last epoch that each member has reported. It stays while the member is unreachable."""

    def __init__(self) -> None:
        self.by_member: dict[Member, Epoch] = {}

    def report(self, member: Member, epoch: Epoch | None) -> None:
        """Records a response.

        A superseded copy that stops serving is being seeded or restored, and may then replace a cluster that is lost.
        So all epochs are forgotten, and only the members that respond report theirs again.
        """
        if epoch is not None:
            self.by_member[member] = epoch
        elif self.is_superseded(member):
            self.by_member.clear()
        else:
            self.by_member.pop(member, None)

    def is_superseded(self, member: Member) -> bool:
        """Returns whether another member has reported a later epoch of the same lineage."""
        own = self.by_member.get(member)
        return own is not None and any(
            other.lineage == own.lineage and other.number > own.number for other in self.by_member.values()
        )
