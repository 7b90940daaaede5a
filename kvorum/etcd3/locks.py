"""python-etcd3's lock: one key with a random value. It does not exclude `kvorum.Client.lock`, which is fair, renews
itself and is compatible with the Go client."""

from __future__ import annotations

import threading
import time
import uuid
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary

from kvorum.client import forks
from kvorum.client.blocking.runner import Runner
from kvorum.client.blocking.scoped import Scoped
from kvorum.client.exceptions import LeaseNotFound
from kvorum.client.interrupts import Undo
from kvorum.etcd3.exceptions import LockNotAcquired, RevisionCompactedError, WatchTimedOut
from kvorum.etcd3.leases import Lease
from kvorum.pb import rpc_pb2 as rpc

if TYPE_CHECKING:
    from kvorum.etcd3.client import MultiEndpointEtcd3Client

ENTER_TIMEOUT_S = 10.0


class Lock(Scoped, forks.Checked):
    """A lock that ends `ttl` seconds after it was acquired or refreshed.

    `with` raises LockNotAcquired after 10 seconds; the block never runs without the lock.
    """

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
        self._acquired: dict[threading.Thread, tuple[int, Lease | None]] = {}
        """The key's revision and lease for each thread, because threads that share the object share its value. The
        lease is None if the thread gave up waiting for another of them."""
        self._entered_by: WeakKeyDictionary[Undo, threading.Thread] = WeakKeyDictionary()
        forks.register(self)

    @property
    def _runner(self) -> Runner:  # type: ignore[override]
        return self.etcd_client.db._runner

    def acquire(self, timeout: float | None = ENTER_TIMEOUT_S) -> bool:
        """Wait up to `timeout` seconds, or indefinitely with None. Returns whether the lock was acquired."""
        undo = Undo()
        try:
            return self._acquire(timeout, undo)
        except BaseException:
            self._runner.undo(undo)
            raise

    def _acquire(self, timeout: float | None, undo: Undo) -> bool:
        client = self.etcd_client
        deadline_at = None if timeout is None else time.monotonic() + timeout
        lease = client.lease(self.ttl)
        while True:
            undo.add(partial(self._revoke_in_loop, lease))
            acquired, responses = client.transaction(
                compare=[client.transactions.create(self.key) == 0],
                success=[client.transactions.put(self.key, self.uuid, lease=lease)],
                failure=[client.transactions.get(self.key)],
            )
            if acquired:
                self.lease = lease
                self.revision = revision = responses[0].response_put.header.revision
                self._acquired[threading.current_thread()] = revision, lease
                return True
            ((value, holder),) = responses[0]
            self.revision = holder.mod_revision
            remaining_s = None if deadline_at is None else deadline_at - time.monotonic()
            if remaining_s is not None and remaining_s <= 0:
                if value == self.uuid:
                    self._acquired.setdefault(threading.current_thread(), (holder.create_revision, None))
                with suppress(LeaseNotFound):
                    lease.revoke()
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

    def release(self) -> bool:
        """Release the lock. Returns whether it was still held. A forked child does not hold its parent's lock."""
        client = self.etcd_client
        revision, lease = self._own()
        if revision and lease is None:
            return False
        compare = [client.transactions.value(self.key) == self.uuid]
        if revision:
            compare.append(client.transactions.create(self.key) == revision)
        try:
            released, responses = client.transaction(
                compare, [client.transactions.get(self.key), client.transactions.delete(self.key)], []
            )
        except BaseException:
            self._runner.undo(Undo(partial(self._revoke_in_loop, lease)))
            raise
        if released:
            ((_, deleted),) = responses[0]
            for thread, (acquired_at, _) in self._acquired.copy().items():
                if acquired_at == deleted.create_revision or not thread.is_alive():
                    self._acquired.pop(thread, None)
        return released

    def refresh(self) -> list[rpc.LeaseKeepAliveResponse]:
        """Renew the lock's lease. Raises ValueError if the lock was never acquired."""
        _, lease = self._own()
        if lease is None:
            raise ValueError("No lease associated with this lock - have you acquired the lock yet?")
        return lease.refresh()

    def is_acquired(self) -> bool:
        """Query the server for whether this object holds the lock."""
        value, metadata = self.etcd_client.get(self.key)
        revision, lease = self._own()
        if metadata is None or value != self.uuid:
            return False
        return not revision or (lease is not None and metadata.create_revision == revision)

    def _own(self) -> tuple[int, Lease | None]:
        """The calling thread's acquisition. A thread without one acts for the object, and gets revision 0."""
        return self._acquired.get(threading.current_thread(), (0, self.lease))

    def _revoke_in_loop(self, lease: Lease | None) -> object:
        from kvorum.client.leases import revoke_before_expiry

        core = self.etcd_client.db._inner._core
        return lease and core.cleanup.spawn(revoke_before_expiry(core, lease.id, lease.ttl))

    def _enter(self, block: Undo) -> None:
        thread = threading.current_thread()
        before = self._acquired.get(thread)

        def revoke_if_acquired() -> object:
            own = acquired or self._acquired.get(thread)
            return None if own is None or own is before else self._revoke_in_loop(own[1])

        acquired = None
        block.add(revoke_if_acquired)
        if not self.acquire(ENTER_TIMEOUT_S):  # a subclass may override it
            raise LockNotAcquired(f"another client has held the lock {self.name!r} for {ENTER_TIMEOUT_S:.0f} s")
        acquired = self._acquired.get(thread)
        if acquired is not None:
            self._entered_by[block] = thread

    def _exit(self, block: Undo | None) -> None:
        thread = None if block is None else self._entered_by.get(block)
        if thread is None or thread in self._acquired:  # otherwise it was released, and another thread may hold it
            self.release()

    def _after_fork(self) -> None:
        self.uuid, self.lease, self._acquired = uuid.uuid4().bytes, None, {}
