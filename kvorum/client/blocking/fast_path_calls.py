"""The calls of a blocking client that can take the short cut."""

from __future__ import annotations

from kvorum.client.calls.auth import UserCalls
from kvorum.client.calls.cluster import AdministrationCalls
from kvorum.client.calls.kv import KeyCalls
from kvorum.client.interfaces import Asks


class ShortcutCalls(KeyCalls, AdministrationCalls, UserCalls):
    """See `ShortcutCore`."""

    def __init__(self, core: Asks) -> None:
        self._core = core
