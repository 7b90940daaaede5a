"""Detects that a backup has lost its newest manifests, which would otherwise look like an earlier state.

A *manifest* is the numbered object that each commit creates after it has uploaded its *changes*. Two things outlive
lost manifests: the changes of later commits, and the *receipt*, in which the writer notes its last commit when it
becomes idle or stops. One missing commit is no loss: a crash leaves that too, and it is how an operator drops a damaged
manifest.

A proper copy of a running backup also has changes that are newer than its manifests. It lacks the folder `reserve`,
so the receipt is stored there, and later changes count only if that folder is present.
"""

from __future__ import annotations

from itertools import count
from typing import Final

from kvorum.pb.backup_pb2 import Manifest, Receipt, Segment
from kvorum.tools.backup import layout
from kvorum.tools.backup.interfaces import Damage, WrongKey
from kvorum.tools.backup.stores.objects import Objects

NAME: Final = f"{layout.RESERVE}/receipt"


async def write(objects: Objects, backup_id: int, sequence: int) -> None:
    await objects.store.delete(NAME)
    await objects.write(NAME, Receipt(backup_id=backup_id, sequence=sequence).SerializeToString())


async def later_sequence(objects: Objects, sequence: int, manifest: Manifest) -> int:
    """Returns the sequence of a manifest that is proven to have followed this one, or 0."""
    try:
        received = (await layout.read_message(objects, NAME, Receipt, manifest.backup_id)).sequence
    except Damage, WrongKey:  # it is being replaced, or predates a new key
        received = 0
    if received > sequence + 1:
        return received
    is_followed = await _has_later_changes(objects, sequence, manifest)
    return sequence + 1 if is_followed and await objects.exists(layout.reserve_name(0)) else 0


async def _has_later_changes(objects: Objects, sequence: int, manifest: Manifest) -> bool:
    """Returns whether changes were uploaded after the next manifest had been created."""
    if await objects.exists(layout.changes_name(manifest.next_position, sequence + 1)):  # that manifest was a takeover
        return True
    commit = sequence + 1
    for position in count(manifest.next_position):
        name = layout.changes_name(position, manifest.writer)
        try:
            segment = await layout.read_message(objects, name, Segment, manifest.backup_id)
        except Damage, WrongKey:
            break
        if (segment.sequence or commit) > sequence + 1:
            return True
        # Earlier releases record no sequence, but only the last object of a commit can be small.
        commit += segment.ByteSize() < layout.SEGMENT_BYTES
    return False
