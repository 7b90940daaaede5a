"""python-etcd3's lock: one key with a random value. It does not exclude `kvorum.Client.lock`, which is fair, renews
itself and is compatible with the Go client."""

from __future__ import annotations

import time
import uuid
from contextlib import suppress
from types import TracebackType
from typing import TYPE_CHECKING, Self

from kvorum.client.exceptions import LeaseNotFound
from kvorum.etcd3.exceptions import LockNotAcquired, RevisionCompactedError, WatchTimedOut
from kvorum.etcd3.leases import Lease
from kvorum.pb import rpc_pb2 as rpc

if TYPE_CHECKING:
    from kvorum.etcd3.client import MultiEndpointEtcd3Client

ENTER_TIMEOUT_S = 10.0


class Lock:
    """A lock that ends `ttl` seconds after it was acquired or refreshed."""

    lock_prefix = "/locks/"

    def __init__(self, name: str | bytes, ttl: int = 60, etcd_client: MultiEndpointEtcd3Client | None = None) -> None:
        self.name = name
        self.ttl = ttl
        if etcd_client is not None:  # a subclass may provide it
            self.etcd_client = etcd_client
        text = name.decode() if isinstance(name, bytes) else name
        self.key = self.lock_prefix + text
        self.revision = 0
        """The revision at which the holder acquired the lock, as of the last attempt."""
        self.lease: Lease | None = None
        self.uuid = uuid.uuid1().bytes

    def acquire(self, timeout: float | None = ENTER_TIMEOUT_S) -> bool:
        """Wait up to `timeout` seconds, or indefinitely with None. Returns whether the lock was acquired."""
        client = self.etcd_client
        deadline_at = None if timeout is None else time.monotonic() + timeout
        lease = client.lease(self.ttl)
        try:
            while True:
                acquired, responses = client.transaction(
                    compare=[client.transactions.create(self.key) == 0],
                    success=[client.transactions.put(self.key, self.uuid, lease=lease)],
                    failure=[client.transactions.get(self.key)],
                )
                if acquired:
                    self.lease = lease
                    self.revision = responses[0].response_put.header.revision
                    return True
                ((_, holder),) = responses[0]
                self.revision = holder.mod_revision
                remaining_s = None if deadline_at is None else deadline_at - time.monotonic()
                if remaining_s is not None and remaining_s <= 0:
                    return False
                with suppress(WatchTimedOut, RevisionCompactedError):
                    client.watch_once_response(
                        self.key,
                        timeout=remaining_s,
                        start_revision=holder.response_header.revision + 1,
                        filters=[rpc.WatchCreateRequest.NOPUT],
                    )
                # After the wait, so that the holder gets the whole TTL.
                if lease.refresh()[0].TTL <= 0:
                    lease = client.lease(self.ttl)
        finally:
            if self.lease is not lease:
                with suppress(LeaseNotFound):
                    lease.revoke()

    def release(self) -> bool:
        """Release the lock. Returns whether it was still held."""
        client = self.etcd_client
        released, _ = client.transaction(
            compare=[client.transactions.value(self.key) == self.uuid],
            success=[client.transactions.delete(self.key)],
            failure=[],
        )
        return released

    def refresh(self) -> list[rpc.LeaseKeepAliveResponse]:
        """Renew the lock's lease. Raises ValueError if the lock was never acquired."""
        if self.lease is None:
            raise ValueError("No lease associated with this lock - have you acquired the lock yet?")
        return self.lease.refresh()

    def is_acquired(self) -> bool:
        """Query the server for whether this object holds the lock."""
        value, _ = self.etcd_client.get(self.key)
        return bool(value == self.uuid)

    def __enter__(self) -> Self:
        """Raises LockNotAcquired after 10 seconds; the block never runs without the lock."""
        if not self.acquire(ENTER_TIMEOUT_S):
            raise LockNotAcquired(f"another client has held the lock {self.name!r} for {ENTER_TIMEOUT_S:.0f} s")
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.release()
