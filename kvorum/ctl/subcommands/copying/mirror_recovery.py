"""Reads the recoveries of a mirror's source, by which a mirror that has missed nothing can continue."""

from collections.abc import Sequence

from kvorum import AsyncClient, EtcdError
from kvorum.client.operator_api import DESCRIBE
from kvorum.pb.operator_pb2 import DescribeRequest, Description, RevisionBump


async def read_bumps(source: AsyncClient) -> Sequence[RevisionBump]:
    """Returns the recoveries with --force-new-cluster that the source reports, oldest first."""
    try:
        description: Description = await source.call(DESCRIBE, DescribeRequest())
    except EtcdError:  # etcd, a proxy, or a user without the permission: the mirror then compares the keys
        return ()
    return [bump for bump in description.origin.bumps if bump.from_revision < bump.to_revision]
