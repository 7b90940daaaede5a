"""The options of a watch as flags, which members and proxies use in the keys of their shared watches."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from kvorum.pb.rpc_pb2 import WatchCreateRequest

NOPUT: Final = 1
NODELETE: Final = 2
PREV: Final = 4
FRAGMENT: Final = 8

RESUMED: Final = 16
"""It continues a watch that a server has suspended. A compaction cancels it only if the member has lost its events."""

FILTERS: Final = {NOPUT: 0, NODELETE: 1, RESUMED: 0x4B56}
"""The values in a create's `filters`. RESUMED is an extension for proxies, which other servers ignore (W23)."""


def flags_of(request: WatchCreateRequest) -> int:
    flags = (PREV if request.prev_kv else 0) | (FRAGMENT if request.fragment else 0)
    if request.filters:
        flags |= sum(flag for flag, value in FILTERS.items() if value in request.filters)
    return flags
