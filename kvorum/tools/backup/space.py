"""Keeps a reserve of space in the object store, with which a backup can still prune when the store is full.

An object may only be deleted once a committed *index* (the backup's table of contents) no longer names it, and writing
that index takes space. So the writer keeps some objects of padding, the *reserve*. After the store has rejected a write
for lack of space, uploads of snapshots and events raise StoreFull until the reserve is whole again.

This module deletes the reserve, and only while the store is full. If that is not enough, it deletes the old *manifests*
(the records of earlier commits), except for the newest two and the writer's first. It never deletes snapshots or
events.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Final

from kvorum.pb.backup_pb2 import Index
from kvorum.tools.backup import layout, manifests
from kvorum.tools.backup.interfaces import ObjectExists, StoreFull
from kvorum.tools.backup.stores.objects import Objects
from kvorum.tools.backup.stores.retries import Retries
from kvorum.tools.log import Log

PIECE_BYTES: Final = 256 << 10
RESERVED_INDEXES: Final = 4
"""The reserve holds this many times the index's size: an interrupted commit and the one that prunes each write an index
and a manifest, which is no larger."""
RETRY_S: Final = 2.0


class Space:
    """Tracks whether the store is full, and owns the reserve.

    States:

    - Not full (`error` is None): uploads are allowed.
    - Full: from a rejected write until `fill_reserve` succeeds. New uploads are rejected.

    The reserve and spare manifests are deleted only in the full state. The reserve also waits for the uploads in
    flight, which would otherwise take the freed space.
    """

    def __init__(self, objects: Objects, retry: Retries, log: Log) -> None:
        self._objects = objects
        self._retry = retry
        self._log = log
        self._pieces = 0
        """The number of the reserve's objects that this process has found or written."""
        self._uploads = 0
        self._is_idle = asyncio.Event()
        self._is_idle.set()
        self.error: StoreFull | None = None
        """The error of the last rejected write, or None once the reserve is whole again."""
        self.became_full = asyncio.Event()

    @property
    def is_full(self) -> bool:
        return self.error is not None

    def check(self) -> None:
        """Raises StoreFull while the store is full."""
        if self.error is not None:
            raise StoreFull(str(self.error))

    def on_full(self, error: StoreFull) -> None:
        if self.error is None:
            self.became_full.set()
        self.error = error

    @asynccontextmanager
    async def upload(self) -> AsyncIterator[None]:
        """Surrounds each write that must not use the reserve. Raises StoreFull."""
        self.check()
        self._uploads += 1
        self._is_idle.clear()
        try:
            yield
        except StoreFull as error:
            self.on_full(error)
            raise
        finally:
            self._uploads -= 1
            if not self._uploads:
                self._is_idle.set()

    async def fill_reserve(self, index: Index) -> None:
        """Writes the missing pieces. The store counts as full unless all of them fit."""
        try:
            while self._pieces < _piece_count(index):
                with suppress(ObjectExists):
                    name = layout.reserve_name(self._pieces)
                    if not await self._retry(partial(self._objects.exists, name)):
                        # Random bytes, since a file system may compress.
                        await self._retry(partial(self._objects.store.put, name, os.urandom(PIECE_BYTES)))
                self._pieces += 1
        except StoreFull as error:
            self.on_full(error)
        else:
            self.error = None

    async def release_reserve(self, index: Index) -> None:
        """Deletes the reserve, once no upload is in flight."""
        assert self.is_full, "uploads would take the space"
        await self._is_idle.wait()
        count = max(self._pieces, _piece_count(index))
        self._pieces = 0
        for number in range(count):
            await self._retry(partial(self._objects.store.delete, layout.reserve_name(number)))

    async def with_reserve[T](self, step: Callable[[], Awaitable[T]], newest: layout.Committed | None) -> T:
        """Runs a step of the writer's start, which has to succeed on a full store too, or nothing is ever pruned."""
        failures = 0
        while True:
            try:
                return await self._retry(step)
            except StoreFull as error:
                self.on_full(error)
                failures += 1
                if failures == 1:
                    await self.release_reserve(newest.contents if newest else Index())
                elif failures == 2 and newest is not None:
                    await self.delete_spare_manifests(newest.sequence, newest.manifest.writer)
                else:
                    if failures == 3:
                        self._log.error(f"The store is full, and has no reserve left: add space. Retrying: {error}")
                    await asyncio.sleep(RETRY_S)

    async def delete_spare_manifests(self, newest: int, writer: int) -> None:
        """Deletes the manifests before the newest two, except for the writer's first, whose sequence is `writer`.

        This is the last resort, as for format 1, which has no reserve. Readers then find the newest by a listing.
        """
        assert self.is_full, "readers need these manifests to find the newest without a listing"
        first = await self._retry(partial(manifests.end_of_run, self._objects, newest, -1))
        for sequence in range(first, newest - 1):
            if sequence != writer:
                await self._retry(partial(self._objects.store.delete, layout.manifest_name(sequence)))


def _piece_count(index: Index) -> int:
    return 1 + RESERVED_INDEXES * index.ByteSize() // PIECE_BYTES
