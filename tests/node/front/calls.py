"""A front's `PendingCalls` without a loop and without links, unless a test gives them."""

from __future__ import annotations

from math import inf
from typing import Any

from kvorum import errors
from kvorum.node.front.blob_files import BlobFiles
from kvorum.node.front.dispatch.calls import PendingCalls
from kvorum.node.front.dispatch.slow_log import SlowCallLog
from kvorum.node.links.frames import Process
from kvorum.node.links.shared_indexes import SharedIndexes
from kvorum.node.slow_log import SlowLog
from tests.fakes import pool_on


def make_calls(**overrides: Any) -> PendingCalls:
    """By default, sent frames are dropped, callbacks run at once, and the clock stands still."""
    defaults: dict[str, Any] = {
        "origin": Process.FRONT,
        "member": 1,
        "incarnation": 1,
        "send": lambda _process, _kind, _payload: None,
        "indexes": SharedIndexes(),
        "call_soon": lambda callback: callback(),
        "call_later": lambda _delay_s, callback: callback(),
        "now": lambda: 0.0,
        "timeout_s": 7.0,
        "timeout_error": lambda _sent_at: errors.TIMEOUT,
        "slow_calls": SlowCallLog(SlowLog(print, inf)),
        "flush": lambda: None,
        "yield_cpu": lambda: None,
        "is_cpu_short": lambda: False,
        "output": pool_on().output,
        "blob_files": BlobFiles(lambda work, on_done: on_done(work()), lambda: 0.0),
    }
    return PendingCalls(**{**defaults, **overrides})
