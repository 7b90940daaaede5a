"""kvorum's public API: `from kvorum import Client`. Names are imported on first use, since servers need none.

PYTEST_DONT_REWRITE: otherwise pytest, whose plugin this package contains, warns if it was imported earlier.
"""

from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from kvorum import embed as embed
    from kvorum.base.wire.limits import ClientLimits
    from kvorum.client.aio import AsyncClient
    from kvorum.client.blocking.client import Client
    from kvorum.client.blocking.leases import Lease
    from kvorum.client.blocking.locks import Lock, Term
    from kvorum.client.blocking.recipes import (
        Attempt,
        Barrier,
        DoubleBarrier,
        Live,
        Mirror,
        PriorityQueue,
        Queue,
        Registration,
        Service,
    )
    from kvorum.client.blocking.watch import Watch, WatchReplies
    from kvorum.client.exceptions import (
        AuthError,
        Busy,
        Closed,
        Compacted,
        Conflict,
        Corrupt,
        EtcdError,
        FutureRevision,
        InvalidRequest,
        LeaseNotFound,
        LockError,
        LockLost,
        LockTimeout,
        LoginFailed,
        NoSpace,
        NotLeader,
        PermissionDenied,
        Refused,
        RolledBack,
        Timeout,
        Unavailable,
    )
    from kvorum.client.leases import AsyncLease
    from kvorum.client.operations import Condition, Delete, Get, Key, Operation, Put, Txn, exists, missing
    from kvorum.client.recipes.barriers import AsyncBarrier, AsyncDoubleBarrier
    from kvorum.client.recipes.contents import LiveSnapshot
    from kvorum.client.recipes.live import AsyncLive
    from kvorum.client.recipes.locks import AsyncLock, AsyncTerm, Contender, LockInfo
    from kvorum.client.recipes.mirror import AsyncMirror
    from kvorum.client.recipes.naming import Address, AsyncService, Instances
    from kvorum.client.recipes.queues import AsyncPriorityQueue, AsyncQueue
    from kvorum.client.recipes.registration import AsyncRegistration
    from kvorum.client.recipes.stm import AsyncAttempt
    from kvorum.client.settings import TLS
    from kvorum.client.values import (
        Alarm,
        Change,
        Deleted,
        Done,
        Event,
        Keyspace,
        KeyspaceSettings,
        KeyValue,
        LeaseInfo,
        Member,
        Page,
        Permission,
        Snapshot,
        Status,
        StoreHash,
        Written,
    )
    from kvorum.client.watch import AsyncWatch, AsyncWatchReplies

__all__ = [
    "API_VERSION", "TLS", "Address", "Alarm", "AsyncAttempt", "AsyncBarrier", "AsyncClient", "AsyncDoubleBarrier",
    "AsyncLease", "AsyncLive", "AsyncLock", "AsyncMirror", "AsyncPriorityQueue", "AsyncQueue", "AsyncRegistration",
    "AsyncService", "AsyncTerm", "AsyncWatch", "AsyncWatchReplies", "Attempt", "AuthError", "Barrier", "Busy", "Change",
    "Client", "ClientLimits", "Closed", "Compacted", "Condition", "Conflict", "Contender", "Corrupt", "Delete",
    "Deleted", "Done", "DoubleBarrier", "EtcdError", "Event", "FutureRevision", "Get", "Instances", "InvalidRequest",
    "Key", "KeyValue", "Keyspace", "KeyspaceSettings", "Lease", "LeaseInfo", "LeaseNotFound", "Live", "LiveSnapshot",
    "Lock", "LockError", "LockInfo", "LockLost", "LockTimeout", "LoginFailed", "Member", "Mirror", "NoSpace",
    "NotLeader", "Operation", "Page", "Permission", "PermissionDenied", "PriorityQueue", "Put", "Queue", "Refused",
    "Registration", "RolledBack", "Service", "Snapshot", "Status", "StoreHash", "Term", "Timeout", "Txn", "Unavailable",
    "Watch", "WatchReplies", "Written", "exists", "missing",
]  # fmt: skip

__version__: Final = "0.43.0"

API_VERSION: Final = "3.7.0"
"""The version of etcd's API that kvorum implements, as `/version`, `Status` and `--version` report it."""

_MODULES: Final = {
    "kvorum.client.aio": "AsyncClient",
    "kvorum.client.blocking.client": "Client",
    "kvorum.client.blocking.locks": "Lock Term",
    "kvorum.client.blocking.leases": "Lease",
    "kvorum.client.blocking.recipes": (
        "Attempt Barrier DoubleBarrier Live Mirror PriorityQueue Queue Registration Service"
    ),
    "kvorum.client.blocking.watch": "Watch WatchReplies",
    "kvorum.client.settings": "TLS",
    "kvorum.client.recipes.stm": "AsyncAttempt",
    "kvorum.client.recipes.locks": "AsyncLock AsyncTerm Contender LockInfo",
    "kvorum.client.recipes.registration": "AsyncRegistration",
    "kvorum.client.leases": "AsyncLease",
    "kvorum.client.recipes.live": "AsyncLive",
    "kvorum.client.recipes.contents": "LiveSnapshot",
    "kvorum.client.recipes.barriers": "AsyncBarrier AsyncDoubleBarrier",
    "kvorum.client.recipes.mirror": "AsyncMirror",
    "kvorum.client.recipes.queues": "AsyncPriorityQueue AsyncQueue",
    "kvorum.client.recipes.naming": "Address AsyncService Instances",
    "kvorum.client.watch": "AsyncWatch AsyncWatchReplies",
    "kvorum.client.exceptions": (
        "AuthError Busy Closed Compacted Conflict Corrupt EtcdError FutureRevision InvalidRequest LeaseNotFound "
        "LockError LockLost LockTimeout LoginFailed NoSpace NotLeader PermissionDenied Refused RolledBack Timeout "
        "Unavailable"
    ),
    "kvorum.client.operations": "Condition Delete Get Key Operation Put Txn exists missing",
    "kvorum.client.values": (
        "Alarm Change Deleted Done Event KeyValue Keyspace KeyspaceSettings LeaseInfo Member Page Permission Snapshot "
        "Status StoreHash Written"
    ),
    "kvorum.base.wire.limits": "ClientLimits",
}


def __getattr__(name: str) -> Any:
    from importlib import import_module

    if name == "embed":
        return import_module("kvorum.embed")
    for module, names in _MODULES.items():
        if name in names.split():
            value = globals()[name] = getattr(import_module(module), name)
            return value
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
