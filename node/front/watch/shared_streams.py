"""Keeps one range's events from delaying the other watches of a proxy's stream, which belong to other clients.

Pausing such a stream would make all of them catch up. So the member *evicts* the watch that would fill it, and the
proxy continues that one on another stream. It may then read a large response again for each of its clients.
"""

from functools import partial
from typing import Final

from kvorum.base.protocol.watch_replies import Reply, watch_id_field
from kvorum.base.timers import CallLater
from kvorum.base.wire.admission.accounts import RESPONSES, SMALL_BYTES, WAIT, Account, Charge
from kvorum.node.front.watch.groups import WatchSpec

BUSY_BYTES: Final = 2 << 20
"""A shared stream that has queued this much takes only small responses."""

LARGE_BYTES: Final = 4 << 20
"""Apply pins a larger revision with several events, so no compaction cancels its watch during the move."""

MAX_QUEUED_BYTES: Final = 8 << 20
"""A shared stream pauses at this size, which only small responses or a single huge event can reach."""

RETAIN_S: Final = 3.0

FIRST_ID: Final = watch_id_field(1)
"""That of the first watch on a proxy's stream. Any other ID would need its own copy of a retained response."""


def delays_others(reply: Reply, queued_bytes: int) -> bool:
    is_large = reply.size_bytes > LARGE_BYTES and reply.events > 1
    return is_large or (reply.size_bytes > SMALL_BYTES and queued_bytes > BUSY_BYTES)


class LargeReplies:
    """The large responses that proxies have just needed. All streams that read one again share its buffer."""

    def __init__(self, call_later: CallLater) -> None:
        self._call_later = call_later
        self._replies: dict[tuple[WatchSpec, int], tuple[Reply, int, Charge]] = {}

    def add(self, spec: WatchSpec, first: int, last: int, reply: Reply, account: Account) -> None:
        """`reply` has all events of these revisions."""
        size_bytes = 2 * reply.size_bytes  # with its framed copy
        if reply.size_bytes > LARGE_BYTES and (spec, first) not in self._replies and account.fits(WAIT, 4 * size_bytes):
            unframed = Reply(reply.header, reply.tails, reply.events)
            self._replies[spec, first] = unframed, last, Charge(account, RESPONSES, size_bytes)
            self._call_later(RETAIN_S, partial(self._replies.__delitem__, (spec, first)))

    def get(self, spec: WatchSpec, first: int) -> tuple[Reply, int] | None:
        """The response and its last revision."""
        entry = self._replies.get((spec, first))
        return None if entry is None else entry[:2]
