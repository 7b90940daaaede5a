"""kvorum's public API: `from kvorum import Client`. Names are imported on first use, since servers need none."""

from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from kvorum.client.aio import AsyncClient
    from kvorum.client.blocking import Client
    from kvorum.client.blocking_holding import Lock, Term
    from kvorum.client.blocking_leases import Lease
    from kvorum.client.blocking_recipes import (
        Attempt,
        Barrier,
        DoubleBarrier,
        Live,
        Mirror,
        PriorityQueue,
        Queue,
        Service,
    )
    from kvorum.client.blocking_watching import Watch, WatchReplies
    from kvorum.client.faults import (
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
    from kvorum.client.holding import AsyncLock, AsyncTerm
    from kvorum.client.leases import AsyncLease
    from kvorum.client.live import AsyncLive
    from kvorum.client.meeting import AsyncBarrier, AsyncDoubleBarrier
    from kvorum.client.mirroring import AsyncMirror
    from kvorum.client.operations import Condition, Delete, Get, Key, Operation, Put, Txn, exists, missing
    from kvorum.client.queues import AsyncPriorityQueue, AsyncQueue
    from kvorum.client.services import Address, AsyncService
    from kvorum.client.settings import TLS
    from kvorum.client.transactions import AsyncAttempt
    from kvorum.client.values import (
        Alarm,
        Change,
        Deleted,
        Done,
        Event,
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
    from kvorum.client.watching import AsyncWatch, AsyncWatchReplies
    from kvorum.wire.limits import ClientLimits

__all__ = [
    "API_VERSION", "TLS", "Address", "Alarm", "AsyncAttempt", "AsyncBarrier", "AsyncClient", "AsyncDoubleBarrier",
    "AsyncLease", "AsyncLive", "AsyncLock", "AsyncMirror", "AsyncPriorityQueue", "AsyncQueue", "AsyncService",
    "AsyncTerm", "AsyncWatch", "AsyncWatchReplies", "Attempt", "AuthError", "Barrier", "Busy", "Change", "Client",
    "ClientLimits", "Closed", "Compacted", "Condition", "Conflict", "Corrupt", "Delete", "Deleted", "Done",
    "DoubleBarrier", "EtcdError", "Event", "FutureRevision", "Get", "InvalidRequest", "Key", "KeyValue", "Lease",
    "LeaseInfo", "LeaseNotFound", "Live", "Lock", "LockError", "LockLost", "LockTimeout", "LoginFailed", "Member",
    "Mirror", "NoSpace", "NotLeader", "Operation", "Page", "Permission", "PermissionDenied", "PriorityQueue", "Put",
    "Queue", "Refused", "RolledBack", "Service", "Snapshot", "Status", "StoreHash", "Term", "Timeout", "Txn",
    "Unavailable", "Watch", "WatchReplies", "Written", "exists", "missing",
]  # fmt: skip

__version__: Final = "0.3.0"

API_VERSION: Final = "3.7.0"
"""The version of etcd's API that kvorum implements, as `/version`, `Status` and `--version` report it."""

_MODULES: Final = {
    "kvorum.client.aio": "AsyncClient",
    "kvorum.client.blocking": "Client",
    "kvorum.client.blocking_holding": "Lock Term",
    "kvorum.client.blocking_leases": "Lease",
    "kvorum.client.blocking_recipes": "Attempt Barrier DoubleBarrier Live Mirror PriorityQueue Queue Service",
    "kvorum.client.blocking_watching": "Watch WatchReplies",
    "kvorum.client.settings": "TLS",
    "kvorum.client.transactions": "AsyncAttempt",
    "kvorum.client.holding": "AsyncLock AsyncTerm",
    "kvorum.client.leases": "AsyncLease",
    "kvorum.client.live": "AsyncLive",
    "kvorum.client.meeting": "AsyncBarrier AsyncDoubleBarrier",
    "kvorum.client.mirroring": "AsyncMirror",
    "kvorum.client.queues": "AsyncPriorityQueue AsyncQueue",
    "kvorum.client.services": "Address AsyncService",
    "kvorum.client.watching": "AsyncWatch AsyncWatchReplies",
    "kvorum.client.faults": (
        "AuthError Busy Closed Compacted Conflict Corrupt EtcdError FutureRevision InvalidRequest LeaseNotFound "
        "LockError LockLost LockTimeout LoginFailed NoSpace NotLeader PermissionDenied Refused RolledBack Timeout "
        "Unavailable"
    ),
    "kvorum.client.operations": "Condition Delete Get Key Operation Put Txn exists missing",
    "kvorum.client.values": (
        "Alarm Change Deleted Done Event KeyValue LeaseInfo Member Page Permission Snapshot Status StoreHash Written"
    ),
    "kvorum.wire.limits": "ClientLimits",
}


def __getattr__(name: str) -> Any:
    from importlib import import_module

    for module, names in _MODULES.items():
        if name in names.split():
            value = globals()[name] = getattr(import_module(module), name)
            return value
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
