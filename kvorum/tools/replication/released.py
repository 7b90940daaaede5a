"""Copies a source cluster's released names to its standby, so that they stay denied after a promotion."""

from __future__ import annotations

from kvorum.base.protocol.released_names import ReleasedList
from kvorum.pb.operator_pb2 import ReleasedName
from kvorum.tools.source.operator_client import OperatorClient


async def copy_released(source: ReleasedList, target: OperatorClient) -> None:
    """Adds the source's names to the target, and lifts the copies of those that the source no longer has.

    The names that only the target's own keyspaces or its operator have released stay.
    """
    copied = {name for name, entry in (await target.released_names()).entries.items() if entry.is_copied}
    missing = [
        ReleasedName(name=name, keyspace=entry.keyspace, is_copied=True)
        for name, entry in source.entries.items()
        if name not in copied
    ]
    await target.edit_released_names(add=missing, lift=sorted(copied - source.entries.keys()))
