"""Tells a compaction of a mirror's source from a recovery that may have lost writes which the mirror has."""

from collections.abc import Sequence
from typing import Final

from kvorum import AsyncClient, EtcdError
from kvorum.base.protocol import methods
from kvorum.base.protocol.bumps import DEFAULT_BUMP
from kvorum.client import api
from kvorum.pb.operator_pb2 import DescribeRequest, Description, RevisionBump

BUMP_THRESHOLD: Final = DEFAULT_BUMP // 2
"""A source that is this far ahead had its revision raised by a recovery, less the revisions that it has lost."""

_DESCRIBE: Final = api.Method(methods.OPERATOR_DESCRIBE, DescribeRequest, Description)


async def read_bumps(source: AsyncClient) -> Sequence[RevisionBump]:
    """Returns the recoveries with --force-new-cluster that the source reports, oldest first."""
    try:
        description: Description = await source.call(_DESCRIBE, DescribeRequest())
    except EtcdError:  # etcd, a proxy, or a user without the permission: every large jump then counts as a loss
        return ()
    return [bump for bump in description.origin.bumps if bump.from_revision < bump.to_revision]


def may_have_lost_writes(mirrored: int, current: int, bumps: Sequence[RevisionBump]) -> bool:
    """Returns whether the source, now at revision `current`, may lack a write up to revision `mirrored`."""
    if any(bump.from_revision < mirrored < bump.to_revision for bump in bumps):
        return True
    later = [bump for bump in bumps if mirrored <= bump.from_revision < current]
    skipped = sum(bump.to_revision - bump.from_revision for bump in later)
    return current - mirrored - skipped >= BUMP_THRESHOLD
