"""Reads and writes a backup's objects as plain data, by adding and removing their compression and encryption.

A write never replaces an object. It succeeds if the same data is already there, so that a retry after a lost response
is safe, and raises ObjectExists for other data.

Before `backup follow` starts, `probe` tests the store with a small object. It rejects a store that overwrites objects
or does not return a new one, and raises IncompleteListing if a listing omits it. The only objects that this module
deletes are its own probe, and those that other processes left over an hour ago.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import time
from collections.abc import Awaitable, Callable
from typing import Final

from kvorum.tools.backup.interfaces import (
    BackupError,
    IncompleteListing,
    MissingObject,
    ObjectExists,
    ObjectStore,
    SlowListing,
    StoreUnavailable,
)
from kvorum.tools.backup.stores.envelope import key_id_of, seal, unseal
from kvorum.tools.backup.stores.keys import Keys

Offload = Callable[[Callable[[], bytes]], Awaitable[bytes]]

INLINE_BYTES: Final = 64 << 10  # below this, the switch to a thread costs as much as the work
PROBES: Final = "probes"
PROBE_LIFETIME_S: Final = 3600
PROBE_LISTING_S: Final = 10.0
MAX_PROBE_DELETIONS: Final = 10  # per start, so that many locked leftovers do not delay it


class Objects:
    """An `ObjectStore` with the envelope applied. Large objects are converted in a thread."""

    def __init__(self, store: ObjectStore, keys: Keys | None, *, offload: Offload = asyncio.to_thread) -> None:
        self.store = store
        self._keys = keys
        self._offload = offload

    @property
    def key_id(self) -> bytes:
        """The ID of the key that encrypts new objects; empty without one."""
        return key_id_of(self._keys.secrets[0]) if self._keys else b""

    async def read(self, name: str) -> bytes:
        """Returns an object's data. Raises MissingObject, DamagedObject, StoreUnavailable, or WrongKey."""
        return await self._convert(unseal, name, await self.store.get(name))

    async def exists(self, name: str) -> bool:
        """Returns whether an object exists. It reads the object, since a listing may omit it."""
        try:
            await self.store.get(name)
        except MissingObject:
            return False
        return True

    async def write(self, name: str, data: bytes) -> int:
        """Creates an object and returns its stored size. Idempotent: raises ObjectExists only if the data differ."""
        sealed = await self._convert(seal, name, data)
        try:
            await self.store.put(name, sealed)
        except ObjectExists:
            try:
                sealed = await self.store.get(name)
            except MissingObject:
                # S3 also reports a conflict with a put that is still in flight, and that one may fail.
                raise StoreUnavailable(f"another write of the backup's object {name} is in progress") from None
            try:
                existing = await self._convert(unseal, name, sealed)
            except BackupError as error:  # such as the object of a writer with a newer key
                raise ObjectExists(name) from error
            if existing != data:
                raise
        return len(sealed)

    async def probe(self) -> None:
        """Checks that the store has conditional puts, and returns and lists new objects.

        Raises StoreUnavailable if a retry may help, and another BackupError otherwise.
        """
        name = f"{PROBES}/{int(time.time())}-{secrets.token_hex(8)}"
        try:
            listed = await self._check(name)
        except BackupError:
            await self._delete_probe(name)
            raise
        # A newer probe may be that of another process, which is still checking it.
        oldest_in_use = f"{PROBES}/{int(time.time()) - PROBE_LIFETIME_S}"
        for finished in (name, *[other for other in listed if other < oldest_in_use][:MAX_PROBE_DELETIONS]):
            await self._delete_probe(finished)

    async def _check(self, name: str) -> list[str]:
        """Writes, overwrites, reads and lists the probe `name`. Returns the names of all probes."""
        first = seal(name, b"first", self._keys)
        with contextlib.suppress(ObjectExists):  # the store's client retried after a lost response
            await self.store.put(name, first)
        with contextlib.suppress(ObjectExists):
            await self.store.put(name, seal(name, b"second", self._keys))
            raise BackupError(
                "the store ignores conditional puts (If-None-Match), so it cannot fence a second writer: "
                "upgrade it, or use another store"
            )
        try:
            stored = await self.store.get(name)
        except MissingObject:
            stored = None
        if stored != first:
            raise BackupError("the store does not return an object that was just written")
        try:
            async with asyncio.timeout(PROBE_LISTING_S):
                listed = sorted([other async for other in self.store.names(PROBES)])
        except TimeoutError:
            raise SlowListing(f"the store does not list a few objects within {PROBE_LISTING_S:.0f} s") from None
        if name not in listed:
            raise IncompleteListing("the store does not list an object that was just written")
        return listed

    async def _delete_probe(self, name: str) -> None:
        # Object lock may deny this. A later probe tries again.
        with contextlib.suppress(BackupError):
            await self.store.delete(name)

    async def _convert(self, convert: Callable[[str, bytes, Keys | None], bytes], name: str, data: bytes) -> bytes:
        if len(data) <= INLINE_BYTES:
            return convert(name, data, self._keys)
        return await self._offload(lambda: convert(name, data, self._keys))
