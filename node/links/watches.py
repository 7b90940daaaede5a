"""Encodes the IPC messages between the fronts and the watch process: requests (WATCHES) and events (DELIVERIES).

A front registers under a *handle*, a number that it never reuses; deliveries for a cancelled handle are dropped. Live
registrations of one front for the same events form a *group*, so an event is addressed once for all of them.

A front's creates and marker requests complete in order (`COMPLETED`), each with a store revision read after the
request. DELIVERIES items are in revision order:

    COMPLETED  the next n creates and marker requests are complete, with the revision and the state of authentication
    LIVE       a registration has joined a group and has all its events below a revision
    EVENTS     events of one revision, for live groups
    CAUGHT_UP  past events for registrations that are behind, and the last revision covered
    SLICE      a large CAUGHT_UP, after which each registration waits for the front's CONTINUE or CANCEL
    REFERENCES a SLICE whose events are packed `References`
    BEHIND     some groups are dissolved, and each of their registrations catches up from its position
    COMPACTED  a registration is cancelled: its next revision is compacted
    FAILED     a registration is cancelled: the store cannot read its next revision
    OVERSIZED  registrations are cancelled: the front reads their next revision from apply, and registers them again
    PART       the next encoded events of a large EVENTS or CAUGHT_UP item, which follows with the rest
    PROBE      requests the front's `Positions` above a pinned revision
    LOSSES     encoded `AccessLosses`, which precede the events of all later revisions

COMPLETED, LIVE, BEHIND, PROBE and past events carry the revision up to which all live groups are served; EVENTS implies
the previous revision.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from enum import IntEnum
from functools import lru_cache
from typing import Final, NamedTuple

from kvorum.node.links.events import POSITIONS, Item, Positions


class WatchCommand(IntEnum):
    CREATE = 1
    CANCEL = 2
    MARKER_REQUEST = 3
    CONTINUE = 4
    POSITIONS = Item.PROBE


class WatchDelivery(IntEnum):
    COMPLETED = 1
    LIVE = 2
    EVENTS = 3
    CAUGHT_UP = 4
    BEHIND = 5
    COMPACTED = 6
    FAILED = 7
    PART = 8
    OVERSIZED = 9
    SLICE = 10
    REFERENCES = 11
    PROBE = 12
    LOSSES = 13


class Create(NamedTuple):
    """A new registration for (key, range_end) as in the API. `start` 0 means after the response's revision.

    Only the front acts on the flag `FRAGMENT`, but it also separates groups.
    """

    handle: int
    key: bytes
    range_end: bytes
    start: int
    flags: int


class Continue(NamedTuple):
    """The front has sent a registration's slice, and can take the next."""

    handle: int


_CREATE: Final = struct.Struct("<BBxxQqII")  # item, flags, handle, start, lengths of key and range_end
_CANCEL: Final = struct.Struct("<BxxxQ")
MARKER_REQUEST: Final = struct.pack("<Bxxx", WatchCommand.MARKER_REQUEST)


def encode_create(create: Create) -> bytes:
    handle, key, range_end, start, flags = create
    return _CREATE.pack(WatchCommand.CREATE, flags, handle, start, len(key), len(range_end)) + key + range_end


def encode_cancel(handle: int) -> bytes:
    return _CANCEL.pack(WatchCommand.CANCEL, handle)


def encode_continue(handle: int) -> bytes:
    return _CANCEL.pack(WatchCommand.CONTINUE, handle)


def decode_watches(data: bytes, offset: int = 0) -> Iterator[Create | Continue | Positions | int | None]:
    """Decodes the items from `offset`. An integer is the handle of a cancel, and None a marker request."""
    total = len(data)
    while offset < total:
        item = data[offset]
        if item == WatchCommand.CREATE:
            _, flags, handle, start, key_bytes, end_bytes = _CREATE.unpack_from(data, offset)
            offset += _CREATE.size
            end = offset + key_bytes
            yield Create(handle, data[offset:end], data[end : end + end_bytes], start, flags)
            offset = end + end_bytes
        elif item in (WatchCommand.CANCEL, WatchCommand.CONTINUE):
            handle = _CANCEL.unpack_from(data, offset)[1]
            yield handle if item == WatchCommand.CANCEL else Continue(handle)
            offset += _CANCEL.size
        elif item == WatchCommand.POSITIONS:
            yield Positions(*POSITIONS.unpack_from(data, offset)[1:])
            offset += POSITIONS.size
        else:
            assert item == WatchCommand.MARKER_REQUEST, f"a front sent an item {item}"
            yield None
            offset += len(MARKER_REQUEST)


# Each item of DELIVERIES begins with: item, count, number of events, length of what follows the header, revision.
ITEM: Final = struct.Struct("<BxxxIIIQ")
ITEM_BYTES: Final = ITEM.size
PAIR: Final = struct.Struct("<QQ")
_EVENTS: Final = int(WatchDelivery.EVENTS)  # an enum member lookup costs as much as a call


def encode_completed(count: int, revision: int, auth_enabled: bool, access_version: int) -> bytes:
    """A COMPLETED item. Its event count field holds whether authentication was enabled, and its body the version."""
    return ITEM.pack(WatchDelivery.COMPLETED, count, auth_enabled, 8, revision) + access_version.to_bytes(8, "little")


def encode_losses_delivery(encoded: bytes) -> bytes:
    return ITEM.pack(WatchDelivery.LOSSES, 0, 0, len(encoded), 0) + encoded


def encode_live(handle: int, group: int, next_revision: int) -> bytes:
    """A LIVE item: everything below `next_revision` was delivered."""
    return ITEM.pack(WatchDelivery.LIVE, 0, 0, PAIR.size, next_revision) + PAIR.pack(handle, group)


def encode_events(revision: int, groups: list[int], event_count: int, events: bytes) -> bytes:
    """An EVENTS item; `events` is field `events` of a WatchResponse as it goes to clients, `event_count` how many."""
    count = len(groups)
    return _events_head(count).pack(_EVENTS, count, event_count, 8 * count + len(events), revision, *groups) + events


@lru_cache
def _events_head(group_count: int) -> struct.Struct:
    return struct.Struct(f"{ITEM.format}{group_count}Q")


def encode_caught_up(
    served: int, current: int, handles: list[int], event_count: int, events_bytes: int, item: WatchDelivery
) -> bytes:
    """An item of past events up to those events, which end at `served`. `current` is the store's revision."""
    count = len(handles)
    head = ITEM.pack(item, count, event_count, 8 + 8 * count + events_bytes, served)
    return head + struct.pack(f"<{count + 1}Q", current, *handles)


def encode_oversized(revision: int, current: int, handles: list[int]) -> bytes:
    """An OVERSIZED item. `current` is the revision up to which the live groups are served."""
    count = len(handles)
    return ITEM.pack(WatchDelivery.OVERSIZED, count, 0, 8 + 8 * count, revision) + struct.pack(
        f"<{count + 1}Q", current, *handles
    )


def encode_events_part(events: bytes) -> bytes:
    return ITEM.pack(WatchDelivery.PART, 0, 0, len(events), 0) + events


def encode_behind(current: int, groups: list[int]) -> bytes:
    count = len(groups)
    return ITEM.pack(WatchDelivery.BEHIND, count, 0, 8 * count, current) + struct.pack(f"<{count}Q", *groups)


def encode_probe(current: int, pinned: int) -> bytes:
    return ITEM.pack(WatchDelivery.PROBE, 0, 0, 8, current) + pinned.to_bytes(8, "little")


def encode_compacted(handle: int, compacted: int) -> bytes:
    return ITEM.pack(WatchDelivery.COMPACTED, 0, 0, 8, compacted) + handle.to_bytes(8, "little")


def encode_failed(handle: int, error: str) -> bytes:
    body = handle.to_bytes(8, "little") + error.encode()
    return ITEM.pack(WatchDelivery.FAILED, 0, 0, len(body), 0) + body
