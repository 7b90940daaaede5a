"""Charges the pool for watches, and lets new ones wait while they do not fit.

Clients take a rejected watch as final, and closing its stream would cost them the others. So it waits, while the
stream's cancellations and progress requests pass it.
"""

from collections import deque
from collections.abc import Callable
from typing import Final

from kvorum.base.wire.admission.accounts import INPUT, REJECT, Account, Charge
from kvorum.base.wire.admission.waiters import Waiters
from kvorum.pb.rpc_pb2 import WatchRequest

WATCH_BYTES: Final = 2 << 10
KEY_COPIES: Final = 3

REQUEST_OVERHEAD_BYTES: Final = 128
MAX_WAITING_BYTES: Final = 1 << 20

RESUME_BATCH: Final = 128
"""A watch is charged only once it is authorized, so the waiting ones resume in batches."""


def watch_bytes(key: bytes, range_end: bytes) -> int:
    return WATCH_BYTES + KEY_COPIES * (len(key) + len(range_end))


class WaitingWatches:
    """The waiting requests of one stream. `handle` gets each of them once it fits, in order."""

    def __init__(self, waiters: Waiters, account: Account, handle: Callable[[bytes], None]) -> None:
        self._waiters, self._account, self._handle = waiters, account, handle
        self._requests: deque[bytes] = deque()
        self._watch_ids: set[int] = set()
        self._charge = Charge(account, INPUT)

    @property
    def is_full(self) -> bool:
        """Whether the stream must not be read."""
        return self._charge.size_bytes >= (MAX_WAITING_BYTES if self._account.fits(REJECT) else MAX_WAITING_BYTES // 64)

    def hold(self, request: WatchRequest, message: bytes) -> bool:
        """Returns whether the request waits. A cancellation does if it names a waiting watch."""
        if request.HasField("create_request") and (self._requests or not self._account.fits_watch()):
            self._watch_ids.add(request.create_request.watch_id)
        elif not (request.cancel_request.watch_id and request.cancel_request.watch_id in self._watch_ids):
            return False
        if not self._requests:
            self._waiters.add(self, self._account, self._try_resume)
        self._requests.append(message)
        self._charge.resize(self._charge.size_bytes + len(message) + REQUEST_OVERHEAD_BYTES)
        return True

    def close(self) -> None:
        self._waiters.remove(self)
        self._requests.clear()
        self._charge.resize(0)

    def _try_resume(self) -> bool:
        for _ in range(RESUME_BATCH):
            # Its own waiting requests must not be the reason for which it waits.
            if not (self._requests and self._account.fits_watch(-self._charge.size_bytes)):
                break
            message = self._requests.popleft()
            self._charge.resize(self._charge.size_bytes - len(message) - REQUEST_OVERHEAD_BYTES)
            if not self._requests:
                self._watch_ids.clear()
            self._handle(message)
        return not self._requests
