"""The public types can still be imported from the modules that held them in release 0.1."""

from importlib import import_module

import pytest

import kvorum

RELEASED = {
    "aio": "AsyncClient",
    "blocking": "Client",
    "blocking_holding": "Lock Term",
    "blocking_leases": "Lease",
    "blocking_recipes": "Attempt Barrier DoubleBarrier Live Mirror PriorityQueue Queue Service",
    "blocking_watching": "Watch WatchReplies",
    "faults": "EtcdError Corrupt FutureRevision",
    "holding": "AsyncLock AsyncTerm",
    "leases": "AsyncLease",
    "live": "AsyncLive",
    "meeting": "AsyncBarrier AsyncDoubleBarrier",
    "mirroring": "AsyncMirror",
    "queues": "AsyncPriorityQueue AsyncQueue",
    "services": "Address AsyncService",
    "transactions": "AsyncAttempt",
    "values": "Written Deleted Done Member Status",
    "watching": "AsyncWatch AsyncWatchReplies",
}


@pytest.mark.parametrize(("module", "names"), RELEASED.items())
def test_module_paths_of_release_0_1_still_export_the_same_classes(module, names):
    for name in names.split():
        assert getattr(import_module(f"kvorum.client.{module}"), name) is getattr(kvorum, name)


def test_unknown_client_submodule_raises_module_not_found():
    with pytest.raises(ModuleNotFoundError):
        import_module("kvorum.client.nothing")
