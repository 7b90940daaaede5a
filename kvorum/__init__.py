"""What all parts of kvorum share, and what users import: `from kvorum import Client`."""

from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from kvorum.client.aio import AsyncClient as AsyncClient
    from kvorum.client.blocking import Client as Client
    from kvorum.client.blocking_holding import Lock as Lock
    from kvorum.client.blocking_leases import Lease as Lease
    from kvorum.client.blocking_recipes import Attempt as Attempt
    from kvorum.client.blocking_watching import Watch as Watch
    from kvorum.client.faults import AuthError as AuthError
    from kvorum.client.faults import Busy as Busy
    from kvorum.client.faults import Closed as Closed
    from kvorum.client.faults import Compacted as Compacted
    from kvorum.client.faults import Conflict as Conflict
    from kvorum.client.faults import EtcdError as EtcdError
    from kvorum.client.faults import InvalidRequest as InvalidRequest
    from kvorum.client.faults import LeaseNotFound as LeaseNotFound
    from kvorum.client.faults import LockError as LockError
    from kvorum.client.faults import LockLost as LockLost
    from kvorum.client.faults import LockTimeout as LockTimeout
    from kvorum.client.faults import LoginFailed as LoginFailed
    from kvorum.client.faults import NoSpace as NoSpace
    from kvorum.client.faults import NotLeader as NotLeader
    from kvorum.client.faults import PermissionDenied as PermissionDenied
    from kvorum.client.faults import Refused as Refused
    from kvorum.client.faults import RolledBack as RolledBack
    from kvorum.client.faults import Timeout as Timeout
    from kvorum.client.faults import Unavailable as Unavailable
    from kvorum.client.operations import Delete as Delete
    from kvorum.client.operations import Get as Get
    from kvorum.client.operations import Key as Key
    from kvorum.client.operations import Put as Put
    from kvorum.client.operations import Txn as Txn
    from kvorum.client.operations import exists as exists
    from kvorum.client.operations import missing as missing
    from kvorum.client.settings import TLS as TLS
    from kvorum.client.transactions import AsyncAttempt as AsyncAttempt
    from kvorum.client.values import Change as Change
    from kvorum.client.values import Event as Event
    from kvorum.client.values import KeyValue as KeyValue
    from kvorum.client.values import Page as Page

__version__: Final = "0.3.0"

API_VERSION: Final = "3.7.0"
"""The level of the v3 API that kvorum speaks, as `/version`, `Status` and `--version` report it."""

_HOMES: Final = {
    "kvorum.client.aio": ("AsyncClient",),
    "kvorum.client.blocking": ("Client",),
    "kvorum.client.blocking_holding": ("Lock",),
    "kvorum.client.blocking_leases": ("Lease",),
    "kvorum.client.blocking_recipes": ("Attempt",),
    "kvorum.client.blocking_watching": ("Watch",),
    "kvorum.client.settings": ("TLS",),
    "kvorum.client.transactions": ("AsyncAttempt",),
    "kvorum.client.faults": (
        *("AuthError", "Busy", "Closed", "Compacted", "Conflict", "EtcdError", "InvalidRequest", "LeaseNotFound"),
        *("LockError", "LockLost", "LockTimeout", "LoginFailed", "NoSpace", "NotLeader", "PermissionDenied", "Refused"),
        *("RolledBack", "Timeout", "Unavailable"),
    ),
    "kvorum.client.operations": ("Delete", "Get", "Key", "Put", "Txn", "exists", "missing"),
    "kvorum.client.values": ("Change", "Event", "KeyValue", "Page"),
}
"""Where the client library's names live. They are loaded when first asked for: no server process needs them."""


def __getattr__(name: str) -> Any:
    for home, names in _HOMES.items():
        if name in names:
            from importlib import import_module

            value = globals()[name] = getattr(import_module(home), name)
            return value
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *(name for names in _HOMES.values() for name in names)})
