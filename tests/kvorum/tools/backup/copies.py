"""Copies a running backup one folder at a time."""

import asyncio

from kvorum.tools.backup import layout
from tests.kvorum.tools.backup.world import following

FOLDERS = (layout.BASES, layout.CHANGES, layout.INDEXES, layout.MANIFESTS)


async def states_of_a_running_backup(world, pause_s, retention_ms):
    """The objects at four times, each with the revision of keyspace "a" that they have."""
    follow, states = await following(world, retention_ms=retention_ms), []
    for _ in FOLDERS:
        for _ in range(pause_s):
            revision = world.write("a")
            await asyncio.sleep(1)
        states.append((dict(world.bucket.objects), revision))
    await follow.stop()
    return states


def copy_folders(world, order, states):
    copied = zip((*order, layout.SIGNPOSTS), (*states, states[-1]), strict=True)
    world.bucket.objects = {
        name: data for folder, (objects, _) in copied for name, data in objects.items() if name.startswith(folder)
    }
