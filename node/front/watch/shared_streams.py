"""Keeps one range's events from delaying the other watches of a proxy's stream, which belong to other clients.

Pausing such a stream would make all of them catch up. So the member *evicts* the watch that would fill it, and the
proxy continues that one on another stream. It may then read a large response again for each of its clients.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

from kvorum.base.protocol.watch_replies import FRAGMENT, Reply, watch_id_field
from kvorum.base.timers import CallLater
from kvorum.base.wire.admission.accounts import RESPONSES, SMALL_BYTES, WAIT, Account, Charge
from kvorum.base.wire.call import CallbackCall
from kvorum.base.wire.limits import ConnectionLimits
from kvorum.node.front.keyspaces.calls import KeyspaceCalls
from kvorum.node.front.watch.groups import WatchSpec
from kvorum.node.links.requests import INTERNAL_USER, Op
from kvorum.pb.mvcc_pb2 import Event
from kvorum.pb.varint import read_varint

BUSY_BYTES: Final = 2 << 20
"""A shared stream that has queued this much takes only small responses."""

LARGE_BYTES: Final = 4 << 20
"""Apply pins a larger revision with several events, so no compaction cancels its watch during the move."""

MAX_QUEUED_BYTES: Final = 8 << 20
"""A shared stream pauses at this size, which only small responses or a single huge event can reach."""

RETAIN_S: Final = 3.0

FIRST_ID: Final = watch_id_field(1)
"""That of the first watch on a proxy's stream. Any other ID would need its own copy of a retained response."""

RENEW_PIN_S: Final = 1.0
MAX_RENEWALS: Final = 30
"""The proxy does not continue an evicted watch whose last client has just left."""


def renew_pin(calls: KeyspaceCalls, revision: int, on_done: Callable[[object], None] = lambda _outcome: None) -> None:
    """Callers repeat it every second, so an error needs no handling."""
    calls.read(CallbackCall(on_done, on_done), Op.RENEW_PIN, revision.to_bytes(8), user=INTERNAL_USER)


def first_revision(reply: Reply) -> int:
    events = reply.tails[0].removeprefix(FRAGMENT)
    size_bytes, start = read_varint(events, 1)
    return Event.FromString(events[start : start + size_bytes]).kv.mod_revision


def last_revision(reply: Reply) -> int:
    """The revision of a reply's last event. The reply caches it, because many streams may share that."""
    if not reply.last_revision:
        events, start, end = reply.tails[-1].removeprefix(FRAGMENT), 0, 0
        while end < len(events):
            size_bytes, start = read_varint(events, end + 1)
            end = start + size_bytes
        reply.last_revision = Event.FromString(events[start:end]).kv.mod_revision
    return reply.last_revision


def delays_others(reply: Reply, watches: int, queued_bytes: int) -> bool:
    size_bytes = reply.size_bytes
    if size_bytes <= SMALL_BYTES:
        return False
    # A stream that fills up between the watches of one registration always pauses.
    would_split = watches > 1 and queued_bytes + (watches - 1) * size_bytes > ConnectionLimits.high_water_bytes
    return would_split or queued_bytes > BUSY_BYTES or (size_bytes > LARGE_BYTES and reply.events > 1)


class EvictionPins:
    """Keeps a large revision pinned until the watches that it has evicted are back, which a slow link delays."""

    def __init__(self, call_later: CallLater, calls: KeyspaceCalls) -> None:
        self._call_later, self._calls = call_later, calls
        self.absent: dict[int, int] = {}
        """The number of watches, by revision."""

    def on_evicted(self, revision: int, watches: int) -> None:
        if revision not in self.absent:
            self._call_later(RENEW_PIN_S, partial(self._renew, revision, MAX_RENEWALS))
        self.absent[revision] = self.absent.get(revision, 0) + watches

    def on_continued(self, revision: int) -> None:
        if self.absent.get(revision):
            self.absent[revision] -= 1

    def close(self) -> None:
        self.absent = dict.fromkeys(self.absent, 0)

    def _renew(self, revision: int, remaining: int) -> None:
        if remaining and self.absent[revision]:
            renew_pin(self._calls, revision)
            self._call_later(RENEW_PIN_S, partial(self._renew, revision, remaining - 1))
        else:
            del self.absent[revision]


class LargeReplies:
    """The large responses that proxies have just needed. All streams that read one again share its buffer."""

    def __init__(self, call_later: CallLater) -> None:
        self._call_later = call_later
        self._replies: dict[tuple[WatchSpec, int], tuple[Reply, int, Charge]] = {}

    def add(self, spec: WatchSpec, reply: Reply, last: int, account: Account) -> None:
        """`reply` has all events up to the revision `last`. It is retained only while memory is ample."""
        size_bytes = 2 * reply.size_bytes  # with its framed copy
        if reply.size_bytes <= LARGE_BYTES or not account.fits(WAIT, 4 * size_bytes):
            return
        if (spec, first := first_revision(reply)) not in self._replies:
            unframed = Reply(reply.header, reply.tails, reply.events)
            self._replies[spec, first] = unframed, last, Charge(account, RESPONSES, size_bytes)
            self._call_later(RETAIN_S, partial(self._replies.__delitem__, (spec, first)))

    def get(self, spec: WatchSpec, first: int) -> tuple[Reply, int] | None:
        """The response and its last revision."""
        entry = self._replies.get((spec, first))
        return None if entry is None else entry[:2]
